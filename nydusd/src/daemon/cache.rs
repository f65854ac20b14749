//! The limits of the cache directories, and the operations of `/api/v1/cache`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{join, join_all};
use futures::{FutureExt as _, StreamExt as _};
use nydus_host::space::Limits;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_rafs::BlobId;
use nydus_registry::Route;
use nydusd_api::cache::{
    BlobReport, CacheChange, CacheReport, DirectoryReport, ImageReport, Prune, Pruned, Verification, Verify,
};

use super::{Daemon, Inner};
use crate::backend_source::BackendSource;
use crate::cache::{Availability, CacheDir, Images};
use crate::instance::Instance;
use crate::reader::Store;

/// The limit for all checks of sources before one eviction.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_CONCURRENT_CHECKS: usize = 32;

/// The images of one cache directory.
#[derive(Debug)]
struct Mounted {
    daemon: Weak<Inner>,
    dir: Weak<CacheDir>,
}

impl Mounted {
    fn all(&self) -> Vec<Arc<Instance>> {
        let mut all = self
            .daemon
            .upgrade()
            .map(|daemon| daemon.namespace.all())
            .unwrap_or_default();
        all.retain(|image| Arc::as_ptr(&image.store().context.dir) == self.dir.as_ptr());
        all
    }
}

impl Images for Mounted {
    fn blobs(&self) -> HashMap<BlobId, bool> {
        let mut blobs = HashMap::new();
        for image in self.all() {
            for (blob, _) in image.blob_sizes() {
                *blobs.entry(blob.clone()).or_default() |= image.is_in_use();
            }
        }
        blobs
    }

    fn users(&self, blob: &BlobId) -> Vec<String> {
        let mut images = self.all();
        images.retain(|image| image.blob_sizes().any(|(own, _)| own == blob));
        images.iter().map(|image| image.route().place()).collect()
    }

    /// Asks the sources of the mounted images whether `blobs` could be fetched again after an eviction.
    fn check(&self, blobs: Vec<BlobId>) -> HashMap<BlobId, Availability> {
        let mut routes: HashMap<BlobId, Vec<_>> = blobs.into_iter().map(|blob| (blob, Vec::new())).collect();
        for image in self.all() {
            for (blob, _) in image.blob_sizes() {
                if let Some(users) = routes.get_mut(blob) {
                    users.push((image.route().clone(), image.is_in_use()));
                }
            }
        }
        let Some(daemon) = self.daemon.upgrade() else {
            return HashMap::new();
        };

        // The caller is synchronous, so it blocks on a channel. The timeout closes that, and omits late answers.
        let (sender, answers) = std::sync::mpsc::channel();
        let source = daemon.settings.backend_source.clone();
        let listed = listed_blobs(source).boxed().shared();
        let checks = futures::stream::iter(routes).for_each_concurrent(MAX_CONCURRENT_CHECKS, move |(blob, routes)| {
            let sender = sender.clone();
            let listed = listed.clone();
            async move {
                let availability = if routes.is_empty() {
                    check_unmounted(&blob, &listed.await)
                } else {
                    check(&blob, &routes).await
                };
                // The receiver lives until all senders are dropped.
                drop(sender.send((blob, availability)));
            }
        });
        daemon
            .runtime
            .spawn(async { tokio::time::timeout(CHECK_TIMEOUT, checks).await });
        answers.into_iter().collect()
    }
}

/// Returns the blobs of the snapshotter's images, or why they are unknown.
async fn listed_blobs(source: Option<BackendSource>) -> Result<Arc<HashSet<String>>, String> {
    match source {
        Some(source) => source.listed_blobs().await.map(Arc::new),
        None => Ok(Arc::default()),
    }
}

/// An image that is not mounted here, as just after a boot, has no route on which its source could be asked.
fn check_unmounted(blob: &BlobId, listed: &Result<Arc<HashSet<String>>, String>) -> Availability {
    let failure = match listed {
        Ok(listed) if listed.contains(blob.as_str()) => Some("an image that is not mounted has it".to_owned()),
        Ok(_) => None,
        Err(error) => Some(format!("the snapshotter does not say whether an image has it: {error}")),
    };
    Availability {
        failure,
        mirrored: Vec::new(),
    }
}

/// Each image must be able to fetch the blob, with or without containers: it has its own repository and credential.
async fn check(blob: &BlobId, routes: &[(Route, bool)]) -> Availability {
    let confirmed = join_all(routes.iter().map(|(route, _)| route.confirm(blob)));
    let mirrored = join_all(
        routes
            .iter()
            .max_by_key(|(_, in_use)| *in_use)
            .map(|(route, _)| route.mirrored(blob)),
    );
    let (confirmed, mirrored) = join(confirmed, mirrored).await;
    let failure = confirmed.into_iter().find_map(Result::err);
    let failure = failure.map(|error| format!("an image could not fetch it again: {}", text::report(&error)));
    Availability {
        failure,
        mirrored: mirrored.concat(),
    }
}

impl Daemon {
    /// Gives a new store the limits that a predecessor had for its directory `key`, or the default ones.
    pub(super) fn limit_new_store(&self, key: &Path, store: &Store) {
        let limits = *lock(&self.0.cache_limits)
            .entry(key.to_string_lossy().into_owned())
            .or_default();
        store.context.dir.set_limits(limits);
    }

    /// Changes the limits of one store, or of all. The caller saves the namespace.
    pub(super) fn set_cache_limits(&self, limits: Limits, only: Option<&Store>) {
        for (key, dir) in self.directories() {
            if only.is_none_or(|store| Arc::ptr_eq(&store.context.dir, &dir)) {
                lock(&self.0.cache_limits).insert(key.to_string_lossy().into_owned(), limits);
                dir.set_limits(limits);
            }
        }
    }

    /// Starts the evictors. Call it when the images are in the namespace: before, none would count as in use.
    pub(super) fn enforce_cache_limits(&self) {
        for (path, dir) in self.directories() {
            if let Err(error) = dir.enforce_limits(self.mounted(&dir)) {
                tracing::error!(dir = %path.display(), %error, "cannot start the cache's evictor; nothing is cached");
            }
        }
    }

    pub(super) fn directories(&self) -> BTreeMap<PathBuf, Arc<CacheDir>> {
        self.stores()
            .iter()
            .map(|(path, store)| (path.clone(), store.context.dir.clone()))
            .collect()
    }

    fn mounted(&self, dir: &Arc<CacheDir>) -> Mounted {
        Mounted {
            daemon: Arc::downgrade(&self.0),
            dir: Arc::downgrade(dir),
        }
    }

    /// Blocks.
    pub(crate) fn change_cache(&self, change: &CacheChange) {
        if let Some(limits) = change.limits {
            self.set_cache_limits(limits, None);
        }
        for (mountpoint, seconds) in &change.complete_after {
            if let Some(image) = self.0.namespace.get(mountpoint) {
                image.set_complete_after(*seconds);
            }
        }
        for (mountpoint, containers) in &change.containers {
            if let Some(image) = self.0.namespace.get(mountpoint) {
                image.set_containers(*containers);
            }
        }
        for (mountpoint, completion) in &change.completion {
            if let Some(image) = self.0.namespace.get(mountpoint) {
                image.set_completion(*completion);
            }
        }
        self.0.namespace.save();
        for dir in self.directories().values() {
            dir.note_use();
        }
    }

    /// Reports the usage of each cache directory, with its blobs and mounted images.
    /// Blocks. Without `contents` it has only limits, counters and `complete`, and no directory is read.
    pub(crate) fn cache_report(&self, contents: bool) -> io::Result<CacheReport> {
        let describe = |image: Arc<Instance>| {
            let blobs = image
                .blob_sizes()
                .map(|(blob, size)| (blob.to_string(), size))
                .collect();
            let report = ImageReport {
                source: image.route().place(),
                containers: image.containers(),
                blobs,
            };
            (image.mountpoint().to_owned(), report)
        };

        let report = |(path, dir): (PathBuf, Arc<CacheDir>)| {
            let mut images = self.mounted(&dir).all();
            let complete = images
                .iter()
                .map(|image| (image.mountpoint().to_owned(), image.is_complete()))
                .collect();
            if !contents {
                images.clear();
            }
            let contents = if contents {
                dir.contents().map_err(within(&path))?
            } else {
                Default::default()
            };
            let history = dir.history();
            let blob = |(used, last_read): (u64, Option<u64>)| BlobReport {
                used,
                last_read: last_read.map(|at| at / 1000),
            };
            Ok(DirectoryReport {
                path,
                limits: dir.limits(),
                disk: contents.disk,
                used: contents.used,
                evicted_bytes: history.evicted.get(),
                refetched_bytes: history.refetched.get(),
                uncached_bytes: history.uncached.get(),
                blobs: contents
                    .blobs
                    .into_iter()
                    .map(|(id, files)| (id, blob(files)))
                    .collect(),
                images: images.into_iter().map(describe).collect(),
                complete,
            })
        };

        let images = self.0.namespace.all();
        let failure = |image: &Arc<Instance>| Some((image.mountpoint().to_owned(), image.completion_failure()?));
        let thresholds = |(path, dir): (PathBuf, Arc<CacheDir>)| Some((path, dir.thresholds()?));
        let completed = images.iter().filter(|image| image.progress().completed);
        Ok(CacheReport {
            completed: completed.map(|image| image.mountpoint().to_owned()).collect(),
            thresholds: self.directories().into_iter().filter_map(thresholds).collect(),
            cannot_complete: images.iter().filter_map(failure).collect(),
            directories: self.directories().into_iter().map(report).collect::<io::Result<_>>()?,
            reused_bytes: self.directories().values().map(|dir| dir.history().reused.get()).sum(),
            reused: images
                .iter()
                .map(|image| (image.mountpoint().to_owned(), image.progress().reused))
                .collect(),
        })
    }

    /// Blocks.
    pub(crate) fn prune_cache(&self, prune: &Prune) -> io::Result<Pruned> {
        let is_wanted = |blob: &str, in_use| is_listed(prune.blobs.as_deref(), blob) && !(prune.unused && in_use);
        let mut pruned = Pruned::default();
        for (path, dir) in self.directories() {
            let (freed, kept) = dir.prune(is_wanted, prune.to).map_err(within(&path))?;
            pruned.freed += freed;
            pruned.kept.extend(kept);
        }
        tracing::info!(freed = pruned.freed, kept = pruned.kept.len(), "cache pruned");
        Ok(pruned)
    }

    /// Verifies the requested blobs in all cache directories, and drops corrupt chunks. Returns a result per file.
    /// Blocks.
    pub(crate) fn verify_cache(&self, verify: &Verify) -> io::Result<BTreeMap<String, Verification>> {
        let mut files = BTreeMap::new();
        for (path, dir) in self.directories() {
            let results = dir
                .verify(|blob| is_listed(verify.blobs.as_deref(), blob))
                .map_err(within(&path))?;
            for (name, (blob, result)) in results {
                let error = result.as_ref().err().map(io::Error::to_string);
                let found = result.unwrap_or_default();
                let file = path.join(name).to_string_lossy().into_owned();
                if found.corrupt > 0 {
                    tracing::warn!(
                        file,
                        chunks = found.corrupt,
                        "corrupt chunks removed from the cache: check the disk"
                    );
                }
                let verification = Verification {
                    blob,
                    chunks: found.chunks,
                    bytes: found.bytes,
                    corrupt: found.corrupt,
                    error,
                };
                files.insert(file, verification);
            }
        }
        Ok(files)
    }
}

fn is_listed(blobs: Option<&[String]>, blob: &str) -> bool {
    blobs.is_none_or(|blobs| blobs.iter().any(|listed| listed == blob))
}

fn within(dir: &Path) -> impl Fn(io::Error) -> io::Error {
    move |error| {
        io::Error::new(
            error.kind(),
            format!("cannot read the cache directory {}: {error}", dir.display()),
        )
    }
}
