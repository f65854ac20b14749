//! A node's public key as a name, and what it signs.

use std::fmt;

use libp2p::identity::{PeerId, PublicKey, ed25519};

pub use nydus_scheduler::Peer;

/// What a peer signed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Signature(pub [u8; 64]);

impl fmt::Debug for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Signature({}..)", hex::encode(&self.0[..4]))
    }
}

impl Signature {
    /// Whether `peer` signed `text` with it.
    pub fn is_by(&self, peer: &Peer, text: &[u8]) -> bool {
        let key = ring::signature::UnparsedPublicKey::new(&ring::signature::ED25519, &peer.0);
        key.verify(text, &self.0).is_ok()
    }
}

/// Returns libp2p's name of a peer; none if its bytes are no key.
pub(super) fn peer_id(peer: Peer) -> Option<PeerId> {
    let key = ed25519::PublicKey::try_from_bytes(&peer.0).ok()?;
    Some(PublicKey::from(key).to_peer_id())
}

#[cfg(test)]
mod tests {
    use super::super::identity::Identity;

    #[test]
    fn a_peer_is_called_as_libp2p_calls_it() {
        let identity = Identity::from_seed([7; 32]);
        let pair = libp2p::identity::Keypair::ed25519_from_bytes(*identity.seed()).unwrap();
        assert_eq!(identity.peer().to_string(), pair.public().to_peer_id().to_string());
        assert!(identity.peer().to_string().starts_with("12D3KooW"));
        assert_eq!(super::peer_id(identity.peer()), Some(pair.public().to_peer_id()));
    }
}
