//! Takes the blobs of containerd's content store as offloaded ones, which the snapshotter serves as nydusd does its
//! cache.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use nydus_backend_core::cache::hash::WholeHash;
use nydus_backend_core::cache::store::{Pin, Store};
use nydus_backend_core::services::Services;
use nydus_backend_core::tasks::Tasks;
use nydus_backend_core::transfer::Driver;
use nydus_control::offload::Request;
use nydus_control::socket::layers::StoredBlob;
use nydus_rafs::Digest;
use nydus_scheduler::Object;
use nydus_scheduler::grid::Check;

/// The result of offering one of containerd's blobs to the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Adoption {
    /// The cache has taken the blob, or has no use for it.
    Done,
    /// The request must be repeated with the checksums of the pieces.
    NeedsSums,
}

/// containerd's content store, as a part of this node's cache.
#[derive(Debug)]
pub(crate) struct ContentStore {
    driver: Arc<Driver>,
    store: Arc<Store>,
    tasks: Tasks,
}

impl ContentStore {
    pub(crate) fn new(services: &Services) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            tasks: services.tasks.clone(),
        })
    }

    /// Offers a blob to peers, and frees this cache's own copy.
    ///
    /// A blob of one piece is copied: its file is all that records it.
    pub(crate) async fn adopt(self: &Arc<Self>, blob: StoredBlob) -> io::Result<Adoption> {
        let own = self.clone();
        self.tasks.blocking(move || own.adopt_now(&blob)).await
    }

    /// Lets this cache serve a blob from containerd's content store, in place of its own copy. Blocks.
    fn adopt_now(&self, blob: &StoredBlob) -> io::Result<Adoption> {
        let digest = blob
            .digest
            .parse::<Digest>()
            .ok()
            .filter(|digest| Object(*digest).check() == Check::Sha256);
        let digest = digest.ok_or_else(|| io::Error::other("give a sha256 of 64 hex digits"))?;
        // Whole copies of this content under scoped names are offloaded first, because the checks below concern the
        // copy under its digest.
        self.offload_copies(blob, &digest)?;

        // A blob that the operator has deleted must not come back, and a pinned one keeps its own copy. A sleeping blob
        // is small and already cached, with only a summary in memory.
        let is_wanted = !self.driver.eraser().is_tombstoned(&digest) && !self.store.retained().contains_key(&digest);
        if !is_wanted || blob.size == 0 || self.store.is_asleep(&digest) || !self.store.owns_data_dir() {
            return Ok(Adoption::Done);
        }

        // A verified copy supplies the checksums, so containerd's need not be read.
        let cached = self
            .store
            .pin_if_awake(&digest)
            .filter(|pin| self.driver.checker().verify_now(pin) && pin.proved());
        if let Some(pin) = cached {
            let sums: Vec<_> = pin.ready_pieces().into_iter().map(|(_, sum)| sum).collect();
            return if pin.is_small() {
                Ok(Adoption::Done)
            } else {
                // The pieces are from now on read from `daemon`, which serves containerd's copy.
                pin.adopt(blob.daemon, &sums).map(|()| Adoption::Done)
            };
        }

        let Some(sums) = &blob.sums else {
            return Ok(Adoption::NeedsSums);
        };
        // All of containerd's copy is compared with the digest and the checksums, and only its last piece is kept.
        let last = self.read_whole(blob, digest, sums)?;
        let pin = self
            .store
            .pin(digest, blob.size)
            .ok_or_else(|| io::Error::other("it is being read with another size"))?;

        // A blob of one piece is copied, because its file is all that records it.
        if pin.is_small() {
            self.driver.insert(&pin, 0, &last)?;
        } else {
            // The pieces are only recorded, and their bytes stay in containerd's store.
            self.take_pieces(&pin, blob, sums)?;
        }
        self.driver.checker().verify_now(&pin);
        self.store.update_gauges();
        Ok(Adoption::Done)
    }

    /// Frees the scoped copies that are whole. None is made or completed: containerd may have the blob from another
    /// registry.
    fn offload_copies(&self, blob: &StoredBlob, digest: &Digest) -> io::Result<()> {
        let retained = self.store.retained();
        let copies = self
            .store
            .stated_digests()
            .into_iter()
            .filter(|(name, stated)| stated == digest && !retained.contains_key(name));
        for pin in copies.filter_map(|(name, _)| self.store.pin_if_awake(&name)) {
            if self.store.owns_data_dir() && !pin.is_small() && self.driver.checker().verify_now(&pin) && pin.proved() {
                let sums: Vec<_> = pin.ready_pieces().into_iter().map(|(_, sum)| sum).collect();
                pin.adopt(blob.daemon, &sums)?;
            }
        }
        Ok(())
    }

    /// Compares all of a blob with its digest and its sums, and returns the last piece.
    fn read_whole(&self, blob: &StoredBlob, digest: Digest, sums: &[[u8; 32]]) -> io::Result<Bytes> {
        let damaged = || io::Error::other("containerd's copy is gone, or does not match its digest");
        let mut hash = WholeHash::new(digest, blob.size).ok_or_else(damaged)?;
        let mut left = blob.size;
        for (piece, sum) in (0..).zip(sums).take_while(|_| !self.tasks.is_stopping()) {
            let bytes = blob.daemon.ask(&Request::Read {
                blob: digest.to_string(),
                piece,
                sum: *sum,
            })?;
            if bytes.len() as u64 != left.min(nydus_control::offload::PIECE) || blake3::hash(&bytes) != *sum {
                break;
            }
            left -= bytes.len() as u64;
            match (hash.update(&bytes), left) {
                (true, 0) if piece + 1 == sums.len() as u64 => return Ok(bytes.into()),
                (_, 0) => break,
                _ => {}
            }
        }
        Err(damaged())
    }

    fn take_pieces(&self, pin: &Pin, blob: &StoredBlob, sums: &[[u8; 32]]) -> io::Result<()> {
        let revision = pin.revision();
        pin.adopt(blob.daemon, sums)?;
        // Other pieces were cached or in flight, and the ordinary check decides about them.
        if pin.ready_pieces().iter().map(|(_, sum)| sum).eq(sums) {
            pin.note_hashed(revision, true);
        }
        Ok(())
    }
}
