//! Decides how many pieces are fetched at once.

use std::time::Duration;

use crate::download::BUSY_RETRY;
use crate::grid::Object;
use crate::place::Place;
use crate::protocol::Urgency;
use crate::registries::RegistryHealth;
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::sole_reader::RECENT;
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

impl Scheduler {
    /// Gives sources to the downloads of a blob, as far as the windows allow.
    pub(super) fn schedule(&mut self, object: Object) {
        let now = self.cx.now;
        // `full_for` is the urgency for which the blob's window is full. `is_starved` says that the node's window is.
        let mut full_for = None;
        let mut is_starved = false;
        let is_bulk = self.bulk.is_own(object, now);
        let mut pieces = self.downloads.in_need(object, now).into_iter();
        let mut held_back = 0;
        while let Some(piece) = pieces.next() {
            let at = object.at(piece);
            let Some(download) = self.downloads.get(at).filter(|download| download.needs_source()) else {
                continue;
            };
            let urgency = download.urgency();
            let wants_second_source = download.wants_hedge();
            let is_needed_by_peers = download.is_needed_by_peers();

            // The piece that a reader needs next skips the window, which may be full of pieces that the reader needs
            // later.
            let skips_window = wants_second_source || is_needed_by_peers || self.downloads.is_next(at);
            if full_for != Some(urgency) && !skips_window && self.has_peers() {
                full_for = self.is_window_full(object, urgency).then_some(urgency);
            }

            // A piece may exceed a full window if it can come from a peer at which this node has no request open.
            let may_spread = urgency == Urgency::Demand || (is_bulk && !self.bulk.limits(urgency, self.cx.now).window);
            let lacks_room = if skips_window {
                false
            } else if full_for == Some(urgency) {
                !(may_spread && self.has_unused_source(at, urgency))
            } else {
                is_bulk && self.exceeds_bulk_limits(at)
            };
            // A blob with no download in progress needs a timer to try again. Other blobs occupy the connections, and
            // the end of their requests does not wake this blob. The count for `Prefetch` includes the more urgent
            // downloads.
            if lacks_room && self.downloads.fetching(object, Urgency::Prefetch) == 0 {
                self.cx.retry_by(now + BUSY_RETRY, object);
            }

            // While the disk lags, only the pieces that are owed to peers are fetched.
            let waits = lacks_room || (self.is_disk_behind && !is_needed_by_peers);
            // The piece that a reader needs next may exceed (overtake) the node's window, up to twice its size.
            let has_room = || {
                self.requests
                    .has_room(&self.cx, &self.peers, &self.reads, &self.bulk, &self.catalog, urgency)
                    || self.overtakes(at)
            };
            if !(waits || is_needed_by_peers || is_starved || has_room()) {
                is_starved = true;
                // The blob is scheduled again when the node's window has room.
                self.downloads.starve(object, urgency);
            }

            // Pieces that peers wait for go ahead even if the node's window is full.
            if waits || (is_starved && !is_needed_by_peers) {
                // Waiting for room does not lead to a registry fallback, unless peers have failed the piece for `long`.
                let long = self.cx.adaptive_timeout(2 * self.cx.config.deadline);
                self.downloads
                    .update(at, |download| download.wait_for_window(long, now));
                held_back += 1;
                // A bulk transfer queues hundreds of pieces. To save time, those that only wait for room are skipped.
                if is_bulk && held_back == MAX_HELD_BACK {
                    let pressing = self.downloads.pressing(object);
                    pieces = Vec::from_iter(pieces.filter(|piece| pressing.contains(piece))).into_iter();
                }
            } else {
                self.find_source(at);
            }
        }

        // A bulk transfer also requests pieces that no peer has yet, so that the registry does not idle.
        self.advance_frontier(object);
    }

    /// Sets whether too many received pieces wait in memory for the disk.
    ///
    /// While they do, only pieces that peers depend on are newly fetched, because a peer's response cannot be slowed
    /// down as a registry's can.
    pub fn set_disk_behind(&mut self, is_behind: bool) {
        if std::mem::replace(&mut self.is_disk_behind, is_behind) && !is_behind {
            self.downloads.wake_all();
        }
    }

    fn is_window_full(&self, object: Object, urgency: Urgency) -> bool {
        let may_exceed_windows =
            self.bulk.may_exceed_windows(object, self.cx.now) && !self.bulk.limits(urgency, self.cx.now).window;
        let least = if urgency == Urgency::Demand || may_exceed_windows {
            MIN_WINDOW
        } else {
            MIN_WINDOW / 2
        };
        let window = self.cx.timing.fitting(WINDOW_TIME, least, self.cx.config.window);
        if may_exceed_windows {
            let factor = if Rule::DoubleWindow.holds() && self.cx.timing.pace() < ROUND_TRIP_PIECE {
                2
            } else {
                1
            };
            return self.requests.bulk_load(&self.cx, object, urgency) >= factor * window;
        }
        let credit = self.requests.window_credit(&self.cx, object) + self.reads.queued(object);
        self.downloads.fetching(object, urgency) >= window + credit
    }

    /// Whether a piece may exceed the node's window because a reader needs it next.
    ///
    /// Without this exception, a few blobs of a slow origin could fill the node's window and stop the readers of all
    /// other blobs.
    fn overtakes(&self, at: Place) -> bool {
        Rule::Overtaking.holds()
            && self.downloads.is_next(at)
            && self.has_peers()
            && self.requests.in_use(&self.reads, Urgency::Demand) < 2 * self.cx.config.node_window
    }

    /// Whether a piece may exceed its blob's window because it can come from a peer at which this node has no request
    /// open.
    ///
    /// Nodes that all read in order fill their windows at the same few peers, while the links of the others are idle.
    fn has_unused_source(&mut self, at: Place, urgency: Urgency) -> bool {
        let now = self.cx.now;
        let spreads = Rule::Spreading.holds() && self.peers.view().members().len() <= SPREAD_MEMBERS
            // Only slow links need this. On a faster link, the requests in the window end soon enough to make room for
            // other peers.
            && self.cx.timing.is_measured()
            && self.cx.timing.pace() * SPREAD_REQUESTS as u32 > WINDOW_TIME
            && self.requests.in_use(&self.reads, urgency) < SPREAD_REQUESTS
            && !self.directory.is_sole_reader(self.peers.me, at.object, now - RECENT)
            && self.registry(at.object).health(now) == RegistryHealth::None;
        if !spreads {
            return false;
        }

        let home = self.zone_home(at);
        let Some(download) = self.downloads.get(at) else {
            return false;
        };
        let is_unused = |peer: &Peer| self.may_request(download, peer) && self.requests.to(*peer).next().is_none();

        // Without a known holder, the source is the home node, unless that has already referred this node elsewhere.
        if self.directory.holders(at).next().is_none() {
            return download.attempts.referrals == 0 && home.as_ref().is_some_and(is_unused);
        }
        self.directory.holders(at).any(|holder| {
            let has_room = self.peers.health.load(holder, now).saturating_add(1) < self.cx.config.backlog;
            has_room && is_unused(holder) && self.peers.view().are_near(&self.peers.me, holder)
        })
    }
}
