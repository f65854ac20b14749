//! Persists the authorization cache across restarts.
//!
//! Without it, a mirror restarted during a registry outage could serve none of its blobs. Grants are stored beside the
//! cache as keyed hashes, with the key: a process that can read the file can read the blobs too. Restored grants apply
//! only while the registry is unreachable, and expire no later than they would have without the restart.
//!
//! ```text
//! magic 8 | key 32 | written, seconds since 1970, 8 | (hash 32, size 8, seconds left 4) * n | blake3 of it all 32
//! ```
//!
//! The file is replaced whole and not synced: a lost one costs authorization checks, a torn one fails its checksum.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use nydus_host::{input, private};
use nydus_scheduler::SavedGrant;

const MAGIC: &[u8; 8] = b"shoalrt2";
/// The same layout. Its grants may rest on a redirect, so only its key is taken, under which private documents are
/// stored.
const MAGIC_1: &[u8; 8] = b"shoalrt1";
const HEAD: usize = 8 + 32 + 8;
const ENTRY: usize = 32 + 8 + 4;
const SUM: usize = 32;

#[derive(Debug, Clone)]
pub(crate) struct AuthCacheFile {
    path: PathBuf,
}

impl AuthCacheFile {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self {
            path: data_dir.join("rights"),
        }
    }

    /// Returns the key and the unexpired grants, or `None` if the file is missing or corrupt. Blocks.
    pub(crate) fn read(&self, now: SystemTime) -> Option<([u8; 32], Vec<SavedGrant>)> {
        match input::read(&self.path, input::MAX_STATE) {
            Ok(bytes) => decode(&bytes, now),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(
                    path = %self.path.display(),
                    %error,
                    "could not read the authorization cache; callers are checked with the registry again"
                );
                None
            }
        }
    }

    /// Replaces a file of version 1, and returns whether there was one: the data directory is then that of a release
    /// without scopes. Blocks.
    pub(crate) fn upgrade(&self, secret: &[u8; 32]) -> io::Result<bool> {
        let is_old = input::read(&self.path, input::MAX_STATE)?.starts_with(MAGIC_1);
        if is_old {
            self.write(secret, &[], SystemTime::now())?;
        }
        Ok(is_old)
    }

    /// Replaces the file. Blocks.
    pub(crate) fn write(&self, secret: &[u8; 32], entries: &[SavedGrant], now: SystemTime) -> io::Result<()> {
        let new = self.path.with_extension("new");
        private::write(&new, encode(secret, entries, now))?;
        std::fs::rename(&new, &self.path)
    }
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

fn encode(secret: &[u8; 32], entries: &[SavedGrant], now: SystemTime) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEAD + entries.len() * ENTRY + SUM);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(secret);
    bytes.extend_from_slice(&seconds(now).to_le_bytes());
    for SavedGrant { key, size, left } in entries {
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(&size.to_le_bytes());
        bytes.extend_from_slice(&u32::try_from(left.as_secs()).unwrap_or(u32::MAX).to_le_bytes());
    }
    let sum = blake3::hash(&bytes);
    bytes.extend_from_slice(sum.as_bytes());
    bytes
}

/// Parses the saved authorization cache into its hash key and the grants that have not expired. Returns `None` if the
/// file is corrupt.
fn decode(bytes: &[u8], now: SystemTime) -> Option<([u8; 32], Vec<SavedGrant>)> {
    let (body, sum) = bytes.split_at_checked(bytes.len().checked_sub(SUM)?)?;
    if blake3::hash(body).as_bytes() != sum {
        return None;
    }
    // The grants of version 1 may rest on a mere redirect, so only its key is taken.
    if let Some(rest) = body.strip_prefix(MAGIC_1) {
        return Some((*rest.first_chunk()?, Vec::new()));
    }

    let rest = body.strip_prefix(MAGIC)?;
    let (secret, rest) = rest.split_first_chunk::<32>()?;
    let (written, rest) = rest.split_first_chunk::<8>()?;
    // A clock that was set back counts as no elapsed time; the caller caps the remaining lifetimes.
    let passed = Duration::from_secs(seconds(now).saturating_sub(u64::from_le_bytes(*written)));
    let entry = |bytes: &[u8]| -> Option<SavedGrant> {
        let (key, rest) = bytes.split_first_chunk::<32>()?;
        let (size, left) = rest.split_first_chunk::<8>()?;
        let left = Duration::from_secs(u32::from_le_bytes(*left.first_chunk::<4>()?).into());
        Some(SavedGrant {
            key: *key,
            size: u64::from_le_bytes(*size),
            left: left.checked_sub(passed)?,
        })
    };
    Some((*secret, rest.chunks_exact(ENTRY).filter_map(entry).collect()))
}

#[cfg(test)]
mod tests {
    use nydus_scheduler::{Access, AuthKeys, Object};

    use super::*;

    #[test]
    fn first_release_file_keeps_its_key_and_grants_nothing() {
        // Written by commit 53f1dc7 after two reads of the blob "hello".
        let file = "73686f616c7274310d93817c21bef57e9b8af1f4fc3ee423b58a2b875fe6c33628fb6115875795c164da2d6b00000000\
            965793ce8f1cbf4f73661e8f9a91e32ab65a4d6fa884fd9c3bd03699985d252905000000000000003b0f0000c452fe41\
            8afa8126f122549ce05df44f8129cd3b26246d3899bfd7a696903d9b05000000000000001f1c00009e4ca8f1b0eff657\
            60f3465052ea546a6755c6f5053db76326b030a36f6c812d";
        let (secret, grants) = decode(&hex::decode(file).unwrap(), SystemTime::UNIX_EPOCH).unwrap();
        let keys = AuthKeys(secret);
        let object = Object(nydus_rafs::Algorithm::Sha256.digest(b"hello"));
        for (caller, origin) in [
            (None, "r.example/a/open"),
            (Some(keys.caller(b"Bearer t")), "r.example/a/private"),
        ] {
            let key = keys.key(&Access {
                caller,
                object,
                origin: origin.into(),
            });
            assert!(file.contains(&hex::encode(key)), "{origin}");
        }
        assert_eq!(grants, []);
    }

    #[test]
    fn saved_grants_age_and_expire() {
        let dir = tempfile::tempdir().unwrap();
        let auth_file = AuthCacheFile::new(dir.path());
        let begin = SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000);
        assert!(auth_file.read(begin).is_none());
        let entry = |number: u8, left| SavedGrant {
            key: [number; 32],
            size: 7,
            left: Duration::from_secs(left),
        };
        auth_file
            .write(&[9; 32], &[entry(1, 100), entry(2, 3600)], begin)
            .unwrap();
        for (passed, expected) in [
            (0, vec![entry(1, 100), entry(2, 3600)]),
            (60, vec![entry(1, 40), entry(2, 3540)]),
            (101, vec![entry(2, 3499)]),
            (86_400, vec![]),
        ] {
            let now = begin + Duration::from_secs(passed);
            assert_eq!(auth_file.read(now), Some(([9; 32], expected)), "after {passed} s");
        }
        assert_eq!(
            auth_file.read(begin - Duration::from_secs(86_400)).unwrap().1[0],
            entry(1, 100)
        );
        use std::os::unix::fs::PermissionsExt as _;
        let path = dir.path().join("rights");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn damaged_file_is_ignored() {
        let now = SystemTime::now();
        let entry = SavedGrant {
            key: [1; 32],
            size: 7,
            left: Duration::from_secs(60),
        };
        let good = encode(&[9; 32], &[entry], now);
        for length in 0..good.len() {
            assert_eq!(decode(&good[..length], now), None);
        }
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(decode(&bad, now), None);
        }
    }
}
