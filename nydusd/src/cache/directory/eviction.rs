//! Chooses what to evict, and evicts it.
//!
//! The order is: data of images without containers, then the least recently read. Among the oldest, up to twice as much
//! as is needed, what the mirror holds goes first. Chunks that only completed an image count as the oldest. An image's
//! data goes only if its source has just been seen to serve the blob, whether or not it has containers.
//!
//! A loaded image has a time for each chunk. The rest of a file has one time, and loses the chunks that were fetched
//! last: the first ones are those of a start. Of an unused old version, what the new one has copied counts as the
//! oldest, and what it awaits as just read.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::Debug;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use nydus_host::space::Size;
use nydus_host::sync::lock;
use nydus_rafs::BlobId;
use nydusd_api::cache_files::DATA;
use serde::{Deserialize, Serialize};

use super::CacheDir;
use super::donors::Donors;
use super::inventory::{Entry, Inventory};
use super::peers::Peer;
use crate::cache::blob::BlobCache;
use crate::cache::donations::{Donations, Need};
use crate::cache::layout::{BLOCK, ChunkLayout};
use crate::cache::provenance::REUSED;
use crate::cache::state::{ChunkState, Event, millis};
use crate::cache::{export_lock, file};

/// How long the result of a check of a source counts.
const CHECK_TTL: Duration = Duration::from_secs(5);
/// For so long an idle blob that could not be fetched again counts as data in use, and its source is not asked.
const IRREPLACEABLE_TTL: Duration = Duration::from_secs(15);
/// Pinned chunks and locked files free less than expected; further passes make up for it.
const MAX_PASSES: usize = 8;
/// `keep_free` spares data of this age: a pulled image is prefetched before its first container exists.
pub(super) const GRACE: Duration = Duration::from_secs(3);
/// Entries of a summary for other daemons.
const SUMMARY_LEN: u64 = 64;

/// What the cache needs to know about the mounted images.
pub(crate) trait Images: Debug + Send + Sync {
    /// Returns their blobs, and for each whether an image in use has it.
    fn blobs(&self) -> HashMap<BlobId, bool>;

    /// Returns where the images that have `blob` come from.
    fn users(&self, blob: &BlobId) -> Vec<String>;

    /// Asks the sources of `blobs`, which no mounted image need have. Blocks for a few seconds at most, and omits those that have not answered by then.
    fn check(&self, blobs: Vec<BlobId>) -> HashMap<BlobId, Availability>;
}

/// Whether a blob can be fetched again.
#[derive(Debug, Clone, Default)]
pub(crate) struct Availability {
    /// Why an image could not fetch it.
    pub(crate) failure: Option<String>,
    /// The stored bytes that the node's mirror holds, sorted.
    pub(crate) mirrored: Vec<Range<u64>>,
}

/// Recent results of [`Images::check`].
pub(super) type Checks = HashMap<BlobId, (Instant, Availability)>;

/// Lower ranks are evicted first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Rank {
    pub(super) in_use: bool,
    /// Milliseconds since the epoch.
    pub(super) last_read: u64,
}

/// A cache file that this daemon may evict from.
#[derive(Debug)]
pub(super) struct Holding {
    pub(super) name: String,
    pub(super) entry: Entry,
    /// `None` if the file can serve no image.
    blob: Option<BlobId>,
    pub(super) in_use: bool,
    /// It is idle, and yet gives no room.
    pub(super) is_irreplaceable: bool,
    /// An EROFS mount reads it.
    pub(super) is_exported: bool,
    pub(super) open: Option<Arc<BlobCache>>,
    /// It is deleted instead of getting holes.
    pub(super) goes_whole: bool,
    /// Empty while it is in use.
    pub(super) donations: Donations,
    path: PathBuf,
}

/// A chunk, or bytes of a file that no loaded image lists.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) rank: Rank,
    pub(super) bytes: u64,
    holding: usize,
    chunk: Option<(Arc<ChunkLayout>, usize)>,
    /// No unlisted byte of the file has a higher rank.
    is_last: bool,
}

#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) freed: u64,
    /// The part of it that was in use.
    pub(super) in_use: u64,
    /// Blobs that were due but stayed, with the reason.
    pub(super) kept: BTreeMap<String, String>,
}

/// The files of a directory that no other daemon claims.
#[derive(Debug)]
pub(super) struct Holdings(pub(super) Vec<Holding>);

impl Holdings {
    /// Collects the cache files that this daemon may evict from, which are those that no daemon in `peers` claims.
    pub(super) fn new(dir: &CacheDir, inventory: Inventory, peers: &[Peer]) -> Self {
        let mounted = dir.images().map(|images| images.blobs()).unwrap_or_default();
        dir.shared.history.retain(|blob| mounted.contains_key(blob));
        let mounted: HashMap<String, _> = mounted.into_iter().map(|blob| (file::stem(&blob.0), blob)).collect();
        let mut open = dir.open_files();

        // Donations tell which chunks a new version of an image has copied from an old one, or still awaits.
        let mut donations = Donors::donations(dir);
        lock(&dir.irreplaceable).retain(|_, since| since.elapsed() < IRREPLACEABLE_TTL);
        let irreplaceable = lock(&dir.irreplaceable).clone();
        let holding = |(name, entry): (String, Entry)| {
            let open = open.remove(&name);
            let mounted = mounted.get(&entry.stem);
            let is_foreign = open.is_none() && peers.iter().any(|peer| peer.status.files.contains(&name));

            // A numbered copy (`.blob.data.1`) that is not open serves no image, even if its blob is mounted.
            let is_stray = open.is_none() && !name.ends_with(DATA);
            let blob = mounted.map(|(id, _)| id.clone()).or_else(|| entry.stem.parse().ok());
            let blob = blob.filter(|_| !is_stray);
            let in_use = mounted.is_some_and(|(_, in_use)| *in_use);
            let path = dir.path().unwrap_or(Path::new("")).join(&name);

            // An EROFS mount reads an exported file directly.
            let is_exported = export_lock::is_exported_at(&path);
            let in_use = is_exported || (in_use && !is_stray);
            let is_irreplaceable = !in_use && blob.as_ref().is_some_and(|blob| irreplaceable.contains_key(blob));
            let mut donations = donations.remove(&path).filter(|_| !in_use).unwrap_or_default();

            // A file counts as a recipient after the copy has ended too. Otherwise the first reads of the new version
            // would evict the rest of it, and spare the old one.
            let has_reused = entry.files.iter().any(|file| file.to_string_lossy().ends_with(REUSED));
            donations.is_recipient |= has_reused && !in_use;

            // Another program's chunk map would still list punched chunks, so such a file can only be deleted.
            let goes_whole = entry.has_foreign_map;
            (!is_foreign).then_some(Holding {
                name,
                entry,
                blob,
                in_use,
                is_irreplaceable,
                is_exported,
                open,
                goes_whole,
                donations,
                path,
            })
        };
        Self(inventory.entries.into_iter().filter_map(holding).collect())
    }

    /// Returns the names of the files that other daemons must leave alone.
    pub(super) fn claimed(&self) -> BTreeSet<String> {
        self.0
            .iter()
            .filter(|holding| holding.is_claimed())
            .map(|holding| holding.name.clone())
            .collect()
    }

    /// Returns the candidates of some files, by rank.
    pub(super) fn candidates(&self, filter: impl Fn(&Holding) -> bool) -> Vec<Candidate> {
        let mut candidates = Vec::new();
        for (index, holding) in self
            .0
            .iter()
            .enumerate()
            .filter(|(_, holding)| filter(holding) && !holding.is_exported && !holding.is_irreplaceable)
        {
            holding.list(index, &mut candidates);
        }
        candidates.sort_by_key(|candidate| candidate.rank);
        candidates
    }

    /// Returns the evictable bytes of the claimed files, in a few steps of rank.
    pub(super) fn summary(&self, checks: &Checks) -> Vec<(Rank, u64)> {
        let candidates = self.candidates(|holding| holding.is_claimed() && holding.failure(checks).is_none());
        let step = candidates.iter().map(|candidate| candidate.bytes).sum::<u64>() / SUMMARY_LEN;
        let mut summary: Vec<(Rank, u64)> = Vec::new();
        for Candidate { rank, bytes, .. } in candidates {
            match summary.last_mut() {
                Some((first, sum)) if first.in_use == rank.in_use && *sum < step => *sum += bytes,
                _ => summary.push((rank, bytes)),
            }
        }
        summary
    }

    /// Frees `bytes` from `candidates`. An image's data stays if its source fails, because it could not be fetched again.
    pub(super) fn evict(
        &self,
        dir: &CacheDir,
        checks: &mut Checks,
        mut candidates: Vec<Candidate>,
        bytes: u64,
    ) -> Outcome {
        let mut outcome = Outcome::default();
        checks.retain(|_, (at, _)| at.elapsed() < CHECK_TTL);

        // Pinned chunks and locked files free less than expected, which further passes make up for.
        for _ in 0..MAX_PASSES {
            let left = bytes.saturating_sub(outcome.freed);
            // Twice the needed bytes are considered, to leave a choice of what is cheapest to fetch again.
            let window = |candidates: &[Candidate]| prefix(candidates, left.saturating_mul(2));
            self.check(dir, checks, &candidates[..window(&candidates)]);
            let fails = |candidate: &Candidate, checks: &Checks| self.0[candidate.holding].failure(checks).is_some();
            if candidates[..window(&candidates)]
                .iter()
                .any(|candidate| fails(candidate, checks))
            {
                // All other sources are checked in one go, because each failure may take seconds.
                self.check(dir, checks, &candidates);
                let failures = self
                    .0
                    .iter()
                    .filter_map(|it| Some((it.entry.stem.clone(), it.failure(checks)?.clone())));
                outcome.kept.extend(failures);
                self.note_irreplaceable(dir, checks);
                candidates.retain(|candidate| !fails(candidate, checks));
            }

            // Among the oldest, unused data goes first, and mirrored data before other.
            let oldest = window(&candidates);
            candidates[..oldest].sort_by_cached_key(|it| (it.rank.in_use, !self.is_mirrored(it, checks)));
            let chosen: Vec<Candidate> = candidates.drain(..prefix(&candidates, left)).collect();
            if chosen.is_empty() {
                break;
            }
            self.execute(dir, chosen, left, &mut outcome);
        }
        dir.shared.history.evicted.add(outcome.freed);
        outcome
    }

    fn note_irreplaceable(&self, dir: &CacheDir, checks: &Checks) {
        let idle = self.0.iter().filter(|it| !it.in_use && !it.is_irreplaceable);
        let blobs = idle.filter_map(|it| it.failure(checks).and(it.blob.clone()));
        lock(&dir.irreplaceable).extend(blobs.map(|blob| (blob, Instant::now())));
    }

    /// Lists the images whose blobs were `kept`, with the space that those take.
    pub(super) fn holders(&self, dir: &CacheDir, kept: &BTreeMap<String, String>) -> String {
        let mut sizes: BTreeMap<String, u64> = BTreeMap::new();
        for holding in self.0.iter().filter(|it| kept.contains_key(&it.entry.stem)) {
            let users = dir
                .images()
                .zip(holding.blob.as_ref())
                .map(|(images, blob)| images.users(blob));
            for user in BTreeSet::from_iter(users.unwrap_or_default()) {
                *sizes.entry(user).or_default() += holding.entry.used;
            }
        }
        Vec::from_iter(sizes.iter().map(|(user, size)| format!("{user} holds {}", Size(*size)))).join(", ")
    }

    fn check(&self, dir: &CacheDir, checks: &mut Checks, candidates: &[Candidate]) {
        let holdings: HashSet<usize> = candidates.iter().map(|candidate| candidate.holding).collect();
        let blobs = holdings.into_iter().filter_map(|holding| self.0[holding].blob.clone());
        check_sources(dir, checks, blobs);
    }

    fn is_mirrored(&self, candidate: &Candidate, checks: &Checks) -> bool {
        let Some(Availability { mirrored, .. }) = self.0[candidate.holding].availability(checks) else {
            return false;
        };
        let Some((layout, at)) = &candidate.chunk else {
            return !mirrored.is_empty();
        };
        let stored = &layout.chunk(*at).stored;
        mirrored
            .get(mirrored.partition_point(|held| held.end < stored.end))
            .is_some_and(|held| held.start <= stored.start)
    }

    /// Evicts `chosen` file by file. Unlisted bytes, which are in no loaded image's chunk table, go only as far as it
    /// takes to free `left` bytes in all.
    fn execute(&self, dir: &CacheDir, chosen: Vec<Candidate>, mut left: u64, outcome: &mut Outcome) {
        let mut files: BTreeMap<usize, (Vec<_>, u64)> = BTreeMap::new();
        for candidate in chosen {
            let bytes = candidate.bytes;
            let (chunks, unlisted) = files.entry(candidate.holding).or_default();
            match candidate.chunk {
                Some(chunk) => chunks.push(chunk),
                // The file's last candidate takes all unlisted bytes with it.
                None if candidate.is_last && bytes <= left => *unlisted = u64::MAX,
                None => *unlisted = unlisted.saturating_add(bytes.min(left)),
            }
            left = left.saturating_sub(bytes);
        }
        for (index, (chunks, unlisted)) in files {
            let holding = &self.0[index];
            match holding.evict(dir, &chunks, unlisted) {
                Ok(freed) => {
                    outcome.freed += freed;
                    outcome.in_use += if holding.in_use { freed } else { 0 };
                }
                Err(error) => {
                    outcome.kept.insert(holding.entry.stem.clone(), error.to_string());
                }
            }
        }
    }
}

/// Asks the sources of `blobs`, unless that was done recently.
pub(super) fn check_sources(dir: &CacheDir, checks: &mut Checks, blobs: impl Iterator<Item = BlobId>) {
    let blobs: Vec<BlobId> = blobs.filter(|blob| !checks.contains_key(blob)).collect();
    let Some(images) = dir.images().filter(|_| !blobs.is_empty()) else {
        return;
    };
    let mut answers = images.check(blobs.clone());
    for blob in blobs {
        let silent = || Availability {
            failure: Some("its source does not answer".into()),
            mirrored: Vec::new(),
        };
        let availability = answers.remove(&blob).unwrap_or_else(silent);
        checks.insert(blob, (Instant::now(), availability));
    }
}

impl Holding {
    fn is_claimed(&self) -> bool {
        self.open.is_some() || self.in_use
    }

    fn availability<'c>(&self, checks: &'c Checks) -> Option<&'c Availability> {
        checks.get(self.blob.as_ref()?).map(|(_, availability)| availability)
    }

    /// Returns why its data must stay. A file without data has nothing to lose.
    fn failure<'c>(&self, checks: &'c Checks) -> Option<&'c String> {
        self.availability(checks)
            .filter(|_| self.entry.data > 0)?
            .failure
            .as_ref()
    }

    /// Adds this file's candidates. `holding` is its index in [`Holdings`].
    fn list(&self, holding: usize, candidates: &mut Vec<Candidate>) {
        // Awaited chunks rank as just read, but not so recently that `keep_free` would spare them.
        let just_read = millis(SystemTime::now() - 2 * GRACE);
        let rank = |need: Need, last_read: u64| Rank {
            in_use: self.in_use,
            last_read: match need {
                Need::Copied => 0,
                Need::None => last_read,
                Need::Awaited => just_read.max(last_read + 1),
            },
        };
        match &self.open {
            Some(cache) => self.list_open(cache, holding, rank, candidates),
            None => self.list_closed(holding, rank, candidates),
        }
    }

    /// Adds one candidate for each [`Need`] that a new version has of the file's bytes.
    fn list_closed(&self, holding: usize, rank: impl Fn(Need, u64) -> Rank, candidates: &mut Vec<Candidate>) {
        let divided = self.donations.divide(&self.path, &self.entry.stem, self.entry.used);
        let mut parts = divided.unwrap_or_else(|error| {
            tracing::debug!(file = self.name, %error, "cannot tell which chunks of a donor were copied");
            [(Need::None, self.entry.used)].into()
        });
        while let Some((need, bytes)) = parts.pop_first() {
            candidates.push(Candidate {
                rank: rank(need, self.entry.last_read),
                bytes,
                holding,
                chunk: None,
                is_last: parts.is_empty(),
            });
        }
    }

    /// Adds one candidate for each evictable chunk of the loaded images, and one for the rest of the file. `holding` is
    /// the file's index in `Holdings`.
    fn list_open(
        &self,
        cache: &BlobCache,
        holding: usize,
        rank: impl Fn(Need, u64) -> Rank,
        candidates: &mut Vec<Candidate>,
    ) {
        let layouts = cache.layouts();
        let (opened, latest) = cache.read_times();
        let mut seen = HashSet::new();
        let mut listed = 0;
        for layout in &layouts {
            for (at, (chunk, slot)) in layout.chunks().iter().zip(layout.slots()).enumerate() {
                // A chunk that several images share counts once.
                let counts =
                    slot.state() != ChunkState::Absent && (layouts.len() == 1 || seen.insert(chunk.plain.start));
                if !counts {
                    continue;
                }
                let bytes = chunk.plain.end.next_multiple_of(BLOCK) - chunk.plain.start.next_multiple_of(BLOCK);
                listed += bytes;
                if !slot.is_evictable() {
                    continue;
                }

                // A chunk that was fetched only to complete the image, and never read, goes first.
                let is_unread = slot.has(Event::Completed) && !slot.has(Event::Read);

                // Chunks copied from an older version are exempt, or they would go together with their originals.
                let is_oldest = is_unread && !self.donations.is_recipient;
                let last_read = if is_oldest {
                    0
                } else {
                    slot.last_read().unwrap_or(opened)
                };
                candidates.push(Candidate {
                    // A chunk that a new version has copied ranks as the oldest, and one that it awaits as just read.
                    rank: rank(self.donations.need(chunk.plain.start), last_read),
                    bytes,
                    holding,
                    chunk: Some((layout.clone(), at)),
                    is_last: false,
                });
            }
        }

        // The file system's index of the extents is allocated too, so a small rest is not taken for data.
        let unlisted = self.entry.data.saturating_sub(listed);
        if unlisted > listed / 64 + listed.min(4 * BLOCK) {
            let last_read = if layouts.is_empty() { latest } else { opened };
            candidates.push(Candidate {
                rank: rank(Need::None, last_read),
                bytes: unlisted,
                holding,
                chunk: None,
                // Evicting this candidate in full takes all unlisted chunks, whatever their exact size.
                is_last: true,
            });
        }
    }

    /// Evicts `chunks` from this file, and `unlisted` bytes that no loaded image lists (`u64::MAX` for all). Returns
    /// the freed bytes.
    fn evict(&self, dir: &CacheDir, chunks: &[(Arc<ChunkLayout>, usize)], unlisted: u64) -> io::Result<u64> {
        // A closed file is opened to punch holes in it, unless it is empty, a numbered copy, or due for deletion.
        let is_divisible = !self.goes_whole && self.entry.data > 0 && self.name.ends_with(DATA);
        let cache = match &self.open {
            Some(cache) => cache.clone(),
            None if is_divisible => dir.open_unused_blob(&self.entry.stem)?,
            None => return dir.remove(&self.entry).map(|()| self.entry.used),
        };
        let delete_whole = || cache.delete(&self.entry.files).map(|()| self.entry.used);
        if self.goes_whole {
            return delete_whole();
        }
        // The donations order the unlisted chunks: those that a new version has copied go first, and those that it
        // awaits go last.
        let freed = match cache.evict(chunks, unlisted, &self.donations) {
            Ok(freed) => freed,
            // A file system may lack hole punching, or need space to erase a record.
            Err(error) => {
                tracing::warn!(file = self.name, %error, "cannot evict chunks; deleting the whole cache file");
                return delete_whole();
            }
        };

        // A borrowed cache holds the file's lock, which the removal needs.
        drop(cache);
        let is_empty = self.open.is_none() && unlisted == u64::MAX;
        Ok(if is_empty && dir.remove(&self.entry).is_ok() {
            self.entry.used
        } else {
            freed
        })
    }
}

/// Returns how many of the first candidates it takes to reach `bytes`.
fn prefix(candidates: &[Candidate], bytes: u64) -> usize {
    let mut sum = 0;
    let is_short = |candidate: &&Candidate| {
        let before = sum;
        sum += candidate.bytes;
        before < bytes
    };
    candidates.iter().take_while(is_short).count()
}
