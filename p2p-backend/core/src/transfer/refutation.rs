//! Tells the other members that a blob has failed its digest. They may hold the same wrong answer of its origin, and a
//! node that has only some of the pieces would never find out.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::join_all;
use nydus_rafs::Digest;
use nydus_scheduler::grid::Check;
use nydus_scheduler::{Object, Peer};

use super::Driver;
use crate::cache::pieces::PieceLookup;
use crate::cache::store::Pin;
use crate::cluster::PeerRoute;

/// The name of the blob in the cache. The empty answer comes once the receiver has dropped its unproved pieces.
pub const REFUTED: PeerRoute = PeerRoute("/swarm/1/refuted");

/// Members that are told at once.
pub const CONCURRENCY: usize = 256;
pub const TIMEOUT: Duration = Duration::from_secs(2);

/// An upload has no origin from which the pieces could be read again.
fn has_origin(digest: Digest) -> bool {
    Object(digest).check() != Check::Put
}

/// Returns when all members have answered or timed out.
pub(super) async fn tell_members(driver: &Driver, pin: &Pin) {
    if !has_origin(pin.digest()) {
        return;
    }
    let body = Bytes::copy_from_slice(&pin.digest().0);
    let tell = async |(peer, _)| drop(driver.peers.ask(peer, REFUTED, body.clone(), TIMEOUT).await);
    futures::stream::iter(driver.peers.other_members())
        .for_each_concurrent(CONCURRENCY, tell)
        .await;
}

/// Drops a blob here and on all members, because a caller has found it to differ from a hash that only the caller knows.
pub async fn drop_for_caller(driver: &Arc<Driver>, digest: Digest) {
    let Some(pin) = driver.store.pin_if_awake(&digest).filter(|_| has_origin(digest)) else {
        return;
    };
    tracing::warn!(%digest, "a caller has found that this blob does not match its hash; dropping it");
    drop_everywhere(driver, &pin).await;
}

/// Drops a blob here, and its unproved pieces on all members.
pub async fn drop_everywhere(driver: &Arc<Driver>, pin: &Pin) {
    drop_here(driver, pin).await;
    tell_members(driver, pin).await;
    // Until the members had heard of it, they have offered their old pieces to this node's other readers.
    await_writes(pin).await;
    if !pin.is_empty() && !pin.proved() {
        drop_here(driver, pin).await;
    }
}

async fn drop_here(driver: &Arc<Driver>, pin: &Pin) {
    await_writes(pin).await;
    let checker = driver.checker();
    let dropped = pin.clone();
    driver.tasks.blocking(move || checker.drop_pieces(&dropped)).await;
}

/// Waits for the pieces that have arrived and are not on the disk yet, because a drop would miss them.
async fn await_writes(pin: &Pin) {
    let arrived = (0..pin.pieces()).filter_map(|piece| match pin.look(piece) {
        PieceLookup::Inflight(subscription) if subscription.piece.missing() == 0 => Some(subscription),
        _ => None,
    });
    let writes = arrived.map(async |mut subscription| subscription.finished().await);
    if tokio::time::timeout(TIMEOUT, join_all(writes)).await.is_err() {
        tracing::warn!(digest = %pin.stated_digest(), "the disk hangs, so wrong pieces may reach it after their drop");
    }
}

/// Answers [`REFUTED`].
pub async fn answer_peer(driver: Arc<Driver>, from: Peer, body: Bytes) -> Option<Bytes> {
    let digest = Digest(*body.first_chunk()?);
    driver.wake(digest).await;
    if let Some(pin) = driver.store.pin_if_awake(&digest)
        && has_origin(digest)
        && !pin.proved()
    {
        tracing::warn!(
            digest = %pin.stated_digest(),
            peer = %from,
            "a peer has found that this blob does not match its digest; dropping its unverified pieces"
        );
        drop_here(&driver, &pin).await;
        pin.refuted_by_peer
            .store(pin.mismatches.load(Ordering::SeqCst), Ordering::SeqCst);
    }
    Some(Bytes::new())
}
