//! The repositories from which this node has pulled each lazy image.
//!
//! A snapshot's labels name the first pull only: containerd reuses the snapshot for every other name without a call. So
//! its image records are scanned in the background whenever one changes. A name belongs to every snapshot whose chain
//! ID is among those of its image, in any namespace, which is how containerd itself shares snapshots. A name that was
//! only tagged or loaded does not count: its registry has never served the image.

pub(crate) mod descriptions;
mod listing;
pub(crate) mod origins;
mod removed;
mod sharers;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::backoff::doubling;
use nydus_host::sync::lock;
use nydus_node::auth::keychain::Keychain;
use nydus_node::containerd::{Containerd, Image, Target, sockets};
use nydus_node::jobs;
use nydus_node::labels;
use nydus_node::names::record_name;
use nydus_node::names::{PULLED_FROM, was_pulled};
use nydus_registry::registry::Reference;
use tokio::net::UnixStream;
use tokio::sync::{Mutex, Notify, watch};
use tokio::task::JoinHandle;

use crate::blocking;
pub(crate) use crate::meta::chain_id;
use crate::meta::{Location, Meta, Repository, Sharers, Summary};
use crate::status::{SnapshotError, full_text};
pub(crate) use descriptions::Description;
pub(crate) use listing::{Listed, ScannedImage, Unlisted};
use listing::{Listing, Listings};

/// How long a caller waits for a scan before it uses the recorded state.
const SCAN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a caller that has another way waits for containerd to be found, or for a listing that makes no progress.
const BRIEF_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the sockets of containerd's process get to answer, at the first try and at the last. A containerd that is
/// starting may so far have only sockets that never answer.
const GUESS_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(30));
/// First and longest delay between attempts to reach containerd, which calls its snapshotters before it listens.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));
/// How long a scan follows a change. A pull through CRI writes three records, and one scan serves them all.
const SCAN_DELAY: Duration = Duration::from_millis(200);

/// The configured candidates for containerd's socket.
#[derive(Debug, Default)]
pub(crate) struct Address {
    /// If set, no other socket is used.
    pub(crate) configured: Option<PathBuf>,
    /// The target of the image service proxy, used if no other socket is found.
    pub(crate) fallback: Option<PathBuf>,
}

/// A place to look for containerd.
enum Candidate {
    /// A socket that is said to be containerd's.
    Socket(PathBuf),
    /// All sockets of a process, and how long they get to answer.
    Process(i32, Duration),
}

#[derive(Debug, thiserror::Error)]
enum ScanError {
    #[error("containerd's socket was not found")]
    NoSocket,
    #[error("listing the sockets of containerd's process")]
    Process(#[source] std::io::Error),
    #[error("{}: {why}", socket.display())]
    Connect { socket: PathBuf, why: String },
    #[error("{0}")]
    Call(String),
    #[error(transparent)]
    Records(#[from] SnapshotError),
}

impl From<tonic::Status> for ScanError {
    fn from(status: tonic::Status) -> Self {
        Self::Call(status.message().to_owned())
    }
}

/// An image record of containerd.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Name {
    pub(crate) name: String,
    /// Of its index or manifest.
    pub(crate) digest: String,
}

/// Keeps the recorded repositories up to date.
pub(crate) struct Repositories {
    meta: Arc<Meta>,
    keychain: Keychain,
    address: OnceLock<Address>,
    /// The process of the containerd that connected last.
    caller: watch::Sender<Option<i32>>,
    /// containerd, after each change of its images.
    changes: watch::Sender<Option<Containerd>>,
    /// The start time and result of the last scan; locked while one runs.
    last_scan: Mutex<Option<(Instant, Outcome<Containerd>)>>,
    /// The client, until a listing fails, and the caller for which it was found.
    connection: std::sync::Mutex<Option<(Containerd, Option<i32>)>>,
    listings: Listings,
    /// All names of each lazy snapshot at the last scan, pulled or not.
    names: std::sync::Mutex<HashMap<u64, BTreeSet<Name>>>,
    /// The chain IDs of the images that have a lazy snapshot, by their ID in CRI.
    layers: std::sync::Mutex<HashMap<String, BTreeSet<String>>>,
    /// Whether a warning was logged since the last successful scan.
    warned: AtomicBool,
    /// Whether a call has waited for containerd's location in full; later ones do not.
    awaited: AtomicBool,
}

/// A result that concurrent callers share.
type Outcome<T> = Result<T, Arc<ScanError>>;

/// A snapshot with a bootstrap.
struct LazySnapshot {
    id: u64,
    chain: String,
    /// The digest of the manifest that it was pulled with.
    manifest: Option<String>,
    /// Whether it is an eStargz or skipped layer, for which other images may name other blobs.
    is_indexed: bool,
    sharers: Sharers,
    repositories: Vec<Repository>,
}

impl Repositories {
    pub(crate) fn new(meta: Arc<Meta>, keychain: Keychain) -> Self {
        let (address, caller, changes, last_scan, connection, listings, names, layers, warned, awaited) =
            Default::default();
        Self {
            meta,
            keychain,
            address,
            caller,
            changes,
            last_scan,
            connection,
            listings,
            names,
            layers,
            warned,
            awaited,
        }
    }

    pub(crate) fn changes(&self) -> watch::Receiver<Option<Containerd>> {
        self.changes.subscribe()
    }

    pub(crate) fn caller(&self) -> watch::Receiver<Option<i32>> {
        self.caller.subscribe()
    }

    /// Records the process behind a new connection, if it is containerd.
    pub(crate) fn record_caller(&self, stream: &UnixStream) {
        match stream.peer_cred().map(|peer| peer.pid()) {
            Ok(Some(pid)) if sockets::is_containerd(pid) => {
                self.caller.send_if_modified(|caller| caller.replace(pid) != Some(pid));
            }
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot identify the caller"),
        }
    }

    /// Sets the address, and returns the task that scans after every change of an image record.
    pub(crate) fn follow(self: Arc<Self>, address: Address) -> impl Future<Output = ()> {
        self.address.get_or_init(|| address);
        async move {
            let mut callers = self.caller.subscribe();
            let mut backoff = doubling(RETRY_DELAYS);
            loop {
                let session = async {
                    let Err(error) = self.follow_events().await;
                    tracing::debug!(error = full_text(&*error), "not following containerd's image records");
                    if matches!(*error, ScanError::NoSocket) && self.caller.borrow().is_none() {
                        jobs::idle(std::future::pending::<()>()).await;
                    }
                    jobs::idle(tokio::time::sleep(backoff.delay())).await;
                };
                tokio::select! {
                    () = session => {}
                    _ = callers.changed() => backoff = doubling(RETRY_DELAYS),
                }
            }
        }
    }

    async fn follow_events(&self) -> Result<std::convert::Infallible, Arc<ScanError>> {
        let containerd = self.scan().await?;
        let changed = Notify::new();
        let note_change = || {
            self.listings.outdate();
            changed.notify_one();
        };
        // Covers the changes before the subscription began.
        note_change();
        let scans = async {
            loop {
                jobs::idle(changed.notified()).await;
                tokio::time::sleep(SCAN_DELAY).await;
                // The scan covers the changes that have arrived meanwhile.
                changed.notified().now_or_never();
                self.changes.send_replace(Some(self.scan().await?));
            }
        };
        tokio::select! {
            ended = containerd.watch_images(note_change) => {
                Err(Arc::new(ended.map_or_else(ScanError::from, |()| ScanError::Call("the events ended".to_owned()))))
            }
            failed = scans => failed,
        }
    }

    /// Updates the records, unless containerd is slow: a pull may have just ended.
    pub(crate) async fn refresh(self: &Arc<Self>) {
        self.refresh_within(SCAN_TIMEOUT).await;
    }

    /// Updates the records for a caller that fails without them.
    pub(crate) async fn refresh_patiently(self: &Arc<Self>) {
        self.refresh_within(RUNTIME_REQUEST).await;
    }

    async fn refresh_within(self: &Arc<Self>, limit: Duration) {
        if tokio::time::timeout(limit, self.rescan()).await.is_err() {
            tracing::debug!("containerd is slow; using the recorded sources of images");
        }
    }

    /// Updates the records in the background.
    pub(crate) fn rescan(self: &Arc<Self>) -> JoinHandle<()> {
        let this = self.clone();
        jobs::spawn(async move {
            if let Err(error) = this.scan().await {
                this.warn_once(&error);
            }
        })
    }

    fn warn_once(&self, error: &ScanError) {
        if !self.warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                error = full_text(error),
                "cannot ask containerd for the other sources of images: if it is running, set containerd.address"
            );
        }
    }

    /// Returns the names of the images that contain each lazy snapshot.
    pub(crate) async fn names(self: &Arc<Self>) -> HashMap<u64, BTreeSet<Name>> {
        self.refresh().await;
        lock(&self.names).clone()
    }

    /// Returns the topmost lazy snapshot of the image with this name, as of the last scan.
    pub(crate) fn snapshot_of(&self, image: &Reference) -> Option<u64> {
        let wanted = record_name(image);
        let names = lock(&self.names);
        let named = names
            .iter()
            .filter(|(_, names)| names.iter().any(|it| it.name == wanted));
        // A snapshot is younger than its parent.
        named.map(|(id, _)| *id).max()
    }

    /// Returns the chain IDs of each lazy image, by its ID in CRI.
    pub(crate) async fn layers(self: &Arc<Self>) -> HashMap<String, BTreeSet<String>> {
        self.refresh().await;
        lock(&self.layers).clone()
    }

    /// Returns the blob directory of containerd's content store. containerd's first call may arrive before it is known.
    pub(crate) async fn blob_directory(self: &Arc<Self>) -> Result<Option<PathBuf>, SnapshotError> {
        let mut location = self.with_meta(Meta::containerd).await?;
        if location.is_none() && self.caller.borrow().is_some() && !self.awaited.load(Ordering::Relaxed) {
            // Finding containerd records its location.
            self.client().await;
            self.awaited.store(true, Ordering::Relaxed);
            location = self.with_meta(Meta::containerd).await?;
        }
        Ok(location.and_then(|location| location.blobs))
    }

    /// Returns containerd's client; `None` if no containerd is found soon.
    pub(crate) async fn client(&self) -> Option<Containerd> {
        tokio::time::timeout(BRIEF_TIMEOUT, self.client_patiently())
            .await
            .ok()?
    }

    /// The same for a caller that fails without containerd.
    pub(crate) async fn client_patiently(&self) -> Option<Containerd> {
        self.containerd().await.inspect_err(|error| self.warn_once(error)).ok()
    }

    /// Whether containerd has a record of the container; `None` if no containerd is found.
    pub(crate) async fn has_container(&self, namespace: &str, id: &str) -> Result<Option<bool>, SnapshotError> {
        let Some(containerd) = self.client().await else {
            return Ok(None);
        };
        let found = containerd.has_container(namespace, id).await;
        found.map(Some).map_err(|status| {
            let why = status.message();
            SnapshotError::Unavailable(format!("cannot ask containerd about container {id}: {why}"))
        })
    }

    /// Scans once; concurrent callers share a scan that began after their call.
    async fn scan(&self) -> Outcome<Containerd> {
        let called = Instant::now();
        let mut last_scan = self.last_scan.lock().await;
        if let Some((_, outcome)) = last_scan.as_ref().filter(|(began, _)| *began >= called) {
            return outcome.clone();
        }
        let began = Instant::now();
        let outcome = async {
            let containerd = self.containerd().await?;
            let snapshots = self.with_meta(lazy_snapshots).await.map_err(ScanError::from)?;
            if !snapshots.is_empty() {
                let listing = self.list(began).await?;
                self.record(&containerd, &snapshots, &listing).await?;
                self.record_sharers(&containerd, &snapshots, &listing.images).await?;
            }
            self.warned.store(false, Ordering::Relaxed);
            Ok(containerd)
        };
        let outcome = outcome.await;
        *last_scan = Some((began, outcome.clone()));
        outcome
    }

    async fn containerd(&self) -> Result<Containerd, ScanError> {
        let caller = *self.caller.borrow();
        let connection = lock(&self.connection).clone();
        if let Some((containerd, _)) = connection.filter(|(_, found_for)| *found_for == caller) {
            return Ok(containerd);
        }
        let containerd = self.connect(caller).await?;
        *lock(&self.connection) = Some((containerd.clone(), caller));
        Ok(containerd)
    }

    /// Finds containerd and records its location, because after a restart of the snapshotter it calls only when it
    /// needs a snapshot.
    async fn connect(&self, caller: Option<i32>) -> Result<Containerd, ScanError> {
        let recorded = self.with_meta(Meta::containerd).await?;
        let address = self.address.get();
        let mut failure = ScanError::NoSocket;

        // A configured socket is the only candidate. Otherwise the calling process's sockets come first, then the
        // recorded one, then the fallback. If containerd has never been found, the process gets a longer try at last.
        let mut candidates =
            Vec::from_iter(address.and_then(|address| address.configured.clone().map(Candidate::Socket)));
        if candidates.is_empty() {
            candidates.extend(caller.map(|pid| Candidate::Process(pid, GUESS_TIMEOUTS.0)));
            candidates.extend(recorded.clone().map(|location| Candidate::Socket(location.socket)));
            candidates.extend(address.and_then(|address| address.fallback.clone().map(Candidate::Socket)));
            if recorded.is_none() {
                candidates.extend(caller.map(|pid| Candidate::Process(pid, GUESS_TIMEOUTS.1)));
            }
        }
        for candidate in candidates {
            let (group, limit) = match candidate {
                Candidate::Socket(socket) => (vec![socket], RUNTIME_REQUEST),
                Candidate::Process(pid, limit) => match self.with_meta(move |_| Ok(sockets::of_process(pid))).await? {
                    Ok(found) if found.is_empty() => continue,
                    Ok(found) => (found, limit),
                    Err(error) => {
                        failure = ScanError::Process(error);
                        continue;
                    }
                },
            };

            // Concurrently, because containerd's other sockets accept the connection and never respond.
            match futures::future::select_ok(group.into_iter().map(|socket| Box::pin(probe(socket, limit)))).await {
                Ok(((containerd, location), _)) => {
                    if recorded.as_ref() != Some(&location) {
                        tracing::info!(socket = %location.socket.display(), "containerd found");
                        self.with_meta(move |meta| meta.set_containerd(&location)).await?;
                    }
                    return Ok(containerd);
                }
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    /// Matches containerd's images with the lazy snapshots by chain ID, and keeps their names and repositories.
    async fn record(
        &self,
        containerd: &Containerd,
        snapshots: &[LazySnapshot],
        listing: &Listing,
    ) -> Result<(), ScanError> {
        let images = &listing.records;
        let chain_ids = |layers: &[Description]| layers.iter().map(|layer| layer.chain_id.clone()).collect();
        let chains: HashMap<&Target, BTreeSet<String>> = listing
            .images
            .iter()
            .map(|image| (&image.target, chain_ids(&image.layers)))
            .collect();
        // CRI also names each image by its ID, which would parse as a repository of Docker Hub.
        let named = images.iter().filter(|image| !image.name.starts_with("sha256:"));
        let named: Vec<(&Image, Reference)> = named
            .filter_map(|image| Some((image, image.name.parse().ok()?)))
            .collect();
        let mut names: HashMap<&String, Vec<&(&Image, Reference)>> = HashMap::new();
        for name in &named {
            for id in chains.get(&name.0.target).into_iter().flatten() {
                names.entry(id).or_default().push(name);
            }
        }

        // Each snapshot gets all names of the images that contain it.
        let by_digest = names_by_digest(images);
        let names_of = |snapshot: &LazySnapshot| {
            let images = names.get(&snapshot.chain).into_iter().flatten();
            let aliases = images.flat_map(|(image, _)| &by_digest[image.target.digest.as_str()]);
            (snapshot.id, aliases.cloned().collect())
        };
        *lock(&self.names) = snapshots.iter().map(names_of).collect();

        // The sizes that kubelet is told need the layers of each lazy image by its ID in CRI.
        let lazy: HashSet<&String> = snapshots.iter().map(|snapshot| &snapshot.chain).collect();
        let mut layers = HashMap::new();
        for (target, ids) in chains.iter().filter(|(_, ids)| ids.iter().any(|id| lazy.contains(id))) {
            let cri_ids = by_digest[target.digest.as_str()]
                .iter()
                .filter(|name| name.name.starts_with("sha256:"));
            layers.extend(cri_ids.map(|id| (id.name.clone(), ids.clone())));
        }
        *lock(&self.layers) = layers;

        self.record_repositories(containerd, snapshots, &names).await
    }

    /// Adds to each snapshot the repositories from which its images were pulled, and updates their pull secrets.
    /// `names` has the images by chain ID.
    async fn record_repositories(
        &self,
        containerd: &Containerd,
        snapshots: &[LazySnapshot],
        names: &HashMap<&String, Vec<&(&Image, Reference)>>,
    ) -> Result<(), ScanError> {
        let mut changed = Vec::new();
        for snapshot in snapshots {
            let before = &snapshot.repositories;
            let mut repositories = before.clone();
            let mut positions: HashMap<String, usize> =
                before.iter().map(|known| known.name.clone()).zip(0..).collect();
            for (image, reference) in names.get(&snapshot.chain).into_iter().flatten() {
                let name = reference.name();
                if let Some(&position) = positions.get(&name) {
                    let known = &mut repositories[position];
                    let recorded = known.clone().into_secrets();
                    *known = Repository::new(name, self.keychain.merged_with(reference, recorded));
                } else {
                    // A name that was only tagged or loaded does not count, because its registry has never served the
                    // image.
                    let labels = containerd.labels(&image.target.namespace, &image.target.digest).await?;
                    if was_pulled(&image.name, reference, &labels) {
                        positions.insert(name.clone(), repositories.len());
                        repositories.push(Repository::new(name, self.keychain.stored(reference)));
                    }
                }
            }
            if repositories != *before {
                changed.push((snapshot.id, repositories));
            }
        }
        if !changed.is_empty() {
            self.with_meta(move |meta| meta.set_repositories(&changed)).await?;
            tracing::debug!("image sources recorded");
        }
        Ok(())
    }

    /// Runs blocking work with the database.
    async fn with_meta<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Meta) -> Result<T, SnapshotError> + Send + 'static,
    ) -> Result<T, SnapshotError> {
        blocking::on(&self.meta, work).await
    }
}

/// Groups the names of images by the digest of their index or manifest.
fn names_by_digest(images: &[Image]) -> HashMap<&str, Vec<Name>> {
    let mut by_digest: HashMap<&str, Vec<Name>> = HashMap::new();
    for image in images {
        by_digest.entry(&image.target.digest).or_default().push(Name {
            name: image.name.clone(),
            digest: image.target.digest.clone(),
        });
    }
    by_digest
}

async fn probe(socket: PathBuf, limit: Duration) -> Result<(Containerd, Location), ScanError> {
    let containerd = Containerd::at(&socket);
    let why = match tokio::time::timeout(limit, containerd.blob_directory()).await {
        Ok(Ok(blobs)) => return Ok((containerd, Location { socket, blobs })),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => format!("no answer in {} s", limit.as_secs()),
    };
    Err(ScanError::Connect { socket, why })
}

fn lazy_snapshots(meta: &Meta) -> Result<Vec<LazySnapshot>, SnapshotError> {
    let mut found = Vec::new();
    for (name, record) in meta.select(Summary::is_lazy)? {
        let content = labels::content(&record.labels);
        found.push(LazySnapshot {
            id: record.id,
            chain: chain_id(&name, &record).to_owned(),
            manifest: record.labels.get(labels::MANIFEST_DIGEST).cloned(),
            is_indexed: content == labels::Content::Indexed,
            sharers: meta.sharers(record.id)?,
            repositories: meta.repositories(record.id)?,
        });
    }
    Ok(found)
}
