//! The attestation behind each cached piece, and the misbehavior that attestations reveal.
//!
//! The node that reads a piece from the registry signs its hash, and every receiver checks the bytes against that hash.
//! A falsely *signed* hash shows when the piece is read from the registry again.

use std::collections::BTreeMap;

use crate::port::Misbehavior;
use crate::protocol::{PieceAttestation, Sum};
use crate::view::Peer;

#[derive(Debug, Clone, Copy)]
struct Record {
    attestation: PieceAttestation,
    /// This node read the piece from the registry itself.
    proved: bool,
}

/// The attestations of one blob.
#[derive(Debug, Default)]
pub(crate) struct Attestations {
    cached: BTreeMap<u32, Record>,
    /// Of corrupt pieces, until they are read again.
    suspects: BTreeMap<u32, PieceAttestation>,
}

/// How an attestation compares with the one before it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Finding {
    Consistent,
    /// Two peers disagree; only the registry can decide.
    Disputed,
    Guilty(Peer, Misbehavior),
}

impl Attestations {
    /// Records a piece whose bytes match its attestation.
    pub(crate) fn attested(&mut self, piece: u32, attestation: PieceAttestation) -> Finding {
        let record = self.cached.entry(piece).or_insert(Record {
            attestation,
            proved: false,
        });
        match self.suspects.get(&piece).unwrap_or(&record.attestation) {
            before if before.sum == attestation.sum => Finding::Consistent,
            before if before.by == attestation.by => Finding::Guilty(before.by, Misbehavior::ConflictingAttestations),
            _ => Finding::Disputed,
        }
    }

    /// Records a piece that this node read from the registry.
    pub(crate) fn read(&mut self, piece: u32, me: Peer, sum: Sum) -> Finding {
        let cached = self.cached.insert(
            piece,
            Record {
                attestation: PieceAttestation { by: me, sum },
                proved: true,
            },
        );
        let before = self.suspects.remove(&piece).or(cached.map(|record| record.attestation));
        let refuted = before.filter(|before| before.sum != sum && before.by != me);
        refuted.map_or(Finding::Consistent, |before| {
            Finding::Guilty(before.by, Misbehavior::FalseAttestation)
        })
    }

    pub(crate) fn sum(&self, piece: u32) -> Option<Sum> {
        self.cached.get(&piece).map(|record| record.attestation.sum)
    }

    pub(crate) fn suspect(&mut self, piece: u32) {
        self.suspects
            .extend(self.cached.remove(&piece).map(|record| (piece, record.attestation)));
    }

    pub(super) fn forget(&mut self, piece: u32) {
        self.cached.remove(&piece);
    }

    /// Returns the pieces that rest on this peer's attestation alone.
    pub(super) fn only_by(&self, peer: Peer) -> impl Iterator<Item = u32> {
        let rests = move |record: &Record| record.attestation.by == peer && !record.proved;
        self.cached
            .iter()
            .filter(move |(_, record)| rests(record))
            .map(|(piece, _)| *piece)
    }

    pub(super) fn proved(&self, piece: u32) -> bool {
        self.cached.get(&piece).is_some_and(|record| record.proved)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ANN: Peer = Peer([1; 32]);
    const BOB: Peer = Peer([2; 32]);
    const ME: Peer = Peer([9; 32]);

    fn attestation(by: Peer, sum: u8) -> PieceAttestation {
        PieceAttestation { by, sum: [sum; 32] }
    }

    #[test]
    fn attestations_never_amount_to_proof() {
        let mut records = Attestations::default();
        assert_eq!(records.attested(0, attestation(ANN, 1)), Finding::Consistent);
        assert!(!records.proved(0));
        records.attested(0, attestation(BOB, 1));
        assert!(!records.proved(0), "one attacker can run two members");
        records.read(0, ME, [1; 32]);
        assert!(records.proved(0));
    }

    #[test]
    fn registry_read_reveals_false_attestation() {
        let mut records = Attestations::default();
        records.attested(0, attestation(ANN, 1));
        records.suspect(0);
        assert_eq!(
            records.read(0, ME, [2; 32]),
            Finding::Guilty(ANN, Misbehavior::FalseAttestation)
        );
        records.attested(1, attestation(ANN, 1));
        records.suspect(1);
        assert_eq!(
            records.read(1, ME, [1; 32]),
            Finding::Consistent,
            "then it is the registry's own fault"
        );
        assert!(records.proved(1));
    }

    #[test]
    fn conflicting_hashes_are_evidence_or_dispute() {
        let mut records = Attestations::default();
        records.attested(0, attestation(ANN, 1));
        assert_eq!(
            records.attested(0, attestation(ANN, 2)),
            Finding::Guilty(ANN, Misbehavior::ConflictingAttestations)
        );
        let finding = records.attested(0, attestation(BOB, 2));
        assert_eq!(finding, Finding::Disputed);
    }
}
