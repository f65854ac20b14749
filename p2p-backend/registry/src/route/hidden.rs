//! Tells a missing blob from one that is hidden from an expired password.
//!
//! Some registries answer such a password with an anonymous token, and that token with 404. The credential in use may well be good, so
//! others are tried beside it, and replace it only if they read the blob.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use nydus_rafs::BlobId;
use tokio::time::{Instant, timeout_at};

use super::source::{Source, SourceRequest};
use super::sources::Sources;
use crate::credentials::Credential;
use crate::registry::RegistryError;

/// A blob that no credential has read counts as missing for this long.
const PAUSE: Duration = Duration::from_secs(10);

/// When each blob was found to be missing. Locked while credentials are tried.
pub(super) type Missing = tokio::sync::Mutex<HashMap<BlobId, Instant>>;

impl Source {
    /// Whether its answer may depend on the credential, although it is no denial.
    pub(super) fn may_hide(&self, error: &RegistryError) -> bool {
        self.last && error.status() == Some(StatusCode::NOT_FOUND) && self.client.was_challenged()
    }
}

impl Sources {
    /// Looks for a credential to which one of `hosts` shows `blob`. Returns whether the credential has changed since `seen`.
    pub(super) async fn uncover(&self, blob: &BlobId, hosts: &[Arc<str>], seen: u64, deadline: Instant) -> bool {
        let search = async {
            let mut missing = self.missing.lock().await;
            missing.retain(|_, since| since.elapsed() < PAUSE);
            if self.credentials_seen() != seen || missing.contains_key(blob) {
                return;
            }
            for candidate in self.candidates().await {
                if !self.uses(&candidate) && self.reads_with(&candidate, blob, hosts).await {
                    tracing::info!(place = %self.place, "the registry hid a blob from the pull credential, which was replaced");
                    return self.set_credential(candidate);
                }
            }
            missing.insert(blob.clone(), Instant::now());
        };
        if !hosts.is_empty() && timeout_at(deadline, Box::pin(search)).await.is_err() {
            tracing::debug!(place = %self.place, %blob, "no time is left to try other credentials");
        }
        self.credentials_seen() != seen
    }

    async fn reads_with(&self, credential: &Credential, blob: &BlobId, hosts: &[Arc<str>]) -> bool {
        let request = SourceRequest::first_byte();
        for source in self.open_with(credential) {
            if source.last && hosts.contains(source.name()) {
                match source.send(&self.repository, blob, &request).await {
                    Ok(_) => return true,
                    Err(error) => tracing::debug!(%blob, %error, "another credential does not read it either"),
                }
            }
        }
        false
    }
}
