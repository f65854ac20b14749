//! Addresses of pieces and of requests.

use crate::grid::{Mask, Object, Pieces, group_of};
use crate::protocol::RequestMode;
use crate::view::Peer;

/// A piece of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Place {
    pub(crate) object: Object,
    pub(crate) piece: u32,
}

impl Place {
    pub(crate) fn group(self) -> u32 {
        group_of(self.piece)
    }

    pub(crate) fn mask(self) -> Mask {
        Mask::of(self.piece)
    }

    pub(crate) fn pieces(self) -> Pieces {
        Pieces::from(self.piece..self.piece + 1)
    }

    /// Returns the scope of a request to a peer for this piece.
    pub(crate) fn scope(self, peer: Peer, mode: RequestMode) -> Scope {
        Scope {
            peer,
            object: self.object,
            group: self.group(),
            mode,
        }
    }
}

impl Object {
    pub(crate) fn at(self, piece: u32) -> Place {
        Place { object: self, piece }
    }
}

impl FromIterator<Place> for Mask {
    fn from_iter<I: IntoIterator<Item = Place>>(places: I) -> Self {
        places.into_iter().fold(Self::NONE, |mask, at| mask.or(at.mask()))
    }
}

/// What does not change during a piece request, sent or received.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scope {
    /// The other side.
    pub(crate) peer: Peer,
    pub(crate) object: Object,
    pub(crate) group: u32,
    pub(crate) mode: RequestMode,
}

impl Scope {
    pub(crate) fn places(self, mask: Mask) -> impl Iterator<Item = Place> {
        mask.pieces(self.group).map(move |piece| self.object.at(piece))
    }

    pub(crate) fn is_to_home(self) -> bool {
        matches!(self.mode, RequestMode::Home | RequestMode::NoReferral)
    }
}
