//! Asks sources whether they have a blob.
//!
//! Such a question is no read: it is not retried, and leaves the health of a source as it is.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::HeaderName;
use nydus_rafs::BlobId;
use tokio::time::timeout;

use super::source::{Kind, Source, SourceRequest};
use super::sources::Sources;
use crate::registry::RegistryError;
use crate::registry::head::CONFIRM;

/// A caller with little time asks the next source too when one has not answered for this long.
pub(super) const HEDGE: Duration = Duration::from_millis(500);
/// With this patience, the next source is asked only when the one before it has answered.
pub(super) const IN_TURN: Duration = Duration::MAX;

/// What a source must do to show that it has a blob.
#[derive(Debug, Clone, Copy)]
pub(super) enum Proof {
    /// The source accepts the credential and offers the blob. A mirror may do so from its cache.
    Offer,
    /// The source sends the byte at this offset.
    Byte(u64),
    /// The origin offers the blob at this moment, so a mirror has to ask its own upstream.
    Origin,
}

impl Sources {
    /// Returns whether one of `sources` gives `proof` of `blob`.
    ///
    /// Each source is asked when the one before it has failed, or has been silent for `patience`. `on_error` sees each error, and may
    /// end the search.
    pub(super) async fn ask(
        &self,
        sources: Vec<Arc<Source>>,
        blob: &BlobId,
        proof: Proof,
        patience: Duration,
        mut on_error: impl FnMut(&Arc<Source>, RegistryError) -> ControlFlow<()>,
    ) -> bool {
        let mut attempts = Vec::new();
        for source in sources {
            attempts.push(async move {
                match source.prove(&self.repository, blob, proof).await {
                    Ok(true) => Ok(()),
                    Ok(false) => Err(None),
                    Err(error) => Err(Some((source, error))),
                }
            });
        }
        let on_failure = |failure: Option<(Arc<Source>, RegistryError)>| {
            let Some((source, error)) = failure else { return ControlFlow::Continue(()) };
            tracing::debug!(source = %source.name(), %blob, ?proof, %error, "a source does not confirm a blob");
            on_error(&source, error)
        };
        any_succeeds(attempts, patience, on_failure).await
    }
}

impl Source {
    /// Returns `Ok(false)` for a mirror that cannot give the proof, although it may have the blob.
    async fn prove(&self, repository: &str, blob: &BlobId, proof: Proof) -> Result<bool, RegistryError> {
        let request = match proof {
            // A mirror would fetch a whole piece for a read.
            Proof::Offer if self.is_mirror() => SourceRequest::Size,
            // At a registry only a read follows the redirect to its storage.
            Proof::Offer => SourceRequest::byte(0),
            Proof::Byte(at) => SourceRequest::byte(at),
            Proof::Origin => return self.revalidate(repository, &format!("sha256:{blob}")).await,
        };
        self.send(repository, blob, &request).await?;
        Ok(true)
    }

    async fn revalidate(&self, repository: &str, digest: &str) -> Result<bool, RegistryError> {
        // A proxy only tunnels TLS, so the answer is the origin's.
        let reaches_origin = self.kind == Kind::Origin || (self.kind == Kind::Proxy && self.client.uses_tls().await?);
        if reaches_origin {
            self.ask(|client| async move { client.revalidate_blob(repository, digest).await }).await?;
            return Ok(true);
        }
        let answer = self.client.ask_mirror(repository, digest, HeaderName::from_static(CONFIRM)).await?;
        Ok(answer.is_some())
    }
}

/// Returns whether an attempt succeeds. Each begins when the one before it has failed, or has run for `patience`.
pub(super) async fn any_succeeds<E>(
    attempts: Vec<impl Future<Output = Result<(), E>>>,
    patience: Duration,
    mut on_failure: impl FnMut(E) -> ControlFlow<()>,
) -> bool {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    loop {
        running.extend(waiting.next());
        let Ok(ended) = timeout(patience, running.next()).await else { continue };
        match ended {
            Some(Ok(())) => return true,
            Some(Err(error)) => {
                if on_failure(error).is_break() {
                    return false;
                }
            }
            None => return false,
        }
    }
}
