//! Tells a blob that its registry cannot send from a registry that is down or slow.
//!
//! No status does: a blob that is cut short or unreadable in the storage gives a 416, a 500, a broken body or no answer at all. So its
//! equivalent layer is the control. These requests do not count as reads, and do not change the health of a source.

use std::time::Duration;

use futures::{FutureExt as _, TryFutureExt as _};
use nydus_rafs::BlobId;
use tokio::time::{Instant, timeout_at};

use super::eviction::first_success;
use super::source::SourceRequest;
use super::{Avoid, EquivalentSource, Route};

const BYTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns whether no location sends the byte `at` of `blob`, although its own host sends an equivalent.
pub async fn is_damaged(route: &Route, blob: &BlobId, at: u64) -> bool {
    if route.registry().is_none() || sends(route, blob, at).await {
        return false;
    }
    let mut equivalents = route.equivalents(blob);
    equivalents.retain(|source| !source.is_elsewhere);
    let controls = Vec::from_iter(equivalents.iter().map(|source| read_equivalent(source).boxed()));
    // An outage may have ended in between.
    first_success(controls).await.is_ok() && !sends(route, blob, at).await
}

async fn read_equivalent(source: &EquivalentSource) -> Result<(), ()> {
    let route = source.route().await.map_err(log)?;
    let layer = source.layer.blob.parse().map_err(log)?;
    // A mirror may have the byte in its cache.
    route.confirm(&layer).await.map_err(log)?;
    sends(&route, &layer, 0).await.then_some(()).ok_or(())
}

async fn sends(route: &Route, blob: &BlobId, at: u64) -> bool {
    let deadline = Instant::now() + BYTE_TIMEOUT;
    let elsewhere = async {
        let others = route.other_routes(blob, deadline).await;
        let reads = Vec::from_iter(others.iter().map(|other| read_byte(other, blob, at)));
        first_success(reads).await.map_err(drop)
    };
    let reads = vec![read_byte(route, blob, at).boxed(), elsewhere.boxed()];
    matches!(timeout_at(deadline, first_success(reads)).await, Ok(Ok(())))
}

async fn read_byte(route: &Route, blob: &BlobId, at: u64) -> Result<(), ()> {
    let sources = route.registry().ok_or(())?;
    let request = SourceRequest::byte(at);
    // The registry first: a mirror would fetch a whole piece.
    let chosen = sources.choose(Avoid::Mirrors);
    let open = chosen.iter().filter(|source| !source.is_paused());
    let reads =
        Vec::from_iter(open.map(|source| source.send(&sources.repository, blob, &request).map_ok(drop).map_err(log)));
    first_success(reads).await.map_err(drop)
}

fn log(error: impl std::fmt::Display) {
    tracing::debug!(%error, "a test read has failed");
}
