//! Remembers between two Prepare calls what a pull has staged, and why it has unpacked a layer.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_host::text;
use nydus_node::jobs;
use nydus_node::labels::{self, Labels};
use nydus_node::layout::Layout;
use nydus_node::names::record_name;
use nydus_node::unconverted::NotLazy;
use nydus_node::unconverted::way::Progress;
use nydus_registry::registry::Reference;

use crate::blocking;
use crate::meta::Record;
use crate::snapshots::skipped::files::Staged;

/// How long the images of a registry that nydusd has twice failed to reach are unpacked without another try.
const UNREACHABLE: Duration = Duration::from_secs(300);
/// A pull without a call for this long has ended.
const ABANDONED: Duration = Duration::from_secs(600);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Pull {
    /// Until the last of its layers has its snapshot.
    pub(super) staged: Option<Arc<Staged>>,
    /// The chain ID of the last call's layer.
    pub(super) last: Option<String>,
    /// The reason for `doctor`, until the first unpacked layer is committed.
    pub(super) unsaved: Option<NotLazy>,
    /// Why a layer was last unpacked.
    pub(super) reason: Option<NotLazy>,
}

impl Pull {
    pub(super) fn progress(&self, parent: Option<&Record>) -> Progress {
        let below = parent.and_then(|parent| parent.labels.get(labels::TARGET));
        match self.staged {
            Some(_) => Progress::Staged,
            None if below.is_some() && below == self.last.as_ref() => Progress::Unpacking,
            None => Progress::New,
        }
    }
}

/// The digest of the manifest, and the image's name: what was found beside it in one repository says nothing about
/// another.
type PullKey = (String, String);
type SharedPull = Arc<tokio::sync::Mutex<Pull>>;

#[derive(Debug, Default)]
pub(crate) struct RecentPulls {
    /// Each with the time of its last call.
    pulls: Mutex<HashMap<PullKey, (Instant, SharedPull)>>,
    /// When a read of each registry has last timed out, and how many have.
    timeouts: Mutex<HashMap<String, (Instant, u32)>>,
}

impl RecentPulls {
    pub(crate) fn start() -> Arc<Self> {
        let this = Arc::new(Self::default());
        jobs::spawn(this.clone().keep_expiring());
        this
    }

    async fn keep_expiring(self: Arc<Self>) {
        loop {
            jobs::idle(tokio::time::sleep(EXPIRY_INTERVAL)).await;
            // Their staged files are deleted outside the lock.
            let ended = Vec::from_iter(lock(&self.pulls).extract_if(|_, (called, _)| called.elapsed() >= ABANDONED));
            drop(ended);
            lock(&self.timeouts).retain(|_, (since, _)| since.elapsed() < UNREACHABLE);
        }
    }

    /// Returns the pull that these labels are of, if they name its manifest and image.
    pub(super) fn of(&self, labels: &Labels) -> Option<SharedPull> {
        let mut pulls = lock(&self.pulls);
        let (called, pull) = pulls
            .entry(pull_key(labels)?)
            .or_insert_with(|| (Instant::now(), Arc::default()));
        *called = Instant::now();
        Some(pull.clone())
    }

    pub(super) fn count_timeout(&self, registry: &str) {
        let mut timeouts = lock(&self.timeouts);
        let times = timeouts.get(registry).map_or(0, |(_, times)| *times);
        timeouts.insert(registry.to_owned(), (Instant::now(), times + 1));
    }

    pub(super) fn is_unreachable(&self, registry: &str) -> bool {
        lock(&self.timeouts).get(registry).is_some_and(|(_, times)| *times > 1)
    }

    /// Returns why a recent pull of this manifest by this name has unpacked a layer.
    pub(crate) async fn reason_of(&self, manifest: &str, image: &Reference) -> Option<NotLazy> {
        let is_meant = |(digest, name): &PullKey| {
            digest == manifest && name.parse().is_ok_and(|name| record_name(&name) == record_name(image))
        };
        let pull = lock(&self.pulls).iter().find(|(key, _)| is_meant(key))?.1.1.clone();
        pull.lock().await.reason.clone()
    }

    /// Keeps the reason for which a layer that was just committed has been unpacked.
    pub(crate) async fn save_reason(&self, layout: &Layout, record: &Record) {
        let Some(key) = pull_key(&record.labels) else { return };
        let pull = lock(&self.pulls).get(&key).map(|(_, pull)| pull.clone());
        // A commit must not wait for another pull of the image.
        let Some(reason) = pull.and_then(|pull| pull.try_lock().ok()?.unsaved.take()) else {
            return;
        };
        let layout = layout.clone();
        let id = record.id;
        if let Err(error) = blocking::run(move || reason.save(&layout, id, &key.0)).await {
            tracing::warn!(error = text::report(&*error), "cannot save why an image is unpacked");
        }
    }
}

fn pull_key(labels: &Labels) -> Option<PullKey> {
    Some((
        labels.get(labels::MANIFEST_DIGEST)?.clone(),
        labels::reference(labels)?.to_string(),
    ))
}
