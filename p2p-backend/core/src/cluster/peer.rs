//! Peer ids (public keys) and signatures.

use libp2p::identity::{PeerId, PublicKey, ed25519};
pub use nydus_scheduler::Peer;

/// An Ed25519 signature.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("Signature({}..)", hex::encode(&self.0[..4]))]
pub struct Signature(pub [u8; 64]);

impl Signature {
    /// Whether this is `peer`'s signature of `text`.
    pub(crate) fn is_by(&self, peer: &Peer, text: &[u8]) -> bool {
        let key = ring::signature::UnparsedPublicKey::new(&ring::signature::ED25519, &peer.0);
        key.verify(text, &self.0).is_ok()
    }
}

/// Returns the libp2p peer id; none if the bytes are not a valid key.
pub(super) fn peer_id(peer: Peer) -> Option<PeerId> {
    let key = ed25519::PublicKey::try_from_bytes(&peer.0).ok()?;
    Some(PublicKey::from(key).to_peer_id())
}

#[cfg(test)]
mod tests {
    use super::super::identity::Identity;

    #[test]
    fn peer_displays_as_libp2p_id() {
        let identity = Identity::from_seed([7; 32]);
        let pair = libp2p::identity::Keypair::ed25519_from_bytes(*identity.seed()).unwrap();
        assert_eq!(identity.peer().to_string(), pair.public().to_peer_id().to_string());
        assert!(identity.peer().to_string().starts_with("12D3KooW"));
        assert_eq!(super::peer_id(identity.peer()), Some(pair.public().to_peer_id()));
    }
}
