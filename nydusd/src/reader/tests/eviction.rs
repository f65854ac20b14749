//! The limits of the cache, and what is evicted first.

use std::collections::HashMap;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Mutex;

use nydus_host::space::{Disk, Limits};
use nydusd_api::config::Prefetch;
use tokio_util::sync::CancellationToken;

use super::disks::Tmpfs;
use super::fake::Fake;
use super::*;
use crate::cache::{Availability, CacheDir, Images};
use crate::prefetch::bulk;
use crate::prefetch::image::BlobRange;

const CHUNK: u64 = 64 << 10;

/// The mounted blobs, each with whether it is in use and the answer of its source.
#[derive(Debug, Clone, Default)]
pub(super) struct Mounts(Arc<Mutex<HashMap<BlobId, (bool, Availability)>>>);

impl Images for Mounts {
    fn blobs(&self) -> HashMap<BlobId, bool> {
        self.0
            .lock()
            .unwrap()
            .iter()
            .map(|(blob, (in_use, _))| (blob.clone(), *in_use))
            .collect()
    }

    fn users(&self, blob: &BlobId) -> Vec<String> {
        vec![blob.to_string()]
    }

    fn check(&self, blobs: Vec<BlobId>) -> HashMap<BlobId, Availability> {
        let mounts = self.0.lock().unwrap();
        blobs
            .into_iter()
            .map(|blob| {
                (
                    blob.clone(),
                    mounts.get(&blob).map(|it| it.1.clone()).unwrap_or_default(),
                )
            })
            .collect()
    }
}

impl Mounts {
    pub(super) fn with(self, sample: &Sample, in_use: bool) -> Self {
        self.0
            .lock()
            .unwrap()
            .insert(sample.info.id.clone(), (in_use, Availability::default()));
        self
    }

    fn answer(self, sample: &Sample, change: impl FnOnce(&mut Availability)) -> Self {
        change(&mut self.0.lock().unwrap().get_mut(&sample.info.id).unwrap().1);
        self
    }

    fn failing(self, sample: &Sample) -> Self {
        self.answer(sample, |answer| answer.failure = Some("denied".to_owned()))
    }
}

impl Fixture {
    pub(super) fn dir(&self) -> &Arc<CacheDir> {
        &self.store.context.dir
    }

    pub(super) fn limit(&self, limits: Limits, mounts: &Mounts) {
        // An eviction syncs the chunk map, which takes seconds on a busy disk. Writers would leave their chunks
        // uncached.
        self.dir().set_credit_timeout(wait::PATIENCE);
        self.dir().set_limits(limits);
        self.dir().enforce_limits(mounts.clone()).unwrap();
    }

    /// Opens and reads a blob, and waits until later reads have a later time.
    fn fill(&self, sample: &Sample) -> Arc<BlobReader> {
        let blob = self.open(sample);
        read(sample, &blob, 0..sample.chunks.len());
        blob
    }
}

fn read(sample: &Sample, blob: &BlobReader, chunks: Range<usize>) {
    sample.chunks[chunks]
        .iter()
        .for_each(|chunk| sample.check(blob, chunk.plain.clone()));
    // The resolution of read times is 64 ms.
    std::thread::sleep(Duration::from_millis(65));
}

pub(super) fn quota(bytes: u64) -> Limits {
    Limits {
        quota: Some(bytes),
        ..Limits::NONE
    }
}

/// Counts as `du` does.
pub(super) fn allocated(path: &Path) -> u64 {
    let below = std::fs::read_dir(path)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| allocated(&entry.path()));
    path.metadata().map_or(0, |file| file.blocks() * 512) + below.sum::<u64>()
}

fn sample(seed: u64, chunks: usize) -> Sample {
    Sample::new(seed, &vec![CHUNK as usize; chunks])
}

fn ready(blob: &BlobReader) -> Vec<usize> {
    blob.view()
        .all()
        .filter(|&at| blob.view().state(at) == ChunkState::Ready)
        .collect()
}

fn start() -> (tempfile::TempDir, Fixture) {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    (dir, fixture)
}

/// Lowers the quota to `chunks` and a half, and waits for the eviction.
fn shrink(fixture: &Fixture, mounts: &Mounts, chunks: u64) {
    fixture.limit(quota(chunks * CHUNK + CHUNK / 2), mounts);
    fixture.settle();
    assert!(allocated(fixture.store.dir()) <= chunks * CHUNK + CHUNK / 2);
}

#[test]
fn working_set_above_quota_is_refetched() {
    let (dir, fixture) = start();
    let sample = sample(1, 40);
    fixture.limit(quota(20 * CHUNK), &Mounts::default().with(&sample, true));
    let blob = fixture.open(&sample);
    for chunk in sample.chunks.iter().cycle().take(120) {
        sample.check(&blob, chunk.plain.clone());
        assert!(allocated(dir.path()) <= 20 * CHUNK + 2 * 4096);
    }
    fixture.settle();
    let history = fixture.dir().history();
    assert_eq!(history.uncached.get(), 0, "new chunks are cached");
    assert_eq!(history.refetched.get(), (fixture.requests() as u64 - 40) * CHUNK);
    assert!(history.refetched.get() >= 40 * CHUNK && history.evicted.get() >= history.refetched.get());
    let map = dir.path().join(&blob.file_names()[1]).metadata().unwrap().len();
    assert!(map <= 128 + 64 * 45, "the map is compacted: {map}");
}

#[test]
fn unused_go_first_then_oldest() {
    let (_dir, fixture) = start();
    let used = sample(1, 12);
    let unused = sample(2, 6);
    let mounts = Mounts::default().with(&used, true).with(&unused, false);
    let blob = fixture.fill(&used);
    read(&used, &blob, 0..4);
    let other = fixture.fill(&unused);
    shrink(&fixture, &mounts, 14);
    assert!(ready(&blob).len() == 12 && ready(&other).len() <= 2);
    shrink(&fixture, &mounts, 6);
    assert!(
        ready(&blob).starts_with(&[0, 1, 2, 3]) && ready(&other).is_empty(),
        "{:?}",
        ready(&blob)
    );
}

#[test]
fn mirrored_chunks_go_first_among_oldest() {
    let (_dir, fixture) = start();
    let sample = sample(1, 16);
    let blob = fixture.open(&sample);
    read(&sample, &blob, 0..8);
    read(&sample, &blob, 8..16);
    let mirrored = sample.chunks[4].stored.start..sample.info.stored_size;
    let mounts = Mounts::default()
        .with(&sample, true)
        .answer(&sample, |answer| answer.mirrored.push(mirrored));
    shrink(&fixture, &mounts, 12);
    assert_eq!(ready(&blob), [0, 1, 2, 3, 8, 9, 10, 11, 12, 13, 14, 15]);
}

#[test]
fn chunks_without_source_stay() {
    let (_dir, fixture) = start();
    let stranded = sample(1, 8);
    let other = sample(2, 8);
    let mounts = Mounts::default()
        .with(&stranded, true)
        .with(&other, true)
        .failing(&stranded);
    let old = fixture.fill(&stranded);
    let new = fixture.fill(&other);
    fixture.limit(quota(4 * CHUNK), &mounts);
    fixture.settle();
    assert!(ready(&new).is_empty());
    read(&other, &new, 0..8);
    assert_eq!((ready(&old).len(), ready(&new).len()), (8, 0), "nothing more is cached");
    assert_eq!(fixture.dir().history().uncached.get(), 8 * CHUNK);
    let (freed, kept) = fixture.dir().prune(|_, _| true, 0).unwrap();
    assert_eq!((freed, kept[stranded.info.id.as_str()].as_str()), (0, "denied"));
    // The evictor asks a failing source again after a pause.
    mounts.with(&stranded, true);
    wait::until("the quota holds", || allocated(fixture.store.dir()) <= 4 * CHUNK).unwrap();
}

#[test]
fn quota_below_pinned_chunks_keeps_them() {
    let (dir, fixture) = start();
    let sample = sample(1, 12);
    let blob = fixture.fill(&sample);
    let pin = blob.view().pin(&(0..6 * CHUNK));
    let mut buf = vec![0; 6 * CHUNK as usize];
    fixture.limit(quota(2 * CHUNK), &Mounts::default().with(&sample, true));
    fixture.settle();
    assert!(ready(&blob).len() == 6 && allocated(dir.path()) < 7 * CHUNK);
    assert!(pin.try_read(&mut buf) && buf == sample.plain(0..6 * CHUNK));
    sample.check(&blob, 0..sample.len());
    drop(pin);
    wait::until("the quota holds", || allocated(dir.path()) <= 2 * CHUNK).unwrap();
}

#[test]
fn quota_zero_caches_nothing() {
    let (dir, fixture) = start();
    let old = sample(1, 4);
    let new = sample(2, 4);
    let blob = fixture.fill(&old);
    fixture.end(vec![blob]);
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    fixture.limit(quota(0), &Mounts::default().with(&new, true));
    let blob = fixture.open(&new);
    (0..new.len())
        .step_by(4096)
        .for_each(|at| new.check(&blob, at..at + 4096));
    assert_eq!(fixture.requests(), 4, "small reads of a chunk share its fetch");
    wait::until("the directory is empty", || {
        std::fs::read_dir(dir.path()).unwrap().count() == 0
    })
    .unwrap();
}

#[test]
fn closed_files_lose_their_last_chunks() {
    let (dir, fixture) = start();
    let old = sample(1, 10);
    let new = sample(2, 10);
    let blobs = vec![fixture.fill(&new), fixture.fill(&old)];
    read(&new, &blobs[0], 0..1);
    // A blob of a directory backend, which may share the directory.
    let source = dir.path().join(old.info.id.as_str());
    std::fs::write(&source, "source").unwrap();
    fixture.end(blobs);
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    shrink(&fixture, &Mounts::default(), 14);
    let blobs = [fixture.open(&old), fixture.open(&new)];
    assert_eq!(
        (ready(&blobs[0]), ready(&blobs[1]).len()),
        (vec![0, 1, 2, 3], 10),
        "the seal holds too"
    );
    old.check(&blobs[0], 0..old.len());
    drop(blobs);
    fixture.limit(quota(0), &Mounts::default());
    wait::until("the files are gone", || {
        !dir.path().join(format!("{}.blob.data", old.info.id)).exists()
    })
    .unwrap();
    assert!(source.exists());
}

#[test]
fn unaligned_chunks_free_their_blocks() {
    let (dir, fixture) = start();
    // As in RAFS v5.
    let mut sample = Sample::new(3, &[1000; 600]);
    sample.plain = sample
        .chunks
        .iter()
        .flat_map(|chunk| sample.plain(chunk.plain.clone()).to_vec())
        .collect();
    (0..)
        .zip(&mut sample.chunks)
        .for_each(|(at, chunk)| chunk.plain = at * 1000..at * 1000 + 1000);
    let blob = fixture.fill(&sample);
    shrink(&fixture, &Mounts::default().with(&sample, true), 4);
    assert!(ready(&blob).len() > 150 && allocated(dir.path()) > 2 * CHUNK);
    ready(&blob)
        .into_iter()
        .for_each(|at| sample.check(&blob, sample.chunks[at].plain.clone()));
    assert_eq!(fixture.requests(), 600, "the neighbours of a hole are intact");
}

#[test]
fn files_of_upstream_get_no_holes() {
    let (dir, fixture) = start();
    let sample = sample(1, 8);
    let blob = fixture.fill(&sample);
    let data = dir.path().join(&blob.file_names()[0]);
    let upstream = std::fs::File::open(&data).unwrap();
    let its_map = data.with_extension("data.chunk_map");
    std::fs::write(&its_map, "bitmap").unwrap();
    shrink(&fixture, &Mounts::default().with(&sample, true), 6);
    let mut bytes = vec![0; sample.plain.len()];
    upstream.read_exact_at(&mut bytes, 0).unwrap();
    assert!(bytes == sample.plain && !its_map.exists());
    sample.check(&blob, 0..sample.len());
}

#[test]
fn shares_give_way_to_other_programs() {
    let Some(disk) = Tmpfs::new("size=32000k") else { return };
    let fixture = Fixture::new(&disk.path().join("cache"), exact(), Fake::default());
    let used = sample(1, 40);
    let unused = sample(2, 10);
    let stranded = sample(3, 20);
    let mounts = Mounts::default()
        .with(&used, true)
        .with(&unused, false)
        .with(&stranded, true)
        .failing(&stranded);
    fixture.limit(Limits::new(None, None, "16%".parse().ok()).unwrap(), &mounts);
    let blobs = [fixture.fill(&stranded), fixture.fill(&used), fixture.fill(&unused)];
    let counts = || blobs.each_ref().map(|blob| ready(blob).len());
    let free = || {
        Disk::of(&disk.path())
            .map(|disk| disk.available * 100 / disk.size)
            .unwrap()
    };
    let leave = |percent: u64| {
        let Disk { size, available } = Disk::of(&disk.path()).unwrap();
        let mut filler = std::fs::File::options()
            .create(true)
            .append(true)
            .open(disk.path().join("filler"))
            .unwrap();
        std::io::Write::write_all(
            &mut filler,
            &vec![1; (available - size * percent / 100) as usize / 4096 * 4096],
        )
        .unwrap();
    };
    leave(17);
    wait::until("unused data is gone", || counts()[2] == 0).unwrap();
    fixture.settle();
    assert_eq!((counts(), fixture.dir().spare_room()), ([20, 40, 0], 0));
    leave(14);
    wait::until("16 % are free", || free() >= 16).unwrap();
    fixture.settle();
    assert!(counts()[0] == 20 && counts()[1] > 20, "{:?}", counts());
    leave(3);
    wait::until("all that has a source is gone", || counts()[1] == 0).unwrap();
    assert_eq!(counts()[0], 20);
    fixture.settle();
    assert!(allocated(fixture.store.dir()) < 21 * CHUNK);
}

#[test]
fn full_disk_keeps_recent_chunks() {
    let Some(disk) = Tmpfs::new("size=1m") else { return };
    let fixture = Fixture::new(&disk.path(), exact(), Fake::default());
    let sample = sample(1, 40);
    fixture.limit(Limits::NONE, &Mounts::default().with(&sample, true));
    let blob = fixture.fill(&sample);
    wait::until("the last chunk is cached", || {
        sample.check(&blob, sample.chunks[39].plain.clone());
        blob.is_ready(sample.chunks[39].plain.clone())
    })
    .unwrap();
}

#[test]
fn chunks_without_source_stay_on_a_full_disk() {
    let Some(disk) = Tmpfs::new("size=2m") else { return };
    let fixture = Fixture::new(&disk.path().join("cache"), exact(), Fake::default());
    let stranded = sample(1, 16);
    let other = sample(2, 8);
    let mounts = Mounts::default()
        .with(&stranded, true)
        .with(&other, true)
        .failing(&stranded);
    fixture.limit(Limits::NONE, &mounts);
    let blob = fixture.fill(&stranded);
    fixture.settle();
    assert_eq!(ready(&blob).len(), 16);

    let filled = std::fs::write(disk.path().join("filler"), vec![1; 2 << 20]);
    assert_eq!(filled.unwrap_err().kind(), std::io::ErrorKind::StorageFull);
    fixture.fill(&other);
    fixture.settle();
    assert_eq!(ready(&blob).len(), 16);
}

#[test]
fn deleted_directory_is_released_and_recreated() {
    let parent = tempfile::tempdir().unwrap();
    let sample = sample(1, 8);
    let dir = parent.path().join("cache");
    let fixture = Fixture::new(&dir, exact(), Fake::default());
    fixture.limit(Limits::NONE, &Mounts::default().with(&sample, true));
    let blob = fixture.fill(&sample);
    std::fs::remove_dir_all(&dir).unwrap();
    let is_ours = |fd: std::fs::DirEntry| std::fs::read_link(fd.path()).is_ok_and(|file| file.starts_with(&dir));
    wait::until("the files are closed", || {
        !std::fs::read_dir("/proc/self/fd").unwrap().flatten().any(is_ours)
    })
    .unwrap();
    assert!(!dir.exists(), "an idle daemon creates nothing");
    read(&sample, &blob, 0..8);
    assert!(ready(&blob).len() == 8 && allocated(&dir) > 8 * CHUNK);
}

#[test]
fn daemons_share_quota_and_order() {
    let (dir, idle) = start();
    let unused = sample(1, 16);
    let used = sample(2, 16);
    let busy = Fixture::new(dir.path(), exact(), Fake::default());
    idle.limit(quota(24 * CHUNK), &Mounts::default().with(&unused, false));
    let old = idle.fill(&unused);
    busy.limit(quota(24 * CHUNK), &Mounts::default().with(&used, true));
    let statuses = || {
        std::fs::read_dir(dir.path().join("daemons"))
            .unwrap()
            .flatten()
            .map(|it| it.path())
    };
    let has_summary = |status| std::fs::read_to_string(status).unwrap().contains("\"evictable\":[");
    wait::until("they know each other", || {
        statuses().filter(|it| has_summary(it.clone())).count() == 2
    })
    .unwrap();
    let new = busy.open(&used);
    wait::until("the image in use is cached", || {
        for chunk in &used.chunks {
            used.check(&new, chunk.plain.clone());
            assert!(allocated(dir.path()) <= 24 * CHUNK + 2 * 4096);
        }
        ready(&new).len() == 16
    })
    .unwrap();
    assert!((1..8).contains(&ready(&old).len()), "{:?}", ready(&old));
}

#[test]
fn bulk_prefetch_ends_before_evicting_itself() {
    let (_dir, fixture) = start();
    let sample = sample(1, 40);
    fixture.limit(quota(20 * CHUNK), &Mounts::default().with(&sample, false));
    let blob = fixture.open(&sample);
    let all = BlobRange {
        blob: blob.fetcher.clone(),
        plain: 0..sample.len(),
    };
    let config = Prefetch {
        threads: 1,
        batch_size: 0,
        ..Prefetch::OFF
    };
    fixture
        .runtime()
        .block_on(bulk::run(vec![all], config, CancellationToken::new()));
    assert!((8..20).contains(&ready(&blob).len()), "{:?}", ready(&blob));
    assert_eq!(fixture.dir().history().evicted.get(), 0);
}

#[test]
fn verify_removes_silent_corruption() {
    let (dir, fixture) = start();
    let open = sample(1, 4);
    let closed = sample(2, 4);
    let blobs = vec![fixture.fill(&open), fixture.fill(&closed)];
    fixture.end(blobs);
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&open);
    for sample in [&open, &closed] {
        let path = dir.path().join(format!("{}.blob.data", sample.info.id));
        let file = std::fs::File::options().write(true).open(path).unwrap();
        let time = file.metadata().unwrap().modified().unwrap();
        file.write_all_at(&[0], 2 * CHUNK + 7).unwrap();
        file.set_modified(time).unwrap();
    }
    let found = || {
        let results = fixture
            .dir()
            .verify(|_| true)
            .unwrap()
            .into_values()
            .map(|(_, result)| result.unwrap());
        results
            .map(|result| (result.chunks, result.corrupt))
            .collect::<Vec<_>>()
    };
    assert_eq!(found(), [(4, 1), (4, 1)]);
    assert_eq!(found(), [(3, 0), (3, 0)]);
    open.check(&blob, 0..open.len());
    closed.check(&fixture.open(&closed), 0..closed.len());
    assert_eq!(fixture.requests(), 2);
}

#[test]
fn readahead_stays_within_small_cache() {
    let dir = tempfile::tempdir().unwrap();
    let sample = sample(1, 120);
    let fixture = Fixture::new(
        dir.path(),
        Options {
            readahead: 32,
            amplify: 1 << 20,
            ..exact()
        },
        Fake::default(),
    );
    fixture.limit(quota(16 * CHUNK), &Mounts::default().with(&sample, true));
    let blob = fixture.open(&sample);
    for chunk in &sample.chunks {
        sample.check(&blob, chunk.plain.clone());
        // The reader is slower than its source.
        fixture.settle();
    }
    assert!(
        fixture.dir().history().refetched.get() <= 12 * CHUNK,
        "{:?}",
        fixture.dir().history()
    );
    assert!(blob.counters().prefetch_chunks.get() > 0);
}

#[test]
fn lowered_quota_is_divided_among_daemons() {
    let dir = tempfile::tempdir().unwrap();
    let daemons = [1, 2, 3].map(|seed| {
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        let sample = sample(seed, 10);
        (fixture.fill(&sample), Mounts::default().with(&sample, true), fixture)
    });
    daemons
        .iter()
        .rev()
        .for_each(|(_, mounts, fixture)| fixture.limit(quota(16 * CHUNK), mounts));
    wait::until("the quota holds", || allocated(dir.path()) <= 16 * CHUNK).unwrap();
    jobs::settle(|| Ok(daemons.iter().map(|(.., fixture)| fixture.jobs()).collect())).unwrap();
    let counts = daemons.each_ref().map(|(blob, ..)| ready(blob).len());
    assert!(
        counts[0] < 10 && counts[2] == 10,
        "the oldest go, in whichever image: {counts:?}"
    );
}

#[test]
fn quota_zero_merges_small_requests() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::new(1, &[500; 600]);
    let fixture = Fixture::new(
        dir.path(),
        Options {
            readahead: 8,
            amplify: 16 << 10,
            ..exact()
        },
        Fake::default(),
    );
    fixture.limit(quota(0), &Mounts::default().with(&sample, true));
    let blob = fixture.open(&sample);
    for chunk in &sample.chunks {
        sample.check(&blob, chunk.plain.clone());
        fixture.settle();
    }
    assert!(fixture.requests() < 60, "{} requests", fixture.requests());
}
