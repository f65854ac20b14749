//! What this node knows of each blob itself: its cached pieces, its size, and how its registry serves it.

mod attestations;
mod size;

use std::collections::BTreeMap;

use crate::grid::{Object, Pieces};
use crate::place::Place;
use crate::protocol::{MAX_OBJECTS, Origin, Sum};
use crate::time::Time;
use crate::view::Peer;
use attestations::Attestations;
pub(crate) use attestations::Finding;
pub(crate) use size::{BlobSize, SizeClaim};

/// Blobs that are tracked because peers named them.
pub(crate) const MAX_BLOBS: usize = 65_536;
const SMALL_FILE: u64 = 128 << 10;
/// Pieces whose holders are remembered while a blob's size is unknown: 4 GiB.
const MAX_UNSIZED_PIECES: u32 = 4096;

/// The side from which this node has learned a blob's origin.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NamedBy {
    LocalReader,
    Peer,
}

#[derive(Debug, Default)]
pub(crate) struct Catalog {
    blobs: BTreeMap<Object, Blob>,
    /// The default for every untracked blob.
    unknown: Blob,
}

#[derive(Debug, Default)]
pub(crate) struct Blob {
    pub(crate) size: BlobSize,
    /// Used if the registry states no size.
    pub(crate) size_hint: Option<SizeClaim>,
    pub(crate) registry: RegistryRecord,
    pub(crate) attestations: Attestations,
    /// After a mismatch of the whole: the peers whose attestations the registry contradicts, each with a piece and the
    /// sum that was read. They are guilty only once the whole has matched with those bytes.
    pub(crate) accused: Option<BTreeMap<Peer, (u32, Sum)>>,
    /// Since when it is no longer advertised, and due to be deleted.
    pub(crate) withdrawn: Option<Time>,
    origin: Origin,
    /// A local reader named the origin, not a peer.
    local_origin: bool,
    have: Pieces,
    /// The whole matched its digest.
    verified: bool,
}

/// How the registry has answered for a blob.
#[derive(Debug, Default)]
pub(crate) struct RegistryRecord {
    /// It refused this node's own credential.
    pub(crate) denied_until: Time,
    pub(crate) paused_until: Time,
    /// It ignores ranges, and this node reads the blob for the cluster.
    pub(crate) unranged_until: Time,
    /// It sends all of the blob to this node, so any range is available without another transfer.
    pub(crate) spooled_until: Time,
    pub(crate) public: Option<PublicGrant>,
    pub(crate) states_no_size: bool,
}

/// This node has read a blob without a credential.
#[derive(Debug)]
pub(crate) struct PublicGrant {
    pub(crate) origin: Origin,
    pub(crate) until: Time,
    /// If the blob turns out to have another size, the answer was about something else.
    pub(crate) size: Option<u64>,
}

impl Catalog {
    pub(crate) fn get(&self, object: Object) -> &Blob {
        self.blobs.get(&object).unwrap_or(&self.unknown)
    }

    pub(crate) fn entry(&mut self, object: Object) -> &mut Blob {
        self.blobs.entry(object).or_default()
    }

    pub(crate) fn contains(&self, object: Object) -> bool {
        self.blobs.contains_key(&object)
    }

    pub(crate) fn has_room_for(&self, object: Object) -> bool {
        self.blobs.len() < MAX_BLOBS || self.contains(object)
    }

    pub(crate) fn has(&self, at: Place) -> bool {
        self.get(at.object).have.has(at.piece)
    }

    pub(crate) fn size(&self, object: Object) -> BlobSize {
        self.get(object).size
    }

    pub(crate) fn origin(&self, object: Object) -> &Origin {
        &self.get(object).origin
    }

    /// Whether a blob is a file of a source, whose names begin with `@`.
    pub(crate) fn is_file(&self, object: Object) -> bool {
        self.origin(object).starts_with('@')
    }

    pub(crate) fn is_small_file(&self, object: Object) -> bool {
        self.is_file(object) && self.get(object).size.known().is_some_and(|size| size <= SMALL_FILE)
    }

    pub(crate) fn objects(&self) -> Vec<Object> {
        self.blobs.keys().copied().collect()
    }

    pub(crate) fn remove(&mut self, object: Object) {
        self.blobs.remove(&object);
    }

    /// Returns the cached pieces that rest on this peer's attestation alone.
    pub(crate) fn attested_only_by(&self, peer: Peer) -> Vec<Place> {
        let unverified = self.blobs.iter().filter(|(_, blob)| !blob.verified);
        unverified
            .flat_map(|(object, blob)| blob.attestations.only_by(peer).map(|piece| object.at(piece)))
            .collect()
    }

    /// Returns the advertised blobs with the tenths of each that are cached.
    pub(crate) fn summary(&self) -> Vec<(Object, u8)> {
        let tenths = |blob: &Blob| {
            blob.size
                .pieces()
                .and_then(|all| (blob.have.len() * 10).checked_div(all))
        };
        let held = self
            .blobs
            .iter()
            .filter(|(_, blob)| !blob.have.is_empty() && blob.withdrawn.is_none());
        held.map(|(object, blob)| (*object, tenths(blob).unwrap_or(0).min(10) as u8))
            .take(MAX_OBJECTS)
            .collect()
    }
}

impl Blob {
    pub(crate) fn have(&self) -> &Pieces {
        &self.have
    }

    pub(crate) fn advertised(&self) -> Option<&Pieces> {
        self.withdrawn.is_none().then_some(&self.have)
    }

    /// Returns whether the piece is new.
    pub(crate) fn insert(&mut self, piece: u32) -> bool {
        self.have.insert(piece)
    }

    pub(crate) fn remove(&mut self, piece: u32) {
        self.have.remove(piece);
        self.attestations.forget(piece);
        self.verified = false;
    }

    pub(crate) fn clear(&mut self) {
        (self.have, self.attestations, self.verified, self.withdrawn) = Default::default();
    }

    pub(crate) fn needs_verification(&self) -> bool {
        !self.verified && self.size.pieces() == Some(self.have.len())
    }

    pub(crate) fn mark_verified(&mut self) {
        self.verified = true;
        self.size = self.size.known().map_or(self.size, BlobSize::Confirmed);
    }

    /// Whether a piece rests on more than attestations.
    pub(crate) fn is_proved(&self, piece: u32) -> bool {
        self.verified || self.attestations.proved(piece)
    }

    /// Cuts a peer's map to the pieces whose holders are remembered.
    pub(crate) fn bound(&self, pieces: Pieces) -> Pieces {
        pieces.below(self.size.known_pieces().unwrap_or(MAX_UNSIZED_PIECES))
    }

    /// A local reader's origin replaces a peer's, and either replaces one of its kind at which the registry refused.
    pub(crate) fn offer_origin(&mut self, origin: &Origin, named_by: NamedBy) {
        let local = named_by == NamedBy::LocalReader;
        let replaceable = self.origin.is_empty() || self.registry.denied_until > Time::default();
        if origin.is_empty() || !(if local == self.local_origin { replaceable } else { local }) {
            return;
        }
        if self.origin != *origin {
            (self.registry.denied_until, self.registry.paused_until) = Default::default();
        }
        self.origin = origin.clone();
        self.local_origin = local;
    }
}
