//! The format of startup profiles: the order in which starts have read their chunks.
//!
//! Chunks are identified by a prefix of their digest, so a profile also applies to the chunks that a new image shares
//! with the old one. A recorded run has two more kinds of key, which are no chunk's: it begins with that of its
//! platform, and has those of the [`paths`] at which it has read its chunks.
//!
//! ```text
//!   "shoalprf"  u32 version (1)  u32 runs, the latest first: { u32 chunks, 8 bytes for each }  u32 CRC-32C of all that
//! ```
//!
//! Integers are little-endian.

pub mod paths;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;
use std::path::PathBuf;

use crate::{Bootstrap, Chunk, FormatError, Kind};

/// The name of the profile that an image brings along, beside its bootstrap.
pub const FILE_NAME: &str = "startup.profile";
/// A file with this name beside a bootstrap says that a container has further layers below it.
pub const PARTIAL_MARK: &str = "on-base";
/// Runs of one profile.
pub const MAX_RUNS: usize = 3;
/// Chunks of one run: 256 KiB.
pub const MAX_CHUNKS: usize = 32_768;
/// Bytes of one profile.
pub const MAX_SIZE: u64 = 24 + MAX_RUNS as u64 * (4 + 8 * MAX_CHUNKS as u64);

const MAGIC: &[u8; 8] = b"shoalprf";
const VERSION: u32 = 1;
/// The beginning of a platform's key.
const PLATFORM: &[u8] = b"arch";

/// The first bytes of a chunk's digest.
pub type ChunkKey = [u8; 8];

/// The chunks that one start read, in order.
pub type Run = Vec<ChunkKey>;

/// The expected order of chunks, the lowest rank first.
pub type Ranks = HashMap<ChunkKey, usize>;

/// Returns `None` for a chunk without a digest.
pub fn key(chunk: &Chunk) -> Option<ChunkKey> {
    chunk.digest?.0.first_chunk().copied()
}

/// Returns the key with which the runs of an architecture such as `amd64` begin.
pub fn platform_key(architecture: &str) -> ChunkKey {
    let mut key = [0; 8];
    let (mark, name) = key.split_at_mut(PLATFORM.len());
    mark.copy_from_slice(PLATFORM);
    name.copy_from_slice(&crc32c::crc32c(architecture.as_bytes()).to_le_bytes());
    key
}

fn platform_of(run: &Run) -> Option<&ChunkKey> {
    run.first().filter(|key| key.starts_with(PLATFORM))
}

/// Returns whether a run is of this architecture, or names none.
pub fn suits(run: &Run, architecture: &str) -> bool {
    platform_of(run).is_none_or(|key| *key == platform_key(architecture))
}

/// Returns the lowest rank of each chunk in any of the runs.
pub fn ranks(runs: impl IntoIterator<Item = Run>) -> Ranks {
    let mut ranks = Ranks::new();
    for (rank, key) in runs.into_iter().flat_map(|run| run.into_iter().enumerate()) {
        ranks
            .entry(key)
            .and_modify(|known| *known = rank.min(*known))
            .or_insert(rank);
    }
    ranks
}

/// Completes a run that lacks the files which were in memory already, or which are in layers below the image, with the
/// latest of `runs` that is not of another platform. Three such runs would otherwise displace all that a new node needs.
pub fn completed(runs: &[Run], run: Run) -> Run {
    let platform = platform_of(&run).copied();
    let latest = runs
        .iter()
        .find(|other| platform_of(other).is_none_or(|key| Some(*key) == platform));
    let others = latest.into_iter().flatten().filter(|key| Some(**key) != platform);
    let mut whole = Vec::from_iter(platform.into_iter().chain(others.copied()));
    let known: HashSet<ChunkKey> = whole.iter().copied().collect();
    let new = Vec::from_iter(run.into_iter().filter(|key| !known.contains(key)));
    whole.truncate(MAX_CHUNKS.saturating_sub(new.len()));
    whole.extend(new);
    whole
}

/// Returns the latest runs with a new one; none for a subset of one of them, so that running `true` does not displace a
/// real start.
pub fn with_run(mut runs: Vec<Run>, run: Run) -> Option<Vec<Run>> {
    let contains_run = |known: &Run| {
        let known: HashSet<&ChunkKey> = known.iter().collect();
        run.iter().all(|name| known.contains(name))
    };
    if runs.iter().any(contains_run) {
        return None;
    }
    // A start is saved at each of its pauses.
    runs.retain(|earlier| !run.starts_with(earlier));
    runs.insert(0, run);
    while runs.len() > MAX_RUNS {
        // The oldest run goes whose platform has a later one.
        let is_spare = |at: &usize| {
            runs[..*at]
                .iter()
                .any(|later| platform_of(later) == platform_of(&runs[*at]))
        };
        let spare = (0..runs.len()).rfind(is_spare);
        runs.remove(spare.unwrap_or(MAX_RUNS));
    }
    Some(runs)
}

/// Leaves out the chunks of a run beyond [`MAX_CHUNKS`].
pub fn encode(runs: &[Run]) -> Vec<u8> {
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

/// Parses a startup profile into its runs, each the chunks that one start read. Returns `None` for a damaged file or
/// another version.
pub fn decode(bytes: &[u8]) -> Option<Vec<Run>> {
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

    // A run is a count, followed by a key of 8 bytes for each chunk.
    let mut runs = Vec::new();
    for _ in 0..count {
        let (chunks, after) = rest.split_first_chunk::<4>()?;
        let chunks = usize::try_from(u32::from_le_bytes(*chunks))
            .ok()
            .filter(|chunks| *chunks <= MAX_CHUNKS)?;
        let (names, after) = after.split_at_checked(chunks.checked_mul(8)?)?;
        runs.push(names.chunks_exact(8).filter_map(|name| name.try_into().ok()).collect());
        rest = after;
    }
    rest.is_empty().then_some(runs)
}

/// A regular file of an image.
#[derive(Debug)]
pub struct File {
    /// Its absolute path.
    pub path: PathBuf,
    /// Its length in bytes.
    pub size: u64,
    /// The bytes that each of its chunks holds, in order. Chunks without a digest are left out.
    pub chunks: Vec<(Range<u64>, ChunkKey)>,
}

impl File {
    /// Returns the lowest rank of its chunks, and the byte ranges of all that have one.
    pub fn ranked(&self, ranks: &Ranks) -> Option<(usize, Vec<Range<u64>>)> {
        let mut ranges = Vec::<Range<u64>>::new();
        for (bytes, _) in self.chunks.iter().filter(|(_, key)| ranks.contains_key(key)) {
            match ranges.last_mut() {
                Some(last) if last.end == bytes.start => last.end = bytes.end,
                _ => ranges.push(bytes.clone()),
            }
        }
        Some((*self.chunks.iter().filter_map(|(_, key)| ranks.get(key)).min()?, ranges))
    }
}

/// Passes each regular file of an image to `visit`, once for each of its names.
pub fn visit_files(bootstrap: &Bootstrap<Vec<u8>>, mut visit: impl FnMut(File)) -> Result<(), FormatError> {
    // By where each chunk ends: a file may begin in the middle of a pack.
    let mut keys = BTreeMap::new();
    for (blob, _) in (0u16..).zip(bootstrap.blobs()) {
        bootstrap.visit_chunks(blob, |chunk| {
            keys.extend(key(&chunk).map(|key| ((blob, chunk.plain.end), (chunk.plain.start, key))));
        })?;
    }
    let mut directories = vec![(bootstrap.root(), PathBuf::from("/"))];
    // A crafted image may contain a directory cycle.
    let mut seen = HashSet::from([bootstrap.root()]);
    while let Some((directory, above)) = directories.pop() {
        for entry in bootstrap.entries(directory, 0)? {
            let entry = entry?;
            match entry.kind {
                Kind::Directory if seen.insert(entry.ino) => directories.push((entry.ino, above.join(entry.name))),
                Kind::Regular => {
                    let size = bootstrap.attr(entry.ino)?.size;
                    let mut chunks = Vec::new();
                    for extent in bootstrap.extents(entry.ino, 0..size)? {
                        let extent = extent?;
                        let next = keys
                            .range((extent.blob, extent.plain.end)..=(extent.blob, u64::MAX))
                            .next();
                        let holder = next.filter(|(_, (start, _))| *start <= extent.plain.start);
                        chunks.extend(holder.map(|(_, (_, key))| (extent.file, *key)));
                    }
                    visit(File {
                        path: above.join(entry.name),
                        size,
                        chunks,
                    });
                }
                _ => {}
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn run(keys: Range<u64>) -> Run {
        keys.map(u64::to_le_bytes).collect()
    }

    #[test]
    fn partial_runs_displace_no_whole_start() {
        let mut runs = vec![run(0..100)];
        for release in 1..=5 {
            let partial = run(100 * release..100 * release + 2);
            runs = with_run(runs.clone(), completed(&runs, partial)).unwrap();
        }
        assert_eq!(runs.len(), 1);
        assert!(runs[0].starts_with(&run(0..102)) && runs[0].ends_with(&run(500..502)));

        let full = completed(&[run(0..MAX_CHUNKS as u64)], run(1 << 20..(1 << 20) + 1));
        assert!(full.len() == MAX_CHUNKS && full.ends_with(&run(1 << 20..(1 << 20) + 1)));
    }

    #[test]
    fn starts_displace_no_other_platform() {
        let on = |architecture, keys| [vec![platform_key(architecture)], run(keys)].concat();
        let mut runs = vec![on("arm64", 0..2)];
        for start in 1..=4 {
            runs = with_run(runs, on("amd64", 10 * start..10 * start + 2)).unwrap();
        }
        assert_eq!(runs, [on("amd64", 40..42), on("amd64", 30..32), on("arm64", 0..2)]);
        assert_eq!(completed(&runs, on("arm64", 2..3)), on("arm64", 0..3));
        assert_eq!(completed(&[run(0..2)], on("arm64", 2..3)), on("arm64", 0..3));
        assert!(suits(&runs[2], "arm64") && !suits(&runs[2], "amd64") && suits(&run(0..2), "amd64"));
    }

    #[test]
    fn damage_is_noticed() {
        let whole = encode(&[run(0..9)]);
        for cut in 0..whole.len() {
            assert_eq!(decode(&whole[..cut]), None, "cut at {cut}");
            let mut wrong = whole.clone();
            wrong[cut] ^= 4;
            assert_eq!(decode(&wrong), None, "another byte at {cut}");
        }
    }

    #[test]
    fn long_run_is_truncated() {
        assert_eq!(decode(&encode(&[run(0..40_000)])), Some(vec![run(0..(256 << 10) / 8)]));
    }

    proptest! {
        #[test]
        fn runs_round_trip(runs in proptest::collection::vec(proptest::collection::vec(any::<ChunkKey>(), 0..50), 0..4)) {
            prop_assert_eq!(decode(&encode(&runs)), Some(runs));
        }
    }
}
