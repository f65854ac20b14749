//! What a miss takes with it on a wide link.

use super::*;
use crate::fetch::MIN_WORTH;
use crate::prefetch::neighbours::Neighbours;
use crate::prefetch::startup;

const MIB: usize = 1 << 20;
const WORTH: u64 = 8 << 20;
/// The size of a small file.
const MODULE: usize = MIB / 8 - 1;

/// Opens a blob whose chunks are not compressed, and are never read.
fn layout(fixture: &Fixture, sizes: &[usize]) -> Arc<BlobReader> {
    let mut sample = Sample::new(1, &vec![1; sizes.len()]);
    let mut plain = 0;
    let mut stored = 0;
    for (chunk, size) in sample.chunks.iter_mut().zip(sizes) {
        (chunk.plain, chunk.stored) = (plain..plain + *size as u64, stored..stored + *size as u64);
        (plain, stored) = (chunk.plain.end.next_multiple_of(4096), chunk.stored.end);
    }
    (sample.info.plain_size, sample.info.stored_size) = (plain, stored);
    fixture.open(&sample)
}

/// Returns the first and the last chunk that each miss takes.
fn taken(sizes: &[usize], worth: u64, misses: &[usize]) -> Vec<Option<(usize, usize)>> {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = layout(&fixture, sizes);
    let neighbours = Neighbours::default();
    let ends = |chunks: Vec<usize>| (chunks[0], chunks[chunks.len() - 1]);
    misses
        .iter()
        .map(|at| neighbours.choose(blob.view(), *at, worth).map(ends))
        .collect()
}

fn library(chunks: usize) -> Vec<usize> {
    [vec![MIB; chunks - 1], vec![5]].concat()
}

#[test]
fn radius_doubles_within_one_file() {
    let sizes = [library(10), library(200), library(10)].concat();
    assert_eq!(
        taken(&sizes, WORTH, &[100, 105, 95, 125, 158, 195, 12]),
        [
            (96, 104),
            (97, 113),
            (79, 111),
            (93, 157),
            (126, 190),
            (163, 209),
            (10, 16)
        ]
        .map(Some)
    );
}

#[test]
fn module_takes_small_files_across_a_library() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = layout(&fixture, &[vec![MODULE; 10], library(20), vec![MODULE; 100]].concat());
    let chunks = Neighbours::default().choose(blob.view(), 8, WORTH).unwrap();
    assert_eq!(chunks, Vec::from_iter((0..8).chain([9]).chain(30..62)));
}

#[test]
fn slow_link_and_headers_take_nothing() {
    let sizes = [library(100), library(100)].concat();
    assert_eq!(taken(&sizes, MIN_WORTH, &[50, 51]), [None; 2]);
    assert_eq!(taken(&sizes, WORTH, &[0, 100]), [None; 2]);
}

#[test]
fn random_reads_take_nothing_until_two_are_close() {
    let misses = Vec::from_iter((1..=20).map(|jump| 100 * jump).chain([1503, 50]));
    let taken = taken(&library(2100), WORTH, &misses);
    assert!(
        taken[..8].iter().all(Option::is_some) && taken[8..20].iter().all(Option::is_none),
        "{taken:?}"
    );
    assert_eq!(taken[20..], [Some((1499, 1507)), Some((46, 54))]);
}

#[test]
fn backward_reader_finds_its_chunks_only_on_a_wide_link_with_prefetch() {
    let sample = Sample::new(3, &[MIB / 16; 12]);
    for (is_wide, may_guess) in [(false, true), (true, false), (true, true)] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::new(
            dir.path(),
            Options {
                amplify: 1 << 20,
                ..exact()
            },
            Fake::default(),
        );
        let blob = fixture.open(&sample);
        if is_wide {
            blob.fetcher.queue.assume_product(WORTH);
        }
        if may_guess {
            fixture.store.prefetcher.forecast.allow_guesses();
        }
        sample.check(&blob, sample.chunks[10].plain.clone());
        let first = if is_wide && may_guess {
            0
        } else {
            sample.chunks[10].plain.start
        };
        fixture.settle();
        assert!(blob.is_ready(first..sample.len()));
        assert_eq!(blob.is_ready(sample.chunks[9].plain.clone()), is_wide && may_guess);
    }
}

#[test]
fn scattered_profile_does_not_cost_a_request_for_each_chunk() {
    let sample = Sample::new(4, &[100, 100_000].repeat(100));
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&sample);
    let wanted = Vec::from_iter((0..100).map(|step| (blob.fetcher.clone(), 2 * (step * 37 % 100))));
    assert_eq!(startup::plan(&wanted, u64::MAX).len(), 100);
    blob.fetcher.queue.assume_product(4 * WORTH);
    fixture.runtime().block_on(startup::stream(
        &wanted,
        &fixture.store.prefetcher.forecast,
        Cause::Profile,
        0,
    ));
    assert!(
        wanted
            .iter()
            .all(|(_, at)| blob.is_ready(sample.chunks[*at].plain.clone()))
    );
    assert!(fixture.requests() < 20, "{}", fixture.requests());
}

#[test]
fn neighbours_stop_unless_they_are_read() {
    const CHUNK: usize = MIB / 16;
    const CHUNKS: usize = 1600;
    let worth = MIN_WORTH + CHUNK as u64;
    let sample = Sample::packed_by(&[Compressor::None], 5, &[CHUNK; CHUNKS]);
    // Returns the misses and the cached chunks of a reader that reads at these distances from the end.
    let walk = |distances: Vec<usize>| {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            amplify: CHUNK as u64,
            ..exact()
        };
        let fixture = Fixture::new(dir.path(), options, Fake::default());
        let blob = fixture.open(&sample);
        blob.fetcher.queue.assume_product(worth);
        fixture.store.prefetcher.forecast.allow_guesses();
        let is_ready = |chunk: &&Chunk| blob.is_ready(chunk.plain.clone());
        let mut misses = 0;
        for distance in distances {
            let chunk = &sample.chunks[CHUNKS - 1 - distance];
            let is_miss = !is_ready(&chunk);
            sample.check(&blob, chunk.plain.clone());
            if is_miss {
                misses += 1;
                fixture.settle();
            }
        }
        (misses, sample.chunks.iter().filter(is_ready).count())
    };

    // Each read is just beyond the last area, so the areas grow until they have the whole file.
    let (_, cached) = walk(vec![0, 48, 128, 272, 544, 816, 1088, 1360]);
    assert!(cached < 1100, "{cached} chunks were fetched for eight reads");
    let (misses, _) = walk(Vec::from_iter(0..CHUNKS));
    assert!(misses < 20, "a reader of all chunks missed {misses}");
}
