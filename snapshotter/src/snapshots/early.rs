//! Keeps work that has begun for a pull before its first Prepare, until that takes it over.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_node::labels::{self, Labels, PullSecret};

use crate::daemons::Routes;

/// Older work is forgotten, because the registry may have changed since.
const MAX_AGE: Duration = Duration::from_secs(3);

/// The repository, the manifest's digest, and the pull's secret: a registry may answer another caller differently.
type Key = (String, String, Option<PullSecret>);
/// Each with the time when it began. That of a pull which has reached its first Prepare is `None`.
type Work<T> = HashMap<Key, (Instant, Option<T>)>;

#[derive(Debug)]
pub(super) struct Early<T> {
    routes: Arc<Routes>,
    work: Mutex<Work<T>>,
}

impl<T> Early<T> {
    pub(super) fn new(routes: Arc<Routes>) -> Self {
        let work = Mutex::default();
        Self { routes, work }
    }

    /// Calls `begin`, unless the pull with these labels has its work or has reached its first Prepare.
    pub(super) fn begin(&self, labels: &Labels, begin: impl FnOnce() -> T) {
        if let Some(key) = self.key(labels) {
            let begin = || (Instant::now(), Some(begin()));
            self.recent().entry(key).or_insert_with(begin);
        }
    }

    /// Returns the pull's work, if any has begun. None begins for it later.
    pub(super) fn take(&self, labels: &Labels) -> Option<T> {
        let key = self.key(labels)?;
        self.recent().insert(key, (Instant::now(), None))?.1
    }

    fn recent(&self) -> MutexGuard<'_, Work<T>> {
        let mut work = lock(&self.work);
        work.retain(|_, (began, _)| began.elapsed() < MAX_AGE);
        work
    }

    /// The Prepare reports labels that are malformed.
    fn key(&self, labels: &Labels) -> Option<Key> {
        let image = labels::reference(labels)?;
        let of_kubelet = || self.routes.keychain().find_for_pull(&image);
        let secret = labels::parse(labels).ok()?.secret.or_else(of_kubelet);
        Some((image.name(), labels.get(labels::MANIFEST_DIGEST)?.clone(), secret))
    }
}
