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

use crate::cache::document::unix_seconds;

const MAGIC: &[u8; 8] = b"shoalrt2";
const HEAD: usize = 8 + 32 + 8;
const ENTRY: usize = 32 + 8 + 4;
const SUM: usize = 32;

#[derive(Debug, Clone)]
pub struct AuthCacheFile {
    path: PathBuf,
}

impl AuthCacheFile {
    pub fn new(data_dir: &Path) -> Self {
        Self {
            path: data_dir.join("rights"),
        }
    }

    /// Returns the key and the unexpired grants, or `None` if the file is missing or corrupt. Blocks.
    pub fn read(&self, now: SystemTime) -> Option<([u8; 32], Vec<SavedGrant>)> {
        decode(&self.body()?, now)
    }

    /// Returns what the checksum covers, or `None` if the file is missing or corrupt. Blocks.
    pub fn body(&self) -> Option<Vec<u8>> {
        match input::read(&self.path, input::MAX_STATE) {
            Ok(bytes) => {
                let (body, sum) = bytes.split_last_chunk::<SUM>()?;
                (blake3::hash(body).as_bytes() == sum).then(|| body.to_vec())
            }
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

    /// Replaces the file. Blocks.
    pub fn write(&self, secret: &[u8; 32], entries: &[SavedGrant], now: SystemTime) -> io::Result<()> {
        private::replace(&self.path, encode(secret, entries, now))
    }
}

fn encode(secret: &[u8; 32], entries: &[SavedGrant], now: SystemTime) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(HEAD + entries.len() * ENTRY + SUM);
    bytes.extend_from_slice(MAGIC);
    bytes.extend_from_slice(secret);
    bytes.extend_from_slice(&unix_seconds(now).to_le_bytes());
    for SavedGrant { key, size, left } in entries {
        bytes.extend_from_slice(key);
        bytes.extend_from_slice(&size.to_le_bytes());
        bytes.extend_from_slice(&u32::try_from(left.as_secs()).unwrap_or(u32::MAX).to_le_bytes());
    }
    let sum = blake3::hash(&bytes);
    bytes.extend_from_slice(sum.as_bytes());
    bytes
}

/// Parses the saved authorization cache into its hash key and the grants that have not expired. Returns `None` for
/// another format.
fn decode(body: &[u8], now: SystemTime) -> Option<([u8; 32], Vec<SavedGrant>)> {
    let rest = body.strip_prefix(MAGIC)?;
    let (secret, rest) = rest.split_first_chunk::<32>()?;
    let (written, rest) = rest.split_first_chunk::<8>()?;
    // A clock that was set back counts as no elapsed time; the caller caps the remaining lifetimes.
    let passed = Duration::from_secs(unix_seconds(now).saturating_sub(u64::from_le_bytes(*written)));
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
    use super::*;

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
        let dir = tempfile::tempdir().unwrap();
        let read = |bytes: &[u8]| {
            std::fs::write(dir.path().join("rights"), bytes).unwrap();
            AuthCacheFile::new(dir.path()).read(now)
        };
        assert!(read(&good).is_some());
        for length in 0..good.len() {
            assert_eq!(read(&good[..length]), None);
        }
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            assert_eq!(read(&bad), None);
        }
    }
}
