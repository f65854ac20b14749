//! Startup prefetch, related files and their share of the link.

use futures::FutureExt;
use nydus_rafs::blob::table::Point;
use nydus_rafs::{Codec, Container};
use nydus_registry::Urgency;
use tokio::sync::Semaphore;

use super::fake::{Fake, Fault};
use super::prefetching::{large, of};
use super::*;
use crate::fetch::ChunkRef;
use crate::prefetch::forecast::MissKind;
use crate::prefetch::image::BlobRange;
use crate::prefetch::readahead::rest_of_file;
use crate::prefetch::related::fetcher::{BUDGET, RelatedFetcher, Relation, peek};
use crate::prefetch::startup;

fn chunks(blob: &BlobReader, at: impl IntoIterator<Item = usize>) -> Vec<ChunkRef> {
    at.into_iter().map(|at| (blob.fetcher.clone(), at)).collect()
}

fn gated() -> Fake {
    Fake {
        gate: Some(Semaphore::new(0)),
        ..Fake::default()
    }
}

/// Polls a future until it can make no more progress.
fn advance(fixture: &Fixture, future: &mut (impl Future + Unpin)) {
    let _runtime = fixture.runtime().enter();
    assert!((0..100).all(|_| (&mut *future).now_or_never().is_none()));
}

#[test]
fn profile_leaves_the_rest_of_a_segment_to_the_mirror() {
    let mut sample = Sample::packed_by(&[Compressor::None], 7, &[4096; 4]);
    let mut stored = Vec::new();
    let mut deflate = flate2::read::DeflateEncoder::new(&sample.plain[..], flate2::Compression::fast());
    std::io::copy(&mut deflate, &mut stored).unwrap();
    sample.info.stored_size = stored.len() as u64;
    sample.stored = stored.into();
    let container = Arc::new(Container::Point(Point {
        stored: 0..sample.info.stored_size,
        plain_at: 0,
        plain_size: 4 * 4096,
        dictionary: Vec::new(),
        byte: 0,
        bits: 0,
    }));
    for (chunk, offset) in sample.chunks.iter_mut().zip((0..).step_by(4096)) {
        chunk.stored = 0..sample.info.stored_size;
        chunk.codec = Codec::Zran { context: 0, offset };
        chunk.container = Some(container.clone());
    }
    for (cause, whole_pieces, stored) in [
        (Cause::Profile, true, &[0, 2][..]),
        (Cause::Profile, false, &[0, 1, 2, 3]),
        (Cause::Table, true, &[0, 1, 2, 3]),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let fake = Fake {
            whole_pieces,
            ..Fake::default()
        };
        let fixture = Fixture::new(dir.path(), exact(), fake);
        let blob = fixture.open(&sample);
        let wanted = chunks(&blob, [2, 0]);
        let stream = startup::stream(&wanted, &fixture.store.prefetcher.forecast, cause, 0);
        fixture.runtime().block_on(stream);
        let ready = |at: &usize| blob.is_ready(sample.chunks[*at].plain.clone());
        assert_eq!(Vec::from_iter((0..4).filter(ready)), stored);
        assert_eq!(of(&fixture, Urgency::Prefetch).len(), 1);
        sample.check(&blob, 0..sample.len());
    }
}

#[test]
fn startup_is_ordered_and_counted() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = large();
    let blob = fixture.open(&sample);
    fixture.runtime().block_on(startup::stream(
        &chunks(&blob, [20, 3, 25, 2, 4]),
        &fixture.store.prefetcher.forecast,
        Cause::Profile,
        0,
    ));
    let span = |at: Range<usize>| sample.chunks[at.start].stored.start..sample.chunks[at.end - 1].stored.end;
    assert_eq!(
        of(&fixture, Urgency::Prefetch),
        [span(20..21), span(2..5), span(25..26)]
    );
    let ready = |at: &usize| blob.is_ready(sample.chunks[*at].plain.clone());
    assert_eq!((0..30).filter(ready).collect::<Vec<_>>(), [2, 3, 4, 20, 25]);

    for at in [20, 25, 20, 9] {
        assert!(
            fixture
                .store
                .prefetcher
                .forecast
                .first_unexpected_miss()
                .now_or_never()
                .is_none()
        );
        sample.check(&blob, sample.chunks[at].plain.clone());
    }
    assert!(
        fixture
            .store
            .prefetcher
            .forecast
            .first_unexpected_miss()
            .now_or_never()
            .is_some()
    );
    let bytes = |at: &[usize]| at.iter().map(|at| blob.view().span_len([*at])).sum::<u64>();
    let sums = crate::prefetch::History::metrics_of([&blob.fetcher]);
    assert_eq!([sums.hit_chunks, sums.unused_chunks, sums.missed_chunks], [2, 3, 1]);
    assert_eq!(
        [sums.hit_bytes, sums.unused_bytes, sums.missed_bytes],
        [bytes(&[20, 25]), bytes(&[2, 3, 4]), bytes(&[9])]
    );
}

#[test]
fn waiting_reader_throttles_prefetch() {
    let dir = tempfile::tempdir().unwrap();
    let options = Options {
        amplify: 1 << 20,
        ..exact()
    };
    let fixture = Fixture::new(dir.path(), options, gated());
    let sample = large();
    let blob = fixture.open(&sample);
    let mut buf = [0; 10];
    let mut reader = Box::pin(blob.read(&mut buf, 0));
    advance(&fixture, &mut reader);
    let mut all = Box::pin(blob.prefetch(0..30));
    advance(&fixture, &mut all);
    let asked = || {
        of(&fixture, Urgency::Prefetch)
            .iter()
            .map(|range| range.end - range.start)
            .sum::<u64>()
    };
    assert!((1..=1 << 20).contains(&asked()), "{}", asked());
    fixture.fake.gate.as_ref().unwrap().add_permits(100);
    fixture.runtime().block_on(all).unwrap();
    assert!(asked() > 1 << 20);
}

#[test]
fn startup_follows_overtaking_reader() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), gated());
    let sample = Sample::new(5, &[1 << 20; 13]);
    let blob = fixture.open(&sample);
    let forecast = &fixture.store.prefetcher.forecast;
    let wanted = chunks(&blob, 0..12);
    let mut stream = Box::pin(startup::stream(&wanted, forecast, Cause::Profile, 0));
    advance(&fixture, &mut stream);
    assert!(
        forecast.record_miss(&sample.chunks[10..11]) == MissKind::Expected && !forecast.has_many_unexpected_misses()
    );
    assert!(
        (0..32).all(|_| forecast.record_miss(&sample.chunks[12..]) == MissKind::Unexpected)
            && forecast.has_many_unexpected_misses()
    );
    fixture.fake.gate.as_ref().unwrap().add_permits(100);
    fixture.runtime().block_on(stream);
    let asked = of(&fixture, Urgency::Prefetch);
    let place = |at: usize| {
        asked
            .iter()
            .position(|range| range.contains(&sample.chunks[at].stored.start))
            .unwrap()
    };
    assert!(place(0) < place(10) && place(11) < place(8), "{asked:?}");
}

#[test]
fn whole_pieces_limit_concurrency() {
    let sample = Sample::new(5, &[[100, 900_000, 900_000, 900_000, 900_000]; 6].concat());
    for (whole_pieces, at_once) in [(true, 4), (false, 6)] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::new(
            dir.path(),
            exact(),
            Fake {
                whole_pieces,
                ..gated()
            },
        );
        let wanted = chunks(&fixture.open(&sample), (0..30).step_by(5));
        advance(
            &fixture,
            &mut Box::pin(startup::stream(
                &wanted,
                &fixture.store.prefetcher.forecast,
                Cause::Profile,
                0,
            )),
        );
        assert_eq!(fixture.requests(), at_once);
    }
}

#[test]
fn chunks_are_served_as_they_arrive() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(
        dir.path(),
        Options {
            amplify: 1 << 20,
            ..exact()
        },
        Fake::default(),
    );
    let sample = large();
    let blob = fixture.open(&sample);
    *fixture.fake.faults.lock().unwrap() = vec![Fault::Stall];
    let ahead = blob.clone();
    fixture.runtime().spawn(async move { ahead.prefetch(0..5).await });
    wait::until("the first chunks are cached", || {
        blob.is_ready(0..sample.chunks[3].plain.end)
    })
    .unwrap();
    sample.check(&blob, sample.chunks[3].plain.clone());
    assert!(!blob.is_ready(sample.chunks[4].plain.clone()));
    assert_eq!(fixture.requests(), 1);
}

#[test]
fn failed_attempt_is_never_served() {
    for has_digests in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::new(
            dir.path(),
            Options {
                amplify: 4 << 20,
                ..exact()
            },
            Fake::default(),
        );
        let mut sample = large();
        sample
            .chunks
            .iter_mut()
            .for_each(|chunk| chunk.digest = chunk.digest.filter(|_| has_digests));
        let blob = fixture.open(&sample);
        *fixture.fake.faults.lock().unwrap() = vec![Fault::WrongAttempt];
        sample.check(&blob, 0..sample.len());
        assert_eq!((fixture.requests(), blob.counters().corrupt_chunks.get()), (1, 0));
    }
}

#[test]
fn startup_cap_counts_gaps() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = Sample::new(3, &[[10, 16_000]; 200].concat());
    let blob = fixture.open(&sample);
    let bytes = |cap| {
        startup::plan(&chunks(&blob, (0..400).step_by(2)), cap)
            .iter()
            .map(|request| request.stored)
            .sum::<u64>()
    };
    assert!(bytes(u64::MAX) > 1 << 20);
    assert!((1..=1 << 20).contains(&bytes(1 << 20)));
}

#[test]
fn related_files_respect_budget() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = large();
    let blob = fixture.open(&sample);
    let budget = BUDGET * crate::fetch::MIN_WORTH;
    let fetcher = RelatedFetcher::new(fixture.store.prefetcher.forecast.clone(), budget - (1 << 20));
    let range = |plain| BlobRange {
        blob: blob.fetcher.clone(),
        plain,
    };
    fixture
        .runtime()
        .block_on(fetcher.fetch(&[range(0..sample.len())], Relation::Code))
        .unwrap();
    let asked: u64 = of(&fixture, Urgency::Prefetch)
        .iter()
        .map(|range| range.end - range.start)
        .sum();
    assert!((1..=1 << 20).contains(&asked) && fetcher.spent() >= budget, "{asked}");
    assert_eq!(
        fixture.runtime().block_on(peek(&range(5..50))).unwrap(),
        sample.plain(5..50)
    );
    assert_eq!(
        fixture
            .runtime()
            .block_on(peek(&range(sample.chunks[29].plain.clone()))),
        None
    );
    assert_eq!(crate::prefetch::History::metrics_of([&blob.fetcher]).hit_chunks, 0);
}

#[test]
fn short_chunk_ends_file() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let blob = fixture.open(&Sample::new(3, &[8192, 8192, 100, 8192, 512]));
    let rest = |at, max| rest_of_file(blob.view(), at, max);
    assert_eq!(
        [0, 2, 4].map(|at| rest(at, u64::MAX)),
        [blob.view().span_len([1]) + blob.view().span_len([2]), 0, 0]
    );
    assert_eq!(rest(0, 1), blob.view().span_len([1]));
}

#[test]
fn large_file_is_fetched_once_and_no_further() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), Options::default(), Fake::default());
    let mut sizes = [1 << 20; 70];
    sizes[60] = 1000;
    let sample = Sample::new(3, &sizes);
    let blob = fixture.open(&sample);
    sample.chunks[..60]
        .iter()
        .for_each(|chunk| sample.check(&blob, chunk.plain.clone()));
    fixture.settle();
    assert!(blob.is_ready(sample.chunks[60].plain.clone()));
    let requests = fixture.fake.requests.lock().unwrap();
    let fetched: u64 = requests
        .iter()
        .map(|request| request.stored.end - request.stored.start)
        .sum();
    assert_eq!(fetched, sample.chunks[60].stored.end);
}
