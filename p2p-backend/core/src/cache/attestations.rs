//! Attestations of the cached pieces.
//!
//! A file beside a blob's map has one 96-byte record per piece: the signer and its signature of the hash in the map.
//! A lost or torn record does not verify. Its piece is not announced, and is fetched again on demand.
//!
//! Outside a cluster a node has no key, and writes an [`unsigned`] record where it would sign. It signs those pieces
//! once it is a member.

use std::collections::HashMap;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::{Mutex, MutexGuard};

use nydus_host::input::if_exists;
use nydus_host::sync::lock;
use nydus_host::{input, private};
use nydus_rafs::Digest;
use nydus_scheduler::Object;
use nydus_scheduler::port::Event;
use nydus_scheduler::protocol::PieceAttestation;
use tokio::sync::Notify;

use super::narrow;
use super::store::Pin;
use crate::cluster::SignedAttestation;
use crate::cluster::identity::Identity;
use crate::cluster::peer::{Peer, Signature};

const RECORD: u64 = 96;

/// Stands for this node's signature of `sum`. No peer can send it: the second half of a valid signature is a number
/// below the order of the group.
pub(crate) fn unsigned(sum: [u8; 32]) -> SignedAttestation {
    let mut signature = [0xff; 64];
    signature[..32].copy_from_slice(&sum);
    SignedAttestation {
        by: Peer([0; 32]),
        sum,
        signature: Signature(signature),
    }
}

#[derive(Debug)]
pub(crate) struct Attestations {
    dir: PathBuf,
    known: Mutex<HashMap<Digest, HashMap<u32, SignedAttestation>>>,
    /// Notified of new attestations.
    noted: Notify,
}

impl Attestations {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            known: Mutex::default(),
            noted: Notify::new(),
        }
    }

    fn known(&self) -> MutexGuard<'_, HashMap<Digest, HashMap<u32, SignedAttestation>>> {
        lock(&self.known)
    }

    fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(digest.to_string()).with_extension("vouches")
    }

    /// Records an attestation in memory.
    pub(crate) fn note(&self, digest: &Digest, piece: u32, signed: SignedAttestation) {
        self.known().entry(*digest).or_default().insert(piece, signed);
        self.noted.notify_waiters();
    }

    /// Waits until a piece is attested.
    pub(crate) async fn wait(&self, digest: &Digest, piece: u32) -> SignedAttestation {
        loop {
            let mut noted = pin!(self.noted.notified());
            noted.as_mut().enable();
            if let Some(signed) = self.get(digest, piece) {
                return signed;
            }
            noted.await;
        }
    }

    pub(crate) fn get(&self, digest: &Digest, piece: u32) -> Option<SignedAttestation> {
        self.known().get(digest)?.get(&piece).copied()
    }

    /// Persists the attestation of a stored piece. Blocks.
    pub(crate) fn keep(&self, digest: &Digest, piece: u32) {
        let Some(signed) = self.get(digest, piece) else { return };
        let write = || {
            let file = private::options()
                .write(true)
                .create(true)
                .truncate(false)
                .open(self.path(digest))?;
            let record = [&signed.by.0[..], &signed.signature.0].concat();
            file.write_all_at(&record, u64::from(piece) * RECORD)
        };
        if let Err(error) = write() {
            tracing::debug!(blob = %digest, piece, %error, "could not save a piece attestation");
        }
    }

    pub(crate) fn forget(&self, digest: &Digest, piece: u32) {
        if let Some(pieces) = self.known().get_mut(digest) {
            pieces.remove(&piece);
        }
    }

    /// Forgets a blob's attestations in memory.
    pub(crate) fn forget_blob(&self, digest: &Digest) {
        let mut known = self.known();
        known.remove(digest);
        if known.capacity() > 8 * (known.len() + 16) {
            known.shrink_to_fit();
        }
    }

    pub(crate) fn forget_all(&self, digest: &Digest) {
        self.forget_blob(digest);
        if let Err(error) = if_exists(std::fs::remove_file(self.path(digest))) {
            tracing::debug!(blob = %digest, %error, "could not remove the attestations of a blob");
        }
    }

    /// Loads the attestations (signed hashes) of a blob's cached pieces, and returns the event that tells the scheduler
    /// of those pieces. Blocks.
    ///
    /// This node signs the pieces of a blob that has matched its digest (`sealed`), and those that it has read
    /// alone. Others need a valid stored signature.
    pub(crate) fn restore(&self, pin: &Pin, identity: &Identity) -> Option<Event> {
        let digest = pin.digest();
        let (sums, sealed) = pin.inventory();
        let records = if sealed {
            HashMap::new()
        } else {
            self.read(&digest).unwrap_or_default()
        };

        let restore = |(piece, sum)| {
            // The scheduler already knows a piece whose attestation is in memory.
            let piece = narrow(piece).filter(|piece| self.get(&digest, *piece).is_none())?;
            let stored = records
                .get(&piece)
                .map(|&(by, signature)| SignedAttestation { by, sum, signature });
            let signed = if sealed || stored == Some(unsigned(sum)) {
                SignedAttestation::sign(identity, &digest, piece, sum)
            } else {
                stored.filter(|signed| signed.holds(&digest, piece))?
            };
            self.note(&digest, piece, signed);
            Some((piece, PieceAttestation { by: signed.by, sum }))
        };

        let pieces: Vec<_> = sums.into_iter().filter_map(restore).collect();
        (!pieces.is_empty()).then(|| Event::Restored {
            object: Object(digest),
            size: Some(pin.size()),
            pieces,
            sealed,
        })
    }

    fn read(&self, digest: &Digest) -> io::Result<HashMap<u32, (Peer, Signature)>> {
        let bytes = input::read(&self.path(digest), input::MAX_STATE)?;
        let records = bytes
            .chunks_exact(RECORD as usize)
            .enumerate()
            .filter_map(|(piece, record)| {
                let by = Peer(record[..32].try_into().ok()?);
                Some((
                    u32::try_from(piece).ok()?,
                    (by, Signature(record[32..].try_into().ok()?)),
                ))
            });
        Ok(records.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attestations_survive_restart_unless_torn() {
        let dir = tempfile::tempdir().unwrap();
        let ann = Identity::from_seed([1; 32]);
        let digest = Digest([7; 32]);
        let attestations = Attestations::new(dir.path());
        for piece in [0, 5] {
            attestations.note(&digest, piece, SignedAttestation::sign(&ann, &digest, piece, [3; 32]));
            attestations.keep(&digest, piece);
        }
        let read = Attestations::new(dir.path()).read(&digest).unwrap();
        let holds = |piece: u32| {
            let (by, signature) = read[&piece];
            SignedAttestation {
                by,
                sum: [3; 32],
                signature,
            }
            .holds(&digest, piece)
        };
        assert!(holds(0) && holds(5));
        assert!(!holds(3), "an unwritten record attests nothing");
        attestations.forget_all(&digest);
        assert!(Attestations::new(dir.path()).read(&digest).is_err());
    }
}
