//! Renews a pull credential that the registry refuses.
//!
//! A container outlives the credential that its image was pulled with. A refused read therefore asks the credential
//! provider; concurrent readers share the result, and lookups are at least a second apart. If the credential has
//! changed, it replaces the old one and the read is retried; otherwise the refusal stands.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::time::{Instant, timeout_at};

use super::alternatives::{Alternative, Lookup};
use super::hidden::Candidates;
use super::sources::Sources;
use crate::credentials::Credential;

/// Minimum interval between lookups.
const INTERVAL: Duration = Duration::from_secs(1);

type CredentialResult = Result<Credential, String>;
type ListCandidates = Arc<dyn Fn() -> BoxFuture<'static, Result<Candidates, String>> + Send + Sync>;

/// Provides the current credential of one repository, and optionally other locations of its blobs. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("CredentialSource(..)")]
pub struct CredentialSource {
    get: Arc<dyn Fn() -> BoxFuture<'static, CredentialResult> + Send + Sync>,
    lookup: Option<Lookup>,
    candidates: Option<ListCandidates>,
}

impl CredentialSource {
    /// Creates a source from a lookup function. Its errors are logged, so they must not contain secrets.
    pub fn new<F>(get: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = CredentialResult> + Send + 'static,
    {
        Self {
            get: Arc::new(move || get().boxed()),
            lookup: None,
            candidates: None,
        }
    }

    /// Adds a function that lists other locations of the repository's blobs, called when a read fails or stalls.
    #[must_use]
    pub fn with_alternatives<F>(self, list: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Vec<Alternative>, String>> + Send + 'static,
    {
        Self {
            lookup: Some(Arc::new(move || list().boxed())),
            ..self
        }
    }

    /// Adds a function that lists credentials to try on a missing blob. Its call does not mean that the one in use was
    /// refused.
    #[must_use]
    pub fn with_candidates<F>(self, list: impl Fn() -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Candidates, String>> + Send + 'static,
    {
        Self {
            candidates: Some(Arc::new(move || list().boxed())),
            ..self
        }
    }

    pub(super) fn current(&self) -> BoxFuture<'static, CredentialResult> {
        (self.get)()
    }

    pub(super) fn lookup(&self) -> Option<Lookup> {
        self.lookup.clone()
    }
}

/// A repository's credential provider, and the time of the last lookup.
pub(super) struct Renewal {
    source: CredentialSource,
    last_lookup: tokio::sync::Mutex<Option<Instant>>,
}

impl Renewal {
    pub(super) fn new(source: CredentialSource) -> Self {
        Self {
            source,
            last_lookup: tokio::sync::Mutex::default(),
        }
    }
}

impl Sources {
    /// Returns the credentials to try on a missing blob.
    pub(super) async fn candidates(&self) -> Candidates {
        let Some(list) = self
            .renewal
            .as_ref()
            .and_then(|renewal| renewal.source.candidates.as_ref())
        else {
            return Candidates::default();
        };
        list().await.unwrap_or_else(|why| {
            tracing::warn!(place = %self.place, why, "cannot look up other credentials for a missing blob");
            Candidates::default()
        })
    }

    /// Returns how often the credential was replaced.
    pub(super) fn credentials_seen(&self) -> u64 {
        self.replaced.load(Ordering::Acquire)
    }

    /// Returns whether the credential has changed since [`Sources::credentials_seen`] returned `seen`, renewing it if
    /// possible.
    pub(super) async fn has_newer_credential(&self, seen: u64, deadline: Instant) -> bool {
        let started = Instant::now();
        let Some(renewal) = &self.renewal else {
            return self.credentials_seen() != seen;
        };
        let Ok(mut last_lookup) = timeout_at(deadline, renewal.last_lookup.lock()).await else {
            return false;
        };
        if self.credentials_seen() != seen {
            return true;
        }

        // A lookup that ended during this call has found nothing new. Otherwise lookups are `INTERVAL` apart.
        if let Some(last) = *last_lookup {
            if last >= started {
                return false;
            }
            if timeout_at(deadline, tokio::time::sleep_until(last + INTERVAL))
                .await
                .is_err()
            {
                return false;
            }
        }

        let place = &self.place;
        let Ok(answer) = timeout_at(deadline, renewal.source.current()).await else {
            // `last_lookup` stays as it is, so that a read with a later deadline tries again.
            tracing::warn!(%place, "the pull credential was refused, and its renewal timed out");
            return false;
        };
        *last_lookup = Some(Instant::now());
        match answer {
            // The new credential may be anonymous, because registries refuse a wrong password even for a public image.
            Ok(credential) if !self.uses(&credential) => {
                self.set_credential(credential);
                tracing::info!(
                    %place,
                    "the registry refused the pull credential, which was replaced by the current one"
                );
                true
            }
            Ok(_) => {
                tracing::debug!(%place, "there is no newer pull credential than the one that was refused");
                false
            }
            Err(why) => {
                tracing::warn!(%place, why, "the pull credential was refused, and its renewal failed");
                false
            }
        }
    }
}
