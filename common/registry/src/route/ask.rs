//! Asks the sources of a route (its mirrors, proxy and registry hosts) whether they have a blob.
//!
//! Unlike a read of the blob, such a question is not retried, and its failure does not by itself mark a source as
//! unhealthy.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use http::HeaderName;
use nydus_rafs::BlobId;
use tokio::time::{Instant, timeout};

use super::Route;
use super::source::{Kind, RouteSource, SourceRequest};
use super::sources::Sources;
use crate::registry::RegistryError;
use crate::registry::head::CONFIRM;

/// A caller with little time asks the next source too when one has not answered for this long.
pub(super) const HEDGE: Duration = Duration::from_millis(500);
/// Passed as `patience`, this asks the sources strictly one after another: the next is asked only when the one before
/// it has failed.
pub(super) const IN_TURN: Duration = Duration::MAX;
/// The bytes with which a registry is timed. After the first ones, a new connection needs two more round trips for them.
const SAMPLE: u64 = 64 << 10;
/// If those take longer, the link is full, and the delay of the answer says nothing about the registry.
const SAMPLE_TIME: Duration = Duration::from_millis(250);

/// What a source must do to show that it has a blob.
#[derive(Debug, Clone, Copy)]
pub(super) enum Proof {
    /// The source accepts the credential and offers the blob. A mirror may do so from its cache.
    Offer,
    /// The source sends the byte at this offset.
    Byte(u64),
    /// The origin confirms at this moment that it has the blob. A mirror's cached copy does not count, so a mirror has
    /// to ask its own upstream.
    Origin,
}

impl Sources {
    /// Returns whether one of `sources` gives `proof` of `blob`.
    ///
    /// Each source is asked when the one before it has failed, or has been silent for `patience`. `on_error` sees each
    /// error, and may end the search.
    pub(super) async fn ask(
        &self,
        sources: Vec<Arc<RouteSource>>,
        blob: &BlobId,
        proof: Proof,
        patience: Duration,
        mut on_error: impl FnMut(&Arc<RouteSource>, RegistryError) -> ControlFlow<()>,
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
        let on_failure = |failure: Option<(Arc<RouteSource>, RegistryError)>| {
            let Some((source, error)) = failure else {
                return ControlFlow::Continue(());
            };
            tracing::debug!(source = %source.name(), %blob, ?proof, %error, "a source does not confirm a blob");
            on_error(&source, error)
        };
        any_succeeds(attempts, patience, on_failure).await
    }
}

impl Route {
    /// Returns how long the registry itself takes to begin sending `blob`, which has `size` bytes. It is `None` if the
    /// registry does not by a reader's deadline, or if the answer has waited in a full link.
    pub async fn time_registry(&self, blob: &BlobId, size: u64) -> Option<Duration> {
        let sources = self.registry()?;
        let host = sources.all().iter().find(|source| !source.is_mirror())?.clone();
        let digest = format!("sha256:{blob}");
        let range = 0..size.clamp(1, SAMPLE);
        let began = Instant::now();
        let timed = async {
            let opened = host
                .client
                .open_range_within(&sources.repository, &digest, range, self.0.options.deadline);
            let mut body = opened.await?;
            body.next().await?;
            let delay = began.elapsed();
            while body.next().await?.is_some() {}
            let sending = began.elapsed() - delay;
            Ok::<_, RegistryError>((sending <= SAMPLE_TIME).then_some(delay))
        };
        Box::pin(timed)
            .await
            .inspect_err(|error| tracing::debug!(%blob, %error, "cannot time the registry"))
            .ok()?
    }
}

impl RouteSource {
    /// Asks this source for `proof` of `blob`. Returns `Ok(false)` if a mirror answers without stating that it has
    /// asked its upstream.
    async fn prove(&self, repository: &str, blob: &BlobId, proof: Proof) -> Result<bool, RegistryError> {
        let request = match proof {
            // A mirror is only asked for the size, because a read of one byte would make it fetch a whole piece of 1
            // MiB.
            Proof::Offer if self.is_mirror() => SourceRequest::Size,
            // A registry is asked for one byte, because only a read follows the redirect to its storage and so shows
            // that the storage serves the blob.
            Proof::Offer => SourceRequest::byte(0),
            Proof::Byte(at) => SourceRequest::byte(at),
            Proof::Origin => return self.revalidate(repository, &format!("sha256:{blob}")).await,
        };
        self.send(repository, blob, &request).await?;
        Ok(true)
    }

    async fn revalidate(&self, repository: &str, digest: &str) -> Result<bool, RegistryError> {
        // A proxy cannot answer a TLS request from its cache, because it only tunnels the connection. So that answer is
        // the origin's.
        let reaches_origin = self.kind == Kind::Origin || (self.kind == Kind::Proxy && self.client.uses_tls().await?);
        if reaches_origin {
            self.ask(|client| async move { client.revalidate_blob(repository, digest).await })
                .await?;
            return Ok(true);
        }
        let answer = self
            .client
            .ask_mirror(repository, digest, HeaderName::from_static(CONFIRM))
            .await?;
        Ok(answer.is_some())
    }
}

/// Returns whether any of `attempts` succeeds. They start in order: the next one whenever one fails, or none has ended
/// for `patience`. Slow attempts keep running meanwhile. `on_failure` sees each error, and may end the search.
pub(super) async fn any_succeeds<E>(
    attempts: Vec<impl Future<Output = Result<(), E>>>,
    patience: Duration,
    mut on_failure: impl FnMut(E) -> ControlFlow<()>,
) -> bool {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    loop {
        running.extend(waiting.next());
        let Ok(ended) = timeout(patience, running.next()).await else {
            continue;
        };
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
