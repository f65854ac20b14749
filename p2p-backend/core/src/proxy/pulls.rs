//! Records what containerd got from the mirror, to tell which of its pulls went past it, and why.

use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use nydus_control::socket::unshared::Pull;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::Digest;

use super::failure::Failure;
use crate::origin::error::UpstreamError;
use crate::settings::canonical;

const MAX_MANIFESTS: usize = 16384;
const MAX_REPOSITORIES: usize = 4096;
/// A failure explains a pull whose manifest has arrived this much later at most. containerd may first wait for a
/// timeout of its own.
const EXPLAINS_FOR: Duration = Duration::from_secs(120);

/// Why containerd went past the mirror.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Cause {
    /// It had no login that the registry accepts through the mirror.
    Login,
    /// The mirror has met this error.
    Failed(String),
    /// It has not asked.
    Unasked,
}

#[derive(Debug)]
struct Refusal {
    at: SystemTime,
    cause: Cause,
    is_for_blob: bool,
}

#[derive(Debug)]
pub(crate) struct Pulls {
    started: SystemTime,
    served: Mutex<Lru<Digest, (), MAX_MANIFESTS>>,
    /// The last one of each repository.
    refusals: Mutex<Lru<String, Refusal, MAX_REPOSITORIES>>,
    /// The last time that each registry's token service was out of the mirror's reach, and why.
    failed_logins: Mutex<Lru<String, (SystemTime, String), MAX_REPOSITORIES>>,
}

impl Pulls {
    pub(crate) fn new() -> Self {
        Self {
            started: SystemTime::now(),
            served: Mutex::default(),
            refusals: Mutex::default(),
            failed_logins: Mutex::default(),
        }
    }

    /// Records an answer to containerd. `manifest` is the digest that it names.
    pub(super) fn note_served(&self, place: &str, manifest: Option<Digest>) {
        if let Some(digest) = manifest {
            lock(&self.served).insert(digest, ());
        }
        let mut refusals = lock(&self.refusals);
        // The challenge has been answered.
        if refusals.get(place).is_some_and(|refusal| refusal.cause == Cause::Login) {
            refusals.remove(place);
        }
    }

    pub(super) fn note_failed(&self, place: String, failure: &Failure, is_for_blob: bool) {
        let cause = match failure.upstream_error() {
            // Some registries answer 404 to a caller without access.
            Some(UpstreamError::Refused { status, .. }) if matches!(status.as_u16(), 401 | 403 | 404) => Cause::Login,
            _ => Cause::Failed(failure.to_string()),
        };
        let refusal = Refusal {
            at: SystemTime::now(),
            cause,
            is_for_blob,
        };
        lock(&self.refusals).insert(place, refusal);
    }

    pub(super) fn note_failed_login(&self, registry: String, failure: &Failure) {
        lock(&self.failed_logins).insert(registry, (SystemTime::now(), failure.to_string()));
    }

    /// Returns none if the mirror has served the pull, or was not running yet.
    pub(crate) fn failure_cause(&self, pull: &Pull) -> Option<Cause> {
        let time = pull.time;
        let digest = pull.digest.strip_prefix("sha256:")?.parse().ok()?;
        if time < self.started {
            return None;
        }
        let has_served = lock(&self.served).contains_key(&digest);
        let mut refusals = lock(&self.refusals);
        let refusal = refusals.get(&format!("{}/{}", canonical(&pull.registry), pull.repository));
        let cause = match refusal {
            Some(refusal) if has_served => (refusal.is_for_blob && refusal.at >= time).then(|| refusal.cause.clone()),
            Some(refusal) if refusal.at + EXPLAINS_FOR >= time => Some(refusal.cause.clone()),
            _ => (!has_served).then_some(Cause::Unasked),
        }?;
        match lock(&self.failed_logins).get(&canonical(&pull.registry)) {
            Some((at, error)) if cause == Cause::Login && *at + EXPLAINS_FOR >= time => {
                Some(Cause::Failed(error.clone()))
            }
            _ => Some(cause),
        }
    }
}
