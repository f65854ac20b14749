//! The handshake that starts every connection: both ends prove that they know the cluster key.
//!
//! ```text
//!     server  "SHOALP2P" version=1 nonce[32] peer[32]
//!     client  "SHOALP2P" version=1 nonce[32] peer[32] fingerprint[4] proof[32] signature[64]
//!     server  status     fingerprint[4] proof[32] signature[64]
//! ```
//!
//! A proof is the keyed BLAKE3 of the role and the transcript (version, both nonces, both peer ids, the TLS exporter
//! value), which binds it to this connection. With TLS, the peer ids are already authenticated and signatures are
//! zeros; without it, each end signs the transcript. The fingerprint lets a key mismatch be reported as such.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::identity::{Identity, Nonce, NonceGuard};
use super::key::{ClusterKey, ClusterKeys, Fingerprint};
use super::peer::{Peer, Signature};

const MAGIC: &[u8; 8] = b"SHOALP2P";
const VERSION: u8 = 1;
/// Covers the whole handshake.
const TIMEOUT: Duration = Duration::from_secs(5);

const HELLO: usize = 8 + 1 + 32 + 32;
const PROOF: usize = 4 + 32 + 64;

/// The server's verdict.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Member = 0,
    WrongKey = 1,
    SamePeer = 2,
}

/// Why the membership handshake failed.
#[derive(Debug, thiserror::Error)]
pub enum ProofError {
    /// The connection broke.
    #[error("connection lost during the membership handshake: {0}; if it persists, compare `swarm.tls` on both nodes")]
    Io(#[from] io::Error),
    /// The handshake timed out.
    #[error("membership handshake timed out after {TIMEOUT:?}")]
    Silent,
    /// The remote end uses another protocol.
    #[error(
        "protocol mismatch: not a compatible nydus-p2p; check the address, and that `swarm.tls` is the same on both \
         nodes"
    )]
    Stranger,
    /// The peer uses another protocol version.
    #[error("protocol version mismatch: the peer uses {0}, this node {VERSION}; update the older one")]
    Version(u8),
    /// Another cluster, or a key that was not rotated.
    #[error(
        "cluster key mismatch: ours has fingerprint {ours}, theirs {theirs}; put the same key into both nodes' \
         swarm.cluster_key_file"
    )]
    WrongKey {
        /// The fingerprint of this node's key.
        ours: Fingerprint,
        /// The fingerprint of the peer's key.
        theirs: Fingerprint,
    },
    /// The fingerprint matches, but the proof is invalid.
    #[error("peer authentication failed: invalid proof of the cluster key")]
    Unproved,
    /// A different peer answered.
    #[error("peer id mismatch: found {found}, expected {expected}; the address belongs to another node")]
    Another {
        /// The intended peer.
        expected: Peer,
        /// The actual peer.
        found: Peer,
    },
    /// Another process has this node's peer id.
    #[error(
        "duplicate peer id {0}: a data directory was copied; stop one of the two nodes, remove `identity` from its \
         data_dir and start it again"
    )]
    SamePeer(Peer),
    /// The process dialled itself: seeds and cached peers may include any of its addresses.
    #[error("the address belongs to this node")]
    Ourselves,
}

/// The channel binding of a connection.
#[derive(Debug, Clone, Copy)]
pub(super) struct Channel {
    /// The peer that TLS authenticated; none without TLS.
    pub peer: Option<Peer>,
    /// The TLS exporter value, or zeros.
    pub(super) exported: [u8; 32],
}

impl Channel {
    /// A connection without TLS.
    pub(super) const PLAIN: Self = Self {
        peer: None,
        exported: [0; 32],
    };
}

/// The hash of the values that the proofs cover.
struct Transcript([u8; 32]);

impl Transcript {
    fn new(server: &Hello, client: &Hello, exported: &[u8; 32]) -> Self {
        let mut hash = blake3::Hasher::new();
        hash.update(MAGIC).update(&[VERSION]);
        for part in [&server.nonce, &client.nonce, &server.peer.0, &client.peer.0, exported] {
            hash.update(part);
        }
        Self(*hash.finalize().as_bytes())
    }

    fn text(&self, role: &str) -> Vec<u8> {
        [b"shoal swarm membership ", role.as_bytes(), b" ", &self.0].concat()
    }

    /// Appends the proof for `role` to `message`.
    fn prove(&self, role: &str, identity: &Identity, key: &ClusterKey, channel: &Channel, message: &mut Vec<u8>) {
        let text = self.text(role);
        message.extend(key.fingerprint().0);
        message.extend(keyed(key, &text).as_bytes());
        let signature = if channel.peer.is_some() {
            Signature([0; 64])
        } else {
            identity.sign(&text)
        };
        message.extend(signature.0);
    }

    /// Verifies `peer`'s proof for `role` under `key`.
    fn proves(&self, role: &str, peer: &Peer, key: &ClusterKey, channel: &Channel, proof: &Proof) -> bool {
        let text = self.text(role);
        // Compared in constant time: it is a blake3::Hash.
        let known = keyed(key, &text) == blake3::Hash::from_bytes(proof.proof);
        known && (channel.peer.is_some() || proof.signature.is_by(peer, &text))
    }
}

fn keyed(key: &ClusterKey, text: &[u8]) -> blake3::Hash {
    blake3::keyed_hash(&key.derive("shoal swarm: proof of membership, version 1"), text)
}

struct Hello {
    nonce: Nonce,
    peer: Peer,
}

impl Hello {
    /// Returns this node's hello, and a guard that keeps its nonce registered during the handshake.
    fn ours(identity: &Identity) -> Result<(Self, NonceGuard<'_>), ProofError> {
        let guard = identity.new_nonce().map_err(io::Error::other)?;
        let hello = Self {
            nonce: guard.nonce,
            peer: identity.peer(),
        };
        Ok((hello, guard))
    }

    fn bytes(&self) -> Vec<u8> {
        [&MAGIC[..], &[VERSION], &self.nonce, &self.peer.0].concat()
    }

    async fn read(from: &mut (impl AsyncRead + Unpin)) -> Result<Self, ProofError> {
        let mut bytes = [0; HELLO];
        from.read_exact(&mut bytes).await?;
        let (magic, rest) = bytes.split_at(8);
        if magic != MAGIC {
            return Err(ProofError::Stranger);
        }
        if rest[0] != VERSION {
            return Err(ProofError::Version(rest[0]));
        }
        let part = |at: usize| rest[at..at + 32].try_into().expect("a hello has two parts of 32 bytes");
        Ok(Self {
            nonce: part(1),
            peer: Peer(part(33)),
        })
    }
}

struct Proof {
    fingerprint: Fingerprint,
    proof: [u8; 32],
    signature: Signature,
}

impl Proof {
    async fn read(from: &mut (impl AsyncRead + Unpin)) -> Result<Self, ProofError> {
        let mut bytes = [0; PROOF];
        from.read_exact(&mut bytes).await?;
        Ok(Self {
            fingerprint: Fingerprint(bytes[..4].try_into().expect("four bytes")),
            proof: bytes[4..36].try_into().expect("32 bytes"),
            signature: Signature(bytes[36..].try_into().expect("64 bytes")),
        })
    }
}

/// Runs the server side of the handshake; returns the authenticated peer.
pub(crate) async fn accept(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    identity: &Identity,
    keys: &ClusterKeys,
    channel: Channel,
) -> Result<Peer, ProofError> {
    let exchange = async {
        // While the guard lives, this node recognizes the nonce as its own, and so notices if it has dialled itself.
        let (ours, _guard) = Hello::ours(identity)?;
        stream.write_all(&ours.bytes()).await?;
        let theirs = Hello::read(stream).await?;
        let proof = Proof::read(stream).await?;
        check_peer(&channel, theirs.peer)?;
        // Each side proves the cluster key over both greetings and the TLS session, so a proof cannot be replayed.
        let transcript = Transcript::new(&ours, &theirs, &channel.exported);
        let key = keys.find(proof.fingerprint);
        let (status, outcome) = match key {
            None => {
                let wrong = ProofError::WrongKey {
                    ours: keys.own().fingerprint(),
                    theirs: proof.fingerprint,
                };
                (Status::WrongKey, Err(wrong))
            }
            Some(key) if !transcript.proves("client", &theirs.peer, key, &channel, &proof) => {
                return Err(ProofError::Unproved);
            }
            Some(_) if theirs.peer == identity.peer() => (Status::SamePeer, Err(ProofError::SamePeer(theirs.peer))),
            Some(_) => (Status::Member, Ok(theirs.peer)),
        };

        let mut answer = vec![status as u8];
        // Uses the client's key, which may be this node's second one.
        transcript.prove("server", identity, key.unwrap_or(keys.own()), &channel, &mut answer);
        stream.write_all(&answer).await?;
        stream.flush().await?;
        outcome
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .unwrap_or(Err(ProofError::Silent))
}

/// Runs the client side of the handshake; returns the authenticated peer.
pub(crate) async fn connect(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    identity: &Identity,
    keys: &ClusterKeys,
    channel: Channel,
    expected: Option<Peer>,
) -> Result<Peer, ProofError> {
    let exchange = async {
        let theirs = Hello::read(stream).await?;
        check_peer(&channel, theirs.peer)?;
        // This node has dialled itself. Its id with an unknown nonce is another node with a copy of its identity.
        if theirs.peer == identity.peer() && identity.owns_nonce(&theirs.nonce) {
            // The server side sees only a closed connection, and does not warn.
            return Err(ProofError::Ourselves);
        }
        if let Some(expected) = expected.filter(|expected| *expected != theirs.peer) {
            return Err(ProofError::Another {
                expected,
                found: theirs.peer,
            });
        }

        let (ours, _guard) = Hello::ours(identity)?;
        // Each side proves the cluster key over both greetings and the TLS session, so a proof cannot be replayed.
        let transcript = Transcript::new(&theirs, &ours, &channel.exported);
        let mut message = ours.bytes();
        transcript.prove("client", identity, keys.own(), &channel, &mut message);
        stream.write_all(&message).await?;
        stream.flush().await?;

        let status = stream.read_u8().await?;
        let proof = Proof::read(stream).await?;
        if status == Status::WrongKey as u8 {
            return Err(ProofError::WrongKey {
                ours: keys.own().fingerprint(),
                theirs: proof.fingerprint,
            });
        }
        let key = keys.find(proof.fingerprint).ok_or(ProofError::Unproved)?;
        if !transcript.proves("server", &theirs.peer, key, &channel, &proof) {
            return Err(ProofError::Unproved);
        }
        match status {
            _ if theirs.peer == identity.peer() => Err(ProofError::SamePeer(theirs.peer)),
            status if status == Status::Member as u8 => Ok(theirs.peer),
            _ => Err(ProofError::Stranger),
        }
    };
    tokio::time::timeout(TIMEOUT, exchange)
        .await
        .unwrap_or(Err(ProofError::Silent))
}

/// Compares the claimed peer id with the one that TLS authenticated.
fn check_peer(channel: &Channel, claimed: Peer) -> Result<(), ProofError> {
    match channel.peer {
        Some(proved) if proved != claimed => Err(ProofError::Another {
            expected: claimed,
            found: proved,
        }),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Channel = Channel {
        peer: None,
        exported: [0; 32],
    };

    fn keys(numbers: &[u8]) -> ClusterKeys {
        let text: Vec<String> = numbers.iter().map(|number| hex::encode([*number; 32])).collect();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        std::fs::write(&path, text.join("\n")).unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
        ClusterKeys::read(&path).unwrap()
    }

    /// Returns the server's and the client's result, with errors as text.
    async fn handshake(
        server: (u8, &[u8], Channel),
        client: (u8, &[u8], Channel),
    ) -> (Result<Peer, String>, Result<Peer, String>) {
        let (mut near, mut far) = tokio::io::duplex(1024);
        let theirs = Identity::from_seed([server.0; 32]);
        let ours = Identity::from_seed([client.0; 32]);
        let their_keys = keys(server.1);
        let our_keys = keys(client.1);
        let serving = async {
            let got = accept(&mut far, &theirs, &their_keys, server.2).await;
            drop(far);
            got
        };
        let connecting = connect(&mut near, &ours, &our_keys, client.2, None);
        let (server, client) = tokio::join!(serving, connecting);
        (
            server.map_err(|error| error.to_string()),
            client.map_err(|error| error.to_string()),
        )
    }

    fn peer(seed: u8) -> Peer {
        Identity::from_seed([seed; 32]).peer()
    }

    #[tokio::test]
    async fn handshake_works_during_key_rotation() {
        for (server, client) in [
            (&[7][..], &[7][..]),
            (&[7, 8], &[7]),
            (&[7, 8], &[8, 7]),
            (&[8, 7], &[7, 8]),
        ] {
            assert_eq!(
                handshake((1, server, PLAIN), (2, client, PLAIN)).await,
                (Ok(peer(2)), Ok(peer(1)))
            );
        }
    }

    #[tokio::test]
    async fn key_mismatch_reports_both_fingerprints() {
        let (server, client) = handshake((1, &[7], PLAIN), (2, &[8], PLAIN)).await;
        let prints = [7, 8].map(|key| keys(&[key]).own().fingerprint().to_string());
        for message in [server.unwrap_err(), client.unwrap_err()] {
            assert!(message.contains("cluster_key_file"), "{message}");
            assert!(prints.iter().all(|print| message.contains(print)), "{message}");
            assert!(!message.contains("0707") && !message.contains("0808"), "{message}");
        }
    }

    #[tokio::test]
    async fn duplicate_peer_id_is_detected() {
        let (server, client) = handshake((1, &[7], PLAIN), (1, &[7], PLAIN)).await;
        for message in [server.unwrap_err(), client.unwrap_err()] {
            assert!(
                message.contains("copied") && message.contains(&peer(1).to_string()),
                "{message}"
            );
        }
    }

    #[tokio::test]
    async fn self_connection_is_detected() {
        let (mut near, mut far) = tokio::io::duplex(1024);
        let identity = Identity::from_seed([1; 32]);
        let keys = keys(&[7]);
        let serving = async {
            let got = accept(&mut far, &identity, &keys, PLAIN).await;
            drop(far);
            got
        };
        let connecting = async {
            let got = connect(&mut near, &identity, &keys, PLAIN, None).await;
            drop(near);
            got
        };
        let (server, client) = tokio::join!(serving, connecting);
        assert!(matches!(client, Err(ProofError::Ourselves)), "{client:?}");
        assert!(
            matches!(server, Err(ProofError::Io(_))),
            "{server:?}: the server sees only a disconnect"
        );
    }

    #[tokio::test]
    async fn proof_binds_tls_peer_and_session() {
        let tls = |seed, exported| Channel {
            peer: Some(peer(seed)),
            exported: [exported; 32],
        };
        assert_eq!(
            handshake((1, &[7], tls(2, 5)), (2, &[7], tls(1, 5))).await,
            (Ok(peer(2)), Ok(peer(1)))
        );
        let (server, _) = handshake((1, &[7], tls(3, 5)), (2, &[7], tls(1, 5))).await;
        assert!(server.unwrap_err().contains(&peer(2).to_string()));
        // A man in the middle has two sessions, and a relayed proof fits neither.
        let (server, client) = handshake((1, &[7], tls(2, 5)), (2, &[7], tls(1, 6))).await;
        assert!(server.is_err() && client.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn silent_clients_and_other_protocols_are_rejected() {
        let (mut near, mut far) = tokio::io::duplex(1024);
        let identity = Identity::from_seed([1; 32]);
        let silent = accept(&mut far, &identity, &keys(&[7]), PLAIN).await.unwrap_err();
        assert!(matches!(silent, ProofError::Silent));
        near.write_all(&[b"GET / HTTP/1.1\r\n".as_slice(), &[b' '; 300]].concat())
            .await
            .unwrap();
        let mismatch = accept(&mut far, &identity, &keys(&[7]), PLAIN).await.unwrap_err();
        assert!(matches!(mismatch, ProofError::Stranger), "{mismatch}");
    }
}
