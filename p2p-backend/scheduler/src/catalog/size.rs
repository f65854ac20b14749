//! The size of a blob, and how far it is trusted.
//!
//! The registry states it, or the digest of the whole proves it. Until then a peer's claim is used: one that comes with
//! the notice that the blob is public, or, if the registry states no size and could only be read in full to learn it,
//! or this node only passes pieces on, one that comes with pieces.

use crate::grid::PIECE;
use crate::view::Peer;

/// A size as a peer states it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SizeClaim {
    pub(crate) bytes: u64,
    /// None if the peer only passed it on.
    pub(crate) by: Option<Peer>,
}

impl SizeClaim {
    pub(crate) fn by(peer: Peer, bytes: u64) -> Self {
        Self { bytes, by: Some(peer) }
    }
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum BlobSize {
    #[default]
    Unknown,
    /// From a peer's request; good enough to bound a read.
    Requested(u64),
    /// Local readers are served with it.
    Claimed(SizeClaim),
    /// A claim that corrupt pieces or another peer contradicted.
    Doubted(SizeClaim),
    Confirmed(u64),
}

impl BlobSize {
    /// Includes a size from a peer's request.
    pub(crate) fn any(self) -> Option<u64> {
        if let Self::Requested(bytes) = self {
            Some(bytes)
        } else {
            self.known()
        }
    }

    pub(crate) fn known(self) -> Option<u64> {
        self.confirmed().or(self.claim().map(|claim| claim.bytes))
    }

    pub(crate) fn undoubted(self) -> Option<u64> {
        self.known().filter(|_| !matches!(self, Self::Doubted(_)))
    }

    pub(crate) fn confirmed(self) -> Option<u64> {
        if let Self::Confirmed(bytes) = self {
            Some(bytes)
        } else {
            None
        }
    }

    pub(crate) fn claim(self) -> Option<SizeClaim> {
        if let Self::Claimed(claim) | Self::Doubted(claim) = self {
            Some(claim)
        } else {
            None
        }
    }

    pub(crate) fn pieces(self) -> Option<u32> {
        self.any()
            .map(|bytes| u32::try_from(bytes.div_ceil(PIECE)).unwrap_or(u32::MAX))
    }

    pub(crate) fn known_pieces(self) -> Option<u32> {
        self.known().and(self.pieces())
    }

    pub(crate) fn excludes(self, piece: u32) -> bool {
        self.known_pieces().is_some_and(|pieces| piece >= pieces)
    }

    /// From a local reader or the cache, which may only repeat a claim.
    pub(crate) fn learn(&mut self, bytes: Option<u64>) {
        *self = bytes.filter(|_| self.claim().is_none()).map_or(*self, Self::Confirmed);
    }

    pub(crate) fn note_requested(&mut self, bytes: Option<u64>) {
        *self = bytes.filter(|_| self.known().is_none()).map_or(*self, Self::Requested);
    }
}
