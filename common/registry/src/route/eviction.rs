//! Answers two questions that nydusd's cache asks before it evicts a blob: can it be fetched again, and which of its
//! bytes does the mirror have?
//!
//! Neither question counts as a read of the blob, and a failure does not mark a mirror or registry as unhealthy.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use http::HeaderName;
use nydus_rafs::BlobId;
use tokio::time::{Instant, timeout, timeout_at};

use super::ask::{HEDGE, Proof, any_succeeds};
use super::probe::is_unreachable;
use super::source::RouteSource;
use super::sources::Sources;
use super::{Avoid, Backend, Route, SourceError};
use crate::error::Failure;
use crate::registry::RegistryError;
use crate::registry::head::{CACHED, parse_ranges};
use crate::registry::objects::refusal;

const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);
const MIRRORED_TIMEOUT: Duration = Duration::from_secs(1);

impl Route {
    /// Succeeds if an origin of `blob` has just been seen to have it and to accept the credential. Takes at most 3 s.
    ///
    /// A mirror's answer counts only if it states that it has asked its own upstream, because the mirror may evict its
    /// cached copy too.
    pub async fn confirm(&self, blob: &BlobId) -> Result<(), SourceError> {
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        // The configured backend is asked first, and the image's other locations if it fails or is silent for `HEDGE`.
        // Only the error of the configured backend is reported.
        let attempt = |is_own: bool| async move {
            if is_own {
                return self.confirm_own(blob, deadline).await.map_err(Some);
            }
            let routes = self.other_routes(blob, deadline).await;
            let attempts: Vec<_> = routes.iter().map(|route| route.confirm_own(blob, deadline)).collect();
            if any_succeeds(attempts, HEDGE, |_| ControlFlow::Continue(())).await {
                Ok(())
            } else {
                Err(None)
            }
        };

        let mut error = None;
        let keep_own_error = |failure: Option<SourceError>| {
            error = error.take().or(failure);
            ControlFlow::Continue(())
        };
        let attempts = any_succeeds(vec![attempt(true), attempt(false)], HEDGE, keep_own_error);
        // The attempts end at `deadline` by themselves. Waiting a little longer lets them return their errors, which
        // say more than a timeout.
        if timeout_at(deadline + HEDGE / 10, attempts).await == Ok(true) {
            return Ok(());
        }
        Err(error.unwrap_or_else(|| {
            Failure::Deadline(None).into_error(self.backend_kind(), self.place(), blob.clone(), CONFIRM_TIMEOUT)
        }))
    }

    async fn confirm_own(&self, blob: &BlobId, deadline: Instant) -> Result<(), SourceError> {
        let failure = match &self.0.backend {
            Backend::LocalFs(local) => return local.size(blob).await.map(drop),
            Backend::Memory(memory) => return memory.size(blob).await.map(drop),
            Backend::Remote(sources) => match sources.confirm(blob, deadline).await {
                Ok(()) => return Ok(()),
                Err(failure) => failure,
            },
        };
        Err(failure.into_error(self.backend_kind(), self.place(), blob.clone(), CONFIRM_TIMEOUT))
    }

    /// Returns the sorted byte ranges of `blob` that the first healthy mirror has on its disk. The list is empty if it
    /// does not answer within 1 s.
    pub async fn mirrored(&self, blob: &BlobId) -> Vec<Range<u64>> {
        let Backend::Remote(sources) = &self.0.backend else {
            return Vec::new();
        };
        let is_healthy_mirror = |source: &Arc<RouteSource>| source.is_mirror() && source.down_since().is_none();
        let Some(mirror) = sources.choose(Avoid::Nothing).into_iter().find(is_healthy_mirror) else {
            return Vec::new();
        };
        let digest = format!("sha256:{blob}");
        let asked = mirror
            .client
            .ask_mirror(&sources.repository, &digest, HeaderName::from_static(CACHED));
        match timeout(MIRRORED_TIMEOUT, asked).await {
            Ok(Ok(answer)) => answer
                .and_then(|ranges| parse_ranges(ranges.to_str().ok()?))
                .unwrap_or_default(),
            failure => {
                tracing::debug!(source = %mirror.name, %blob, ?failure, "the mirror did not list its ranges");
                Vec::new()
            }
        }
    }
}

/// Whether a host has answered that it lacks a blob, or has failed to send its first byte.
fn shows_loss(error: &RegistryError) -> bool {
    match error.status() {
        Some(status) => matches!(status.as_u16(), 404 | 410),
        None => !is_unreachable(error),
    }
}

impl Sources {
    /// Succeeds if a source confirms that the origin has `blob` now. A denial is retried once with a newer credential.
    async fn confirm(&self, blob: &BlobId, deadline: Instant) -> Result<(), Failure> {
        let credentials = self.credentials_seen();
        let round = || async {
            // `Avoid::Mirrors` puts the registry before the mirrors, because a mirror would only pass the question on
            // to the registry.
            let mut sources = self.choose(Avoid::Mirrors);
            sources.retain(|source| !source.is_paused());
            let mut errors = Vec::new();
            let mut hosts_left = sources.iter().filter(|source| source.refusal_is_final).count();
            let mut is_lost = false;
            let keep_error = |source: &Arc<RouteSource>, error: RegistryError| {
                if source.refusal_is_final {
                    hosts_left -= 1;
                    is_lost |= shows_loss(&error);
                }
                errors.push(error);
                // A mirror asks only with HEAD, so its word does not outweigh that of the hosts.
                if hosts_left == 0 && is_lost {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            };
            if timeout_at(deadline, self.ask(sources, blob, Proof::Origin, HEDGE, keep_error)).await == Ok(true) {
                return Ok(());
            }

            let failures = errors.into_iter().map(|error| match (&error, error.code()) {
                (RegistryError::Token { .. }, Some(400..=499)) | (_, Some(401 | 403)) => Failure::Denied(error),
                _ if refusal::is_denial(&error) => Failure::Denied(error),
                (_, Some(404 | 410)) => Failure::Missing(error),
                _ => Failure::Unavailable(error),
            });

            // A denial takes precedence over other failures, because a newer credential may overcome it.
            let rank = |failure: &Failure| match failure {
                Failure::Denied(_) => 0,
                Failure::Missing(_) => 1,
                Failure::Unavailable(_) | Failure::Deadline(_) => 2,
            };
            Err(failures.min_by_key(rank).unwrap_or(Failure::Deadline(None)))
        };

        match round().await {
            Err(Failure::Denied(_)) if self.has_newer_credential(credentials, deadline).await => round().await,
            outcome => outcome,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{self, LocalFs};
    use crate::credentials::Credential;
    use crate::route::Alternative;
    use crate::route::{CredentialSource, RouteOptions};

    #[tokio::test]
    async fn confirm_asks_the_alternatives_too() {
        let [own, other] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let config = |dir: &tempfile::TempDir| {
            config::Backend::LocalFs(LocalFs {
                dir: dir.path().to_str().unwrap().to_owned(),
                ..LocalFs::default()
            })
        };
        let listed = vec![Alternative::new(config(&other), None, None)];
        let renewal = CredentialSource::new(|| async { Ok(Credential::Anonymous) })
            .with_alternatives(move || std::future::ready(Ok(listed.clone())));
        let route = Route::open(
            &config(&own),
            RouteOptions {
                renewal: Some(renewal),
                ..Default::default()
            },
        )
        .unwrap();
        let blob: BlobId = "b".parse().unwrap();
        let confirm = || {
            let route = route.clone();
            let blob = blob.clone();
            tokio::spawn(async move { (route.confirm(&blob).await.is_ok(), route.mirrored(&blob).await) })
        };
        assert_eq!(confirm().await.unwrap(), (false, Vec::new()));
        std::fs::write(other.path().join("b"), "alt").unwrap();
        assert_eq!(confirm().await.unwrap(), (true, Vec::new()));
    }
}
