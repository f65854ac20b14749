//! Begins and ends the [sharing](crate::fuse::shared) of equal files, when an image is mounted and unmounted.
//!
//! A read of such a file may use the credential of any of its images. So they must be of one repository, or of two
//! repositories of one registry that both serve the file's blob. Another registry could claim any blob.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use nydus_host::input::if_exists;
use nydus_host::text;
use nydus_rafs::{BlobId, Ino};
use nydus_registry::Route;

use super::Daemon;
use crate::fuse::NodeId;
use crate::fuse::identity::Identity;
use crate::fuse::namespace::saved::Saved;
use crate::fuse::namespace::{ImageRef, Table, TreeError};
use crate::fuse::shared::borrowed::Borrowed;
use crate::fuse::shared::names::Names;
use crate::instance::{Instance, equal_files};
use crate::prefetch::reuse;

/// Images that are compared with a new one. Each has the node ids of those before it, so few are needed.
const MAX_LENDERS: usize = 3;
/// How long a mount waits for a registry to confirm the common blobs of two repositories.
const GRANT_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an unmount waits for other images to copy its chunks. They go on afterwards, from files that they keep open.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);

impl Daemon {
    /// Saves the names of the loaded images that share files, in the background.
    pub(super) fn save_names_soon(&self) {
        let daemon = self.clone();
        self.0.runtime.spawn_blocking(self.0.jobs.track_blocking(move || {
            let table = daemon.0.namespace.table();
            for image in table.image_refs().filter(|image| image.loaded().is_some()) {
                daemon.save_names(&table, image);
            }
        }));
    }

    /// Saves the names of an image if it shares files, and has none saved. Blocks.
    fn save_names(&self, table: &Table, image: ImageRef<'_>) {
        let is_due = !table.has_names(image.mount) && table.sharers(image).next().is_some();
        let Some(directory) = self.0.settings.shared_files.as_deref().filter(|_| is_due) else {
            return;
        };
        let create = || {
            anyhow::Ok(Names::create(directory, &image.load()?.bootstrap, |ino| {
                image.node(ino).0
            })?)
        };
        match create() {
            Ok(names) => self.0.namespace.add_names(image, names),
            Err(error) => tracing::warn!(
                mountpoint = image.mountpoint(),
                error = text::report(&*error),
                "cannot save the names of an image's shared files; if a container of another image reports a stale \
                 file handle, restart it"
            ),
        }
    }

    /// Makes the images that share files with `leaving` independent of it, before it is unmounted. Blocks.
    pub(super) fn hand_over(&self, leaving: &Arc<Instance>) {
        let table = self.0.namespace.table();
        let Some(leaving) = table.image_refs().find(|image| Arc::ptr_eq(image.instance, leaving)) else {
            return;
        };
        self.save_names(&table, leaving);
        // From now on, what is fetched for a shared file goes into the blobs of the others.
        leaving.note_failed_read();

        // Images of two repositories share only the files of common blobs, which stay.
        let heirs = table.sharers(leaving).filter(|heir| is_same_repository(heir, &leaving));
        let copy = |heir: ImageRef<'_>| {
            let image = Arc::new(heir.image(&*heir.loaded()?));
            let copy = async move { image.stop.run_until_cancelled(reuse::before_removal(&image)).await };
            Some(heir.store().context.spawn(copy))
        };
        let copies = join_all(heirs.filter_map(copy));
        let wait = async { tokio::time::timeout(HANDOVER_TIMEOUT, copies).await };
        if self.0.runtime.block_on(wait).is_err() {
            let mountpoint = leaving.mountpoint();
            tracing::debug!(
                mountpoint,
                "other images still copy the chunks of one that is unmounted"
            );
        }
    }

    /// Deletes the names of unmounted images for which the kernel will not ask again. Blocks.
    pub(super) fn forget_names(&self) -> Result<(), TreeError> {
        let table = self.0.namespace.table();
        let session = self.state().session.clone();
        for (mount, names) in table.leftover_names() {
            let has_files = names.mounts().any(|mount| table.has_nodes_of(mount));
            if !(has_files && session.as_ref().is_some_and(|session| session.is_cached(names.root()))) {
                self.0.namespace.forget_names(mount)?;
            }
        }
        Ok(())
    }

    /// Deletes the lists that a predecessor was writing or deleting when it died. Blocks.
    pub(super) fn delete_stray_lists(&self, saved: &Saved) -> io::Result<()> {
        let Some(directory) = &self.0.settings.shared_files else {
            return Ok(());
        };
        let needed = saved.lists();
        for entry in if_exists(std::fs::read_dir(directory))?.into_iter().flatten() {
            let entry = entry?;
            if !needed.contains(entry.file_name().as_os_str()) {
                std::fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Returns the files that mounted images have in common with a new one. Blocks.
    pub(super) fn borrow_files(&self, image: &Instance) -> Option<Borrowed> {
        let directory = self.0.settings.shared_files.as_deref()?;
        let table = self.0.namespace.table();
        let began = Instant::now();
        let mut files = Vec::new();
        let mut inodes = HashSet::new();
        let mut nodes = HashSet::new();
        let mut missing: HashSet<&BlobId> = image.blob_sizes().map(|(blob, _)| blob).collect();
        let mut has_version = false;
        let mut comparisons = 0;
        for lender in candidates(&table, image) {
            // Worth a comparison are one image of the same repository, and those that add a common blob.
            let is_first_version = is_same_repository(image, &lender) && !std::mem::replace(&mut has_version, true);
            if !is_first_version && !lender.blob_sizes().any(|(blob, _)| missing.contains(blob)) {
                continue;
            }
            comparisons += 1;
            if comparisons > MAX_LENDERS {
                break;
            }
            let equal = self
                .equal_files(image, lender, began + GRANT_TIMEOUT)
                .unwrap_or_else(|error| {
                    let error = text::report(&*error);
                    tracing::debug!(lender = lender.mountpoint(), error, "cannot compare two images");
                    Vec::new()
                });
            if !equal.is_empty() {
                missing.retain(|blob| lender.blob_sizes().all(|(theirs, _)| theirs != *blob));
            }
            // Two files of one image stay two, even if they are one in another.
            for (ino, node, identity) in equal {
                if !inodes.contains(&ino) && nodes.insert(node) {
                    inodes.insert(ino);
                    files.push((ino, node, identity));
                }
            }
        }
        if files.is_empty() {
            return None;
        }

        let mountpoint = image.mountpoint();
        tracing::info!(mountpoint, files = files.len(), took = ?began.elapsed(), "files shared with other images");
        let warn = |error: &io::Error| tracing::warn!(mountpoint, %error, "cannot save the list of shared files; the image shares none");
        Borrowed::create(directory, &files).inspect_err(warn).ok()
    }

    /// Returns the files of `image` that may take the node ids which they have in `lender`. Blocks.
    fn equal_files(
        &self,
        image: &Instance,
        lender: ImageRef<'_>,
        deadline: Instant,
    ) -> anyhow::Result<Vec<(Ino, NodeId, Identity)>> {
        let own = image.load()?;
        let other = lender.load()?;
        // An image without extended attributes is served on another connection, which has inodes of its own.
        if image.any_xattrs() != lender.any_xattrs() {
            return Ok(Vec::new());
        }
        let is_same_repository = is_same_repository(image, &lender);
        let mut granted = HashSet::new();
        if !is_same_repository {
            granted = self.0.runtime.block_on(granted_blobs(image, &lender, deadline));
            if granted.is_empty() {
                return Ok(Vec::new());
            }
        }
        let may_share = |ours, theirs| is_same_repository || granted.contains(&(ours, theirs));
        let equal = equal_files::find(&own.bootstrap, &other.bootstrap, may_share)?;
        let with_node = |(ino, twin)| {
            let (node, identity) = lender.node(twin);
            (ino, node, identity)
        };
        Ok(equal.into_iter().map(with_node).collect())
    }
}

/// Returns the images that may share files with `image`, the most promising first.
fn candidates<'t>(table: &'t Table, image: &Instance) -> Vec<ImageRef<'t>> {
    let fits = |other: &ImageRef<'_>| {
        may_share(other) && other.route().host() == image.route().host() && other.xattrs() == image.xattrs()
    };
    let sizes: HashMap<&BlobId, u64> = image.blob_sizes().collect();
    let mut candidates = Vec::from_iter(table.image_refs().filter(fits).filter(|_| may_share(image)));

    // The pages of an image with containers are in memory.
    candidates.sort_by_cached_key(|other| {
        let common = other.blob_sizes().filter_map(|(blob, _)| sizes.get(blob));
        let common = common.fold(0, |sum, size| size.saturating_add(sum));
        Reverse((other.containers().unwrap_or(0) > 0, common, other.mounted_at()))
    });
    candidates
}

/// Whether an image is from a registry, verifies its chunks, and has inode numbers that no other image has.
fn may_share(image: &Instance) -> bool {
    image.route().repository().is_some() && image.store().verifies() && !image.has_small_inode_numbers()
}

fn is_same_repository(one: &Instance, other: &Instance) -> bool {
    one.route().repository() == other.route().repository()
}

/// Returns the common blobs that both repositories serve, by their numbers in each image.
async fn granted_blobs(own: &Instance, other: &Instance, deadline: Instant) -> HashSet<(u16, u16)> {
    let theirs: HashMap<&BlobId, u16> = other.blob_sizes().map(|(blob, _)| blob).zip(0..).collect();
    let check = async |(number, (blob, _)): (u16, (&BlobId, u64))| {
        let numbers = (number, *theirs.get(blob)?);
        let both = async {
            tokio::join!(
                grants(own.route(), blob, deadline),
                grants(other.route(), blob, deadline)
            )
        };
        let (ours, theirs) = tokio::time::timeout_at(deadline.into(), both).await.ok()?;
        ours.iter().any(|blob| theirs.contains(blob)).then_some(numbers)
    };
    join_all((0..).zip(own.blob_sizes()).map(check))
        .await
        .into_iter()
        .flatten()
        .collect()
}

/// Returns `blob` if the image's own repository serves it. Recompressed chunks may be in an index repository, and then
/// the layers from which they were made count.
async fn grants(route: &Route, blob: &BlobId, deadline: Instant) -> Vec<BlobId> {
    if route.serves(blob).await {
        return vec![blob.clone()];
    }
    // This looks up the equivalents too.
    route.other_routes(blob, deadline.into()).await;
    let layers = route
        .equivalents(blob)
        .into_iter()
        .filter_map(|source| source.layer.blob.parse().ok());
    let mut served = Vec::new();
    for layer in HashSet::<BlobId>::from_iter(layers) {
        if route.serves(&layer).await {
            served.push(layer);
        }
    }
    served
}
