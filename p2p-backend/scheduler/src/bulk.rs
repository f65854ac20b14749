//! The blobs that are read in bulk. Their readers want as many pieces as the link can take, so the fixed windows make
//! way.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::grid::{Mask, Object};
use crate::place::{Place, Scope};
use crate::port::IncomingId;
use crate::protocol::Urgency;
use crate::time::Time;

/// A reader renews its mark sooner than this.
const LIFETIME: Duration = Duration::from_secs(10);
/// How long a refusal is reported to readers.
const THROTTLED: Duration = Duration::from_millis(900);
/// Demand is likely to go on for this long.
const DEMAND: Duration = Duration::from_secs(2);
/// Reads of upstreams from which on a node begins none ahead of a bulk reader. Each holds up to 4 MiB of memory.
const MAX_READS: usize = 64;
/// All home nodes of a cluster together fetch at most this many groups of pieces for bulk transfers at once. Each gets
/// an equal share.
const CLUSTER_READS: usize = 512;
/// Each home node admits at least this many groups, however small its share of `CLUSTER_READS` is in a large cluster.
/// Otherwise even a single reader would be refused whenever a few of its groups happen to have the same home node.
const MIN_HOME_READS: usize = 4;
/// A read that the registry refuses is repeated during this time after the start of a bulk transfer, because the
/// transfer's many other reads may have caused the refusal.
const SERVING: Duration = Duration::from_secs(5);
/// A refused read is also repeated for this long after the registry last sent bytes.
/// A single long download would not notice a short time in which new requests fail, and a transfer in many reads should
/// survive it too.
const OUTAGE: Duration = Duration::from_secs(30);

/// The limits of [`Config`](crate::Config) that hold for bulk transfers too, because the operator has set them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[expect(missing_docs, reason = "each is named after its setting")]
pub struct FixedLimits {
    pub window: bool,
    pub node_window: bool,
    pub prefetch_window: bool,
    pub prefetch_reads: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BulkBlobs {
    fixed: FixedLimits,
    /// The last request of a peer that had the mark.
    marked: Option<IncomingId>,
    /// The groups that leave the registry because of such requests to this home node.
    admitted: Vec<(Object, u32)>,
    blobs: BTreeMap<Object, BulkBlob>,
    demand_until: Time,
}

#[derive(Debug, Default)]
struct BulkBlob {
    /// From when and until when a reader of this node has marked it.
    own_since: Time,
    own_until: Time,
    peers_until: Time,
    throttled_until: Time,
    /// The home nodes of the wanted pieces before it have been asked.
    frontier: u32,
    /// The reads that the registry had accepted when it refused one more, and until when that is the limit.
    accepted_reads: (usize, Time),
}

impl BulkBlobs {
    pub(crate) fn fix_limits(&mut self, fixed: FixedLimits) {
        self.fixed = fixed;
    }

    pub(crate) fn mark_request(&mut self, incoming: IncomingId) {
        self.marked = Some(incoming);
    }

    /// Returns whether the request of a peer that has just arrived has the mark.
    pub(crate) fn take_mark(&mut self, incoming: IncomingId) -> bool {
        self.marked.take() == Some(incoming)
    }

    /// Admits the read of a group, unless this node's share of `CLUSTER_READS` among `homes` home nodes is in use.
    pub(crate) fn admit(&mut self, scope: Scope, homes: usize, is_coming: impl Fn(Place) -> bool) -> bool {
        self.admitted
            .retain(|(object, group)| Mask::ALL.pieces(*group).any(|piece| is_coming(object.at(piece))));
        let has_room = self.admitted.len() < MIN_HOME_READS.max(CLUSTER_READS / homes.max(1));
        if has_room {
            self.admitted.push((scope.object, scope.group));
        }
        has_room
    }

    /// A reader of this node or of a peer waits for a piece.
    pub(crate) fn note_demand(&mut self, now: Time) {
        self.demand_until = now + DEMAND;
    }

    pub(crate) fn has_demand(&self, now: Time) -> bool {
        now < self.demand_until
    }

    /// Returns the limits that hold now. Beside demand, prefetch keeps all of them.
    pub(crate) fn limits(&self, urgency: Urgency, now: Time) -> FixedLimits {
        if urgency == Urgency::Prefetch && self.has_demand(now) {
            FixedLimits {
                window: true,
                node_window: true,
                prefetch_window: true,
                prefetch_reads: true,
            }
        } else {
            self.fixed
        }
    }

    pub(crate) fn mark_own(&mut self, object: Object, now: Time) {
        let blob = self.blobs.entry(object).or_default();
        if blob.own_until <= now {
            blob.own_since = now;
            blob.frontier = 0;
        }
        blob.own_until = now + LIFETIME;
    }

    pub(crate) fn unmark_own(&mut self, object: Object, now: Time) {
        self.blobs.entry(object).and_modify(|blob| blob.own_until = now);
    }

    pub(crate) fn mark_for_peer(&mut self, object: Object, now: Time) {
        self.blobs.entry(object).or_default().peers_until = now + LIFETIME;
    }

    pub(crate) fn is_own(&self, object: Object, now: Time) -> bool {
        self.blobs.get(&object).is_some_and(|blob| blob.own_until > now)
    }

    /// Whether this node's requests for a blob may exceed the windows.
    pub(crate) fn may_exceed_windows(&self, object: Object, now: Time) -> bool {
        self.is_own(object, now) && !self.is_throttled(object, now)
    }

    /// Whether this node or a peer reads a blob in bulk.
    pub(crate) fn contains(&self, object: Object, now: Time) -> bool {
        self.blobs
            .get(&object)
            .is_some_and(|blob| blob.own_until.max(blob.peers_until) > now)
    }

    pub(crate) fn frontier(&self, object: Object) -> u32 {
        self.blobs.get(&object).map_or(0, |blob| blob.frontier)
    }

    pub(crate) fn set_frontier(&mut self, object: Object, piece: u32) {
        self.blobs.entry(object).and_modify(|blob| blob.frontier = piece);
    }

    pub(crate) fn throttle(&mut self, object: Object, now: Time) {
        self.blobs
            .entry(object)
            .and_modify(|blob| blob.throttled_until = now + THROTTLED);
    }

    pub(crate) fn is_throttled(&self, object: Object, now: Time) -> bool {
        self.blobs.get(&object).is_some_and(|blob| blob.throttled_until > now)
    }

    /// Throttles this node's transfer of a blob to `accepted` reads, because the registry has refused one more.
    ///
    /// Returns the pause before that read is repeated, which is `least` or longer, or `None` if it is not repeated.
    pub(crate) fn refused(
        &mut self,
        object: Object,
        accepted: usize,
        least: Duration,
        last_bytes: Time,
        now: Time,
    ) -> Option<Duration> {
        let blob = self.blobs.get_mut(&object).filter(|blob| blob.own_until > now)?;
        blob.throttled_until = now + THROTTLED;
        blob.accepted_reads = (accepted, now + LIFETIME);

        // Reads are repeated for a limited time, which is longer if the registry has sent bytes during this transfer.
        // The pause grows with the duration of the failure.
        let failing = now.since(last_bytes.max(blob.own_since));
        let limit = if last_bytes > blob.own_since { OUTAGE } else { SERVING };
        let pause = Some(least.max(failing / 8)).filter(|pause| failing + *pause < limit)?;
        // The reader waits during the pause and does not renew the blob's bulk mark, so the mark is extended here.
        blob.own_until = now + pause + LIFETIME;
        Some(pause)
    }

    pub(crate) fn max_reads(&self, object: Object, now: Time) -> usize {
        match self.blobs.get(&object).map(|blob| blob.accepted_reads) {
            Some((accepted, until)) if until > now => accepted.min(MAX_READS),
            _ => MAX_READS,
        }
    }

    pub(crate) fn clean_up(&mut self, now: Time) {
        self.blobs.retain(|_, blob| blob.own_until.max(blob.peers_until) > now);
    }
}
