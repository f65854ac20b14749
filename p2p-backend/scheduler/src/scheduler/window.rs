//! Decides how many pieces are fetched at once.

use std::time::Duration;

use super::{dispatch, widening};
use crate::download::BUSY_RETRY;
use crate::grid::Object;
use crate::node::Node;
use crate::place::Place;
use crate::protocol::Urgency;
use crate::readers::Readers;
use crate::registries::RegistryHealth;
use crate::rules::Rule;
use crate::traffic::Traffic;
use crate::view::Peer;

/// A blob's window is no larger than the number of pieces that this node can receive within this time, unless that is
/// below the minimum.
const WINDOW_TIME: Duration = Duration::from_millis(150);
/// The smallest window of a blob, in pieces. With fewer, the link is idle whenever a source is busy.
///
/// Prefetch gets half of this, which leaves room for demand.
const MIN_WINDOW: usize = 4;
/// While a node has fewer than this many requests open, it may exceed a blob's window to ask a peer at which it has no
/// request open.
const SPREAD_REQUESTS: usize = 7;
/// Only in a cluster of up to this many members does a node exceed a blob's window to ask a peer at which it has no
/// request open. In a larger cluster, doing so only adds messages.
const SPREAD_MEMBERS: usize = 16;
/// If a piece arrives in less than this time, a bulk transfer gets twice the window.
/// The round trip of a request then takes almost as long as the piece, so more requests are needed to keep the link
/// busy.
const ROUND_TRIP_PIECE: Duration = Duration::from_millis(1);
/// A bulk transfer may have hundreds of queued pieces. To save time, once this many have found no room in one round of
/// scheduling, the round skips the other pieces that only wait for the window.
const MAX_HELD_BACK: usize = 32;

/// Gives sources to the downloads of a blob, as far as the windows allow.
pub(super) fn schedule(node: &mut Node, traffic: &mut Traffic, readers: &Readers, object: Object) {
    let now = node.cx.now;
    // `full_for` is the urgency for which the blob's window is full. `is_starved` says that the node's window is.
    let mut full_for = None;
    let mut is_starved = false;
    let is_bulk = node.bulk.is_own(object, now);
    let mut pieces = traffic.downloads.in_need(object, now).into_iter();
    let mut held_back = 0;
    while let Some(piece) = pieces.next() {
        let at = object.at(piece);
        let Some(download) = traffic.downloads.get(at).filter(|download| download.needs_source()) else {
            continue;
        };
        let urgency = download.urgency();
        let wants_second_source = download.wants_hedge();
        let is_needed_by_peers = download.is_needed_by_peers();

        // The piece that a reader needs next skips the window, which may be full of pieces that the reader needs
        // later.
        let skips_window = wants_second_source || is_needed_by_peers || traffic.downloads.is_next(at);
        if full_for != Some(urgency) && !skips_window && !node.peers.is_empty() {
            full_for = is_window_full(node, traffic, object, urgency).then_some(urgency);
        }

        // A piece may exceed a full window if it can come from a peer at which this node has no request open.
        let may_spread = urgency == Urgency::Demand || (is_bulk && !node.bulk.limits(urgency, node.cx.now).window);
        let lacks_room = if skips_window {
            false
        } else if full_for == Some(urgency) {
            !(may_spread && has_unused_source(node, traffic, at, urgency))
        } else {
            is_bulk && widening::exceeds_bulk_limits(node, traffic, at)
        };
        // A blob with no download in progress needs a timer to try again. Other blobs occupy the connections, and
        // the end of their requests does not wake this blob. The count for `Prefetch` includes the more urgent
        // downloads.
        if lacks_room && traffic.downloads.fetching(object, Urgency::Prefetch) == 0 {
            node.cx.retry_by(now + BUSY_RETRY, object);
        }

        // While the disk lags, only the pieces that are owed to peers are fetched.
        let waits = lacks_room || (node.is_disk_behind && !is_needed_by_peers);
        // The piece that a reader needs next may exceed (overtake) the node's window, up to twice its size.
        let has_room = || traffic.requests.has_room(node, &traffic.reads, urgency) || overtakes(node, traffic, at);
        if !(waits || is_needed_by_peers || is_starved || has_room()) {
            is_starved = true;
            // The blob is scheduled again when the node's window has room.
            traffic.downloads.starve(object, urgency);
        }

        // Pieces that peers wait for go ahead even if the node's window is full.
        if waits || (is_starved && !is_needed_by_peers) {
            // Waiting for room does not lead to a registry fallback, unless peers have failed the piece for `long`.
            let long = node.cx.adaptive_timeout(2 * node.cx.config.deadline);
            traffic
                .downloads
                .update(at, |download| download.wait_for_window(long, now));
            held_back += 1;
            // A bulk transfer queues hundreds of pieces. To save time, those that only wait for room are skipped.
            if is_bulk && held_back == MAX_HELD_BACK {
                let pressing = traffic.downloads.pressing(object);
                pieces = Vec::from_iter(pieces.filter(|piece| pressing.contains(piece))).into_iter();
            }
        } else {
            dispatch::find_source(node, traffic, readers, at);
        }
    }

    // A bulk transfer also requests pieces that no peer has yet, so that the registry does not idle.
    advance_frontier(node, traffic, readers, object);
}

/// In a bulk transfer, requests each newly wanted piece that has no known holder once, even if requests to holders
/// fill the blob's window.
///
/// Otherwise the registry would be idle while peers exchange the pieces they have, and the peers' links would be
/// idle while the next are read.
fn advance_frontier(node: &mut Node, traffic: &mut Traffic, readers: &Readers, object: Object) {
    if !node.bulk.may_exceed_windows(object, node.cx.now) || node.is_disk_behind || !Rule::Frontier.holds() {
        return;
    }

    loop {
        // The frontier is the first piece that this loop has not considered yet.
        let next = traffic.downloads.within(object, node.bulk.frontier(object)..).next();
        let Some((at, download)) = next.filter(|(_, download)| download.has_readers()) else {
            return;
        };

        // The window is binding if the operator has set it, or for a prefetch while there is demand.
        if node.bulk.limits(download.urgency(), node.cx.now).window {
            return;
        }

        let is_known = node
            .directory
            .neighbours(object)
            .iter()
            .any(|(_, other)| other.have.has(at.piece) || other.coming.has(at.piece));
        if download.is_queued() && download.attempts.referrals == 0 && !is_known {
            // Only the blob's window is waived. The node's window and the limits on connections still apply.
            let has_room = traffic.requests.has_room(node, &traffic.reads, download.urgency());
            if !has_room || widening::exceeds_bulk_limits(node, traffic, at) {
                return;
            }
            dispatch::find_source(node, traffic, readers, at);
        }
        node.bulk.set_frontier(object, at.piece + 1);
    }
}

fn is_window_full(node: &Node, traffic: &Traffic, object: Object, urgency: Urgency) -> bool {
    let may_exceed_windows =
        node.bulk.may_exceed_windows(object, node.cx.now) && !node.bulk.limits(urgency, node.cx.now).window;
    let least = if urgency == Urgency::Demand || may_exceed_windows {
        MIN_WINDOW
    } else {
        MIN_WINDOW / 2
    };
    let window = node.cx.timing.fitting(WINDOW_TIME, least, node.cx.config.window);
    if may_exceed_windows {
        let factor = if Rule::DoubleWindow.holds() && node.cx.timing.pace() < ROUND_TRIP_PIECE {
            2
        } else {
            1
        };
        return traffic.requests.bulk_load(&node.cx, object, urgency) >= factor * window;
    }
    let credit = traffic.requests.window_credit(&node.cx, object) + traffic.reads.queued(object);
    traffic.downloads.fetching(object, urgency) >= window + credit
}

/// Whether a piece may exceed the node's window because a reader needs it next.
///
/// Without this exception, a few blobs of a slow origin could fill the node's window and stop the readers of all
/// other blobs.
fn overtakes(node: &Node, traffic: &Traffic, at: Place) -> bool {
    Rule::Overtaking.holds()
        && traffic.downloads.is_next(at)
        && !node.peers.is_empty()
        && traffic.requests.in_use(&traffic.reads, Urgency::Demand) < 2 * node.cx.config.node_window
}

/// Whether a piece may exceed its blob's window because it can come from a peer at which this node has no request
/// open.
///
/// Nodes that all read in order fill their windows at the same few peers, while the links of the others are idle.
fn has_unused_source(node: &mut Node, traffic: &Traffic, at: Place, urgency: Urgency) -> bool {
    let now = node.cx.now;
    let spreads = Rule::Spreading.holds() && node.peers.member_count() <= SPREAD_MEMBERS
        // Only slow links need this. On a faster link, the requests in the window end soon enough to make room for
        // other peers.
        && node.cx.timing.is_measured()
        && node.cx.timing.pace() * SPREAD_REQUESTS as u32 > WINDOW_TIME
        && traffic.requests.in_use(&traffic.reads, urgency) < SPREAD_REQUESTS
        && !node.is_sole_reader(at.object)
        && node.registry(at.object).health(now) == RegistryHealth::None;
    if !spreads {
        return false;
    }

    let home = node.zone_home(at);
    let Some(download) = traffic.downloads.get(at) else {
        return false;
    };
    let is_unused =
        |peer: &Peer| traffic.may_request(node, download, peer) && traffic.requests.to(*peer).next().is_none();

    // Without a known holder, the source is the home node, unless that has already referred this node elsewhere.
    if node.directory.holders(at).next().is_none() {
        return download.attempts.referrals == 0 && home.as_ref().is_some_and(is_unused);
    }
    node.directory.holders(at).any(|holder| {
        let has_room = node.peers.health.load(holder, now).saturating_add(1) < node.cx.config.backlog;
        has_room && is_unused(holder) && node.peers.view().are_near(&node.peers.me, holder)
    })
}
