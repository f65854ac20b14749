//! A file whose hash, and so whose name in the cache, is not known until all of it has arrived.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use axum::body::Body;
use nydus_backend_core::cache::accounting::Allocation;
use nydus_backend_core::cache::store::Store;
use nydus_host::private;
use nydus_rafs::{Digest, Sha256};
use nydus_scheduler::grid::PIECE;

use crate::collections::Error;

/// It has no name on the disk, and counts toward the quota until it is dropped.
pub(super) struct Incoming {
    store: Arc<Store>,
    file: File,
    allocation: Allocation,
    size: u64,
    hash: Sha256,
}

impl Incoming {
    /// Blocks.
    pub(super) fn create(store: Arc<Store>) -> io::Result<Self> {
        let path = store.dir().join(format!("incoming-{}", rand::random::<u64>()));
        let file = private::options().read(true).write(true).create_new(true).open(&path)?;
        fs::remove_file(&path)?;
        Ok(Self {
            allocation: store.space().allocation(),
            store,
            file,
            size: 0,
            hash: Sha256::default(),
        })
    }

    pub(super) fn size(&self) -> u64 {
        self.size
    }

    pub(super) fn sha256(&self) -> Digest {
        self.hash.clone().finish()
    }

    /// Blocks.
    pub(super) fn append(&mut self, bytes: &[u8]) -> Result<(), Error> {
        let room = self.store.make_room(bytes.len() as u64);
        let _room = room.ok_or_else(|| Error::NoRoom("the mirror's disk is full; free some space".into()))?;
        self.file.write_all_at(bytes, self.size)?;
        self.hash.update(bytes);
        self.size += bytes.len() as u64;
        self.allocation.set(self.size);
        Ok(())
    }

    /// Returns the bytes from `offset` on.
    pub(super) fn into_body(self, offset: u64) -> Body {
        let offsets = (offset..self.size).step_by(PIECE as usize);
        let own = Arc::new(self);
        let read = move |at: u64| {
            let own = own.clone();
            async move { tokio::task::spawn_blocking(move || own.read(at)).await? }
        };
        Body::from_stream(futures::StreamExt::then(futures::stream::iter(offsets), read))
    }

    fn read(&self, at: u64) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; PIECE.min(self.size - at) as usize];
        self.file.read_exact_at(&mut bytes, at)?;
        Ok(bytes)
    }
}
