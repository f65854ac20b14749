//! Startup profiles: the order in which earlier starts have read their chunks.
//!
//! One file below the cache directory holds the last three runs for a repository. Chunks are identified by a prefix of their digest, so a
//! profile also applies to the chunks that a new tag shares with the old one. It affects only the order of fetches.
//!
//! ```text
//!   "shoalprf"  u32 version (1)  u32 runs, the latest first: { u32 chunks, 8 bytes for each }  u32 CRC-32C of all that
//! ```
//!
//! Integers are little-endian. An invalid file counts as no profile.

mod files;
pub(super) mod shared;

use std::collections::{HashMap, HashSet};
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::SystemTime;

use nydus_host::{input, private};
use nydus_rafs::Algorithm;
use tempfile::NamedTempFile;

pub(crate) use crate::cache::{ChunkKey, key};

const MAX_RUNS: usize = 3;
/// Chunks of one run: 256 KiB.
pub(crate) const MAX_CHUNKS: usize = 32_768;
/// Bytes of all profiles; the oldest are deleted first.
const CAPACITY: u64 = 16 << 20;
const MAX_FILE_SIZE: u64 = 24 + MAX_RUNS as u64 * (4 + 8 * MAX_CHUNKS as u64);

const MAGIC: &[u8; 8] = b"shoalprf";
const VERSION: u32 = 1;

/// The chunks that one start read, in order.
pub(crate) type Run = Vec<ChunkKey>;

/// The expected order of chunks, the lowest rank first.
pub(crate) type Ranks = HashMap<ChunkKey, usize>;

/// The profiles in one cache directory.
#[derive(Debug, Clone)]
pub(crate) struct Profiles {
    dir: PathBuf,
}

impl Profiles {
    pub(crate) fn below(cache: &Path) -> Self {
        let dir = cache.join("profiles");
        private::tighten(&dir);
        Self { dir }
    }

    fn path(&self, repository: &str) -> PathBuf {
        let digest = Algorithm::Sha256.digest(repository.as_bytes()).to_string();
        self.dir.join(&digest[..32])
    }

    /// Returns the lowest rank of each chunk in a repository's runs, here and in the cluster.
    pub(crate) fn ranks(&self, repository: &str) -> Ranks {
        let mut ranks = HashMap::new();
        for run in [self.read(repository), self.read(&shared::name(repository))].concat() {
            for (rank, name) in run.into_iter().enumerate() {
                ranks.entry(name).and_modify(|known: &mut usize| *known = rank.min(*known)).or_insert(rank);
            }
        }
        ranks
    }

    fn read(&self, repository: &str) -> Vec<Run> {
        let bytes = input::read(&self.path(repository), MAX_FILE_SIZE).unwrap_or_default();
        decode(&bytes).unwrap_or_default()
    }

    /// Saves a run, and prunes old runs and profiles.
    pub(crate) fn add(&self, repository: &str, run: Run) -> io::Result<()> {
        // Two images of a repository may be mounted here. Between processes, the last writer wins.
        static ADDING: Mutex<()> = Mutex::new(());
        let _alone = ADDING.lock().unwrap_or_else(PoisonError::into_inner);
        with_run(self.read(repository), run).map_or(Ok(()), |runs| self.write(repository, &runs))
    }

    fn write(&self, repository: &str, runs: &[Run]) -> io::Result<()> {
        private::own_dir(&self.dir)?;
        let mut fresh = NamedTempFile::new_in(&self.dir)?;
        fresh.write_all(&encode(runs))?;
        fresh.persist(self.path(repository)).map_err(|error| error.error)?;
        self.prune()
    }

    fn prune(&self) -> io::Result<()> {
        let mut files: Vec<(SystemTime, u64, PathBuf)> = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            // Another daemon may have deleted it.
            if let Ok(found) = entry.metadata() {
                files.push((found.modified()?, found.len(), entry.path()));
            }
        }
        files.sort();
        let mut left: u64 = files.iter().map(|(_, size, _)| size).sum();
        for (_, size, path) in files {
            if left <= CAPACITY {
                break;
            }
            let _ = fs::remove_file(path);
            left -= size;
        }
        Ok(())
    }
}

/// Returns the latest runs with a new one; none for a subset of one of them, so that running `true` does not displace a real start.
fn with_run(mut runs: Vec<Run>, run: Run) -> Option<Vec<Run>> {
    let contains_run = |known: &Run| {
        let known: HashSet<&ChunkKey> = known.iter().collect();
        run.iter().all(|name| known.contains(name))
    };
    if runs.iter().any(contains_run) {
        return None;
    }
    runs.insert(0, run);
    runs.truncate(MAX_RUNS);
    Some(runs)
}

fn encode(runs: &[Run]) -> Vec<u8> {
    let number = |count: usize| u32::try_from(count).unwrap_or(u32::MAX).to_le_bytes();
    let mut bytes = MAGIC.to_vec();
    bytes.extend(VERSION.to_le_bytes());
    bytes.extend(number(runs.len()));
    for run in runs {
        let run = &run[..run.len().min(MAX_CHUNKS)];
        bytes.extend(number(run.len()));
        bytes.extend(run.iter().flatten());
    }
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

/// Returns `None` for a damaged file or another version.
fn decode(bytes: &[u8]) -> Option<Vec<Run>> {
    let (body, sum) = bytes.split_last_chunk::<4>()?;
    if crc32c::crc32c(body) != u32::from_le_bytes(*sum) {
        return None;
    }
    let mut rest = body.strip_prefix(MAGIC)?;
    let mut number = || -> Option<(u32, &[u8])> {
        let (number, after) = rest.split_first_chunk::<4>()?;
        rest = after;
        Some((u32::from_le_bytes(*number), after))
    };
    let (version, _) = number()?;
    let (count, mut rest) = number()?;
    if version != VERSION || count as usize > MAX_RUNS {
        return None;
    }
    let mut runs = Vec::new();
    for _ in 0..count {
        let (chunks, after) = rest.split_first_chunk::<4>()?;
        let chunks = usize::try_from(u32::from_le_bytes(*chunks)).ok().filter(|chunks| *chunks <= MAX_CHUNKS)?;
        let (names, after) = after.split_at_checked(chunks.checked_mul(8)?)?;
        runs.push(names.chunks_exact(8).filter_map(|name| name.try_into().ok()).collect());
        rest = after;
    }
    rest.is_empty().then_some(runs)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(names: std::ops::Range<u64>) -> Run {
        names.map(u64::to_le_bytes).collect()
    }

    #[test]
    fn ranks_merge_last_three_runs() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::below(dir.path());
        assert!(profiles.ranks("host/app").is_empty());
        for names in [90..91, 1..4, 3..6, 4..5, 4..7] {
            profiles.add("host/app", run(names)).unwrap();
        }
        let ranks = profiles.ranks("host/app");
        let rank = |name: u64| ranks.get(&name.to_le_bytes()).copied();
        assert_eq!(
            [1, 2, 3, 4, 6, 90].map(rank),
            [Some(0), Some(1), Some(0), Some(0), Some(2), None],
            "4..5 is a subset"
        );
        assert!(profiles.ranks("host/other").is_empty());
    }

    #[test]
    fn damaged_profile_is_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::below(dir.path());
        profiles.add("r", run(0..9)).unwrap();
        let whole = fs::read(profiles.path("r")).unwrap();
        for cut in 0..whole.len() {
            assert_eq!(decode(&whole[..cut]), None, "cut at {cut}");
            let mut wrong = whole.clone();
            wrong[cut] ^= 4;
            assert_eq!(decode(&wrong), None, "another byte at {cut}");
        }
        fs::write(profiles.path("r"), vec![0; 10 << 20]).unwrap();
        assert!(profiles.ranks("r").is_empty());
        profiles.add("r", run(0..2)).unwrap();
        assert_eq!(profiles.ranks("r").len(), 2);
    }

    #[test]
    fn long_run_is_truncated() {
        assert_eq!(decode(&encode(&[run(0..40_000)])), Some(vec![run(0..(256 << 10) / 8)]));
    }

    #[test]
    fn oldest_profiles_are_pruned() {
        let dir = tempfile::tempdir().unwrap();
        let profiles = Profiles::below(dir.path());
        fs::create_dir_all(&profiles.dir).unwrap();
        for (age, name) in [(3, "older"), (2, "old")] {
            let file = fs::File::create(profiles.dir.join(name)).unwrap();
            file.set_len(CAPACITY / 2).unwrap();
            file.set_modified(SystemTime::now() - std::time::Duration::from_secs(age * 3600)).unwrap();
        }
        profiles.add("r", run(0..2)).unwrap();
        assert!(!profiles.dir.join("older").exists() && profiles.dir.join("old").exists());
        assert_eq!(profiles.ranks("r").len(), 2);
    }

    proptest! {
        #[test]
        fn runs_round_trip(runs in proptest::collection::vec(proptest::collection::vec(any::<ChunkKey>(), 0..50), 0..4)) {
            prop_assert_eq!(decode(&encode(&runs)), Some(runs));
        }
    }
}
