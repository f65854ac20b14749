//! Lets bulk transfers exceed the windows, because a request that waits for the registry loads no link.
//!
//! Three other limits bound these requests: how many pieces the reader wants at once, the connections to each
//! peer, and each home node's share of the cluster's registry reads.

use std::time::Duration;

use crate::bulk::FixedLimits;
use crate::download::{Download, ReadStage, RegistryRead};
use crate::grid::{Mask, Object};
use crate::place::{Place, Scope};
use crate::port::{IncomingId, ReadEnd};
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::time::Time;
use crate::view::Peer;

/// A bulk transfer has at most this many requests at one peer, which leaves two of the eight connections for container
/// starts.
const MAX_PEER_REQUESTS: usize = 6;
/// An ordinary caller on a node without peers has this many reads open. A bulk transfer is never throttled to fewer.
const USUAL_READS: usize = 2;
/// If a piece is uploaded in less than this time (2 Gbit/s), a bulk transfer sends pieces only when they are complete,
/// and does not stream them to peers while they arrive from the registry.
const FAST_PIECE: Duration = Duration::from_millis(4);
/// A read waits this long after a refusal without `Retry-After`.
const PAUSE: Duration = Duration::from_millis(250);

impl Scheduler {
    /// Sets which limits apply to bulk transfers too, because the operator has configured them explicitly.
    pub fn fix_limits(&mut self, fixed: FixedLimits) {
        self.bulk.fix_limits(fixed);
    }

    /// Sets whether a local reader reads a blob in bulk, which means that it adapts the number of pieces that it wants
    /// to the speed of the link.
    ///
    /// The mark expires, so the driver repeats this call whenever the reader wants more pieces.
    pub fn set_bulk(&mut self, now: Time, object: Object, is_bulk: bool) {
        if is_bulk && Rule::Widening.holds() {
            self.bulk.mark_own(object, now);
        } else {
            self.bulk.unmark_own(object, now);
        }
    }

    /// Whether requests to peers for a blob are to be marked as bulk.
    pub fn requests_in_bulk(&self, object: Object) -> bool {
        self.bulk.may_exceed_windows(object, self.cx.now)
    }

    /// Notes that a request of a peer is marked as bulk. Call it before the
    /// [`Event::Requested`](crate::Event::Requested) of that request.
    pub fn mark_as_bulk(&mut self, incoming: IncomingId) {
        self.bulk.mark_request(incoming);
    }

    /// Whether this node or a peer reads a blob in bulk.
    pub fn is_bulk(&self, object: Object) -> bool {
        self.bulk.contains(object, self.cx.now)
    }

    /// Whether the registry or a home node has just refused a request because of its load, so that a bulk reader should
    /// want less.
    pub fn is_throttled(&self, object: Object) -> bool {
        self.bulk.is_throttled(object, self.cx.now) || self.is_in_backoff(object)
    }

    /// In a bulk transfer, requests each newly wanted piece that has no known holder once, even if requests to holders
    /// fill the blob's window.
    ///
    /// Otherwise the registry would be idle while peers exchange the pieces they have, and the peers' links would be
    /// idle while the next are read.
    pub(super) fn advance_frontier(&mut self, object: Object) {
        if !self.bulk.may_exceed_windows(object, self.cx.now) || self.is_disk_behind || !Rule::Frontier.holds() {
            return;
        }

        loop {
            // The frontier is the first piece that this loop has not considered yet.
            let next = self.downloads.within(object, self.bulk.frontier(object)..).next();
            let Some((at, download)) = next.filter(|(_, download)| download.has_readers()) else {
                return;
            };

            // The window is binding if the operator has set it, or for a prefetch while there is demand.
            if self.bulk.limits(download.urgency(), self.cx.now).window {
                return;
            }

            let is_known = self
                .directory
                .neighbours(object)
                .iter()
                .any(|(_, other)| other.have.has(at.piece) || other.coming.has(at.piece));
            if download.is_queued() && download.attempts.referrals == 0 && !is_known {
                // Only the blob's window is waived. The node's window and the limits on connections still apply.
                let has_room = self.requests.has_room(
                    &self.cx,
                    &self.peers,
                    &self.reads,
                    &self.bulk,
                    &self.catalog,
                    download.urgency(),
                );
                if !has_room || self.exceeds_bulk_limits(at) {
                    return;
                }
                self.find_source(at);
            }
            self.bulk.set_frontier(object, at.piece + 1);
        }
    }

    /// Whether two pieces may be fetched with one request.
    ///
    /// The caller of a bulk transfer has chosen the size of its ranges. Merging them into one read would leave fewer
    /// reads running at once.
    pub(super) fn may_merge(&self, object: Object, first: &Download, other: &Download) -> bool {
        !self.bulk.may_exceed_windows(object, self.cx.now)
            || first.for_peers
            || first.readers().any(|id| other.readers().any(|theirs| theirs == id))
    }

    /// Whether a piece that a bulk reader wants ahead has to wait, because too many reads are open or too many requests
    /// are open at its home node.
    pub(super) fn exceeds_bulk_limits(&mut self, at: Place) -> bool {
        if self.directory.holders(at).next().is_some() {
            return false;
        }
        if self.reads.len() >= self.bulk.max_reads(at.object, self.cx.now) {
            return true;
        }
        let home = self.zone_home(at);
        home.is_some_and(|home| self.lacks_connection(at.object, home))
    }

    /// Whether a bulk transfer may send no further request to a peer, because `MAX_PEER_REQUESTS` requests are open
    /// there already.
    pub(super) fn lacks_connection(&self, object: Object, peer: Peer) -> bool {
        self.bulk.may_exceed_windows(object, self.cx.now) && self.requests.to(peer).count() >= MAX_PEER_REQUESTS
    }

    /// Whether peers get the pieces of a blob only when they are complete.
    ///
    /// A piece that is streamed while it is read goes out only as fast as one connection to the registry delivers it.
    /// On a fast link, dozens of complete pieces could be uploaded in that time.
    pub(super) fn sends_only_complete(&self, object: Object) -> bool {
        Rule::WholePieces.holds() && self.is_bulk(object) && self.peers.health.piece_time() < FAST_PIECE
    }

    /// Decides whether this home node accepts a bulk request. It refuses only one that needs a new registry read
    /// while this node's share of the cluster's reads is in use.
    pub(super) fn admit_bulk(&mut self, scope: Scope, missing: Mask) -> bool {
        let now = self.cx.now;
        let is_coming = |at: Place| self.downloads.get(at).is_some() || self.directory.is_leased(at, now);
        if scope
            .places(missing)
            .all(|at| is_coming(at) || self.directory.holders(at).next().is_some())
        {
            return true;
        }
        self.bulk.admit(scope, self.peers.view().home_count(), is_coming)
    }

    /// Reduces the concurrency of a bulk transfer after the registry has refused a read.
    ///
    /// Returns the pause before the read is repeated, or `None` if it is to be handled as an ordinary failure.
    pub(super) fn throttle(&mut self, read: &RegistryRead, end: ReadEnd) -> Option<Duration> {
        let pause = match end {
            // Only a read of this node's own bulk transfer counts, and only if the registry never accepted it.
            _ if read.stage != ReadStage::Requested => return None,
            ReadEnd::RateLimited(pause) => pause.max(PAUSE),
            ReadEnd::Failed => PAUSE,
            _ => return None,
        };
        // Occasional errors must not leave a bulk transfer with fewer reads than an ordinary transfer has.
        let usual = if self.has_peers() {
            self.cx.config.window
        } else {
            USUAL_READS
        };
        let accepted = self.reads.len().max(usual);
        let last_bytes = self.registries.get(&read.request.origin).last_bytes();
        self.bulk
            .refused(read.request.object, accepted, pause, last_bytes, self.cx.now)
    }
}
