//! Images and processes that share a cache directory.

use super::fake::Fake;
use super::*;

/// Returns an image with different content in chunk 2.
fn contradicting(sample: &Sample) -> Sample {
    let mut other = sample.clone();
    let bytes: Vec<u8> = (0..5000).map(|at| (at % 251) as u8 | 1).collect();
    let mut stored = sample.stored.to_vec();
    let start = stored.len() as u64;
    stored.extend_from_slice(&bytes);
    other.stored = stored.into();
    let chunk = &mut other.chunks[2];
    chunk.codec = nydus_rafs::Codec::Plain;
    chunk.stored = start..start + 5000;
    chunk.digest = Some(Algorithm::Blake3.digest(&bytes));
    let place = chunk.plain.start as usize;
    other.plain[place..place + 5000].copy_from_slice(&bytes);
    other
}

#[test]
fn images_share_equal_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let first = fixture
        .try_open(&sample, ChunkTable::new(sample.chunks[..5].to_vec()))
        .unwrap();
    let second = fixture
        .try_open(&sample, ChunkTable::new(sample.chunks[3..].to_vec()))
        .unwrap();
    sample.check(&first, 0..sample.chunks[4].plain.end);
    assert!(second.is_ready(sample.chunks[3].plain.start..sample.chunks[4].plain.end));
    assert!(!second.is_ready(sample.chunks[5].plain.clone()));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    // Shared through the chunk map, after the first image is closed.
    drop(first);
    sample.check(&second, sample.chunks[3].plain.start..sample.len());
    let requests = fixture.requests();
    sample.check(&fixture.open(&sample), 0..sample.len());
    assert_eq!(fixture.requests(), requests);
}

#[test]
fn conflicting_images_are_isolated() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let other = contradicting(&sample);
    let one = fixture.open(&sample);
    let two = fixture.open(&other);
    for _ in 0..2 {
        sample.check(&one, 0..sample.len());
        other.check(&two, 0..sample.len());
    }
    assert_ne!(one.file_names(), two.file_names());
}

#[test]
fn conflicting_records_are_replaced() {
    for killed in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let sample = Sample::small();
        let other = contradicting(&sample);
        for image in [&sample, &other, &sample, &other] {
            let fixture = Fixture::new(dir.path(), exact(), Fake::default());
            let blob = fixture.open(image);
            assert!(
                !blob.is_ready(image.chunks[2].plain.clone()),
                "the other image's chunk is not this one's"
            );
            image.check(&blob, 0..image.len());
            if killed {
                fixture.kill(vec![blob]);
            } else {
                fixture.end(vec![blob]);
            }
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 2);
    }
}

#[test]
fn conflicting_records_are_replaced_while_open() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::small();
    let other = contradicting(&sample);
    // Keeps the cache open, without the conflicting chunk.
    let bystander = fixture
        .try_open(&sample, ChunkTable::new(sample.chunks[..1].to_vec()))
        .unwrap();
    for image in [&sample, &other, &sample, &other] {
        let blob = fixture.open(image);
        image.check(&blob, 0..image.len());
    }
    sample.check(&bystander, 0..4096);
}

/// Returns an image without digests, as of a raw tar. All have the same blob id and chunk table.
fn raw(byte: u8) -> Sample {
    let mut sample = Sample::new(1, &[4096]);
    sample.plain.fill(byte);
    sample.stored = sample.plain.clone().into();
    let chunk = &mut sample.chunks[0];
    chunk.codec = nydus_rafs::Codec::Plain;
    chunk.stored = chunk.plain.clone();
    chunk.digest = None;
    sample
}

/// Reads and compares all of an image from `repository`. Returns its reader, and the number of requests.
fn read_from(fixture: &Fixture, repository: &'static str, sample: &Sample) -> (Arc<BlobReader>, usize) {
    let fake = Arc::new(Fake {
        repository,
        ..Fake::default()
    });
    fake.blobs
        .lock()
        .unwrap()
        .insert(sample.info.id.clone(), sample.stored.clone());
    let blob = fixture
        .store
        .blob_from(&sample.info, sample.table().into(), fake.clone())
        .unwrap();
    sample.check(&blob, 0..sample.len());
    let requests = fake.requests.lock().unwrap().len();
    (blob, requests)
}

#[test]
fn repositories_share_only_chunks_with_digests() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let _open = [
        read_from(&fixture, "one", &raw(1)),
        read_from(&fixture, "one", &Sample::small()),
    ];
    assert_eq!(read_from(&fixture, "two", &raw(2)).1, 1);
    assert_eq!(read_from(&fixture, "one", &raw(1)).1, 0);
    assert_eq!(read_from(&fixture, "two", &Sample::small()).1, 0);
}

#[test]
fn record_without_digest_serves_only_its_repository() {
    let dir = tempfile::tempdir().unwrap();
    for (repository, byte, expected) in [("one", 1, 1), ("one", 1, 0), ("two", 2, 1), ("one", 1, 1)] {
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        let (blob, requests) = read_from(&fixture, repository, &raw(byte));
        assert_eq!(requests, expected, "{repository}");
        fixture.end(vec![blob]);
    }
}

#[test]
fn chunk_in_memory_serves_no_other_image() {
    let in_memory = |_, runtime| Ok(Store::in_memory(true, runtime, Default::default()));
    let fixture = Fixture::over(in_memory, Path::new(""), exact(), Fake::default());
    let _bystander = fixture.try_open(&raw(0), ChunkTable::default()).unwrap();
    for (repository, sample) in [("one", raw(1)), ("two", raw(2)), ("two", Sample::new(1, &[4096]))] {
        assert_eq!(read_from(&fixture, repository, &sample).1, 1);
    }
}

#[test]
fn second_process_gets_separate_copy() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let a = Fixture::new(dir.path(), exact(), Fake::default());
    let b = Fixture::new(dir.path(), exact(), Fake::default());
    let one = a.open(&sample);
    let two = b.open(&sample);
    sample.check(&one, 0..sample.len());
    sample.check(&two, 0..sample.len());
    assert!(two.file_names()[0].ends_with(".blob.data.1"), "{:?}", two.file_names());
    assert!(!nydusd_api::cache_files::usage(dir.path()).unwrap()[0].remove().unwrap());
    a.end(vec![one]);
    let c = Fixture::new(dir.path(), exact(), Fake::default());
    let three = c.open(&sample);
    assert!(three.file_names()[0].ends_with(".blob.data"));
    sample.check(&three, 0..sample.len());
    assert_eq!(c.requests(), 0);
    b.end(vec![two]);
    let left: Vec<_> = std::fs::read_dir(dir.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert!(
        !left.iter().any(|name| name.to_string_lossy().ends_with(".1")),
        "{left:?}"
    );
}

#[test]
fn successor_takes_back_its_separate_copy() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let start = || Fixture::new(dir.path(), exact(), Fake::default());
    let a = start();
    let b = start();
    let one = a.open(&sample);
    let two = b.open(&sample);
    sample.check(&two, 0..sample.len());
    a.kill(vec![one]);
    // A real kill would not delete the copy.
    let copy = dir.path().join(&two.file_names()[0]);
    std::fs::hard_link(&copy, dir.path().join("data")).unwrap();
    let map = copy.to_string_lossy().replace(".blob.data", ".chunk_map");
    std::fs::hard_link(&map, dir.path().join("map")).unwrap();
    b.kill(vec![two]);
    std::fs::rename(dir.path().join("data"), copy).unwrap();
    std::fs::rename(dir.path().join("map"), map).unwrap();
    let successor = start();
    sample.check(&successor.open(&sample), 0..sample.len());
    assert_eq!(successor.requests(), 0);
}

#[test]
fn lock_of_dying_process_is_awaited() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let a = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = a.open(&sample);
    sample.check(&blob, 0..sample.len());
    let dying = std::thread::spawn(move || {
        // Time is the subject: the lock outlasts the first try to take it.
        std::thread::sleep(Duration::from_millis(50));
        a.kill(vec![blob]);
    });
    let b = Fixture::new(dir.path(), exact(), Fake::default());
    // A busy machine may take longer than the default.
    *b.store.context.dir.lock_wait.lock().unwrap() *= 120;
    sample.check(&b.open(&sample), 0..sample.len());
    assert_eq!(b.requests(), 0);
    dying.join().unwrap();
}

#[test]
fn foreign_file_is_verified_not_truncated() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let path = dir.path().join(format!("{}.blob.data", sample.info.id));
    std::fs::write(&path, vec![0xaa; sample.plain.len() + 5000]).unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..sample.len());
    assert_eq!(std::fs::metadata(&path).unwrap().len(), sample.len() + 5000);
}
