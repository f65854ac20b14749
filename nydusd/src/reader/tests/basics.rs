use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use nydus_registry::{Avoid, SourceError};
use tokio::sync::Semaphore;

use super::fake::{Fake, Fault};
use super::*;

#[test]
fn reads_match_and_fetch_once() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    assert_eq!(fixture.requests(), 0, "opening sends no request");
    assert!(!blob.is_ready(0..1));
    sample.check(&blob, 0..sample.len());
    let requests = fixture.requests();
    for at in (0..sample.len()).step_by(1000) {
        sample.check(&blob, at..(at + 3333).min(sample.len()));
    }
    assert_eq!(fixture.requests(), requests);
    assert!(blob.is_ready(0..sample.len()));
    assert_eq!(blob.get(17..17).unwrap(), [0; 0]);
}

#[test]
fn route_serves_misses() {
    use nydus_registry::memory::{Fault, Memory};
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let memory = Memory::new();
    memory.insert(sample.info.id.clone(), sample.stored.clone());
    memory.inject([Fault::WrongByte(3), Fault::None, Fault::Fail]);
    let blob = fixture
        .store
        .blob(&sample.info, sample.table(), memory.clone().into())
        .unwrap();
    sample.check(&blob, 0..10);
    let counters = Arc::new(crate::fetch::Counters::default());
    let again = fixture
        .store
        .image(exact(), counters.clone())
        .blob(&sample.info, sample.table(), memory.clone().into())
        .unwrap();
    assert!(again.get(8192..8193).is_err());
    sample.check(&again, 0..sample.len());
    sample.check(&blob, 0..sample.len());
    // Each image has its own counters.
    assert_eq!(
        (
            blob.counters().demand_requests.get(),
            blob.counters().corrupt_chunks.get()
        ),
        (2, 1)
    );
    assert_eq!((counters.failed_reads.get(), counters.corrupt_chunks.get()), (1, 0));
}

#[test]
fn padding_is_zeros_and_gaps_fail() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    // Chunk 1 has 100 bytes at 4096; the image does not know chunk 2 at 8192.
    let mut chunks = sample.chunks.clone();
    chunks.remove(2);
    let blob = fixture.try_open(&sample, ChunkTable::new(chunks)).unwrap();
    sample.check(&blob, 4000..8192);
    sample.check(&blob, 4300..4400);
    assert!(matches!(blob.get(4096..8193), Err(ReadError::Outside { plain, .. }) if plain == (8192..8193)));
    assert!(matches!(blob.get(9000..9001), Err(ReadError::Outside { .. })));
    assert!(!blob.try_read(&mut [0], 9000));
    let end = sample.len();
    assert!(matches!(blob.get(end - 1..end + 1), Err(ReadError::Outside { .. })));
    assert!(matches!(
        fixture.runtime().block_on(blob.read(&mut [0; 2], u64::MAX)),
        Err(ReadError::Outside { .. })
    ));
}

#[test]
fn concurrent_readers_share_fetch() {
    let dir = tempfile::tempdir().unwrap();
    let fake = Fake {
        gate: Some(Semaphore::new(0)),
        ..Fake::default()
    };
    let fixture = Fixture::new(dir.path(), exact(), fake);
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    std::thread::scope(|scope| {
        for _ in 0..12 {
            scope.spawn(|| sample.check(&blob, 0..50));
        }
        wait::until("all readers wait", || blob.counters().joined.get() == 11).unwrap();
        fixture.fake.gate.as_ref().unwrap().add_permits(100);
    });
    assert_eq!(fixture.requests(), 1);
}

#[test]
fn failures_are_not_cached() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    *fixture.fake.faults.lock().unwrap() = vec![Fault::Fail];
    assert!(
        matches!(blob.get(0..1), Err(ReadError::Unavailable { last, .. }) if matches!(*last, SourceError::Config(_)))
    );
    sample.check(&blob, 0..1);
}

#[test]
fn corrupt_chunk_is_refetched_without_mirrors() {
    for fault in [Fault::Wrong, Fault::Short] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        let sample = Sample::small();
        let blob = fixture.open(&sample);
        *fixture.fake.faults.lock().unwrap() = vec![fault];
        sample.check(&blob, 8192..8200);
        let asked: Vec<_> = fixture
            .fake
            .requests
            .lock()
            .unwrap()
            .iter()
            .map(|request| request.avoid)
            .collect();
        assert_eq!(asked, [Avoid::Nothing, Avoid::Mirrors]);
        assert_eq!(blob.counters().corrupt_chunks.get(), 1);
    }
}

#[test]
fn corrupt_chunk_fails_alone_and_recovers() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(
        dir.path(),
        Options {
            amplify: 1 << 20,
            ..exact()
        },
        Fake::default(),
    );
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    let mut bad = sample.stored.to_vec();
    bad[sample.chunks[4].stored.start as usize + 3] ^= 1;
    fixture
        .fake
        .blobs
        .lock()
        .unwrap()
        .insert(sample.info.id.clone(), bad.into());
    let error = blob.get(0..sample.len()).unwrap_err();
    assert!(
        matches!(&error, ReadError::Corrupt { chunk, .. } if chunk.0 == 4),
        "{error}"
    );
    assert!(error.to_string().contains(sample.info.id.as_str()), "{error}");
    sample.check(&blob, 0..sample.chunks[4].plain.start);
    sample.check(&blob, sample.chunks[5].plain.start..sample.len());
    fixture.serve(&sample);
    sample.check(&blob, 0..sample.len());
}

#[test]
fn deadlines_are_per_image() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    fixture.serve(&sample);
    let short = Options {
        deadline: Duration::from_millis(50),
        ..exact()
    };
    let short = fixture.store.image(short, Arc::default());
    let short = short
        .blob_from(&sample.info, sample.table().into(), fixture.fake.clone())
        .unwrap();
    *fixture.fake.faults.lock().unwrap() = vec![Fault::Hang];
    let error = short.get(0..1).unwrap_err();
    assert!(
        matches!(error, ReadError::Deadline { after, .. } if after == Duration::from_millis(50)),
        "{error}"
    );
}

#[test]
fn read_after_timeout_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        deadline: Duration::from_millis(50),
        ..exact()
    };
    let fixture = Fixture::new(dir.path(), options, Fake::default());
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    *fixture.fake.faults.lock().unwrap() = vec![Fault::Hang];
    assert!(matches!(blob.get(0..1), Err(ReadError::Deadline { .. })));
    assert!(blob.get(0..1).is_ok());
}

#[test]
fn cancelled_read_releases_claim_and_pin() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    *fixture.fake.faults.lock().unwrap() = vec![Fault::Hang];
    let first = fixture.runtime().spawn({
        let blob = blob.clone();
        async move { blob.read(&mut [0], 0).await }
    });
    wait::until("the first read is sent", || {
        fixture.fake.inflight.load(Ordering::SeqCst) == 1
    })
    .unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| sample.check(&blob, 0..10));
        wait::until("the second read joins", || blob.counters().joined.get() == 1).unwrap();
        assert_eq!(blob.view().layout.slot(0).pins(), 2);
        first.abort();
    });
    assert!(fixture.runtime().block_on(first).is_err());
    assert_eq!(blob.view().layout.slot(0).pins(), 0);
    assert_eq!(fixture.requests(), 2);
}

#[test]
fn lazy_table_is_retried() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let asked = Arc::new(std::sync::atomic::AtomicUsize::new(0));
    let count = asked.clone();
    let table = sample.table();
    let id = sample.info.id.clone();
    let lazy = Table::Lazy(Box::new(move || {
        let n = count.fetch_add(1, Ordering::SeqCst);
        let table = table.clone();
        let blob = id.clone();
        Box::pin(async move {
            match n {
                0 => Err(ReadError::TableSource {
                    blob,
                    source: Box::new(SourceError::Config("down".into())),
                }),
                _ => Ok(table),
            }
        })
    }));
    let blob = fixture.try_open(&sample, lazy).unwrap();
    assert_eq!(asked.load(Ordering::SeqCst), 0);
    assert!(blob.fetcher.try_cached().is_none());
    assert!(matches!(blob.get(0..1), Err(ReadError::TableSource { .. })));
    sample.check(&blob, 0..sample.len());
    assert_eq!(asked.load(Ordering::SeqCst), 2);
    assert!(blob.view().open_files().names().is_some());
}

#[test]
fn inconsistent_tables_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let refused = |change: &dyn Fn(&mut Vec<Chunk>)| {
        let mut chunks = sample.chunks.clone();
        change(&mut chunks);
        matches!(
            fixture.try_open(&sample, ChunkTable::new(chunks)),
            Err(CacheError::Table { .. })
        )
    };
    assert!(refused(&|chunks| chunks[1].plain = 4095..4100));
    assert!(refused(&|chunks| chunks[1].plain = 4096..4096 + (1 << 40)));
    assert!(refused(&|chunks| chunks[1].stored = 0..u64::MAX));
    assert!(refused(&|chunks| chunks[7].plain.end = u64::MAX));
    assert!(refused(&|chunks| {
        let mut twin = chunks[0].clone();
        twin.digest = chunks[1].digest;
        chunks.push(twin);
    }));
    assert!(
        !refused(&|chunks| chunks.push(chunks[0].clone())),
        "one chunk listed twice is one chunk"
    );
}

#[test]
fn unchecked_chunks_are_verified_later() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::new(3, &[4096, 4096]);
    let mut other = sample.clone();
    other.chunks[1].digest = Some(Digest([9; 32]));
    let unverified = |dir: &Path, runtime| Store::on_disk(dir.into(), false, runtime, Default::default());
    let fixture = Fixture::over(unverified, dir.path(), exact(), Fake::default());
    let blob = fixture.open(&other);
    other.check(&blob, 0..other.len());
    fixture.end(vec![blob]);
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&other);
    other.check(&blob, 0..4096);
    assert!(matches!(blob.get(4096..4097), Err(ReadError::Corrupt { .. })));
    assert_eq!(blob.counters().checked_chunks.get(), 2);
}

#[test]
fn removal_spares_open_blobs() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..sample.len());
    fixture
        .store
        .context
        .dir
        .save_table(blob.id(), blob.fetcher.source.scope(), b"table")
        .unwrap();
    std::fs::write(
        dir.path().join(format!("{}.blob.data.chunk_map", blob.id())),
        "upstream's",
    )
    .unwrap();
    let [usage] = &nydusd_api::cache_files::usage(dir.path()).unwrap()[..] else {
        panic!("one blob expected")
    };
    assert_eq!((usage.blob.as_str(), usage.files.len()), (sample.info.id.as_str(), 4));
    assert!(usage.bytes > 0);
    assert!(!usage.remove().unwrap() && usage.files.iter().all(|file| file.exists()));
    drop(blob);
    wait::until("the blob is closed", || usage.remove().unwrap()).unwrap();
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    sample.check(&fixture.open(&sample), 0..sample.len());
}
