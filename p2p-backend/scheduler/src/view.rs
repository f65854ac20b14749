//! One node's view of the cluster, and the assignment of groups to home nodes.
//!
//! Rendezvous hashing gives each member a weight per (object, group), and the heaviest is the home node. A join or
//! failure moves only that member's groups, and views that differ in a few members agree on nearly every home. A
//! disagreement only causes a duplicate read of a piece.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::grid::Object;
use super::time::Time;

/// A peer id: the node's Ed25519 public key, authenticated on every connection.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("{}", hex::encode(&self.0[..4]))]
pub struct Peer(pub [u8; 32]);

/// As libp2p writes it (`12D3KooW…`): an identity multihash of the key's protobuf encoding, in base58.
impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&bs58::encode([&[0, 36, 8, 1, 18, 32][..], &self.0].concat()).into_string())
    }
}

/// A zone id. The driver hashes the zone's name, so that all nodes agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Zone(pub u32);

/// A node in the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// Its peer id.
    pub peer: Peer,
    /// Its self-declared zone.
    pub zone: Zone,
    /// When it was first seen ready; it becomes a home node `View::SETTLE` later.
    pub since: Time,
    /// Whether it may be a home: not draining, its data address reachable.
    pub home: bool,
}

/// An immutable, shared snapshot of all members, including this node.
#[derive(Debug, Default)]
pub struct View {
    members: Vec<Member>,
    weights: Vec<u64>,
    duties: Vec<Duty>,
    homes: usize,
    has_zones: bool,
}

/// A member's role in this view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Duty {
    /// The pool in which it is a zone home.
    pool: u64,
    home: bool,
}

/// Zones with fewer homes pool into one. Only the current size counts: nodes that joined at different times must agree.
const SMALL_ZONE: usize = 8;
/// Zones with more homes are split.
const LARGE_ZONE: usize = 256;
/// Clusters with fewer settled members use all that are ready.
const SMALL_CLUSTER: usize = 8;

/// How many ranked home nodes are tried before the registry.
const RANKS: usize = 8;

impl View {
    /// How long a member is ready before it becomes a home node, so that its join has propagated.
    const SETTLE: Duration = Duration::from_secs(5);

    /// Returns the first view, of these members at `now`.
    pub fn new(members: Vec<Member>, now: Time) -> Self {
        Self::default().next(members, now)
    }

    /// Returns the next view; the driver creates one when members change, and at the time that [`View::settles`]
    /// returns.
    #[must_use]
    pub fn next(&self, mut members: Vec<Member>, now: Time) -> Self {
        members.sort_by_key(|member| member.peer);
        members.dedup_by_key(|member| member.peer);
        // The weights are the members' inputs to the rendezvous hash that ranks home nodes.
        let weights = members.iter().map(|member| seed(&member.peer.0)).collect();
        // A member becomes a home node only after its join has propagated, unless too few members are that old.
        let settled = |member: &Member| member.home && now.since(member.since) >= Self::SETTLE;
        let few = members.iter().filter(|member| settled(member)).count() < SMALL_CLUSTER;
        let is_home = |member: &Member| if few { member.home } else { settled(member) };

        let mut sizes = BTreeMap::<Zone, usize>::new();
        for member in &members {
            *sizes.entry(member.zone).or_default() += usize::from(is_home(member));
        }

        // Zone homes are chosen within a pool. Small zones share one pool, and a large zone is split by peer ID.
        let pool = |member: &Member| match sizes.get(&member.zone).copied().unwrap_or(0) {
            ..SMALL_ZONE => u64::MAX,
            size => {
                let parts = size.div_ceil(LARGE_ZONE).max(1) as u64;
                (u64::from(member.zone.0) << 16) | ((seed(&member.peer.0) >> 7) % parts)
            }
        };

        let duties = members
            .iter()
            .map(|member| Duty {
                pool: pool(member),
                home: is_home(member),
            })
            .collect();
        let homes = members.iter().filter(|member| is_home(member)).count();
        Self {
            members,
            weights,
            duties,
            homes,
            has_zones: sizes.len() > 1,
        }
    }

    /// Returns the members, by peer.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// Returns how many of them are homes.
    pub(crate) fn home_count(&self) -> usize {
        self.homes
    }

    /// Returns what is known of a member.
    pub fn member(&self, peer: &Peer) -> Option<&Member> {
        self.place(peer).map(|at| &self.members[at])
    }

    /// Whether two peers share a zone, or the pool of small zones. One that the view lacks may be anywhere.
    pub(crate) fn are_near(&self, one: &Peer, other: &Peer) -> bool {
        let near = |(one, other): (usize, usize)| {
            self.members[one].zone == self.members[other].zone || self.duties[one].pool == self.duties[other].pool
        };
        !self.has_zones || self.place(one).zip(self.place(other)).is_none_or(near)
    }

    fn place(&self, peer: &Peer) -> Option<usize> {
        self.members.binary_search_by_key(peer, |member| member.peer).ok()
    }

    /// Returns when the view next changes because a member settles.
    pub fn settles(&self, now: Time) -> Option<Time> {
        self.members
            .iter()
            .map(|member| member.since + Self::SETTLE)
            .filter(|at| *at > now)
            .min()
    }

    /// Returns a group's ranked home nodes among a subset of the members.
    pub fn homes_among(&self, object: &Object, group: u32, among: impl Fn(&Peer) -> bool) -> Vec<Peer> {
        let key = key(object, group);
        let mut ranks = Ranks::default();
        for (at, member) in self.members.iter().enumerate() {
            if member.home && among(&member.peer) {
                ranks.offer(mix(self.weights[at] ^ key), at);
            }
        }
        self.name(&ranks)
    }

    fn name(&self, ranks: &Ranks) -> Vec<Peer> {
        ranks.0.iter().flatten().map(|(_, at)| self.members[*at].peer).collect()
    }

    /// Returns a group's ranked home nodes for `peer`: in its zone, and cluster-wide.
    pub fn homes(&self, peer: &Peer, object: &Object, group: u32) -> Homes {
        let pool = self.place(peer).map(|at| self.duties[at].pool);
        let key = key(object, group);
        let mut zone = Ranks::default();
        let mut all = Ranks::default();
        for (at, duty) in self.duties.iter().enumerate().filter(|(_, duty)| duty.home) {
            let weight = mix(self.weights[at] ^ key);
            all.offer(weight, at);
            if Some(duty.pool) == pool {
                zone.offer(weight, at);
            }
        }
        Homes {
            zone: self.name(&zone),
            all: self.name(&all),
        }
    }
}

/// A group's home nodes, by rank.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Homes {
    /// In the requester's zone. Equals `all` if there is one zone.
    pub zone: Vec<Peer>,
    /// In the whole cluster; the first reads from the registry.
    pub all: Vec<Peer>,
}

/// The heaviest few.
#[derive(Debug, Default)]
struct Ranks([Option<(u64, usize)>; RANKS]);

impl Ranks {
    fn offer(&mut self, weight: u64, at: usize) {
        let mut new = Some((weight, at));
        for slot in &mut self.0 {
            if new > *slot {
                std::mem::swap(&mut new, slot);
            }
        }
    }
}

/// Returns what all nodes mix into a member's weight for a group.
fn key(object: &Object, group: u32) -> u64 {
    seed(&object.0.0) ^ mix(u64::from(group).wrapping_add(0x9e37_79b9_7f4a_7c15))
}

/// Folds an already random id into 64 bits.
fn seed(name: &[u8; 32]) -> u64 {
    let (words, _) = name.as_chunks::<8>();
    words.iter().fold(0, |all, word| mix(all ^ u64::from_le_bytes(*word)))
}

/// A bijection that spreads every bit over all others (the finalizer of MurmurHash3, twice with other shifts as
/// splitmix64 has it): all nodes must compute it alike, so it is written down here and never changes.
fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use nydus_rafs::Digest;
    use proptest::collection::{btree_set, vec};
    use proptest::prelude::*;

    use super::*;

    const OBJECT: Object = Object(Digest([7; 32]));
    const GROUPS: u32 = 400;

    fn at(seconds: u64) -> Time {
        Time(seconds * 1_000_000)
    }

    fn peer(number: u64) -> Peer {
        let mut name = [0; 32];
        fastrand::Rng::with_seed(number).fill(&mut name);
        Peer(name)
    }

    fn member(number: u64) -> Member {
        Member {
            peer: peer(number),
            zone: Zone(0),
            since: at(0),
            home: true,
        }
    }

    fn view(numbers: impl IntoIterator<Item = u64>) -> View {
        View::new(numbers.into_iter().map(member).collect(), at(100))
    }

    fn home(view: &View, group: u32) -> Peer {
        view.homes(&view.members()[0].peer, &OBJECT, group).all[0]
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]

        #[test]
        fn membership_change_moves_only_its_share(numbers in btree_set(0..1_000_000_u64, 12..60), pick in any::<prop::sample::Index>()) {
            let one = *pick.get(&numbers.iter().copied().collect::<Vec<_>>());
            let with = view(numbers.clone());
            let without = view(numbers.iter().copied().filter(|number| *number != one));
            let mut moved = 0;
            for group in 0..GROUPS {
                let before = home(&with, group);
                let after = home(&without, group);
                prop_assert_eq!(before != after, before == peer(one), "other nodes keep their groups");
                moved += usize::from(before != after);
                // The next in rank takes over, so all nodes can predict the successor.
                if before != after {
                    prop_assert_eq!(with.homes(&peer(one), &OBJECT, group).all[1], after);
                }
            }
            // Six standard deviations of a fair share.
            let share = f64::from(GROUPS) / numbers.len() as f64;
            prop_assert!((moved as f64) < share + 6.0 * share.sqrt() + 1.0, "{moved} of {share} moved");
        }

        #[test]
        fn differing_views_cause_no_request_cycle(
            numbers in btree_set(0..1_000_000_u64, 2..40),
            seen in vec(any::<u64>(), 40),
            group in 0..GROUPS,
        ) {
            let numbers: Vec<u64> = numbers.into_iter().collect();
            // Each sees itself and some others.
            let views: Vec<View> = (0..numbers.len())
                .map(|me| view(numbers.iter().enumerate().filter(|(other, _)| *other == me || seen[me] >> other & 1 == 1).map(|(_, number)| *number)))
                .collect();
            for start in 0..numbers.len() {
                let mut now = start;
                let mut been = BTreeSet::new();
                // Each node asks the home in its own view, until one is its own home and reads.
                while home(&views[now], group) != peer(numbers[now]) {
                    prop_assert!(been.insert(now), "request cycle");
                    let next = home(&views[now], group);
                    now = numbers.iter().position(|number| peer(*number) == next).unwrap();
                }
            }
        }
    }

    #[test]
    fn small_zones_pool_regardless_of_history() {
        let members = |zone: u32, numbers: std::ops::Range<u64>| {
            numbers.map(move |number| Member {
                zone: Zone(zone),
                ..member(u64::from(zone) * 1000 + number)
            })
        };
        let mut view = View::default();
        for (size, is_pooled) in [(6, true), (8, false), (12, false), (7, true), (9, false)] {
            view = view.next(members(1, 0..3).chain(members(2, 0..size)).collect(), at(100));
            assert_eq!(view.are_near(&peer(1000), &peer(2000)), is_pooled, "{size} members");
        }
    }

    #[test]
    fn member_becomes_home_after_settling() {
        let mut members: Vec<Member> = (0..10).map(member).collect();
        members[3].since = at(97);
        let homes = |view: &View| (0..GROUPS).map(|group| home(view, group)).collect::<BTreeSet<_>>();
        let view = View::new(members.clone(), at(100));
        assert!(!homes(&view).contains(&peer(3)) && view.home_count() == 9);
        assert_eq!(view.settles(at(100)), Some(at(102)));
        assert!(homes(&View::new(members, at(102))).contains(&peer(3)));
        // A small cluster uses every ready member.
        let mut few: Vec<Member> = (0..4).map(member).collect();
        few[2].since = at(100);
        assert!(homes(&View::new(few, at(100))).contains(&peer(2)));
    }
}
