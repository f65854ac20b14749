//! Ranged requests to registries and to the mirrors before them.

use std::collections::BTreeMap;

use crate::download::Provenance;
use crate::grid::Object;
use crate::place::Place;
use crate::port::{ReadRequest, RegistryReadId, Upstream};
use crate::protocol::Urgency;
use crate::second_read::LATE;
use crate::time::Time;

/// Why a node reads a piece from the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadCause {
    /// It is the piece's home node.
    Home,
    /// The home node has leased the piece to it, or is expected to.
    Lease,
    /// The home nodes before it are unreachable or do not deliver, and no peer has the piece.
    Takeover,
    /// Peers made no progress.
    Fallback,
    /// Bytes of peers do not suffice: they were wrong, or a proof is needed.
    Proof,
    /// The reader is another cluster, which must not wait for peers.
    Relay,
    /// It has no peers.
    Alone,
}

#[derive(Debug)]
pub(crate) struct RegistryRead {
    /// Its `pieces` are those that are still to come.
    pub(crate) request: ReadRequest,
    pub(crate) stage: ReadStage,
    /// The provenance of the first of those pieces.
    pub(crate) provenance: Provenance,
    pub(crate) urgency: Urgency,
    pub(crate) for_readers: bool,
    pub(crate) started: Time,
    /// When the last bytes arrived, or else when the read started.
    pub(crate) heard: Time,
    /// When the first bytes of the current piece arrived.
    pub(crate) began: Time,
    pub(crate) cause: ReadCause,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadStage {
    Requested,
    Accepted,
    Receiving(u32),
    BetweenPieces,
}

impl RegistryRead {
    /// Whether the response has brought bytes and then stopped.
    pub(crate) fn has_paused(&self, now: Time) -> bool {
        let has_begun = matches!(self.stage, ReadStage::Receiving(_) | ReadStage::BetweenPieces);
        // A slow route has gaps between its bursts too, but they are shorter than the time that the piece has already
        // taken.
        has_begun && now.since(self.heard) >= LATE.max(self.heard.since(self.began))
    }

    /// Records that bytes of a piece have arrived, and returns whether they are its first.
    pub(crate) fn received(&mut self, piece: u32, now: Time) -> bool {
        let are_first = self.receiving() != Some(piece);
        self.stage = ReadStage::Receiving(piece);
        self.heard = now;
        if are_first {
            self.began = now;
        }
        are_first
    }

    pub(crate) fn receiving(&self) -> Option<u32> {
        if let ReadStage::Receiving(piece) = self.stage {
            Some(piece)
        } else {
            None
        }
    }

    pub(crate) fn places(&self) -> impl Iterator<Item = Place> + use<> {
        let object = self.request.object;
        self.request.pieces.clone().map(move |piece| object.at(piece))
    }
}

#[derive(Debug, Default)]
pub(crate) struct RegistryReads {
    open: BTreeMap<RegistryReadId, RegistryRead>,
    pieces: BTreeMap<ReadCause, u64>,
}

impl RegistryReads {
    pub(crate) fn insert(&mut self, id: RegistryReadId, read: RegistryRead) {
        self.open.insert(id, read);
    }

    pub(crate) fn get(&self, id: RegistryReadId) -> Option<&RegistryRead> {
        self.open.get(&id)
    }

    pub(crate) fn get_mut(&mut self, id: RegistryReadId) -> Option<&mut RegistryRead> {
        self.open.get_mut(&id)
    }

    /// Returns a read if it is still to deliver a piece.
    pub(crate) fn expecting(&mut self, id: RegistryReadId, piece: u32) -> Option<&mut RegistryRead> {
        self.get_mut(id).filter(|read| read.request.pieces.contains(&piece))
    }

    /// Counts a piece that a registry has begun to send.
    pub(crate) fn count_piece(&mut self, cause: ReadCause) {
        *self.pieces.entry(cause).or_default() += 1;
    }

    pub(crate) fn pieces(&self) -> impl Iterator<Item = (ReadCause, u64)> {
        self.pieces.iter().map(|(cause, count)| (*cause, *count))
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &RegistryRead> {
        self.open.values()
    }

    /// Returns the reads of registries, without those of mirrors.
    pub(crate) fn of_registries(&self) -> impl Iterator<Item = &RegistryRead> {
        self.iter().filter(|read| read.request.upstream == Upstream::Registry)
    }

    pub(crate) fn len(&self) -> usize {
        self.open.len()
    }

    pub(crate) fn remove(&mut self, id: RegistryReadId) -> Option<RegistryRead> {
        self.open.remove(&id)
    }

    /// Returns the blob of each read for local readers that is at least so urgent.
    pub(crate) fn for_readers(&self, urgency: Urgency) -> impl Iterator<Item = Object> {
        let reads = self
            .iter()
            .filter(move |read| read.for_readers && read.urgency >= urgency);
        reads.map(|read| read.request.object)
    }

    /// Counts the pieces of a blob that wait for an earlier one of the same read.
    pub(crate) fn queued(&self, object: Object) -> usize {
        let reads = self.iter().filter(|read| read.request.object == object);
        reads.map(|read| read.request.pieces.len().saturating_sub(1)).sum()
    }

    /// Counts those that were begun only because peers were late.
    pub(crate) fn fallbacks(&self) -> usize {
        self.iter().filter(|read| read.cause == ReadCause::Fallback).count()
    }

    pub(crate) fn prefetching(&self) -> usize {
        self.iter().filter(|read| read.urgency == Urgency::Prefetch).count()
    }

    /// Whether a piece can be streamed to peers while it arrives.
    pub(crate) fn is_streaming(&self, at: Place) -> bool {
        let mut reads = self.iter().filter(|read| read.request.object == at.object);
        reads.any(|read| read.receiving() == Some(at.piece) && read.provenance.is_trusted())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::port::Credential;

    fn at(milliseconds: u64) -> Time {
        Time(0) + Duration::from_millis(milliseconds)
    }

    /// Returns a read whose piece began at the time zero.
    fn read(stage: ReadStage, heard: Time) -> RegistryRead {
        let request = ReadRequest {
            reading: RegistryReadId(0),
            upstream: Upstream::Registry,
            object: Object(nydus_rafs::Digest([0; 32])),
            size: None,
            origin: "a.example/r".into(),
            credential: Credential::Own,
            pieces: 0..2,
            offset: 0,
            all: false,
            authorizes: false,
        };
        RegistryRead {
            request,
            stage,
            provenance: Provenance::Registry,
            urgency: Urgency::Demand,
            for_readers: true,
            started: at(0),
            heard,
            began: at(0),
            cause: ReadCause::Home,
        }
    }

    #[test]
    fn only_a_response_that_has_begun_can_pause() {
        for stage in [ReadStage::Receiving(0), ReadStage::BetweenPieces] {
            assert!(!read(stage, at(10)).has_paused(at(100)), "{stage:?}");
            assert!(read(stage, at(10)).has_paused(at(300)), "{stage:?}");
        }
        for stage in [ReadStage::Requested, ReadStage::Accepted] {
            assert!(!read(stage, at(0)).has_paused(at(5000)), "{stage:?}");
        }
    }

    #[test]
    fn gap_of_a_slow_route_is_no_pause() {
        // At 1 Mbit/s, bursts of 64 KiB are half a second apart.
        let slow = read(ReadStage::Receiving(0), at(1000));
        assert!(!slow.has_paused(at(1500)));
        assert!(slow.has_paused(at(2500)));
    }
}
