//! The pieces of a blob that peers were said to hold, from have-maps and referrals.
//!
//! Most sources are found here, which spares the home nodes. It is a hint: a stale or false entry costs one request.

use std::collections::{BTreeMap, BTreeSet};

use crate::context::Context;
use crate::grid::Pieces;
use crate::time::Time;
use crate::view::Peer;

/// Wrong entries after which a peer's are all dropped.
const MAX_MISSES: u8 = 3;

#[derive(Debug, Default)]
pub(crate) struct Neighbour {
    pub(crate) have: Pieces,
    pub(crate) coming: Pieces,
    /// When it last requested pieces for itself.
    pub(crate) read_at: Option<Time>,
    heard: Time,
    misses: u8,
}

#[derive(Debug, Default)]
pub(crate) struct PeerAvailability(BTreeMap<Peer, Neighbour>);

impl PeerAvailability {
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&Peer, &Neighbour)> {
        self.0.iter()
    }

    pub(crate) fn get(&self, peer: &Peer) -> Option<&Neighbour> {
        self.0.get(peer)
    }

    /// Returns the peers by the number of their pieces, the most first.
    pub(crate) fn largest(&self) -> impl Iterator<Item = Peer> {
        let sizes: BTreeSet<_> = self.iter().map(|(peer, other)| (other.have.len(), *peer)).collect();
        sizes.into_iter().rev().map(|(_, peer)| peer)
    }

    /// Returns a peer's entry for an update; the least recently updated makes room.
    pub(crate) fn entry(&mut self, cx: &Context, peer: Peer) -> &mut Neighbour {
        if !self.0.contains_key(&peer)
            && self.0.len() >= cx.config.neighbours
            && let Some(oldest) = self
                .0
                .iter()
                .min_by_key(|(_, neighbour)| neighbour.heard)
                .map(|(peer, _)| *peer)
        {
            self.0.remove(&oldest);
        }
        let neighbour = self.0.entry(peer).or_default();
        neighbour.heard = cx.now;
        neighbour
    }

    pub(super) fn uploaded(&mut self, peer: &Peer, piece: u32) {
        if let Some(neighbour) = self.0.get_mut(peer) {
            neighbour.have.insert(piece);
        }
    }

    /// A peer lacks a piece that it was said to hold.
    pub(crate) fn miss(&mut self, peer: &Peer, piece: u32) {
        let Some(neighbour) = self.0.get_mut(peer) else { return };
        neighbour.have.remove(piece);
        neighbour.coming.remove(piece);
        neighbour.misses += 1;
        if neighbour.misses >= MAX_MISSES {
            self.forget(peer);
        }
    }

    pub(super) fn forget(&mut self, peer: &Peer) {
        self.0.remove(peer);
    }
}
