//! Drops the incomplete copies of a file that no hash names, before a download would complete them.
//!
//! Their pieces may be of an earlier file with the same `ETag`, and no check of the whole would show the mixture. The
//! home nodes are asked first, and name the other holders.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use nydus_rafs::Digest;
use nydus_scheduler::grid::{GROUP, PIECE};
use nydus_scheduler::{Object, Peer};

use super::Driver;
use super::refutation::{CONCURRENCY, TIMEOUT};
use crate::cluster::PeerRoute;

/// The name of the file in the cache. The answer has the keys of the holders that the receiver knows as a home node.
pub const LEFTOVERS: PeerRoute = PeerRoute::LEFTOVERS;

/// The cluster's home nodes name those of the zones, which name the holders.
const ROUNDS: usize = 3;

/// Returns when all known holders have answered or timed out. A copy that is being read stays.
pub async fn drop_everywhere(driver: &Driver, object: Object, size: u64) {
    let groups = u32::try_from(size.div_ceil(PIECE * u64::from(GROUP))).unwrap_or(u32::MAX);
    let mut next = driver.peers.homes_of_groups(object, groups);
    next.extend(drop_here(driver, object).await);

    let body = Bytes::copy_from_slice(&object.0.0);
    let mut asked = BTreeSet::from_iter(driver.peers.peer());
    for _ in 0..ROUNDS {
        next.retain(|peer| asked.insert(*peer));
        let ask = |peer: Peer| driver.peers.ask(peer, LEFTOVERS, body.clone(), TIMEOUT);
        let answers: Vec<Option<Bytes>> = stream::iter(next)
            .map(ask)
            .buffer_unordered(CONCURRENCY)
            .collect()
            .await;
        let keys = answers.iter().flatten().flat_map(|answer| answer.as_chunks().0);
        next = keys.copied().map(Peer).collect();
    }
}

/// Answers [`LEFTOVERS`].
pub async fn answer_peer(driver: Arc<Driver>, _: Peer, body: Bytes) -> Option<Bytes> {
    let object = Some(Object(Digest(*body.first_chunk()?))).filter(|object| !object.has_hash())?;
    let holders = drop_here(&driver, object).await;
    Some(holders.iter().flat_map(|peer| peer.0).collect())
}

/// Returns the holders that have reported to this node.
async fn drop_here(driver: &Driver, object: Object) -> BTreeSet<Peer> {
    let store = driver.store.clone();
    driver.tasks.blocking(move || store.drop_if_abandoned(&object.0)).await;
    driver.state().scheduler.listed_holders(object)
}
