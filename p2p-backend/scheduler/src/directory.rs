//! Tracks where pieces are: their home nodes, holders and leases, as learned from reports, responses and gossip.

mod availability;
mod group;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::catalog::MAX_BLOBS;
use crate::context::Context;
use crate::grid::{Mask, Object, Pieces};
use crate::peers::Peers;
use crate::place::{Place, Scope};
use crate::port::{Command, Incident};
use crate::protocol::{Holder, HolderUpdate, MAX_HOLDERS, Other, RequestMode, Summary};
use crate::rules::Rule;
use crate::time::Time;
use crate::view::{Homes, Peer};
use availability::PeerAvailability;
use group::HolderDirectory;
pub(crate) use group::{CountedCopies, WAITING_COST};

/// The most groups per blob whose ranking of home nodes is cached.
const MAX_HOMES: usize = 4096;
/// Peers gossip summaries that name their cached blobs. For each blob, this node remembers at most this many peers that
/// have named it.
const MAX_CLAIMS: usize = 8;
/// The most groups (256 GiB) for which this node lists one peer as a holder. The limit bounds the memory that one
/// peer's reports can take.
const MAX_LISTED_GROUPS: u32 = 65_536;

#[derive(Debug, Default)]
pub(crate) struct Directory {
    blobs: BTreeMap<Object, BlobDirectory>,
    /// The empty entry that lookups return for a blob that is not tracked.
    unknown: BlobDirectory,
    claims: BTreeMap<Object, BTreeSet<Peer>>,
    generations: BTreeMap<Peer, u64>,
    listed: BTreeMap<Peer, u32>,
}

#[derive(Debug, Default)]
struct BlobDirectory {
    /// The cached home nodes of each group, with the epoch (version) of the membership view. They are computed again
    /// when the view has changed.
    homes: BTreeMap<u32, (u64, Homes)>,
    groups: BTreeMap<u32, HolderDirectory>,
    neighbours: PeerAvailability,
}

/// Converts a number of pieces to the single byte that messages have for it, saturating at 255.
pub(crate) fn saturate(pieces: impl TryInto<u8>) -> u8 {
    pieces.try_into().unwrap_or(u8::MAX)
}

/// A new lease lasts this many times longer than a renewed one, because the first renewal may need a handshake.
const FIRST_LEASE_FACTOR: u32 = 3;

/// Returns how long a lease lasts after a renewal, which is about as long as a peer may be silent.
fn lease_time(cx: &Context) -> Duration {
    cx.config.lease * 2 + cx.timing.message_slack(cx.now)
}

impl Directory {
    fn get(&self, object: Object) -> &BlobDirectory {
        self.blobs.get(&object).unwrap_or(&self.unknown)
    }

    fn entry(&mut self, object: Object) -> &mut BlobDirectory {
        self.blobs.entry(object).or_default()
    }

    pub(crate) fn track(&mut self, object: Object) {
        self.entry(object);
    }

    pub(crate) fn untrack(&mut self, object: Object) {
        self.blobs.remove(&object);
    }

    pub(crate) fn homes(&mut self, peers: &Peers, object: Object, group: u32) -> Homes {
        let compute = || peers.view().homes(&peers.me, &object, group);
        let Some(BlobDirectory { homes, .. }) = self.blobs.get_mut(&object) else {
            return compute();
        };
        if homes.len() >= MAX_HOMES && !homes.contains_key(&group) {
            // Blobs are mostly read in order, so the first group is the least likely to be needed again.
            homes.pop_first();
        }
        let cached = homes.entry(group).or_default();
        if cached.0 != peers.epoch() {
            *cached = (peers.epoch(), compute());
        }
        cached.1.clone()
    }

    /// Whether a group has another home node than when it was last looked up.
    pub(crate) fn home_moved(&mut self, peers: &Peers, object: Object, group: u32) -> bool {
        let first = |homes: &Homes| (homes.zone.first().copied(), homes.all.first().copied());
        self.get(object).homes.get(&group).map(|(_, homes)| first(homes))
            != Some(first(&self.homes(peers, object, group)))
    }

    pub(crate) fn neighbours(&self, object: Object) -> &PeerAvailability {
        &self.get(object).neighbours
    }

    pub(crate) fn neighbours_mut(&mut self, object: Object) -> &mut PeerAvailability {
        &mut self.entry(object).neighbours
    }

    pub(crate) fn group(&self, object: Object, group: u32) -> Option<&HolderDirectory> {
        self.get(object).groups.get(&group)
    }

    pub(crate) fn group_count(&self, object: Object) -> usize {
        self.get(object).groups.len()
    }

    /// Returns the holders of a piece that this node has listed in its role as the home node of the piece's group.
    pub(crate) fn listed_holders(&self, at: Place) -> impl Iterator<Item = &Peer> {
        self.group(at.object, at.group())
            .into_iter()
            .flat_map(move |group| group.holders(at.piece))
    }

    /// Returns the listed holders of any piece of a blob.
    pub(crate) fn all_listed_holders(&self, object: Object) -> BTreeSet<Peer> {
        let groups = self.get(object).groups.keys();
        let pieces = groups.flat_map(|group| Mask::ALL.pieces(*group));
        let holders = pieces.flat_map(|piece| self.listed_holders(object.at(piece)));
        holders.copied().collect()
    }

    pub(crate) fn holders(&self, at: Place) -> impl Iterator<Item = &Peer> {
        let neighbours = self
            .neighbours(at.object)
            .iter()
            .filter(move |(_, other)| other.have.has(at.piece));
        neighbours.map(|(peer, _)| peer).chain(self.listed_holders(at))
    }

    /// Returns the peers whose gossiped summaries say that they have cached pieces of a blob.
    pub(crate) fn claimants(&self, object: Object) -> impl Iterator<Item = Peer> {
        self.claims.get(&object).into_iter().flatten().copied()
    }

    /// Returns the least loaded holders of any piece in `mask`, which a `Busy` reply names as alternatives.
    pub(crate) fn alternatives(&self, cx: &mut Context, peers: &Peers, scope: Scope, mask: Mask) -> Vec<Holder> {
        let mut found = Vec::new();
        for (peer, other) in self.neighbours(scope.object).iter() {
            let have = other.have.in_group(scope.group);
            let suits = *peer != scope.peer && peers.may_name(peer, &scope.peer) && peers.can_recommend(peer, cx.now);
            if !have.and(mask).is_empty() && suits {
                found.push((peers.health.load(peer, cx.now), cx.rng.u32(..), *peer, have));
            }
        }
        found.sort_unstable();
        let holder = |(load, _, peer, have)| Holder {
            peer,
            have,
            coming: Mask::NONE,
            backlog: saturate(load),
        };
        found.into_iter().take(MAX_HOLDERS).map(holder).collect()
    }

    /// Returns the least loaded holders of a blob that are in the zone of the peer `to`, or in its pool of small zones.
    ///
    /// This node names them to that peer in a `HaveMap` to spread the load, because the holders that the peer knows
    /// already tend to be the busiest.
    pub(crate) fn idlest(&self, cx: &mut Context, peers: &Peers, object: Object, to: &Peer) -> Vec<Other> {
        let now = cx.now;
        let skip = cx.rng.usize(..cx.config.neighbours.max(1));
        let holders = self.neighbours(object).iter().map(|(peer, other)| (*peer, &other.have));
        let holders = holders.filter(|(peer, have)| {
            !have.is_empty() && peers.can_recommend(peer, now) && peers.view().are_near(peer, to)
        });
        let mut holders: Vec<_> = holders
            .map(|(peer, have)| (peers.health.load(&peer, now), peer, have))
            .collect();
        let first = skip % holders.len().max(1);
        holders.rotate_left(first);
        holders.sort_by_key(|(load, ..)| *load);
        let idlest = holders.into_iter().take(MAX_HOLDERS);
        idlest
            .map(|(load, peer, have)| Other {
                peer,
                have: have.clone(),
                backlog: saturate(load),
            })
            .collect()
    }

    /// Returns whether a peer may be recorded as a holder in a group: it is listed there already, or `add` is set and
    /// it is below its limit.
    ///
    /// In the second case, the group is counted against that limit, `MAX_LISTED_GROUPS`.
    pub(crate) fn admit(&mut self, peer: Peer, object: Object, group: u32, add: bool) -> bool {
        if self.group(object, group).is_some_and(|group| group.lists(&peer)) {
            return true;
        }
        let listed = self.listed.entry(peer).or_default();
        let adds = add && *listed < MAX_LISTED_GROUPS;
        *listed += u32::from(adds);
        adds
    }

    /// Records that a peer will soon hold the pieces that it has requested from this home node, so that later
    /// requesters can be referred to it.
    pub(crate) fn expect(&mut self, scope: Scope, mask: Mask, now: Time) {
        if self.admit(scope.peer, scope.object, scope.group, true) {
            self.entry(scope.object)
                .groups
                .entry(scope.group)
                .or_default()
                .expect(scope.peer, mask, now);
        }
    }

    pub(crate) fn uploaded(&mut self, scope: Scope, piece: u32, now: Time) {
        let Some(blob) = self.blobs.get_mut(&scope.object) else {
            return;
        };
        if let Some(group) = blob
            .groups
            .get_mut(&scope.group)
            .filter(|_| scope.mode != RequestMode::Holder)
        {
            group.record(scope.peer, Mask::of(piece), false, now);
        }
        blob.neighbours.uploaded(&scope.peer, piece);
    }

    /// Applies a peer's report of its pieces and leases, and returns whether the peer holds new pieces.
    pub(crate) fn apply(&mut self, cx: &Context, from: Peer, update: &HolderUpdate) -> bool {
        let blob = self.entry(update.object);
        let group = blob.groups.entry(update.group).or_default();
        let new = group.record(from, update.have, update.all, cx.now);
        let returned = group.renew(from, update, cx.now + lease_time(cx)).without(update.have);
        for piece in returned.pieces(update.group) {
            blob.neighbours.miss(&from, piece);
        }
        new
    }

    /// Records the blobs that a peer's gossiped summary names.
    ///
    /// Returns false, and ignores the summary, if its generation is outdated, which means that the peer has lost its
    /// cache since it was sent.
    pub(crate) fn apply_summary(&mut self, from: Peer, summary: &Summary) -> bool {
        let generation = self.generations.entry(from).or_insert(summary.generation);
        if summary.generation < *generation {
            return false;
        }
        if std::mem::replace(generation, summary.generation) < summary.generation {
            self.forget(&from);
        }
        self.claims
            .retain(|_, peers| !(peers.remove(&from) && peers.is_empty()));
        for (object, _) in &summary.objects {
            if self.claims.len() < MAX_BLOBS || self.claims.contains_key(object) {
                let peers = self.claims.entry(*object).or_default();
                peers.extend((peers.len() < MAX_CLAIMS).then_some(from));
            }
        }
        true
    }

    pub(crate) fn lease(&mut self, cx: &mut Context, scope: Scope, mask: Mask) {
        let blob = self.entry(scope.object);
        let until = cx.now + Rule::Lease.limit(lease_time(cx) * FIRST_LEASE_FACTOR);
        blob.groups
            .entry(scope.group)
            .or_default()
            .lease(cx, scope.peer, mask, until);
        blob.neighbours
            .entry(cx, scope.peer)
            .coming
            .extend(&mask.pieces(scope.group).collect());
        cx.emit(Command::Count(Incident::Lease));
    }

    pub(crate) fn end_lease(&mut self, scope: Scope, mask: Mask) {
        if let Some(group) = self.entry(scope.object).groups.get_mut(&scope.group) {
            group.end_lease(&scope.peer, mask);
        }
    }

    pub(crate) fn is_leased_to(&self, at: Place, peer: &Peer, now: Time) -> bool {
        self.group(at.object, at.group())
            .is_some_and(|group| group.is_leased_to(peer, at.piece, now))
    }

    /// Returns the pieces of a blob that a peer does not have yet, and is reading from the registry under a lease from
    /// this node.
    pub(crate) fn coming_by_lease(&self, object: Object, peer: &Peer, now: Time) -> Pieces {
        let coming = self
            .neighbours(object)
            .get(peer)
            .into_iter()
            .flat_map(|other| other.coming.iter());
        coming
            .filter(|piece| self.is_leased_to(object.at(*piece), peer, now))
            .collect()
    }

    pub(crate) fn is_leased(&self, at: Place, now: Time) -> bool {
        self.group(at.object, at.group())
            .is_some_and(|group| group.leased(now).has(at.piece))
    }

    /// Drops a group's expired leases, and returns the pieces that are still leased.
    pub(crate) fn live_leases(&mut self, object: Object, group: u32, now: Time) -> Mask {
        let Some(group) = self.entry(object).groups.get_mut(&group) else {
            return Mask::NONE;
        };
        group.expire_leases(now);
        group.leased(now)
    }

    pub(crate) fn revoke_leases(&mut self, peer: &Peer) {
        for group in self.blobs.values_mut().flat_map(|blob| blob.groups.values_mut()) {
            group.revoke_leases(peer);
        }
    }

    /// Forgets which pieces of any blob a peer holds, and revokes its leases.
    pub(crate) fn forget(&mut self, peer: &Peer) {
        for blob in self.blobs.values_mut() {
            blob.neighbours.forget(peer);
            for group in blob.groups.values_mut() {
                group.forget(peer);
            }
        }
    }

    pub(crate) fn compensate_stall(&mut self, stall: Duration) {
        for group in self.blobs.values_mut().flat_map(|blob| blob.groups.values_mut()) {
            group.compensate_stall(stall);
        }
    }

    pub(crate) fn clean_up(&mut self, peers: &Peers, now: Time) {
        self.generations.retain(|peer, _| peers.in_view(peer));
        for claimants in self.claims.values_mut() {
            claimants.retain(|peer| peers.in_view(peer));
        }
        self.claims.retain(|_, claimants| !claimants.is_empty());
        self.listed.clear();
        for blob in self.blobs.values_mut() {
            blob.groups
                .retain(|_, group| group.clean_up(now, peers, &mut self.listed));
        }
    }
}
