//! Distinguishes a missing blob from one that the registry hides because the password has expired.
//!
//! Given an expired password, some registries issue an anonymous token, and then answer requests with that token
//! with 404. But a 404 may also be true. So other credentials are only tried, and one replaces the credential in use
//! only if it can read the blob.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use nydus_rafs::BlobId;
use tokio::time::{Instant, timeout_at};

use super::ask::{IN_TURN, Proof};
use super::source::RouteSource;
use super::sources::Sources;
use crate::credentials::Credential;
use crate::registry::RegistryError;

/// After a search has found no credential that reads a blob, the blob counts as missing for this long, and no new
/// search begins.
const PAUSE: Duration = Duration::from_secs(10);
/// The pause between two lookups of credentials for the same blob.
const INTERVAL: Duration = Duration::from_secs(1);
/// The search for a credential that reads a blob is forgotten after this long without an attempt.
/// Until then it keeps its start time, so that later reads of the blob do not wait out [`Candidates::patience`] again.
const FORGOTTEN: Duration = Duration::from_secs(30);

/// The credentials to try when a registry answers 404 for a blob, in case it only hides the blob from the current
/// credential.
#[derive(Debug, Default)]
pub struct Candidates {
    /// The credentials, with the most promising one first.
    pub credentials: Vec<Credential>,
    /// The time for which to keep looking, because a slow, failing or lagging credential program may yet issue a better
    /// one.
    pub patience: Duration,
}

/// The search for a working credential for each blob that seems missing. The lock is held while credentials are tried.
pub(super) type Missing = tokio::sync::Mutex<HashMap<BlobId, Search>>;

pub(super) struct Search {
    began: Instant,
    /// When credentials were last tried.
    tried: Instant,
    has_given_up: bool,
}

impl RouteSource {
    /// Whether `error` is a 404 from a host that has asked for a login, so that another credential might get the blob.
    pub(super) fn may_hide(&self, error: &RegistryError) -> bool {
        self.refusal_is_final && error.status() == Some(StatusCode::NOT_FOUND) && self.client.was_challenged()
    }
}

impl Sources {
    /// Looks for a credential with which one of `hosts` serves `blob`, and switches to it.
    /// Returns whether the credential has been replaced since `credentials_seen` returned `seen`, in which case the
    /// request is worth repeating.
    pub(super) async fn uncover(&self, blob: &BlobId, hosts: &[Arc<str>], seen: u64, deadline: Instant) -> bool {
        let search = async {
            let mut useless = Vec::new();
            while self.try_candidates(blob, hosts, seen, &mut useless).await.is_continue() {
                tokio::time::sleep(INTERVAL).await;
            }
        };
        if !hosts.is_empty() && timeout_at(deadline, Box::pin(search)).await.is_err() {
            tracing::debug!(place = %self.place, %blob, "no time is left to try other credentials");
        }
        self.credentials_seen() != seen
    }

    /// Tries the other credentials on `blob` once, because a registry's 404 may only hide it from an expired password.
    /// Returns `Continue` if the search is to go on.
    async fn try_candidates(
        &self,
        blob: &BlobId,
        hosts: &[Arc<str>],
        seen: u64,
        useless: &mut Vec<Credential>,
    ) -> ControlFlow<()> {
        let mut missing = self.missing.lock().await;
        missing.retain(|_, search| search.tried.elapsed() < FORGOTTEN);
        let began = match missing.get(blob) {
            // Another read has replaced the credential meanwhile.
            _ if self.credentials_seen() != seen => return ControlFlow::Break(()),
            // A search that has just given up, or an attempt that another read has just made, is not repeated.
            Some(search) if search.has_given_up && search.tried.elapsed() < PAUSE => return ControlFlow::Break(()),
            Some(search) if search.tried.elapsed() < INTERVAL => return ControlFlow::Continue(()),
            Some(search) => search.began,
            None => Instant::now(),
        };

        let Candidates { credentials, patience } = self.candidates().await;
        for candidate in credentials {
            if self.uses(&candidate) || useless.contains(&candidate) {
                continue;
            }
            if self.reads_with(&candidate, blob, hosts).await {
                tracing::info!(
                    place = %self.place,
                    "the registry hid a blob from the pull credential, which was replaced"
                );
                self.set_credential(candidate);
                missing.clear();
                return ControlFlow::Break(());
            }
            useless.push(candidate);
        }

        // The search goes on for a while, because a lagging credential program may yet issue a better credential.
        let has_given_up = began.elapsed() >= patience;
        let search = Search {
            began,
            tried: Instant::now(),
            has_given_up,
        };
        missing.insert(blob.clone(), search);
        if has_given_up {
            ControlFlow::Break(())
        } else {
            ControlFlow::Continue(())
        }
    }

    async fn reads_with(&self, credential: &Credential, blob: &BlobId, hosts: &[Arc<str>]) -> bool {
        let mut sources = self.open_with(credential);
        sources.retain(|source| source.refusal_is_final && hosts.contains(source.name()));
        self.ask(sources, blob, Proof::Offer, IN_TURN, |_, _| ControlFlow::Continue(()))
            .await
    }
}
