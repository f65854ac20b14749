//! Finds out in one round whether reads of a blob are bound to fail.

use http::StatusCode;
use nydus_rafs::BlobId;
use tokio::time::{Instant, timeout_at};

use super::source::{RetryAction, SourceRequest};
use super::sources::Sources;
use super::{Avoid, Backend, Priority, Route, SourceError, Urgency};
use crate::error::Failure;
use crate::http::HttpError;
use crate::registry::RegistryError;

impl Route {
    /// Returns the cause if every source refuses `blob` or cannot be connected to. A slow or overloaded source may yet serve it.
    #[doc(hidden)]
    pub async fn definite_failure(&self, blob: &BlobId) -> Option<SourceError> {
        let Backend::Remote(sources) = &self.0.backend else { return None };
        let began = Instant::now();
        let deadline = began + self.0.options.deadline;
        loop {
            let credentials = sources.credentials_seen();
            let failure = timeout_at(deadline, sources.definite_failure(blob)).await.ok()??;
            if matches!(failure, Failure::Denied(_)) && sources.has_newer_credential(credentials, deadline).await {
                continue;
            }
            // A renewal that has run out of time may yet succeed.
            let is_in_time = Instant::now() < deadline;
            return is_in_time.then(|| failure.into_error(sources.kind, self.place(), blob.clone(), began.elapsed()));
        }
    }
}

impl Sources {
    async fn definite_failure(&self, blob: &BlobId) -> Option<Failure> {
        // Only a read follows the redirect to a registry's storage, but a mirror would fetch a whole piece for it.
        let read =
            SourceRequest::Bytes { range: 0..1, priority: Priority::high(), avoid: Avoid::Nothing, progress: &|_| {} };
        let mut failures = Vec::new();
        for source in self.all() {
            let request = if source.is_mirror() { &SourceRequest::Size } else { &read };
            let error = source.send(&self.repository, blob, request).await.err()?;
            let is_unreachable = matches!(error, RegistryError::Http(HttpError::Connect { slow: false, .. }));
            if source.last {
                match source.classify(&error, Urgency::Demand) {
                    RetryAction::Stop(failure) => failures.push(failure(error)),
                    _ if is_unreachable => failures.push(Failure::Unavailable(error)),
                    // Behind a site's mirror, a closed network drops the packets for the registry.
                    _ if !failures.is_empty() && matches!(error, RegistryError::Http(HttpError::Connect { .. })) => {}
                    RetryAction::Retry | RetryAction::RetryBriefly => return None,
                }
            } else if !is_unreachable && error.status().is_none_or(|status| status == StatusCode::TOO_MANY_REQUESTS) {
                return None;
            }
        }
        failures.into_iter().min_by_key(|failure| !matches!(failure, Failure::Denied(_)))
    }
}
