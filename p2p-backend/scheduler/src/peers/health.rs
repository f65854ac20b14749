//! Tracks the health of each peer: whether it is unreachable, unproductive or in quarantine, and how loaded it is.
//!
//! This node marks a peer as unreachable on its own and only briefly, because the membership protocol needs 15 s to
//! detect a failure, and a reader cannot wait that long. Quarantine needs evidence that this node saw itself
//! ([`Misbehavior`](crate::port::Misbehavior)).

use std::collections::BTreeMap;
use std::time::Duration;

use crate::grid::Object;
use crate::time::Time;
use crate::view::Peer;

/// If a peer breaks a second connection, or falls silent again, within this time, it is treated as unreachable instead
/// of being tried again.
const FLAP_WINDOW: Duration = Duration::from_secs(1);
/// Connections to a peer that break within this time count as one break, because a home node whose registry fails
/// aborts all its uploads at once.
const SAME_CAUSE_WINDOW: Duration = Duration::from_millis(100);
/// A peer is assumed to upload a piece in this time (1 Gbit/s) until a transfer has been measured.
const FIRST_PIECE_TIME: Duration = Duration::from_micros(8500);

/// A time during which a peer is not asked.
#[derive(Debug, Default)]
struct Penalty {
    until: Time,
    pardoned_at: Time,
}

impl Penalty {
    /// Ends the penalty early because the peer seems to have recovered. That works only once per `interval`, since the
    /// peer's signs may mislead.
    fn lift(&mut self, interval: Duration, now: Time) {
        if self.until > now && now.since(self.pardoned_at) >= interval {
            *self = Self {
                until: Time::default(),
                pardoned_at: now,
            };
        }
    }
}

#[derive(Debug, Default)]
struct Health {
    unreachable: Penalty,
    /// The penalty for a peer that has answered, but has sent only keepalives or hardly any bytes until a request's
    /// deadline.
    unproductive: Penalty,
    quarantined_until: Time,
    /// The file, of a model hub or a similar server, for which the peer has attested a wrong hash.
    /// The peer's attestations of that file are ignored until the given time.
    doubted: Option<(Object, Time)>,
    /// The time at which the peer's last byte arrived on any connection.
    heard: Time,
    /// The same without accepted connections, because a kernel accepts them for a stopped process too.
    ran: Time,
    last_break: Option<Time>,
    last_delivery: Time,
    /// The estimated time at which the peer will have sent all pieces in its upload queue.
    idle_at: Time,
    /// The number of pieces that this node has requested from the peer and still expects.
    requested: u32,
    /// The number of pieces in the peer's upload queue, as the peer itself last stated it.
    backlog: u8,
}

#[derive(Debug, Default)]
pub(crate) struct PeerHealth {
    peers: BTreeMap<Peer, Health>,
    piece_time: Option<Duration>,
}

impl PeerHealth {
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.peers.len()
    }

    fn of(&mut self, peer: Peer) -> &mut Health {
        self.peers.entry(peer).or_default()
    }

    pub(crate) fn usable(&self, peer: &Peer, now: Time) -> bool {
        let until = |of: &Health| {
            of.unreachable
                .until
                .max(of.unproductive.until)
                .max(of.quarantined_until)
        };
        self.peers.get(peer).is_none_or(|health| until(health) <= now)
    }

    /// Whether a peer is neither unreachable nor in quarantine. Unlike `usable`, this is also true for a peer that is
    /// only unproductive.
    pub(crate) fn is_reachable(&self, peer: &Peer, now: Time) -> bool {
        self.peers
            .get(peer)
            .is_none_or(|health| health.unreachable.until.max(health.quarantined_until) <= now)
    }

    pub(crate) fn mark_unreachable(&mut self, peer: Peer, until: Time) {
        self.of(peer).unreachable.until = until;
    }

    pub(crate) fn mark_reachable(&mut self, peer: &Peer) {
        if let Some(health) = self.peers.get_mut(peer) {
            health.unreachable.until = Time::default();
        }
    }

    /// Records that a peer has answered a request of this node, which proves that it is reachable.
    pub(crate) fn responded(&mut self, peer: Peer, now: Time) {
        self.accepted(peer, now);
        self.of(peer).ran = now;
    }

    /// Records that a peer's kernel has accepted a connection, which proves that the peer is reachable, but not that it
    /// runs.
    pub(crate) fn accepted(&mut self, peer: Peer, now: Time) {
        let health = self.of(peer);
        health.unreachable.until = Time::default();
        health.heard = now;
    }

    /// Records that a peer has sent this node a request or a report.
    ///
    /// That makes the peer count as reachable again, but only once per `FLAP_WINDOW`, because the link may work in one
    /// direction only.
    pub(crate) fn contacted_by(&mut self, peer: &Peer, now: Time) {
        if let Some(health) = self.peers.get_mut(peer) {
            health.unreachable.lift(FLAP_WINDOW, now);
            health.heard = now;
            health.ran = now;
        }
    }

    pub(crate) fn last_ran(&self, peer: &Peer) -> Time {
        self.peers.get(peer).map_or(Time::default(), |health| health.ran)
    }

    pub(crate) fn last_heard(&self, peer: &Peer) -> Time {
        self.peers.get(peer).map_or(Time::default(), |health| health.heard)
    }

    /// Records that a connection to a peer has broken, and returns whether that is the second separate break within
    /// `FLAP_WINDOW`.
    pub(crate) fn connection_broke(&mut self, peer: Peer, now: Time) -> bool {
        let last = &mut self.of(peer).last_break;
        if last.is_some_and(|last| now.since(last) < SAME_CAUSE_WINDOW) {
            return false;
        }
        last.replace(now).is_some_and(|last| now.since(last) < FLAP_WINDOW)
    }

    pub(crate) fn mark_unproductive(&mut self, peer: Peer, until: Time) {
        self.of(peer).unproductive.until = until;
    }

    pub(crate) fn last_delivery(&self, peer: &Peer) -> Time {
        self.peers
            .get(peer)
            .map_or(Time::default(), |health| health.last_delivery)
    }

    pub(crate) fn delivered(&mut self, peer: Peer, now: Time) {
        self.of(peer).last_delivery = now;
        self.of(peer).unproductive.until = Time::default();
    }

    /// Records that a peer has more pieces than before, and lifts its penalty for being unproductive, at most once per
    /// `interval`.
    ///
    /// The new pieces suggest that the peer had sent nothing only because it was waiting for them itself.
    pub(crate) fn made_progress(&mut self, peer: &Peer, interval: Duration, now: Time) {
        if let Some(health) = self.peers.get_mut(peer) {
            health.unproductive.lift(interval, now);
        }
    }

    /// Returns whether the peer was not in quarantine yet.
    pub(crate) fn quarantine(&mut self, peer: Peer, now: Time, until: Time) -> bool {
        std::mem::replace(&mut self.of(peer).quarantined_until, until) <= now
    }

    /// Stops trusting a peer's attestations of one object until `until`.
    ///
    /// Returns false if its attestations of another object are distrusted already, in which case the caller quarantines
    /// the peer.
    pub(crate) fn doubt(&mut self, peer: Peer, object: Object, now: Time, until: Time) -> bool {
        let earlier = self.of(peer).doubted.replace((object, until));
        earlier.is_none_or(|(other, end)| other == object || end <= now)
    }

    pub(crate) fn is_doubted(&self, peer: &Peer, object: Object, now: Time) -> bool {
        let doubted = self.peers.get(peer).and_then(|health| health.doubted);
        doubted.is_some_and(|(own, end)| own == object && end > now)
    }

    pub(crate) fn quarantined(&self, peer: &Peer, now: Time) -> bool {
        self.peers
            .get(peer)
            .is_some_and(|health| health.quarantined_until > now)
    }

    /// Returns the time that a peer needs to upload a piece, estimated from this node's own transfers.
    ///
    /// Unlike the pace, this estimate also uses this node's uploads, because a node that only sends pieces measures no
    /// pace.
    pub(crate) fn piece_time(&self) -> Duration {
        self.piece_time.unwrap_or(FIRST_PIECE_TIME)
    }

    pub(crate) fn sample_piece_time(&mut self, took: Duration) {
        let took = took.clamp(Duration::from_micros(100), Duration::from_secs(1));
        self.piece_time = Some(self.piece_time.map_or(took, |old| (old * 7 + took) / 8));
    }

    /// Records the number of pieces in a peer's upload queue, as that peer itself reports it. This replaces any earlier
    /// estimate.
    pub(crate) fn set_backlog(&mut self, peer: Peer, pieces: u8, now: Time) {
        self.of(peer).backlog = pieces;
        self.of(peer).idle_at = now + self.piece_time() * u32::from(pieces);
    }

    pub(crate) fn stated_backlog(&self, peer: &Peer) -> u32 {
        self.peers.get(peer).map_or(0, |health| health.backlog.into())
    }

    /// Records a peer's upload queue as another peer reports it. Such a report may be outdated, so it can only raise
    /// this node's estimate.
    pub(crate) fn hint_backlog(&mut self, peer: Peer, pieces: u8, now: Time) {
        self.of(peer).idle_at = self.of(peer).idle_at.max(now + self.piece_time() * u32::from(pieces));
    }

    /// Adds `pieces` to the estimate of a peer's upload queue, because this node has just referred a request for them
    /// to that peer.
    pub(crate) fn add_backlog(&mut self, peer: Peer, pieces: u32, now: Time) {
        self.of(peer).idle_at = self.of(peer).idle_at.max(now) + self.piece_time() * pieces;
    }

    pub(crate) fn requested(&mut self, peer: Peer, pieces: u32) {
        self.of(peer).requested += pieces;
    }

    /// Records that one piece which was requested from a peer has arrived or will not come, so that it no longer counts
    /// into the peer's load.
    pub(crate) fn settled(&mut self, peer: Peer) {
        self.of(peer).requested = self.of(peer).requested.saturating_sub(1);
    }

    /// Returns how many pieces a peer probably sends before one that is requested now.
    pub(crate) fn load(&self, peer: &Peer, now: Time) -> u32 {
        let Some(health) = self.peers.get(peer) else { return 0 };
        let queued = health.idle_at.since(now).as_micros() / self.piece_time().as_micros().max(1);
        u32::try_from(queued)
            .unwrap_or(u32::MAX)
            .saturating_add(health.requested)
    }

    pub(crate) fn compensate_stall(&mut self, stall: Duration, now: Time) {
        for health in self.peers.values_mut() {
            health.heard = now.min(health.heard + stall);
            health.ran = now.min(health.ran + stall);
        }
    }

    pub(super) fn clean_up(&mut self, now: Time, member: impl Fn(&Peer) -> bool) {
        let is_blamed =
            |health: &Health| health.quarantined_until > now || health.doubted.is_some_and(|(_, end)| end > now);
        self.peers
            .retain(|peer, health| is_blamed(health) || health.requested > 0 || member(peer));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unreachability_ends_by_expiry_or_response() {
        let mut health = PeerHealth::default();
        let peer = Peer([1; 32]);
        let now = Time(1_000_000);
        health.mark_unreachable(peer, now + Duration::from_secs(20));
        assert!(!health.usable(&peer, now));
        assert!(health.usable(&peer, now + Duration::from_secs(20)));
        health.mark_reachable(&peer);
        assert!(health.usable(&peer, now));
    }

    #[test]
    fn message_clears_unreachability_once_per_second() {
        let mut health = PeerHealth::default();
        let peer = Peer([1; 32]);
        let now = Time(10_000_000);
        for (after, reachable) in [(0, true), (100, false), (1100, true)] {
            let now = now + Duration::from_millis(after);
            health.mark_unreachable(peer, now + Duration::from_secs(20));
            health.contacted_by(&peer, now);
            assert_eq!(health.usable(&peer, now), reachable, "after {after} ms");
        }
    }

    #[test]
    fn unproductive_peer_is_skipped_until_delivery() {
        let mut health = PeerHealth::default();
        let peer = Peer([1; 32]);
        let now = Time(1_000_000);
        health.mark_unproductive(peer, now + Duration::from_secs(20));
        health.mark_reachable(&peer);
        assert!(!health.usable(&peer, now));
        health.delivered(peer, Time(0));
        assert!(health.usable(&peer, now));
    }

    #[test]
    fn claimed_progress_counts_once_per_interval() {
        let mut health = PeerHealth::default();
        let peer = Peer([1; 32]);
        let often = Duration::from_secs(6);
        for (seconds, usable) in [(10, true), (13, false), (16, true)] {
            let now = Time(seconds * 1_000_000);
            health.mark_unproductive(peer, now + often);
            health.made_progress(&peer, often, now);
            assert_eq!(health.usable(&peer, now), usable, "after {seconds} s");
        }
    }

    #[test]
    fn quarantine_outlives_messages_and_membership() {
        let mut health = PeerHealth::default();
        let peer = Peer([1; 32]);
        let now = Time(1_000_000);
        let end = now + Duration::from_secs(3600);
        assert!(health.quarantine(peer, now, end));
        assert!(!health.quarantine(peer, now, end), "that is no news");
        health.mark_reachable(&peer);
        health.clean_up(now, |_| false);
        assert!(!health.usable(&peer, now) && health.quarantined(&peer, now));
        assert!(health.usable(&peer, end));
    }
}
