//! Stores what the home node of a group knows: the holders of the group's pieces, and the leases for them.
//!
//! Reports arrive late, so the home node predicts: a peer that requested a piece will hold it soon. Referring the next
//! request to that peer makes the readers form a tree.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use crate::context::Context;
use crate::directory::saturate;
use crate::grid::Mask;
use crate::peers::Peers;
use crate::protocol::{Holder, HolderUpdate, MAX_HOLDERS};
use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;

/// The most holders that are considered for a referral. They are enough to find an idle one, however large the cluster
/// is.
const SAMPLE: usize = 48;
/// A home node predicts that a peer will get the pieces that it has requested. Without news from that peer, the
/// prediction expires after this time plus the transfer time of [`STALE_PIECES`] pieces.
const STALE: Duration = Duration::from_secs(2);
const STALE_PIECES: u32 = 8;
/// Renewals can extend a lease to at most this time, which is long enough to wait for a late registry.
///
/// A slow lease holder does not block the pieces for that long, because the requests of the nodes that wait for it time
/// out sooner.
const MAX_LEASE: Duration = Duration::from_secs(60);
/// When holders are ranked by load, a peer that is still waiting for the piece counts as if it had this many more
/// pieces to send first.
pub(crate) const WAITING_COST: u32 = 2;

/// Which copies of a piece count for a referral.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CountedCopies {
    CompleteOnly,
    /// Pieces that a peer has requested, but does not hold yet, count too.
    AlsoExpected,
}

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    have: Mask,
    coming: Mask,
    heard: Time,
}

/// Pieces that a peer reads from the registry in place of the home node.
#[derive(Debug, Clone, Copy)]
struct Lease {
    to: Peer,
    mask: Mask,
    until: Time,
    limit: Time,
    /// Whether the lease holder has named a leased piece in a report, which shows that it knows of the lease.
    /// Until then, a report that omits the pieces does not end the lease, because it may have been sent before the
    /// lease arrived.
    acknowledged: bool,
}

#[derive(Debug, Default)]
pub(crate) struct HolderDirectory {
    entries: BTreeMap<Peer, Entry>,
    leases: Vec<Lease>,
}

impl HolderDirectory {
    pub(super) fn lists(&self, peer: &Peer) -> bool {
        self.entries.contains_key(peer)
    }

    pub(super) fn holders(&self, piece: u32) -> impl Iterator<Item = &Peer> {
        self.entries
            .iter()
            .filter(move |(_, entry)| entry.have.has(piece))
            .map(|(peer, _)| peer)
    }

    pub(super) fn expect(&mut self, peer: Peer, mask: Mask, now: Time) {
        let entry = self.entries.entry(peer).or_default();
        entry.coming = entry.coming.or(mask.without(entry.have));
        entry.heard = now;
    }

    /// Records that a peer holds the pieces in `mask` and, if `all` is set, no others. Returns whether any of them is
    /// new.
    pub(super) fn record(&mut self, peer: Peer, mask: Mask, all: bool, now: Time) -> bool {
        let entry = self.entries.entry(peer).or_default();
        let new = !mask.without(entry.have).is_empty();
        entry.have = if all { mask } else { entry.have.or(mask) };
        entry.coming = entry.coming.without(entry.have);
        entry.heard = now;
        if entry.have.or(entry.coming).is_empty() {
            self.entries.remove(&peer);
        }
        new
    }

    pub(super) fn forget(&mut self, peer: &Peer) {
        self.entries.remove(peer);
        self.revoke_leases(peer);
    }

    pub(super) fn revoke_leases(&mut self, peer: &Peer) {
        self.leases.retain(|lease| lease.to != *peer);
    }

    pub(super) fn end_lease(&mut self, peer: &Peer, mask: Mask) {
        for lease in self.leases.iter_mut().filter(|lease| lease.to == *peer) {
            lease.mask = lease.mask.without(mask);
        }
    }

    pub(super) fn lease(&mut self, cx: &Context, to: Peer, mask: Mask, until: Time) {
        self.expect(to, mask, cx.now);
        let limit = cx.now + cx.adaptive_timeout(Rule::Lease.limit(MAX_LEASE));
        self.leases.push(Lease {
            to,
            mask,
            until,
            limit,
            acknowledged: false,
        });
    }

    pub(super) fn leased(&self, now: Time) -> Mask {
        self.leases
            .iter()
            .filter(|lease| lease.until > now)
            .fold(Mask::NONE, |all, lease| all.or(lease.mask))
    }

    pub(super) fn is_leased_to(&self, peer: &Peer, piece: u32, now: Time) -> bool {
        self.leases
            .iter()
            .any(|lease| lease.to == *peer && lease.until > now && lease.mask.has(piece))
    }

    pub(super) fn expire_leases(&mut self, now: Time) {
        for lease in self.leases.extract_if(.., |lease| lease.until <= now) {
            self.entries
                .entry(lease.to)
                .and_modify(|entry| entry.coming = entry.coming.without(lease.mask));
        }
    }

    /// Renews the leases for the pieces that a peer still reads, and returns the pieces whose lease has ended.
    pub(super) fn renew(&mut self, peer: Peer, update: &HolderUpdate, until: Time) -> Mask {
        let mut ended = Mask::NONE;
        for lease in self.leases.iter_mut().filter(|lease| lease.to == peer) {
            lease.acknowledged |= !lease.mask.and(update.reading.or(update.have)).is_empty();
            if lease.acknowledged {
                ended = ended.or(lease.mask.without(update.reading));
                lease.mask = lease.mask.and(update.reading);
                lease.until = until.min(lease.limit);
            }
        }
        self.leases.retain(|lease| !lease.mask.is_empty());
        self.entries
            .entry(peer)
            .and_modify(|entry| entry.coming = entry.coming.without(ended));
        ended
    }

    /// Chooses the peers to which a requester is referred. Returns the pieces of `mask` that they have or expect, and
    /// those peers, best first.
    ///
    /// Only `SAMPLE` holders are considered, beginning with the ID `start`. `load` returns a peer's load, or `None`
    /// for a peer that must not be named.
    pub(crate) fn refer(
        &self,
        mask: Mask,
        start: Peer,
        copies: CountedCopies,
        load: impl Fn(&Peer) -> Option<u32>,
        cx: &Context,
    ) -> (Mask, Vec<Holder>) {
        // The pieces that a peer expects (`coming`) are only a prediction, which expires without news from it.
        let stale = cx.now - STALE - cx.timing.pieces(STALE_PIECES);
        let sample = self
            .entries
            .range(start..)
            .chain(self.entries.range(..start))
            .take(SAMPLE);
        let candidates = sample.filter_map(|(peer, entry)| {
            let coming = if copies == CountedCopies::CompleteOnly || entry.heard < stale {
                Mask::NONE
            } else {
                entry.coming
            };
            let useful = entry.have.or(coming).and(mask);
            let load = load(peer).filter(|_| !useful.is_empty())?;
            // A peer that still waits for some of the pieces will send them later, so it ranks as more loaded.
            let waits = if entry.have.and(mask) == useful {
                0
            } else {
                WAITING_COST
            };
            let holder = Holder {
                peer: *peer,
                have: entry.have,
                coming,
                backlog: saturate(load),
            };
            let cost = (load.saturating_add(waits), Reverse(useful.len()), *peer);
            Some((cost, holder))
        });

        let mut candidates: Vec<_> = candidates.collect();
        candidates.sort_by_key(|(cost, _)| *cost);
        let holders: Vec<Holder> = candidates
            .into_iter()
            .take(MAX_HOLDERS)
            .map(|(_, holder)| holder)
            .collect();

        let mut covered = Mask::NONE;
        for holder in &holders {
            covered = covered.or(holder.have.or(holder.coming));
        }
        (covered.and(mask), holders)
    }

    pub(super) fn compensate_stall(&mut self, stall: Duration) {
        for entry in self.entries.values_mut() {
            entry.heard = entry.heard + stall;
        }
        for lease in &mut self.leases {
            lease.until = lease.until + stall;
            lease.limit = lease.limit + stall;
        }
    }

    /// Drops former members, stale predictions and expired leases, and returns whether any holder or lease is left.
    ///
    /// Each remaining holder is counted in `listed`, the number of groups for which each peer is listed.
    pub(super) fn clean_up(&mut self, now: Time, peers: &Peers, listed: &mut BTreeMap<Peer, u32>) -> bool {
        self.entries.retain(|peer, entry| {
            if now.since(entry.heard) > STALE {
                entry.coming = Mask::NONE;
            }
            peers.in_view(peer) && !entry.have.or(entry.coming).is_empty()
        });
        for peer in self.entries.keys() {
            *listed.entry(*peer).or_default() += 1;
        }
        self.leases.retain(|lease| lease.until > now);
        !self.entries.is_empty() || !self.leases.is_empty()
    }
}
