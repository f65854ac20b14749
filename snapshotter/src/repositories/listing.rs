//! Lists containerd's images with their layers: the only part of a scan that a new container may wait for.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::sync::lock;
use nydus_node::containerd::{Image, Target};
use nydus_node::jobs;
use nydus_registry::registry::Reference;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

use super::descriptions::Described;
use super::{BRIEF_TIMEOUT, Description, Outcome, Repositories, ScanError, descriptions};
use crate::status::{SnapshotError, full_text};

/// An image record with the layers of its manifests.
pub(crate) struct ScannedImage {
    pub(crate) name: String,
    pub(crate) target: Target,
    pub(crate) layers: Arc<[Description]>,
    /// See [`Described::is_unreadable`].
    pub(crate) is_unreadable: bool,
}

/// Why there is no listing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unlisted {
    /// No containerd is found, as when another program uses the snapshotter.
    Absent,
    /// It fails, or has stopped answering.
    Failing,
}

pub(crate) type Listed = Result<Arc<[ScannedImage]>, Unlisted>;

pub(super) struct Listing {
    pub(super) records: Vec<Image>,
    /// An image is among these by its ID in CRI only if it has no other name.
    pub(super) images: Arc<[ScannedImage]>,
}

#[derive(Default)]
pub(super) struct Listings {
    /// Locked while a listing runs.
    lister: Mutex<Lister>,
    /// Signals each answer of containerd.
    progress: watch::Sender<()>,
    /// When the images were last known to change.
    changed: std::sync::Mutex<Option<Instant>>,
}

impl Listings {
    /// Notes that the listings so far lack a change.
    pub(super) fn outdate(&self) {
        *lock(&self.changed) = Some(Instant::now());
    }
}

#[derive(Default)]
struct Lister {
    /// The start time and result of the last listing.
    last: Option<(Instant, Outcome<Arc<Listing>>)>,
    /// The layers of each listed image.
    described: HashMap<Target, Described>,
}

impl Repositories {
    /// Returns the images that containerd has now, unless it is slow.
    pub(crate) async fn current_images(self: &Arc<Self>) -> Listed {
        self.images_unless_stalled(BRIEF_TIMEOUT).await
    }

    /// The same for a caller that has no other way.
    pub(crate) async fn current_images_patiently(self: &Arc<Self>) -> Listed {
        self.images_unless_stalled(RUNTIME_REQUEST).await
    }

    /// Gives up on a listing that makes no progress for `limit`.
    async fn images_unless_stalled(self: &Arc<Self>, limit: Duration) -> Listed {
        let mut progress = self.listings.progress.subscribe();
        let stalled = async { while let Ok(Ok(())) = tokio::time::timeout(limit, progress.changed()).await {} };
        tokio::select! {
            listed = self.spawn_listing(Instant::now()) => listed.expect("a listing does not panic"),
            () = stalled => Err(Unlisted::Failing),
        }
    }

    /// As [`Self::current_images_patiently`], but with an error for containerd.
    pub(crate) async fn require_images(self: &Arc<Self>) -> Result<Arc<[ScannedImage]>, SnapshotError> {
        // The listing has logged the cause.
        self.current_images_patiently().await.map_err(|_| {
            SnapshotError::Unavailable("containerd does not list its images: check containerd.address".to_owned())
        })
    }

    /// Returns the images as of the last known change, for work that follows [`Self::changes`]. They may include one
    /// that was removed.
    pub(crate) async fn scanned_images(self: &Arc<Self>) -> Result<Arc<[ScannedImage]>, SnapshotError> {
        let changed = lock(&self.listings.changed).unwrap_or_else(Instant::now);
        match self.list(changed).await {
            Ok(listing) => Ok(listing.images.clone()),
            Err(_) => self.require_images().await,
        }
    }

    /// Notes that an image may have been removed, which is not among the events that are followed.
    pub(crate) fn note_removal(&self) {
        self.listings.outdate();
    }

    /// Whether an image has been pulled from the repository of `reference`, by whichever name it has now.
    pub(crate) async fn was_pulled(&self, image: &ScannedImage, reference: &Reference) -> Result<bool, SnapshotError> {
        let (namespace, digest) = image.target.content();
        let labels = async { Ok::<_, ScanError>(self.containerd().await?.labels(namespace, digest).await?) };
        let labels = labels.await.map_err(|error| {
            let why = full_text(&error);
            SnapshotError::Unavailable(format!("cannot ask containerd about {}: {why}", image.name))
        })?;
        Ok(super::was_pulled(&reference.name(), reference, &labels))
    }

    /// The work goes on if the caller leaves.
    fn spawn_listing(self: &Arc<Self>, since: Instant) -> JoinHandle<Listed> {
        let this = self.clone();
        jobs::spawn(async move {
            let listed = this.list(since).await.inspect_err(|error| this.warn_once(error));
            match listed.as_deref().map_err(Arc::as_ref) {
                Ok(listing) => Ok(listing.images.clone()),
                Err(ScanError::NoSocket | ScanError::Process(_) | ScanError::Connect { .. }) => Err(Unlisted::Absent),
                Err(ScanError::Call(_) | ScanError::Records(_)) => Err(Unlisted::Failing),
            }
        })
    }

    /// Returns a listing that began at `since` or later.
    pub(super) async fn list(&self, since: Instant) -> Outcome<Arc<Listing>> {
        let mut lister = self.listings.lister.lock().await;
        if let Some((_, outcome)) = lister.last.as_ref().filter(|(began, _)| *began >= since) {
            return outcome.clone();
        }
        let began = Instant::now();
        let outcome = self.describe(&mut lister.described).await;
        let outcome = outcome.map(Arc::new).map_err(Arc::new);
        if outcome.is_err() {
            *lock(&self.connection) = None;
        }
        lister.last = Some((began, outcome.clone()));
        outcome
    }

    /// Lists the records, and reads the manifests that `described` lacks.
    async fn describe(&self, described: &mut HashMap<Target, Described>) -> Result<Listing, ScanError> {
        let containerd = self.containerd().await?;
        let records = containerd.images().await?;

        // Each answer is signalled, so that waiting callers can tell a slow containerd from one that hangs.
        self.listings.progress.send_replace(());

        // CRI also records each image under its ID. That record counts only if the image has no other name.
        let is_id = |image: &Image| image.name.starts_with("sha256:");
        let named = records.iter().filter(|image| !is_id(image));
        let named: HashSet<_> = named.map(|image| image.target.content()).collect();
        let counts = |image: &&Image| !is_id(image) || !named.contains(&image.target.content());
        let listed = Vec::from_iter(records.iter().filter(counts));
        let current: HashSet<&Target> = listed.iter().map(|image| &image.target).collect();
        described.retain(|target, _| current.contains(target));

        let mut images = Vec::new();
        for Image { name, target } in listed {
            let mut found = described.get(target).cloned().unwrap_or_default();
            // An empty result is read again: the pull may still have been fetching the documents.
            if found.layers.is_empty() && !found.is_unreadable {
                found = descriptions::read(&containerd, &target.namespace, &target.digest).await?;
                described.insert(target.clone(), found.clone());
                self.listings.progress.send_replace(());
            }
            let Described { layers, is_unreadable } = found;
            images.push(ScannedImage {
                name: name.clone(),
                target: target.clone(),
                layers,
                is_unreadable,
            });
        }
        Ok(Listing {
            records,
            images: images.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::Meta;
    use nydus_node::auth::keychain::Keychain;

    fn repositories(dir: &tempfile::TempDir) -> Arc<Repositories> {
        let meta = Meta::open(&dir.path().join("meta")).expect("a new database");
        Arc::new(Repositories::new(Arc::new(meta), Keychain::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn start_waits_for_progressing_listing_and_not_for_scan() {
        let dir = tempfile::tempdir().expect("a directory");
        let repositories = repositories(&dir);
        let _scan = repositories.last_scan.lock().await;
        let mut lister = repositories.listings.lister.lock().await;
        assert_eq!(repositories.current_images().await.err(), Some(Unlisted::Failing));

        let slow_listing = async {
            for _ in 0..10 {
                tokio::time::sleep(BRIEF_TIMEOUT / 2).await;
                repositories.listings.progress.send_replace(());
            }
            let listing = Listing {
                records: Vec::new(),
                images: Arc::default(),
            };
            lister.last = Some((Instant::now(), Ok(Arc::new(listing))));
            drop(lister);
        };
        let (images, ()) = tokio::join!(repositories.current_images(), slow_listing);
        assert!(images.is_ok());
    }
}
