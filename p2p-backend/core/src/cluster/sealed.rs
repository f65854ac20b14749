//! Membership packets: encrypted under the cluster key, with replay protection.
//!
//! ```text
//!      0   version = 1
//!      1   fingerprint of the cluster key
//!      5   peer of the sender
//!     37   its boot, big endian
//!     41   salt, random for every start of the sender
//!     49   number, rising from 1; with the sender's own key it is the nonce
//!     57   ChaCha20-Poly1305, with all the above as associated data
//! ```
//!
//! A sender's key is the keyed BLAKE3 of peer, boot and salt, so no nonce is reused across restarts. A receiver tracks
//! each sender's latest boot and last 128 numbers, and drops replays and packets of earlier boots. After its own
//! restart it may accept an old packet once more, which is harmless because SWIM updates are versioned.
//!
//! A sender whose disk was restored counts from an earlier boot too. It is sent the boot to overtake; its old packets
//! stay refused.

use std::collections::HashMap;

use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

use super::identity::{Identity, IdentityError, random};
use super::key::{ClusterKey, ClusterKeys, Fingerprint};
use super::peer::Peer;

const VERSION: u8 = 1;
// These are the offsets of the fields in the header.
const PEER_AT: usize = 5;
const BOOT_AT: usize = 37;
const SALT_AT: usize = 41;
const NUMBER_AT: usize = 49;
const HEADER: usize = 57;
/// Bytes that sealing adds.
pub(super) const OVERHEAD: usize = HEADER + 16;
/// Maximum number of tracked senders; beyond it, packets from new senders are dropped.
pub(super) const MAX_SENDERS: usize = 16_384;

/// Why a packet is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Dropped {
    #[error("not a membership packet")]
    Foreign,
    /// Sealed with another cluster key.
    #[error("cluster key mismatch: sealed with fingerprint {0}")]
    WrongKey(Fingerprint),
    /// It was tampered with, or its sender does not know the key.
    #[error("packet authentication failed")]
    Forged,
    /// A duplicate.
    #[error("replayed packet")]
    Replayed,
    /// Authentic, but replayed or from a restored disk. `ahead` exceeds the packet's boot, and is at least the known
    /// one.
    #[error("packet of an earlier boot")]
    EarlierBoot { ahead: u32 },
    /// Another node has this node's peer id.
    #[error("duplicate peer id")]
    DuplicateId,
    /// The member list may still hold an earlier boot of this node at the same address.
    #[error("sent by this node")]
    Own,
}

/// Encrypts outgoing packets.
#[derive(derive_more::Debug)]
#[debug("Sealer(number: {number:?})")]
pub(super) struct Sealer {
    cluster_key: ClusterKey,
    prefix: [u8; 49],
    key: LessSafeKey,
    number: u64,
}

impl Sealer {
    pub(crate) fn new(identity: &Identity, keys: &ClusterKeys) -> Result<Self, IdentityError> {
        let key = keys.own();
        let mut prefix = [VERSION; 49];
        prefix[1..5].copy_from_slice(&key.fingerprint().0);
        prefix[5..37].copy_from_slice(&identity.peer().0);
        prefix[37..41].copy_from_slice(&identity.boot().to_be_bytes());
        prefix[41..].copy_from_slice(&random::<8>()?);
        Ok(Self {
            cluster_key: key.clone(),
            prefix,
            key: sender_key(key, &prefix),
            number: 0,
        })
    }

    /// Sets the boot counter, and derives its key.
    pub(super) fn set_boot(&mut self, boot: u32) {
        self.prefix[37..41].copy_from_slice(&boot.to_be_bytes());
        self.key = sender_key(&self.cluster_key, &self.prefix);
    }

    /// Returns `text` as a packet.
    pub(super) fn seal(&mut self, text: &[u8]) -> Vec<u8> {
        self.number += 1;
        let mut packet = Vec::with_capacity(text.len() + OVERHEAD);
        packet.extend(self.prefix);
        packet.extend(self.number.to_be_bytes());
        let mut body = text.to_vec();
        self.key
            .seal_in_place_append_tag(nonce(self.number), Aad::from(&packet), &mut body)
            .expect("a packet is within the AEAD size limit");
        packet.append(&mut body);
        packet
    }
}

/// Returns the plaintext of a packet that [`Opener::open`] has decrypted and dropped as [`Dropped::EarlierBoot`].
pub(super) fn decrypted(packet: &[u8]) -> &[u8] {
    &packet[HEADER..packet.len() + HEADER - OVERHEAD]
}

fn sender_key(key: &ClusterKey, prefix: &[u8]) -> LessSafeKey {
    let cluster = key.derive("shoal swarm: sealed packets, version 1");
    let own = blake3::keyed_hash(&cluster, &prefix[5..49]);
    LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, own.as_bytes()).expect("keys have 32 bytes"))
}

fn nonce(number: u64) -> Nonce {
    let mut nonce = [0; 12];
    nonce[4..].copy_from_slice(&number.to_be_bytes());
    Nonce::assume_unique_for_key(nonce)
}

struct Sender {
    boot: u32,
    prefix: [u8; 49],
    key: LessSafeKey,
    highest: u64,
    /// Bit `n`: `highest - n` was received.
    seen: u128,
}

impl Sender {
    fn is_new(&self, number: u64) -> bool {
        match self.highest.checked_sub(number) {
            None => true,
            Some(back) => back < 128 && self.seen & (1 << back) == 0,
        }
    }

    fn note(&mut self, number: u64) {
        if let Some(ahead) = number.checked_sub(self.highest) {
            self.seen = u32::try_from(ahead)
                .ok()
                .and_then(|ahead| self.seen.checked_shl(ahead))
                .unwrap_or(0)
                | 1;
            self.highest = number;
        } else {
            self.seen |= 1 << (self.highest - number);
        }
    }
}

/// Authenticates and decrypts incoming packets.
#[derive(derive_more::Debug)]
#[debug("Opener(senders: {:?})", self.senders.len())]
pub(super) struct Opener {
    me: Peer,
    /// The prefix of this node's packets; their boot may rise.
    own: Option<[u8; 49]>,
    keys: ClusterKeys,
    senders: HashMap<Peer, Sender>,
}

impl Opener {
    pub(crate) fn new(me: Peer, keys: ClusterKeys) -> Self {
        Self {
            me,
            own: None,
            keys,
            senders: HashMap::new(),
        }
    }

    /// Registers this node's sealer, so that its packets are not reported as a duplicate peer id.
    pub(super) fn register_own(&mut self, sealer: &Sealer) {
        self.own = Some(sealer.prefix);
    }

    /// Authenticates and decrypts a packet in place, rejects replays, and returns its sender and plaintext.
    pub(crate) fn open<'p>(&mut self, packet: &'p mut [u8]) -> Result<(Peer, &'p [u8]), Dropped> {
        if packet.len() < OVERHEAD || packet[0] != VERSION {
            return Err(Dropped::Foreign);
        }

        // This node may get its own packets, because the member list can hold an earlier boot of it at this address.
        if self
            .own
            .is_some_and(|own| packet[..BOOT_AT] == own[..BOOT_AT] && packet[SALT_AT..NUMBER_AT] == own[SALT_AT..])
        {
            return Err(Dropped::Own);
        }

        let (header, body) = packet.split_at_mut(HEADER);
        let fingerprint = Fingerprint(header[1..PEER_AT].try_into().expect("four bytes"));
        let key = self.keys.find(fingerprint).ok_or(Dropped::WrongKey(fingerprint))?;
        let peer = Peer(header[PEER_AT..BOOT_AT].try_into().expect("32 bytes"));
        let boot = u32::from_be_bytes(header[BOOT_AT..SALT_AT].try_into().expect("four bytes"));
        let number = u64::from_be_bytes(header[NUMBER_AT..].try_into().expect("eight bytes"));

        let known = self.senders.get_mut(&peer);
        let same_boot = |sender: &Sender| sender.prefix == header[..NUMBER_AT];
        match known {
            Some(sender) if same_boot(sender) => {
                if !sender.is_new(number) {
                    return Err(Dropped::Replayed);
                }
                let text = sender.key.open_in_place(nonce(number), Aad::from(&*header), body);
                let text = text.map_err(|_| Dropped::Forged)?;
                sender.note(number);
                if peer == self.me {
                    Err(Dropped::DuplicateId)
                } else {
                    Ok((peer, text))
                }
            }
            // The sender is new, has restarted or has changed its cluster key, so its packet key must be derived.
            known => {
                // A packet is outdated if its boot counter is lower than the known one, or equal with another salt.
                // `ahead` is then the counter that its sender must reach. A change of the cluster key alone is
                // accepted.
                let later = known.as_ref().filter(|sender| {
                    sender.boot > boot
                        || (sender.boot == boot && sender.prefix[SALT_AT..NUMBER_AT] != header[SALT_AT..NUMBER_AT])
                });
                let ahead = later.map(|sender| sender.boot.max(boot.saturating_add(1)));
                // Without room to track another sender, its replays could not be detected.
                if known.is_none() && self.senders.len() >= MAX_SENDERS {
                    return Err(Dropped::Replayed);
                }

                let key = sender_key(key, header);
                let text = key.open_in_place(nonce(number), Aad::from(&*header), body);
                let text = text.map_err(|_| Dropped::Forged)?;
                // These errors make the node act, so they are reported only for an authentic packet.
                if peer == self.me {
                    return Err(Dropped::DuplicateId);
                }
                if let Some(ahead) = ahead {
                    return Err(Dropped::EarlierBoot { ahead });
                }

                let prefix = header[..NUMBER_AT].try_into().expect("49 bytes");
                let sender = Sender {
                    boot,
                    prefix,
                    key,
                    highest: number,
                    seen: 1,
                };
                self.senders.insert(peer, sender);
                Ok((peer, text))
            }
        }
    }

    /// Drops former members once the table is half full.
    pub(crate) fn forget(&mut self, is_member: impl Fn(&Peer) -> bool) {
        if self.senders.len() > MAX_SENDERS / 2 {
            self.senders.retain(|peer, _| is_member(peer));
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn identity(seed: u8) -> Identity {
        Identity::from_seed([seed; 32])
    }

    fn keys(number: u8) -> ClusterKeys {
        ClusterKey::new([number; 32]).into()
    }

    #[test]
    fn packet_opens_once_with_right_key() {
        let ann = identity(1);
        let mut sealer = Sealer::new(&ann, &keys(7)).unwrap();
        let mut opener = Opener::new(identity(2).peer(), keys(7));
        let one = sealer.seal(b"one");
        let two = sealer.seal(b"two");
        assert!(!one.windows(3).any(|window| window == b"one"), "it is sealed");
        // Out of order, and then again.
        assert_eq!(opener.open(&mut two.clone()), Ok((ann.peer(), &b"two"[..])));
        assert_eq!(opener.open(&mut one.clone()), Ok((ann.peer(), &b"one"[..])));
        for packet in [&one, &two] {
            assert_eq!(opener.open(&mut packet.clone()), Err(Dropped::Replayed));
        }
        let mut other = Opener::new(identity(2).peer(), keys(8));
        assert_eq!(
            other.open(&mut one.clone()),
            Err(Dropped::WrongKey(keys(7).own().fingerprint()))
        );
        let mut copy = Opener::new(ann.peer(), keys(7));
        assert_eq!(copy.open(&mut one.clone()), Err(Dropped::DuplicateId));
    }

    #[test]
    fn any_changed_byte_is_detected() {
        let mut sealer = Sealer::new(&identity(1), &keys(7)).unwrap();
        let packet = sealer.seal(b"text");
        for at in 0..packet.len() {
            let mut opener = Opener::new(identity(2).peer(), keys(7));
            let mut bad = packet.clone();
            bad[at] ^= 1;
            assert!(opener.open(&mut bad).is_err(), "byte {at}");
            assert!(opener.senders.is_empty(), "byte {at}: a forged packet leaves no state");
        }
    }

    #[test]
    fn own_packets_differ_from_clones() {
        let mut ours = Sealer::new(&identity(1), &keys(7)).unwrap();
        let mut copys = Sealer::new(&identity(1), &keys(7)).unwrap();
        let mut opener = Opener::new(identity(1).peer(), keys(7));
        opener.register_own(&ours);
        assert_eq!(opener.open(&mut ours.seal(b"x")), Err(Dropped::Own));
        assert_eq!(opener.open(&mut copys.seal(b"x")), Err(Dropped::DuplicateId));
    }

    #[test]
    fn earlier_boot_packets_are_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let old = Identity::take_up(dir.path()).unwrap();
        let mut sealer = Sealer::new(&old, &keys(7)).unwrap();
        let mut opener = Opener::new(identity(2).peer(), keys(7));
        let first = sealer.seal(b"x");
        let later = sealer.seal(b"y");
        opener.open(&mut first.clone()).unwrap();
        let new = Identity::take_up(dir.path()).unwrap();
        let mut sealer = Sealer::new(&new, &keys(7)).unwrap();
        assert!(opener.open(&mut sealer.seal(b"z")).is_ok());
        assert_eq!(opener.open(&mut later.clone()), Err(Dropped::EarlierBoot { ahead: 2 }));
        // A restored disk starts the same boot once more, and overtakes it.
        let mut restored = Sealer::new(&new, &keys(7)).unwrap();
        let refused = restored.seal(b"again");
        assert_eq!(
            opener.open(&mut refused.clone()),
            Err(Dropped::EarlierBoot { ahead: 3 })
        );
        restored.set_boot(4);
        assert!(opener.open(&mut restored.seal(b"now")).is_ok());
        for mut replayed in [first, later, refused, sealer.seal(b"z")] {
            assert_eq!(opener.open(&mut replayed), Err(Dropped::EarlierBoot { ahead: 4 }));
        }
    }

    proptest! {
        #[test]
        fn replay_window_accepts_each_number_once(order in prop::collection::vec(1..60_usize, 1..80)) {
            let mut sealer = Sealer::new(&identity(1), &keys(7)).unwrap();
            let packets: Vec<Vec<u8>> = (0..60).map(|_| sealer.seal(b"x")).collect();
            let mut opener = Opener::new(identity(2).peer(), keys(7));
            let mut taken = std::collections::BTreeSet::new();
            for number in order {
                let opened = opener.open(&mut packets[number].clone()).is_ok();
                prop_assert_eq!(opened, taken.insert(number), "{}", number);
            }
        }

        #[test]
        fn arbitrary_bytes_are_dropped(mut bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut opener = Opener::new(identity(2).peer(), keys(7));
            prop_assert!(opener.open(&mut bytes).is_err());
        }
    }
}
