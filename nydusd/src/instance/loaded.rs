//! The parts of an image that are in memory only while it is used.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use nydus_rafs::{Bootstrap, Ino};
use nydus_registry::Route;
use nydusd_api::cache_files::DirectoryError;
use tokio_util::sync::CancellationToken;

use super::InstanceError;
use super::paths::Paths;
use crate::cache::CacheError;
use crate::fetch::{Fetcher, Ondemand, Table};
use crate::prefetch::{Prefetcher, reuse};
use crate::reader::{BlobReader, Store};

/// An image's bootstrap, and its readers with their chunk tables and cache files. The image is not unloaded while this
/// is shared.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) bootstrap: Arc<Bootstrap<Vec<u8>>>,
    pub(crate) blobs: Vec<Arc<BlobReader>>,
    pub(crate) prefetcher: Arc<Prefetcher>,
    /// Ends the tasks that share the bootstrap and the fetchers.
    pub(super) stop: CancellationToken,
    /// Whether the prefetch of a start has begun since the load.
    pub(super) prefetches: AtomicBool,
    paths: OnceLock<Paths>,
}

impl Loaded {
    /// Opens the blobs of the bootstrap that was read from `source`. Blocks.
    pub(super) fn open(
        bootstrap: Bootstrap<Vec<u8>>,
        source: &Path,
        store: &Store,
        route: &Route,
        stop: CancellationToken,
    ) -> Result<Self, InstanceError> {
        crate::limits::require_descriptors(bootstrap.blobs().len()).map_err(|source| {
            let dir = store.dir().to_owned();
            CacheError::from(DirectoryError { dir, source })
        })?;

        // An idle image is unloaded and loaded again, and each load starts with fresh prefetch state.
        let mut store = store.clone();
        store.prefetcher = Arc::new(store.prefetcher.renewed());
        store.context.reuse = store.context.reuse.map(|reuse| Arc::new(reuse.renewed()));
        store.context.ondemand = Arc::new(Ondemand::of(&bootstrap));

        let mut blobs = Vec::new();
        for (index, info) in (0u16..).zip(bootstrap.blobs()) {
            let damaged = |error| InstanceError::Bootstrap {
                path: source.to_owned(),
                source: error,
            };
            let known = bootstrap.chunks(index).map_err(damaged)?;
            Ondemand::announce(route, &bootstrap, index, &known);
            let table = Table::of(info, known, source, &store.context, route);
            blobs.push(store.blob(info, table, route.clone())?);
        }
        let loaded = Self {
            bootstrap: Arc::new(bootstrap),
            blobs,
            prefetcher: store.prefetcher,
            stop,
            prefetches: AtomicBool::new(false),
            paths: OnceLock::new(),
        };

        // A background scan finds missing chunks that can be copied from other cached blobs of the repository.
        if store.context.reuse.is_some() {
            let bootstrap = loaded.bootstrap.clone();
            let fetchers = Vec::from_iter(loaded.fetchers().cloned());
            store.context.spawn_blocking(move || reuse::scan(&bootstrap, &fetchers));
        }
        Ok(loaded)
    }

    pub(super) fn fetchers(&self) -> impl Iterator<Item = &Arc<Fetcher>> {
        self.blobs.iter().map(|blob| &blob.fetcher)
    }

    /// Returns whether the cache files have all chunks, verified or not.
    pub(super) fn is_complete(&self) -> bool {
        self.blobs.iter().all(|blob| blob.is_local(&(0..u64::MAX)))
    }

    /// Returns a path of an inode, from the root. The first call walks the tree.
    pub(super) fn path_of(&self, ino: Ino, mountpoint: &str) -> Option<PathBuf> {
        let paths = self.paths.get_or_init(|| {
            Paths::of(&self.bootstrap).unwrap_or_else(|error| {
                tracing::warn!(mountpoint, %error, "damaged bootstrap; file handles do not resolve");
                Paths::default()
            })
        });
        paths.find(&self.bootstrap, ino)
    }
}

impl Drop for Loaded {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}
