//! Lists containerd's images with their layers: the only part of a scan that a new container waits for.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{Mutex, watch};
use tokio::task::JoinHandle;

use super::{Description, Outcome, Repositories, SCAN_TIMEOUT, ScanError, descriptions};
use crate::containerd::{Image, Target};

/// How long a container waits for a listing that makes no progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// An image record with the layers of its manifests.
pub(crate) struct ScannedImage {
    pub(crate) name: String,
    pub(crate) target: Target,
    pub(crate) layers: Arc<[Description]>,
}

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
    known: std::sync::Mutex<Known>,
}

#[derive(Default)]
struct Lister {
    /// The start time and result of the last listing.
    last: Option<(Instant, Outcome<Arc<Listing>>)>,
    described: Described,
}

/// The layers of each listed image.
type Described = HashMap<Target, Arc<[Description]>>;

struct Known {
    /// Those of the last listing that succeeded.
    images: Arc<[ScannedImage]>,
    /// When they last changed, unless a listing was tried since.
    outdated: Option<Instant>,
}

impl Default for Known {
    fn default() -> Self {
        Self { images: Arc::default(), outdated: Some(Instant::now()) }
    }
}

impl Listings {
    /// Notes that containerd may have new images.
    pub(super) fn outdate(&self) {
        self.known().outdated = Some(Instant::now());
    }

    fn known(&self) -> std::sync::MutexGuard<'_, Known> {
        self.known.lock().expect("not poisoned")
    }
}

impl Repositories {
    /// Returns the images that containerd has now; `None` if it fails or stops answering.
    pub(crate) async fn current_images(self: &Arc<Self>) -> Option<Arc<[ScannedImage]>> {
        let mut progress = self.listings.progress.subscribe();
        let stalled = async { while let Ok(Ok(())) = tokio::time::timeout(STALL_TIMEOUT, progress.changed()).await {} };
        tokio::select! {
            listed = self.spawn_listing(Instant::now()) => listed.expect("a listing does not panic"),
            () = stalled => None,
        }
    }

    /// Returns the images of the last listing, which may include removed ones. Waits, briefly, only if a change is not listed yet.
    pub(crate) async fn known_images(self: &Arc<Self>) -> Arc<[ScannedImage]> {
        let outdated = self.listings.known().outdated;
        if let Some(since) = outdated
            && tokio::time::timeout(SCAN_TIMEOUT, self.spawn_listing(since)).await.is_err()
        {
            tracing::debug!("containerd is slow; using the images of the last listing");
        }
        self.listings.known().images.clone()
    }

    /// The work goes on if the caller leaves.
    fn spawn_listing(self: &Arc<Self>, since: Instant) -> JoinHandle<Option<Arc<[ScannedImage]>>> {
        let this = self.clone();
        tokio::spawn(async move {
            let listing = this.list(since).await.inspect_err(|error| this.warn_once(error)).ok()?;
            Some(listing.images.clone())
        })
    }

    /// Returns a listing that began at `since` or later.
    pub(super) async fn list(&self, since: Instant) -> Outcome<Arc<Listing>> {
        let mut lister = self.listings.lister.lock().await;
        if let Some((_, outcome)) = lister.last.as_ref().filter(|(began, _)| *began >= since) {
            return outcome.clone();
        }
        let began = Instant::now();
        let outcome = self.describe(&mut lister.described).await.map(Arc::new).map_err(Arc::new);
        match &outcome {
            Ok(listing) => self.listings.known().images = listing.images.clone(),
            Err(_) => *self.connection.lock().expect("not poisoned") = None,
        }
        self.listings.known().outdated.take_if(|changed| *changed <= began);
        lister.last = Some((began, outcome.clone()));
        outcome
    }

    /// Lists the records, and reads the manifests that `described` lacks.
    async fn describe(&self, described: &mut Described) -> Result<Listing, ScanError> {
        let containerd = self.containerd().await?;
        let records = containerd.images().await?;
        self.listings.progress.send_replace(());
        let is_id = |image: &Image| image.name.starts_with("sha256:");
        let named: HashSet<_> =
            records.iter().filter(|image| !is_id(image)).map(|image| image.target.content()).collect();
        let listed =
            Vec::from_iter(records.iter().filter(|image| !is_id(image) || !named.contains(&image.target.content())));
        let current: HashSet<&Target> = listed.iter().map(|image| &image.target).collect();
        described.retain(|target, _| current.contains(target));
        let mut images = Vec::new();
        for Image { name, target } in listed {
            let mut layers = described.get(target).cloned().unwrap_or_default();
            // An empty result is read again: the pull may still have been fetching the documents.
            if layers.is_empty() {
                layers = descriptions::read(&containerd, target).await?.into();
                described.insert(target.clone(), layers.clone());
                self.listings.progress.send_replace(());
            }
            images.push(ScannedImage { name: name.clone(), target: target.clone(), layers });
        }
        Ok(Listing { records, images: images.into() })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;
    use crate::auth::keychain::Keychain;
    use crate::meta::Meta;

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
        assert!(repositories.current_images().await.is_none(), "the listing stalls");

        let slow_listing = async {
            for _ in 0..10 {
                tokio::time::sleep(STALL_TIMEOUT / 2).await;
                repositories.listings.progress.send_replace(());
            }
            let listing = Listing { records: Vec::new(), images: Arc::default() };
            lister.last = Some((Instant::now(), Ok(Arc::new(listing))));
            drop(lister);
        };
        let (images, ()) = tokio::join!(repositories.current_images(), slow_listing);
        assert!(images.is_some());
    }

    #[tokio::test]
    async fn known_images_wait_only_after_change() {
        let dir = tempfile::tempdir().expect("a directory");
        let repositories = repositories(&dir);
        assert!(repositories.list(Instant::now()).await.is_err(), "there is no containerd");
        assert!(repositories.known_images().now_or_never().is_some());
        repositories.listings.outdate();
        assert!(repositories.known_images().now_or_never().is_none());
    }
}
