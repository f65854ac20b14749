//! Finds out, by asking each mirror and registry host once, whether reads of a blob are bound to fail.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use nydus_rafs::BlobId;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout, timeout_at};

use super::ask::{IN_TURN, Proof};
use super::source::{RetryAction, RouteSource};
use super::sources::Sources;
use super::{Backend, Route, SourceError, Urgency};
use crate::error::Failure;
use crate::http::HttpError;
use crate::registry::RegistryError;

/// The mirrors are asked first, and the registry's hosts when all mirrors have failed or after this time.
/// A mirror may be silent because it is itself waiting for those hosts.
const HEDGE: Duration = Duration::from_secs(1);

/// The sources that one part of a probe asks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Probed {
    Mirrors,
    /// All sources whose refusal is final.
    RegistryHosts,
}

/// What a probe has found out about a blob.
#[derive(Debug)]
pub enum Readability {
    /// A mirror or a host has the blob.
    Readable,
    /// No source has confirmed the blob, but a slow or overloaded one may yet serve it.
    Unknown,
    /// Every source refuses the blob or cannot be connected to.
    Unreadable {
        /// The error of one of the hosts, preferably a denial.
        error: SourceError,
        /// The server to which a registry host has redirected the request, if that server demands a login of its own.
        login_at: Option<String>,
    },
}

/// The failures of the registry's hosts, when none of them serves a blob.
#[derive(Default)]
struct Refusals {
    failures: Vec<Failure>,
    hiding: Vec<Arc<str>>,
    login_at: Option<String>,
}

impl Route {
    /// Asks each mirror and registry host for `blob`, to learn whether reads of it can succeed.
    /// `on_failure` is called for each registry host that has definitely failed, without waiting for the other hosts.
    pub async fn probe(&self, blob: &BlobId, on_failure: &(dyn Fn() + Sync)) -> Readability {
        let Backend::Remote(sources) = &self.0.backend else {
            return Readability::Unknown;
        };
        let began = Instant::now();
        let deadline = began + self.0.options.deadline;
        loop {
            let credentials = sources.credentials_seen();
            let refusals = match timeout_at(deadline, sources.refusals(blob, on_failure)).await {
                Ok(Ok(refusals)) => refusals,
                Ok(Err(other)) => return other,
                Err(_) => return Readability::Unknown,
            };

            // A denial takes precedence over other failures, because a newer credential may overcome it.
            let login_at = refusals.login_at;
            let failures = refusals.failures.into_iter();
            let Some(failure) = failures.min_by_key(|failure| !matches!(failure, Failure::Denied(_))) else {
                return Readability::Unknown;
            };

            // The image's credential is not sent after a redirect, so a newer one cannot help if the redirect's target
            // demands the login.
            let may_renew = matches!(failure, Failure::Denied(_)) && login_at.is_none();
            // The hosts in `hiding` have answered 404, perhaps only to an expired password, so `uncover` tries others.
            if (may_renew && sources.has_newer_credential(credentials, deadline).await)
                || sources.uncover(blob, &refusals.hiding, credentials, deadline).await
            {
                continue;
            }

            // The deadline may have cut short the search for a newer credential, which could still succeed. So the blob
            // is not declared unreadable.
            if Instant::now() >= deadline {
                return Readability::Unknown;
            }
            let error = failure.into_error(sources.kind, self.place(), blob.clone(), began.elapsed());
            return Readability::Unreadable { error, login_at };
        }
    }
}

impl Sources {
    /// Asks all mirrors and hosts for `blob`, and returns the failures of the hosts.
    ///
    /// Returns `Err` with the probe's final result as soon as a source has the blob (`Readable`), or fails in a way
    /// that may pass (`Unknown`).
    async fn refusals(&self, blob: &BlobId, on_failure: &(dyn Fn() + Sync)) -> Result<Refusals, Readability> {
        let mirrors_failed = Notify::new();
        let mirrors = async {
            let outcome = self.probe_mirrors(blob).await;
            if outcome.is_ok() {
                mirrors_failed.notify_one();
            }
            outcome
        };
        let hosts = async {
            let _late = timeout(HEDGE, mirrors_failed.notified()).await;
            self.probe_hosts(blob, on_failure).await
        };
        tokio::try_join!(mirrors, hosts).map(|((), refusals)| refusals)
    }

    async fn probe_mirrors(&self, blob: &BlobId) -> Result<(), Readability> {
        self.probe_each(blob, Probed::Mirrors, |_, error| {
            is_unreachable(&error)
                || error
                    .status()
                    .is_some_and(|status| status != StatusCode::TOO_MANY_REQUESTS)
        })
        .await
    }

    async fn probe_hosts(&self, blob: &BlobId, on_failure: &(dyn Fn() + Sync)) -> Result<Refusals, Readability> {
        let mut found = Refusals::default();
        let is_definite = |source: &Arc<RouteSource>, error| {
            if source.may_hide(&error) {
                found.hiding.push(Arc::clone(source.name()));
            }
            found.login_at = found.login_at.take().or(source.client.denied_elsewhere());
            match source.classify(&error, Urgency::Demand) {
                RetryAction::Stop(failure) => found.failures.push(failure(error)),
                _ if is_unreachable(&error) => found.failures.push(Failure::Unavailable(error)),
                // After an earlier host has definitely failed, a connect timeout does not make the result `Unknown`. A
                // network without Internet access drops the packets for the public registry, which would otherwise hide
                // the failure of the local host.
                _ if !found.failures.is_empty() && matches!(error, RegistryError::Http(HttpError::Connect { .. })) => {}
                RetryAction::Retry | RetryAction::RetryBriefly => return false,
            }
            on_failure();
            true
        };
        self.probe_each(blob, Probed::RegistryHosts, is_definite).await?;
        Ok(found)
    }

    /// Asks the `probed` sources in turn. Returns `Ok` if all fail and `is_definite` accepts each error. Otherwise
    /// `Err` has the probe's final result.
    async fn probe_each(
        &self,
        blob: &BlobId,
        probed: Probed,
        mut is_definite: impl FnMut(&Arc<RouteSource>, RegistryError) -> bool,
    ) -> Result<(), Readability> {
        let are_hosts = probed == Probed::RegistryHosts;
        let mut sources = self.all();
        sources.retain(|source| source.refusal_is_final == are_hosts);
        let mut outcome = Ok(());
        let on_error = |source: &Arc<RouteSource>, error| {
            if is_definite(source, error) {
                return ControlFlow::Continue(());
            }
            outcome = Err(Readability::Unknown);
            ControlFlow::Break(())
        };
        if self.ask(sources, blob, Proof::Offer, IN_TURN, on_error).await {
            return Err(Readability::Readable);
        }
        outcome
    }
}

pub(super) fn is_unreachable(error: &RegistryError) -> bool {
    matches!(error, RegistryError::Http(HttpError::Connect { slow: false, .. }))
}
