//! The node's identity: a persistent Ed25519 key, a boot counter and a cache generation.
//!
//! ```text
//!     DATA_DIR/identity     secret = "<64 hex digits>"    the key's seed; for the owner only
//!                           boot = 7                      rises with every start, and past what members know
//!                           cache = "<16 hex digits>"     the id of the cache that the claims were about
//!                           generation = 2                rises when the cache is another one
//!     DATA_DIR/blobs/id     <16 hex digits>               the cache's own id: gone with it
//! ```
//!
//! The peer id is libp2p's id of the key. Peers' records of what a node holds apply to one generation, so a wiped disk
//! invalidates them. Two nodes with one key (a cloned disk) are detected by their peers and by each other; `boot`
//! cannot order them, and both report the conflict.
//!
//! On a full disk the identity lives in memory until it can be saved.

use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering};

use nydus_host::sync::lock;
use nydus_host::{input, private, text};
use ring::rand::{SecureRandom, SystemRandom};
use ring::signature::{Ed25519KeyPair, KeyPair};
use serde::{Deserialize, Serialize};

use super::peer::{Peer, Signature};

/// Why the identity cannot be loaded or created.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A file cannot be read or written.
    #[error("{}: {source}; check data_dir, its owner and its disk", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: io::Error,
    },
    /// The file is damaged.
    #[error("{}: {reason}; restore it, or remove it and the node becomes a new member", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// Other users can read the key.
    #[error("{} has mode {mode:03o}, so others may read the node's key; run chmod 600 on it", path.display())]
    Readable {
        /// The file.
        path: PathBuf,
        /// Its mode.
        mode: u32,
    },
    /// The OS provides no randomness.
    #[error("the system's random number generator failed")]
    Random,
}

#[derive(Clone, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    secret: String,
    boot: u32,
    cache: String,
    generation: u64,
}

/// The persistent state of an identity.
struct Storage {
    data_dir: PathBuf,
    /// Has the boot counter that was last saved.
    file: IdentityFile,
    /// Whether `blobs/id` is yet to be written.
    new_cache: bool,
}

/// The identity of a running node.
#[derive(derive_more::Debug)]
#[debug("Identity(peer: {peer:?}, boot: {boot:?})")]
pub struct Identity {
    seed: [u8; 32],
    pair: Ed25519KeyPair,
    peer: Peer,
    boot: AtomicU32,
    generation: u64,
    /// None for an identity without a file.
    storage: Mutex<Option<Storage>>,
    /// Nonces of the handshakes in progress, to detect a connection to this same process.
    nonces: Mutex<Vec<Nonce>>,
}

pub(super) type Nonce = [u8; 32];

/// A handshake nonce, registered as this process's own until dropped.
pub(super) struct NonceGuard<'i> {
    pub(super) nonce: Nonce,
    identity: &'i Identity,
}

impl Drop for NonceGuard<'_> {
    fn drop(&mut self) {
        self.identity.nonces().retain(|nonce| *nonce != self.nonce);
    }
}

impl Identity {
    /// Loads or creates the identity in `data_dir`, and increments its boot counter. Blocks.
    pub fn take_up(data_dir: &Path) -> Result<Self, IdentityError> {
        let path = data_dir.join("identity");
        let (mut stored, seed) = match read(&path)? {
            Some(found) => found,
            None => {
                let seed = random::<32>()?;
                let file = IdentityFile {
                    secret: hex::encode(seed),
                    boot: 0,
                    cache: String::new(),
                    generation: 0,
                };
                (file, seed)
            }
        };

        // A cache id other than the recorded one means that the cache was lost or replaced. The new generation makes
        // peers forget what this node held.
        let cache = data_dir.join("blobs/id");
        let id = input::if_exists(input::read_text(&cache, input::MAX_CONFIG)).map_err(failed(&cache))?;
        let id = id.unwrap_or_default().trim().to_owned();
        let new_cache = id.is_empty();
        let id = if new_cache { hex::encode(random::<8>()?) } else { id };
        if id != stored.cache {
            stored.generation += 1;
            stored.cache = id;
        }

        let identity = Self {
            boot: stored.boot.wrapping_add(1).into(),
            generation: stored.generation,
            storage: Mutex::new(Some(Storage {
                data_dir: data_dir.to_owned(),
                file: stored,
                new_cache,
            })),
            ..Self::from_seed(seed)
        };
        match identity.save() {
            Err(IdentityError::Io { path, source }) if private::is_full(&source) => {
                tracing::warn!(
                    path = %path.display(),
                    error = %source,
                    "disk full: the node identity is saved when there is room; free some space"
                );
            }
            saved => saved?,
        }
        Ok(identity)
    }

    /// Writes the files that are out of date. Blocks.
    pub fn save(&self) -> Result<(), IdentityError> {
        let mut storage = lock(&self.storage);
        let Some(Storage {
            data_dir,
            file,
            new_cache,
        }) = &mut *storage
        else {
            return Ok(());
        };
        if *new_cache {
            let path = data_dir.join("blobs/id");
            private::own_dir(&data_dir.join("blobs")).map_err(failed(&path))?;
            private::write(&path, &file.cache).map_err(failed(&path))?;
            *new_cache = false;
        }

        // Every start raises the boot counter, so an equal counter means that the file is up to date.
        let path = data_dir.join("identity");
        let current = IdentityFile {
            boot: self.boot(),
            ..file.clone()
        };
        if current.boot != file.boot {
            write(&path, &current).map_err(failed(&path))?;
            *file = current;
        }
        Ok(())
    }

    /// Writes the files again, after the data directory was deleted. Blocks.
    pub fn save_again(&self) -> Result<(), IdentityError> {
        if let Some(storage) = &mut *lock(&self.storage) {
            storage.new_cache = true;
            storage.file.boot = self.boot().wrapping_sub(1);
        }
        self.save()
    }

    /// Raises the boot counter; [`Identity::save`] persists it.
    pub(super) fn raise_boot(&self, boot: u32) {
        self.boot.fetch_max(boot, Ordering::Relaxed);
    }

    /// Checks that [`Identity::take_up`] can read the existing file; changes nothing. Blocks.
    pub fn check(data_dir: &Path) -> Result<(), IdentityError> {
        read(&data_dir.join("identity")).map(drop)
    }

    /// Returns the identity for this seed, with boot and generation 1.
    pub fn from_seed(seed: [u8; 32]) -> Self {
        let pair = Ed25519KeyPair::from_seed_unchecked(&seed).expect("every 32 bytes are a seed");
        let peer = Peer(
            pair.public_key()
                .as_ref()
                .try_into()
                .expect("Ed25519 keys have 32 bytes"),
        );
        Self {
            seed,
            pair,
            peer,
            boot: 1.into(),
            generation: 1,
            storage: Mutex::default(),
            nonces: Mutex::default(),
        }
    }

    /// Returns the peer id.
    pub fn peer(&self) -> Peer {
        self.peer
    }

    /// Returns the boot counter.
    pub fn boot(&self) -> u32 {
        self.boot.load(Ordering::Relaxed)
    }

    /// Returns the cache generation.
    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    /// Signs `text`, which must start with a domain separator.
    pub fn sign(&self, text: &[u8]) -> Signature {
        Signature(
            self.pair
                .sign(text)
                .as_ref()
                .try_into()
                .expect("Ed25519 signatures have 64 bytes"),
        )
    }

    /// Creates and registers a handshake nonce.
    pub(super) fn new_nonce(&self) -> Result<NonceGuard<'_>, IdentityError> {
        let nonce = random()?;
        self.nonces().push(nonce);
        Ok(NonceGuard { nonce, identity: self })
    }

    /// Whether `nonce` belongs to a running handshake of this process, which has then dialled itself.
    pub(super) fn owns_nonce(&self, nonce: &Nonce) -> bool {
        self.nonces().contains(nonce)
    }

    fn nonces(&self) -> std::sync::MutexGuard<'_, Vec<Nonce>> {
        lock(&self.nonces)
    }

    /// Returns the seed, for libraries that manage their own connections.
    pub fn seed(&self) -> &[u8; 32] {
        &self.seed
    }
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io { path, source }
}

/// Returns the parsed file and the key's seed; none if the file is missing.
fn read(path: &Path) -> Result<Option<(IdentityFile, [u8; 32])>, IdentityError> {
    let damaged = |reason: &str| IdentityError::Damaged {
        path: path.to_owned(),
        reason: reason.to_owned(),
    };
    let Some(text) = input::if_exists(input::read_text(path, input::MAX_CONFIG)).map_err(failed(path))? else {
        return Ok(None);
    };
    let mode = path.metadata().map_err(failed(path))?.permissions().mode() & 0o777;
    if mode & 0o077 != 0 {
        return Err(IdentityError::Readable {
            path: path.to_owned(),
            mode,
        });
    }
    let stored =
        toml::from_str::<IdentityFile>(&text).map_err(|error| damaged(&text::without_value(error.message())))?;
    let mut seed = [0; 32];
    hex::decode_to_slice(&stored.secret, &mut seed).map_err(|_| damaged("`secret` is not 64 hex digits"))?;
    Ok(Some((stored, seed)))
}

/// Returns cryptographically secure random bytes.
pub fn random<const N: usize>() -> Result<[u8; N], IdentityError> {
    let mut bytes = [0; N];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| IdentityError::Random)?;
    Ok(bytes)
}

/// Replaces the file atomically: a torn write would lose the identity.
fn write(path: &Path, stored: &IdentityFile) -> io::Result<()> {
    let draft = path.with_extension("draft");
    let _ = std::fs::remove_file(&draft);
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&draft)?;
    file.write_all(toml::to_string(stored).map_err(io::Error::other)?.as_bytes())?;
    file.sync_all()?;
    std::fs::rename(draft, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identity_persists_and_wiped_cache_raises_generation() {
        let dir = tempfile::tempdir().unwrap();
        let first = Identity::take_up(dir.path()).unwrap();
        assert_eq!((first.boot(), first.generation()), (1, 1));
        assert_eq!(
            dir.path().join("identity").metadata().unwrap().permissions().mode() & 0o777,
            0o600
        );
        let second = Identity::take_up(dir.path()).unwrap();
        assert_eq!(
            (second.peer(), second.boot(), second.generation()),
            (first.peer(), 2, 1)
        );
        std::fs::remove_dir_all(dir.path().join("blobs")).unwrap();
        let third = Identity::take_up(dir.path()).unwrap();
        assert_eq!((third.peer(), third.boot(), third.generation()), (first.peer(), 3, 2));
    }

    #[test]
    fn damaged_or_readable_identity_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        Identity::take_up(dir.path()).unwrap();
        let path = dir.path().join("identity");
        let good = std::fs::read_to_string(&path).unwrap();
        std::fs::write(&path, &good[..40]).unwrap();
        let message = Identity::take_up(dir.path()).unwrap_err().to_string();
        assert!(
            message.contains("identity") && message.contains("remove it"),
            "{message}"
        );
        assert!(
            !message.contains(&good[12..30]),
            "the secret is never printed: {message}"
        );
        std::fs::write(&path, good).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        for message in [Identity::take_up(dir.path()).map(drop), Identity::check(dir.path())] {
            let message = message.unwrap_err().to_string();
            assert!(message.contains("640") && message.contains("chmod 600"), "{message}");
        }
    }

    #[test]
    fn signature_binds_peer_and_text() {
        let ann = Identity::from_seed([1; 32]);
        let bob = Identity::from_seed([2; 32]);
        let signature = ann.sign(b"text");
        assert!(signature.is_by(&ann.peer(), b"text"));
        assert!(!signature.is_by(&ann.peer(), b"texT"));
        assert!(!signature.is_by(&bob.peer(), b"text"));
        assert!(!format!("{ann:?}").contains("0101"));
    }
}
