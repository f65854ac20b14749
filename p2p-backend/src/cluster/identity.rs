//! Who this node is: an Ed25519 key that outlives restarts, and how often it has begun anew.
//!
//! ```text
//!     DATA_DIR/identity     secret = "<64 hex digits>"    the key's seed; for the owner only
//!                           boot = 7                      rises with every start
//!                           cache = "<16 hex digits>"     the id of the cache that the claims were about
//!                           generation = 2                rises when the cache is another one
//!     DATA_DIR/blobs/id     <16 hex digits>               the cache's own id: gone with it
//! ```
//!
//! The peer id is libp2p's name of the key. What others remember of us is about a generation: a disk that was wiped has none
//! of what its node once said. Two nodes with one key (a disk that was copied) are found by the others, and by each other;
//! then `boot` tells nothing, and both are told to stop.

use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde::{Deserialize, Serialize};

use super::peer::{Peer, Signature};

/// Why a node has no identity; completes "could not take up the node's identity".
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file cannot be read or written.
    #[error("{}: {source}; check data_dir, its owner and its disk", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system said.
        source: io::Error,
    },
    /// The file is damaged.
    #[error("{}: {reason}; restore it, or remove it and the node becomes a new member", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// Others may read the key.
    #[error("{} has mode {mode:03o}, so others may read the node's key; run chmod 600 on it", path.display())]
    Readable {
        /// The file.
        path: PathBuf,
        /// Its mode.
        mode: u32,
    },
    /// There is no randomness.
    #[error("the system gives no random bytes")]
    Random,
}

/// What the file says.
#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct Kept {
    secret: String,
    boot: u32,
    cache: String,
    generation: u64,
}

/// The identity of a running node.
pub struct Identity {
    seed: [u8; 32],
    pair: Ed25519KeyPair,
    peer: Peer,
    boot: u32,
    generation: u64,
    /// What this process says at the moment where connections begin, to know itself by.
    greetings: Mutex<Vec<Nonce>>,
}

/// Random bytes that are said once.
pub(super) type Nonce = [u8; 32];

/// Random bytes that this process knows for its own as long as this lives.
pub(super) struct Greeting<'i> {
    pub(super) nonce: Nonce,
    identity: &'i Identity,
}

impl Drop for Greeting<'_> {
    fn drop(&mut self) {
        self.identity.greetings().retain(|nonce| *nonce != self.nonce);
    }
}

impl Identity {
    /// Reads the identity in `data_dir`, or makes one, and begins another life of it. Blocks.
    pub fn take_up(data_dir: &Path) -> Result<Self, IdentityError> {
        let path = data_dir.join("identity");
        let (mut kept, seed) = match read(&path)? {
            Some(found) => found,
            None => {
                let seed = random::<32>()?;
                (Kept { secret: hex::encode(seed), boot: 0, cache: String::new(), generation: 0 }, seed)
            }
        };
        let cache = data_dir.join("blobs/id");
        let id = match std::fs::read_to_string(&cache) {
            Ok(id) => id.trim().to_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let id = hex::encode(random::<8>()?);
                std::fs::create_dir_all(data_dir.join("blobs")).map_err(failed(&cache))?;
                std::fs::write(&cache, &id).map_err(failed(&cache))?;
                id
            }
            Err(error) => return Err(failed(&cache)(error)),
        };
        if id != kept.cache {
            kept.generation += 1;
            kept.cache = id;
        }
        kept.boot = kept.boot.wrapping_add(1);
        write(&path, &kept).map_err(failed(&path))?;
        let mut identity = Self::from_seed(seed);
        (identity.boot, identity.generation) = (kept.boot, kept.generation);
        Ok(identity)
    }

    /// Finds out whether [`Identity::take_up`] could read what there is; changes nothing. Blocks.
    pub fn check(data_dir: &Path) -> Result<(), IdentityError> {
        read(&data_dir.join("identity")).map(drop)
    }

    /// Returns the identity of this seed in its first life.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("every 32 bytes are a seed");
        let peer = Peer(pair.public_key().as_ref().try_into().expect("Ed25519 keys have 32 bytes"));
        Self { seed, pair, peer, boot: 1, generation: 1, greetings: Mutex::default() }
    }

    /// Returns the peer id.
    pub fn peer(&self) -> Peer {
        self.peer
    }

    /// Returns which start of the node this is.
    pub fn boot(&self) -> u32 {
        self.boot
    }

    /// Returns which life of its cache this is.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Signs `text`, whose beginning must say what it is.
    pub fn sign(&self, text: &[u8]) -> Signature {
        Signature(self.pair.sign(text).as_ref().try_into().expect("Ed25519 signatures have 64 bytes"))
    }

    /// Returns what to begin a connection with.
    pub(super) fn greet(&self) -> Result<Greeting<'_>, IdentityError> {
        let nonce = random()?;
        self.greetings().push(nonce);
        Ok(Greeting { nonce, identity: self })
    }

    /// Whether this process begins a connection with `nonce` right now: then it speaks to itself.
    pub(super) fn greets_with(&self, nonce: &Nonce) -> bool {
        self.greetings().contains(nonce)
    }

    fn greetings(&self) -> std::sync::MutexGuard<'_, Vec<Nonce>> {
        self.greetings.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the seed, for the libraries that have connections of their own.
    pub(super) fn seed(&self) -> &[u8; 32] {
        &self.seed
    }
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity").field("peer", &self.peer).field("boot", &self.boot).finish_non_exhaustive()
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io { path, source }
}

/// Returns what the file says, and the key's seed; none if there is no file.
fn read(path: &Path) -> Result<Option<(Kept, [u8; 32])>, IdentityError> {
    let damaged = |reason: &str| IdentityError::Damaged { path: path.to_owned(), reason: reason.to_owned() };
    let text = match std::fs::read_to_string(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(path)(error)),
    };
    let mode = path.metadata().map_err(failed(path))?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(IdentityError::Readable { path: path.to_owned(), mode });
    }
    let kept = toml::from_str::<Kept>(&text).map_err(|error| damaged(error.message()))?;
    let mut seed = [0; 32];
    hex::decode_to_slice(&kept.secret, &mut seed).map_err(|_| damaged("`secret` is not 64 hex digits"))?;
    Ok(Some((kept, seed)))
}

/// Returns bytes that nobody can guess.
pub(super) fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).map_err(|_| IdentityError::Random)?;
    Ok(bytes)
}

/// Replaces the file as a whole: half a key would be another node.
fn write(path: &Path, kept: &Kept) -> io::Result<()> {
    let draft = path.with_extension("draft");
    let _ = std::fs::remove_file(&draft);
    let mut file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    file.write_all(toml::to_string(kept).map_err(io::Error::other)?.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(draft, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_identity_outlives_restarts_and_a_wiped_cache_begins_a_generation() {
        let dir = tempfile::tempdir().unwrap();
        let first = Identity::take_up(dir.path()).unwrap();
        assert_eq!((first.boot(), first.generation()), (1, 1));
        assert_eq!(dir.path().join("identity").metadata().unwrap().permissions().mode() & 0o777, 0o600);
        let second = Identity::take_up(dir.path()).unwrap();
        assert_eq!((second.peer(), second.boot(), second.generation()), (first.peer(), 2, 1));
        std::fs::remove_dir_all(dir.path().join("blobs")).unwrap();
        let third = Identity::take_up(dir.path()).unwrap();
        assert_eq!((third.peer(), third.boot(), third.generation()), (first.peer(), 3, 2));
    }

    #[test]
    fn a_damaged_or_readable_identity_is_refused_with_the_fix() {
        let dir = tempfile::tempdir().unwrap();
        Identity::take_up(dir.path()).unwrap();
        let path = dir.path().join("identity");
        let good = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, &good[..40]).unwrap();
        let told = Identity::take_up(dir.path()).unwrap_err().to_string();
        assert!(told.contains("identity") && told.contains("remove it"), "{told}");
        assert!(!told.contains(&good[12..30]), "the secret is never printed: {told}");
        std::fs::write(&path, good).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        for told in [Identity::take_up(dir.path()).map(drop), Identity::check(dir.path())] {
            let told = told.unwrap_err().to_string();
            assert!(told.contains("640") && told.contains("chmod 600"), "{told}");
        }
    }

    #[test]
    fn a_signature_is_of_one_peer_and_one_text() {
        let (ann, bob) = (Identity::from_seed([1; 32]), Identity::from_seed([2; 32]));
        let signature = ann.sign(b"text");
        assert!(signature.is_by(&ann.peer(), b"text"));
        assert!(!signature.is_by(&ann.peer(), b"texT"));
        assert!(!signature.is_by(&bob.peer(), b"text"));
        assert!(!format!("{ann:?}").contains("0101"));
    }
}
