//! Distinguishes a damaged blob from a registry that is down or slow.
//!
//! The HTTP status does not tell: a blob that is cut short or unreadable in the storage gives a 416, a 500, a broken
//! body or no answer. So the registry is also asked for an equivalent layer, which has the same files. If it sends that
//! layer but not the blob, the blob is damaged. These requests do not count as reads, and do not change the health of a
//! source.

use std::ops::ControlFlow;
use std::time::Duration;

use futures::FutureExt as _;
use nydus_rafs::BlobId;
use tokio::time::{Instant, timeout_at};

use super::ask::{HEDGE, Proof, any_succeeds};
use super::{Avoid, EquivalentSource, Route};

const BYTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether `blob` is damaged: no location sends its byte at offset `at`, although the route's own registry
/// sends an equivalent layer.
pub async fn is_damaged(route: &Route, blob: &BlobId, at: u64) -> bool {
    if route.registry().is_none() || sends(route, blob, at).await {
        return false;
    }
    let mut equivalents = route.equivalents(blob);
    equivalents.retain(|source| !source.is_elsewhere);
    let controls = Vec::from_iter(equivalents.iter().map(|source| read_equivalent(source).boxed()));
    // The blob is tested again, because an outage may have ended since the first test.
    any_works(controls).await && !sends(route, blob, at).await
}

async fn read_equivalent(source: &EquivalentSource) -> Result<(), ()> {
    let route = source.route().await.map_err(log)?;
    let layer = source.layer.blob.parse().map_err(log)?;
    // The byte that is read below might come from a mirror's cache, so the registry itself must first confirm that it
    // has the layer.
    route.confirm(&layer).await.map_err(log)?;
    succeed_if(sends(&route, &layer, 0).await)
}

async fn sends(route: &Route, blob: &BlobId, at: u64) -> bool {
    let deadline = Instant::now() + BYTE_TIMEOUT;
    let elsewhere = async {
        let others = route.other_routes(blob, deadline).await;
        let reads = Vec::from_iter(others.iter().map(|other| read_byte(other, blob, at)));
        succeed_if(any_works(reads).await)
    };
    let reads = vec![read_byte(route, blob, at).boxed(), elsewhere.boxed()];
    timeout_at(deadline, any_works(reads)).await == Ok(true)
}

async fn read_byte(route: &Route, blob: &BlobId, at: u64) -> Result<(), ()> {
    let sources = route.registry().ok_or(())?;
    // `Avoid::Mirrors` puts the registry before the mirrors, because a mirror would fetch a whole piece of 1 MiB for
    // this one byte.
    let mut chosen = sources.choose(Avoid::Mirrors);
    chosen.retain(|source| !source.is_paused());
    succeed_if(
        sources
            .ask(chosen, blob, Proof::Byte(at), HEDGE, |_, _| ControlFlow::Continue(()))
            .await,
    )
}

async fn any_works(reads: Vec<impl Future<Output = Result<(), ()>>>) -> bool {
    any_succeeds(reads, HEDGE, ControlFlow::Continue).await
}

fn succeed_if(condition: bool) -> Result<(), ()> {
    if condition { Ok(()) } else { Err(()) }
}

fn log(error: impl std::fmt::Display) {
    tracing::debug!(%error, "a test read has failed");
}
