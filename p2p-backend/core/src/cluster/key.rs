//! The cluster key: the shared secret that grants membership.
//!
//! The file has one or two keys, one per line. The node authenticates with the first and accepts both, so rotation
//! never splits the cluster: add the new key below the old one on every node, move it first, then remove the old one,
//! restarting the nodes after each step. Logs show a key's fingerprint, never the key.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use nydus_host::input;

/// Keys that are accepted at a time.
const MAX_KEYS: usize = 2;

/// Why the cluster key cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The file cannot be read.
    #[error(
        "swarm.cluster_key_file {}: {source}; make one with `openssl rand -hex 32` and copy it to every node",
        path.display()
    )]
    Io {
        /// The file.
        path: PathBuf,
        /// The OS error.
        source: std::io::Error,
    },
    /// The file is malformed.
    #[error(
        "swarm.cluster_key_file {}: {reason}; give one or two lines of 64 hex digits, as `openssl rand -hex 32` \
         prints them",
        path.display()
    )]
    Form {
        /// The file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
    /// The file is world-readable.
    #[error(
        "swarm.cluster_key_file {} has mode {mode:03o}, so every user may read it; run chmod 600 on it",
        path.display()
    )]
    Readable {
        /// The file.
        path: PathBuf,
        /// Its mode.
        mode: u32,
    },
}

/// Identifies a key without revealing it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, derive_more::Display, derive_more::Debug)]
#[display("{}", hex::encode(self.0))]
#[debug("{self}")]
pub struct Fingerprint(pub [u8; 4]);

/// One cluster key.
#[derive(Clone, derive_more::Debug)]
#[debug("ClusterKey({})", self.fingerprint)]
pub(crate) struct ClusterKey {
    secret: [u8; 32],
    fingerprint: Fingerprint,
}

impl ClusterKey {
    /// Returns the key of these bytes.
    pub(crate) fn new(secret: [u8; 32]) -> Self {
        let hash = blake3::derive_key("shoal swarm: fingerprint of a cluster key, version 1", &secret);
        Self {
            secret,
            fingerprint: Fingerprint([hash[0], hash[1], hash[2], hash[3]]),
        }
    }

    /// Returns the fingerprint, which is safe to log.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// Derives a subkey; `purpose` must be unique to its use.
    pub(crate) fn derive(&self, purpose: &str) -> [u8; 32] {
        blake3::derive_key(purpose, &self.secret)
    }
}

/// The keys that are accepted.
#[derive(Debug, Clone)]
pub(crate) struct ClusterKeys(Vec<ClusterKey>);

impl ClusterKeys {
    /// Reads the file. Blocks.
    pub(crate) fn read(path: &Path) -> Result<Self, KeyError> {
        let failed = |source| KeyError::Io {
            path: path.to_owned(),
            source,
        };
        let text = input::read_text(path, input::MAX_CONFIG).map_err(failed)?;
        let mode = path.metadata().map_err(failed)?.permissions().mode() & 0o777;
        if mode & 0o007 != 0 {
            return Err(KeyError::Readable {
                path: path.to_owned(),
                mode,
            });
        }
        Self::parse(&text).map_err(|reason| KeyError::Form {
            path: path.to_owned(),
            reason,
        })
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut keys = Vec::new();
        for (number, line) in text.lines().enumerate() {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let mut secret = [0; 32];
            hex::decode_to_slice(line, &mut secret).map_err(|_| format!("line {} is not a key", number + 1))?;
            keys.push(ClusterKey::new(secret));
        }
        match keys.len() {
            0 => Err("it has no key".into()),
            1..=MAX_KEYS => Ok(Self(keys)),
            more => Err(format!("it has {more} keys, and {MAX_KEYS} are accepted at a time")),
        }
    }

    /// Returns the key that this node authenticates with.
    pub(crate) fn own(&self) -> &ClusterKey {
        &self.0[0]
    }

    /// Returns the accepted key with this fingerprint.
    pub(crate) fn find(&self, fingerprint: Fingerprint) -> Option<&ClusterKey> {
        self.0.iter().find(|key| key.fingerprint == fingerprint)
    }
}

impl From<ClusterKey> for ClusterKeys {
    fn from(key: ClusterKey) -> Self {
        Self(vec![key])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_file_holds_one_or_two_keys() {
        let a = "ab".repeat(32);
        let b = "cd".repeat(32);
        let keys = ClusterKeys::parse(&format!("# the new one\n{a}\n\n  {b}\n")).unwrap();
        let other = ClusterKeys::parse(&b).unwrap();
        assert_eq!(
            keys.find(other.own().fingerprint()).unwrap().derive("x"),
            other.own().derive("x")
        );
        assert!(other.find(keys.own().fingerprint()).is_none());
        for (text, reason) in [
            (String::new(), "no key"),
            (format!("{a}\n{b}\n{a}"), "3 keys"),
            ("secret".into(), "line 1"),
            (a[1..].to_owned(), "line 1"),
        ] {
            let message = ClusterKeys::parse(&text).unwrap_err();
            assert!(message.contains(reason) && !message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn missing_or_world_readable_key_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        assert!(
            ClusterKeys::read(&path)
                .unwrap_err()
                .to_string()
                .contains("openssl rand -hex 32")
        );
        std::fs::write(&path, "ab".repeat(32)).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).unwrap();
        assert!(ClusterKeys::read(&path).unwrap_err().to_string().contains("chmod 600"));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o640)).unwrap();
        let keys = ClusterKeys::read(&path).unwrap();
        assert!(!format!("{keys:?}").contains("abab"), "a key is never printed");
    }
}
