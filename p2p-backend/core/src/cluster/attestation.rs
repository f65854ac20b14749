//! Signed piece hashes.
//!
//! The node that reads a piece from the registry signs its BLAKE3. The attestation travels with the piece, so bytes can
//! be traced to the node that brought them into the cluster.

use nydus_rafs::Digest;

use super::identity::Identity;
use super::peer::{Peer, Signature};

/// A signed piece hash; untrusted until [`holds`](Self::holds) has verified it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SignedAttestation {
    /// The signer.
    pub by: Peer,
    /// The BLAKE3 of the piece.
    pub sum: [u8; 32],
    /// Covers object, piece and sum.
    pub signature: Signature,
}

fn text(object: &Digest, piece: u32, sum: &[u8; 32]) -> Vec<u8> {
    [&b"shoal swarm vouch 1 "[..], &object.0, &piece.to_le_bytes(), sum].concat()
}

impl SignedAttestation {
    /// Attests that `piece` of `object` hashes to `sum`.
    pub fn sign(identity: &Identity, object: &Digest, piece: u32, sum: [u8; 32]) -> Self {
        let signature = identity.sign(&text(object, piece, &sum));
        Self {
            by: identity.peer(),
            sum,
            signature,
        }
    }

    /// Whether the signature is valid for this piece.
    pub fn holds(&self, object: &Digest, piece: u32) -> bool {
        self.signature.is_by(&self.by, &text(object, piece, &self.sum))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attestation_binds_signer_object_piece_and_sum() {
        let a = Digest([1; 32]);
        let b = Digest([2; 32]);
        let signed = SignedAttestation::sign(&Identity::from_seed([1; 32]), &a, 3, [9; 32]);
        assert!(signed.holds(&a, 3));
        assert!(!signed.holds(&a, 4) && !signed.holds(&b, 3));
        assert!(!SignedAttestation { sum: [8; 32], ..signed }.holds(&a, 3));
        let other = Identity::from_seed([2; 32]).peer();
        assert!(!SignedAttestation { by: other, ..signed }.holds(&a, 3));
    }
}
