//! Lets bulk transfers exceed the windows, because a request that waits for the registry loads no link.
//!
//! Three other limits bound these requests: how many pieces the reader wants at once, the connections to each
//! peer, and each home node's share of the cluster's registry reads.

use std::time::Duration;

use crate::download::{Download, ReadStage, RegistryRead};
use crate::grid::{Mask, Object};
use crate::node::Node;
use crate::place::{Place, Scope};
use crate::port::ReadEnd;
use crate::traffic::Traffic;
use crate::view::Peer;

/// A bulk transfer has at most this many requests at one peer, which leaves two of the eight connections for container
/// starts.
const MAX_PEER_REQUESTS: usize = 6;
/// An ordinary caller on a node without peers has this many reads open. A bulk transfer is never throttled to fewer.
const USUAL_READS: usize = 2;
/// A read waits this long after a refusal without `Retry-After`.
const PAUSE: Duration = Duration::from_millis(250);

/// Whether two pieces may be fetched with one request.
///
/// The caller of a bulk transfer has chosen the size of its ranges. Merging them into one read would leave fewer
/// reads running at once.
pub(super) fn may_merge(node: &Node, object: Object, first: &Download, other: &Download) -> bool {
    !node.bulk.may_exceed_windows(object, node.cx.now)
        || first.for_peers
        || first.readers().any(|id| other.readers().any(|theirs| theirs == id))
}

/// Whether a piece that a bulk reader wants ahead has to wait, because too many reads are open or too many requests
/// are open at its home node.
pub(super) fn exceeds_bulk_limits(node: &mut Node, traffic: &Traffic, at: Place) -> bool {
    if node.directory.holders(at).next().is_some() {
        return false;
    }
    if traffic.reads.len() >= node.bulk.max_reads(at.object, node.cx.now) {
        return true;
    }
    let home = node.zone_home(at);
    home.is_some_and(|home| lacks_connection(node, traffic, at.object, home))
}

/// Whether a bulk transfer may send no further request to a peer, because `MAX_PEER_REQUESTS` requests are open
/// there already.
pub(super) fn lacks_connection(node: &Node, traffic: &Traffic, object: Object, peer: Peer) -> bool {
    node.bulk.may_exceed_windows(object, node.cx.now) && traffic.requests.to(peer).count() >= MAX_PEER_REQUESTS
}

/// Decides whether this home node accepts a bulk request. It refuses only one that needs a new registry read
/// while this node's share of the cluster's reads is in use.
pub(super) fn admit_bulk(node: &mut Node, traffic: &Traffic, scope: Scope, missing: Mask) -> bool {
    let now = node.cx.now;
    let is_coming = |at: Place| traffic.downloads.get(at).is_some() || node.directory.is_leased(at, now);
    if scope
        .places(missing)
        .all(|at| is_coming(at) || node.directory.holders(at).next().is_some())
    {
        return true;
    }
    node.bulk.admit(scope, node.peers.view().home_count(), is_coming)
}

/// Reduces the concurrency of a bulk transfer after the registry has refused a read.
///
/// Returns the pause before the read is repeated, or `None` if it is to be handled as an ordinary failure.
pub(super) fn throttle(node: &mut Node, traffic: &Traffic, read: &RegistryRead, end: ReadEnd) -> Option<Duration> {
    let pause = match end {
        // Only a read of this node's own bulk transfer counts, and only if the registry never accepted it.
        _ if read.stage != ReadStage::Requested => return None,
        ReadEnd::RateLimited(pause) => pause.max(PAUSE),
        ReadEnd::Failed => PAUSE,
        _ => return None,
    };
    // Occasional errors must not leave a bulk transfer with fewer reads than an ordinary transfer has.
    let usual = if node.peers.is_empty() {
        USUAL_READS
    } else {
        node.cx.config.window
    };
    let accepted = traffic.reads.len().max(usual);
    let last_bytes = node.registries.get(&read.request.origin).last_bytes();
    node.bulk
        .refused(read.request.object, accepted, pause, last_bytes, node.cx.now)
}
