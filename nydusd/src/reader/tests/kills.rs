//! The cache after a restart.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::SystemTime;

use super::fake::Fake;
use super::*;

fn files(dir: &Path, sample: &Sample) -> (std::path::PathBuf, std::path::PathBuf) {
    let data = dir.join(format!("{}.blob.data", sample.info.id));
    let map = dir.join(format!("{}.chunk_map", sample.info.id));
    (data, map)
}

fn filled(dir: &Path, sample: &Sample) -> (Fixture, Arc<BlobReader>) {
    let fixture = Fixture::new(dir, exact(), Fake::default());
    let blob = fixture.open(sample);
    sample.check(&blob, 0..sample.len());
    (fixture, blob)
}

/// Reads everything in a new process; returns the numbers of requests, checked chunks and stale chunks.
fn reopened(dir: &Path, sample: &Sample) -> (usize, u64, u64) {
    let (fixture, blob) = filled(dir, sample);
    let counters = blob.counters();
    let result = (
        fixture.requests(),
        counters.checked_chunks.get(),
        counters.stale_chunks.get(),
    );
    fixture.kill(vec![blob]);
    result
}

#[test]
fn clean_exit_seals_cache() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let (fixture, blob) = filled(dir.path(), &sample);
    fixture.end(vec![blob]);
    assert_eq!(reopened(dir.path(), &sample), (0, 0, 0));
    // That process was killed, but had written nothing.
    assert_eq!(reopened(dir.path(), &sample), (0, 0, 0));
}

#[test]
fn unmount_seals_cache() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let (fixture, blob) = filled(dir.path(), &sample);
    drop(blob);
    // The seal runs in the background, and the runtime's shutdown waits for it.
    fixture.kill(Vec::new());
    assert_eq!(reopened(dir.path(), &sample), (0, 0, 0));
}

#[test]
fn kill_costs_one_verification() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let (fixture, blob) = filled(dir.path(), &sample);
    fixture.kill(vec![blob]);
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&sample);
    assert!(!blob.is_ready(0..1), "unverified is not ready");
    sample.check(&blob, 0..sample.len());
    sample.check(&blob, 0..sample.len());
    assert_eq!((fixture.requests(), blob.counters().checked_chunks.get()), (0, 8));
    fixture.end(vec![blob]);
    assert_eq!(
        reopened(dir.path(), &sample),
        (0, 0, 0),
        "checked chunks are sealed by the next clean exit"
    );
}

#[test]
fn seal_excludes_unverified_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::small();
    let (fixture, blob) = filled(dir.path(), &sample);
    fixture.kill(vec![blob]);
    let (data, _) = files(dir.path(), &sample);
    File::options()
        .write(true)
        .open(&data)
        .unwrap()
        .write_all_at(b"!", sample.chunks[6].plain.start)
        .unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&sample);
    sample.check(&blob, 0..10);
    fixture.end(vec![blob]);
    assert_eq!(reopened(dir.path(), &sample), (1, 7, 1));
}

#[test]
fn modification_breaks_seal() {
    type Damage = fn(&File, &Sample);
    let damages: [(&str, Damage, usize); 5] = [
        (
            "a flipped bit",
            |file, sample| file.write_all_at(b"?", sample.chunks[4].plain.start + 7).unwrap(),
            1,
        ),
        (
            "a hole",
            |file, _| {
                let hole =
                    nix::fcntl::FallocateFlags::FALLOC_FL_PUNCH_HOLE | nix::fcntl::FallocateFlags::FALLOC_FL_KEEP_SIZE;
                nix::fcntl::fallocate(file, hole, 0, 4096).unwrap();
            },
            1,
        ),
        (
            "cut and grown",
            |file, sample| {
                file.set_len(0).unwrap();
                file.set_len(sample.len()).unwrap();
            },
            8,
        ),
        (
            "shorter",
            |file, sample| file.set_len(sample.chunks[7].plain.start).unwrap(),
            1,
        ),
        ("longer", |file, sample| file.set_len(sample.len() + 4096).unwrap(), 0),
    ];
    for (what, damage, fetched) in damages {
        let dir = tempfile::tempdir().unwrap();
        let sample = Sample::small();
        let (fixture, blob) = filled(dir.path(), &sample);
        fixture.end(vec![blob]);
        let (data, _) = files(dir.path(), &sample);
        damage(&File::options().write(true).open(&data).unwrap(), &sample);
        assert_eq!(reopened(dir.path(), &sample), (fetched, 8, fetched as u64), "{what}");
    }
}

#[test]
fn chunk_map_is_compacted() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::new(2, &[10; 400]);
    let (_, map) = files(dir.path(), &sample);
    let mut largest = 0;
    for round in 0..8 {
        assert_eq!(reopened(dir.path(), &sample).0, if round == 0 { 400 } else { 0 });
        largest = largest.max(std::fs::metadata(&map).unwrap().len());
    }
    assert!(largest > 3 * 400 * 64 && largest < 5 * 400 * 64, "{largest}");
}

#[test]
fn files_of_other_blob_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let one = Sample::small();
    let two = Sample::new(8, &[4096, 100, 5000, 1, 70_000, 4096]);
    for sample in [&one, &two] {
        let (fixture, blob) = filled(dir.path(), sample);
        fixture.end(vec![blob]);
    }
    let (data, map) = files(dir.path(), &one);
    let (other_data, other_map) = files(dir.path(), &two);
    std::fs::rename(&other_map, &map).unwrap();
    assert_eq!(
        reopened(dir.path(), &one),
        (8, 0, 0),
        "records of another blob are invalid"
    );
    std::fs::rename(&other_data, &data).unwrap();
    assert_eq!(reopened(dir.path(), &one), (8, 8, 8));
}

#[test]
fn damaged_map_costs_only_fetches() {
    let dir = tempfile::tempdir().unwrap();
    let sample = Sample::new(5, &[4096, 100, 9000]);
    let (fixture, blob) = filled(dir.path(), &sample);
    fixture.end(vec![blob]);
    let (data, map) = files(dir.path(), &sample);
    let bytes = std::fs::read(&map).unwrap();
    let time = std::fs::metadata(&data).unwrap().modified().unwrap();
    for at in (0..bytes.len()).step_by(5) {
        for cut in [false, true] {
            let mut bad = bytes.clone();
            if cut {
                bad.truncate(at);
            } else {
                bad[at] ^= 0x10;
            }
            std::fs::write(&map, bad).unwrap();
            File::options()
                .write(true)
                .open(&data)
                .unwrap()
                .set_modified(time)
                .unwrap();
            let (fetched, ..) = reopened(dir.path(), &sample);
            assert!(fetched <= 3);
        }
    }
}

#[derive(Clone)]
struct DiskState {
    data: Vec<u8>,
    time: SystemTime,
    map: Vec<u8>,
}

/// A power cut leaves a mixture of old and new writes. This also tries mixtures that it cannot leave.
#[test]
fn mixed_file_versions_read_correctly() {
    let mut sealed_rounds = 0;
    for seed in 0..25 {
        let mut rng = Rng::new(seed);
        let dir = tempfile::tempdir().unwrap();
        let sample = Sample::new(seed, &[3000, 4096, 10, 20_000, 8192, 77]);
        let (data, map) = files(dir.path(), &sample);
        let mut states: Vec<DiskState> = Vec::new();
        for _ in 0..6 {
            let fixture = Fixture::new(dir.path(), exact(), Fake::default());
            let blob = fixture.open(&sample);
            for _ in 0..rng.below(4) {
                let at = rng.below(sample.len());
                sample.check(&blob, at..(at + rng.below(9000)).min(sample.len()));
                states.push(DiskState {
                    data: std::fs::read(&data).unwrap(),
                    time: std::fs::metadata(&data).unwrap().modified().unwrap(),
                    map: std::fs::read(&map).unwrap(),
                });
                if rng.below(3) == 0 {
                    fixture.store.close();
                }
            }
            sample.check(&blob, 0..sample.len());
            if blob.counters().checked_chunks.get() == 0 && fixture.requests() == 0 {
                sealed_rounds += 1;
            }
            if rng.below(2) == 0 {
                fixture.end(vec![blob]);
            } else {
                fixture.kill(vec![blob]);
            }
            if !states.is_empty() && rng.below(3) > 0 {
                let one = rng.below(states.len() as u64) as usize;
                let two = rng.below(states.len() as u64) as usize;
                std::fs::write(&map, &states[two].map).unwrap();
                let file = File::options().write(true).open(&data).unwrap();
                file.set_len(0).unwrap();
                file.write_all_at(&states[one].data, 0).unwrap();
                file.set_modified(states[one].time).unwrap();
            }
        }
    }
    assert!(sealed_rounds > 0, "the test must also see sealed files");
}
