//! Random reads and faults, compared with the expected bytes.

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
    let blobs =
        [fixture.open(&sample), fixture.try_open(&sample, ChunkTable::new(sample.chunks[10..].to_vec())).unwrap()];
    let begin = [0, sample.chunks[10].plain.start];
    std::thread::scope(|scope| {
        for thread in 0..6 {
            let (mut rng, blobs, sample) = (Rng::new(seed * 31 + thread), &blobs, &sample);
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
        campaign(seed, Options { readahead: 4, amplify: 64 << 10, ..exact() }, dir.path());
    }
}
