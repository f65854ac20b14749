//! Random reads, faults and evictions, compared with the expected bytes.

use super::eviction::{Mounts, allocated, quota};
use super::fake::{Fake, Fault};
use super::*;

fn campaign(seed: u64, options: Options, dir: &Path) {
    let mut rng = Rng::new(seed);
    let sizes: Vec<usize> = (0..40).map(|_| 1 + rng.below(30_000) as usize).collect();
    let sample = Sample::new(seed, &sizes);
    let fixture = Fixture::new(dir, options, Fake::default());
    let mut faults: Vec<Fault> = Vec::new();
    for _ in 0..120 {
        faults.push(match rng.below(8) {
            0 => Fault::Fail,
            1 => Fault::Wrong,
            2 => Fault::Short,
            3 | 4 => Fault::Slow,
            _ => Fault::None,
        });
    }
    *fixture.fake.faults.lock().unwrap() = faults;
    // Two images with overlapping chunk tables.
    let blobs = [
        fixture.open(&sample),
        fixture
            .try_open(&sample, ChunkTable::new(sample.chunks[10..].to_vec()))
            .unwrap(),
    ];
    let begin = [0, sample.chunks[10].plain.start];
    std::thread::scope(|scope| {
        for thread in 0..6 {
            let mut rng = Rng::new(seed * 31 + thread);
            let blobs = &blobs;
            let sample = &sample;
            scope.spawn(move || {
                for _ in 0..60 {
                    let which = rng.below(2) as usize;
                    let start = begin[which] + rng.below(sample.len() - begin[which]);
                    let end = (start + rng.below(60_000)).min(sample.len());
                    match blobs[which].get(start..end) {
                        Ok(bytes) => assert!(bytes == sample.plain(start..end), "wrong bytes"),
                        Err(ReadError::Unavailable { .. } | ReadError::Corrupt { .. }) => {}
                        Err(other) => panic!("{other}"),
                    }
                }
            });
        }
    });
    fixture.fake.faults.lock().unwrap().clear();
    sample.check(&blobs[0], 0..sample.len());
    sample.check(&blobs[1], begin[1]..sample.len());
    if seed.is_multiple_of(2) {
        fixture.end(blobs.into());
    } else {
        fixture.kill(blobs.into());
    }
    let fixture = Fixture::new(dir, exact(), Fake::default());
    sample.check(&fixture.open(&sample), 0..sample.len());
    assert_eq!(fixture.requests(), 0, "everything was cached");
}

#[test]
fn random_faults_give_no_wrong_byte() {
    for seed in 0..12 {
        let dir = tempfile::tempdir().unwrap();
        campaign(seed, exact(), dir.path());
    }
}

#[test]
fn random_faults_with_readahead() {
    for seed in 100..112 {
        let dir = tempfile::tempdir().unwrap();
        campaign(
            seed,
            Options {
                readahead: 4,
                amplify: 64 << 10,
                ..exact()
            },
            dir.path(),
        );
    }
}

/// Readers of two images run beside the evictor, prunes, checks, deleted files and changes of the quota, over several
/// processes.
#[test]
fn random_evictions_give_no_wrong_byte() {
    for seed in 200..206 {
        let dir = tempfile::tempdir().unwrap();
        let mut rng = Rng::new(seed);
        let sizes: Vec<usize> = (0..40).map(|_| 1 + rng.below(30_000) as usize).collect();
        let mut sample = Sample::new(seed, &sizes);
        // Without digests a hole is not recognized when it is read.
        sample
            .chunks
            .iter_mut()
            .filter(|_| seed % 2 == 0)
            .for_each(|chunk| chunk.digest = None);
        let mut evicted = 0;
        for _ in 0..3 {
            let fixture = Fixture::new(
                dir.path(),
                Options {
                    readahead: 2,
                    ..exact()
                },
                Fake::default(),
            );
            let mounts = Mounts::default().with(&sample, true);
            fixture.limit(quota(sample.len() / 2), &mounts);
            let later = ChunkTable::new(sample.chunks[10..].to_vec());
            let blobs = [fixture.open(&sample), fixture.try_open(&sample, later).unwrap()];
            let begin = [0, sample.chunks[10].plain.start];
            std::thread::scope(|scope| {
                let reader = |thread: u64| {
                    let mut rng = Rng::new(seed * 31 + thread + evicted);
                    let blobs = &blobs;
                    let sample = &sample;
                    scope.spawn(move || {
                        for _ in 0..60 {
                            let which = rng.below(2) as usize;
                            let start = begin[which] + rng.below(sample.len() - begin[which]);
                            sample.check(&blobs[which], start..(start + rng.below(60_000)).min(sample.len()));
                        }
                    })
                };
                let readers: Vec<_> = (0..4).map(reader).collect();
                while !readers.iter().all(std::thread::ScopedJoinHandle::is_finished) {
                    // Nothing is evicted from a deleted file or under a tiny quota, and the readers may end before
                    // either has passed.
                    let has_evicted = fixture.dir().history().evicted.get() > sample.len() / 4;
                    match rng.below(12) {
                        0 if has_evicted => drop(std::fs::remove_file(dir.path().join(&blobs[0].file_names()[0]))),
                        1 if has_evicted => fixture.limit(quota(rng.below(sample.len())), &mounts),
                        2 => blobs[0].view().seal(),
                        3 => {
                            let results = fixture.dir().verify(|_| true).unwrap();
                            assert!(
                                results
                                    .into_values()
                                    .all(|(_, found)| found.is_ok_and(|it| it.corrupt == 0))
                            );
                        }
                        _ => drop(fixture.dir().prune(|_, _| true, rng.below(sample.len() / 2)).unwrap()),
                    }
                }
            });
            fixture.limit(quota(sample.len() / 2), &mounts);
            wait::until("the quota holds", || allocated(dir.path()) <= sample.len() / 2).unwrap();
            evicted += fixture.dir().history().evicted.get();
            if rng.below(2) == 0 {
                fixture.end(blobs.into());
            } else {
                fixture.kill(blobs.into());
            }
        }
        assert!(evicted > 0);
    }
}
