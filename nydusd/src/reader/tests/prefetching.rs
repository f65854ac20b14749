//! Read-ahead, bulk prefetch and the recorder.

use futures::FutureExt;
use nydus_registry::{Avoid, Priority, Urgency};
use nydusd_api::config::Prefetch;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;

use super::fake::{Fake, Fault};
use super::*;
use crate::prefetch::image::BlobRange;
use crate::prefetch::{bulk, profile};

pub(super) fn large() -> Sample {
    Sample::new(11, &[100_000; 30])
}

pub(super) fn of(fixture: &Fixture, urgency: Urgency) -> Vec<Range<u64>> {
    let requests = fixture.fake.requests.lock().unwrap();
    requests
        .iter()
        .filter(|request| request.urgency == urgency)
        .map(|request| request.stored.clone())
        .collect()
}

#[test]
fn only_sequential_reads_trigger_readahead() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(
        dir.path(),
        Options {
            readahead: 8,
            ..exact()
        },
        Fake::default(),
    );
    let sample = large();
    let blob = fixture.open(&sample);
    for at in [3, 20, 11] {
        sample.check(&blob, sample.chunks[at].plain.clone());
    }
    fixture.settle();
    assert_eq!(of(&fixture, Urgency::Prefetch), []);
    sample.check(&blob, sample.chunks[4].plain.clone());
    let window = sample.chunks[5].plain.start..sample.chunks[12].plain.end;
    fixture.settle();
    assert!(blob.is_ready(window));
    // Reading the marked chunk triggers the next window.
    sample.check(&blob, sample.chunks[5].plain.clone());
    fixture.settle();
    assert!(blob.is_ready(sample.chunks[13].plain.start..sample.chunks[20].plain.end));
    assert_eq!(of(&fixture, Urgency::Demand).len(), 4);
}

#[test]
fn short_sequence_limits_readahead() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(
        dir.path(),
        Options {
            readahead: 8,
            ..exact()
        },
        Fake::default(),
    );
    let sample = Sample::new(5, &[1 << 20; 10]);
    let blob = fixture.open(&sample);
    (0..2).for_each(|at| sample.check(&blob, sample.chunks[at].plain.clone()));
    fixture.settle();
    assert!(sample.chunks[9].stored.end - sample.chunks[2].stored.start > 2 << 20);
    assert!((1..=2 << 20).contains(&blob.counters().prefetch_bytes.get()));
}

#[test]
fn demand_precedes_neighbours() {
    let dir = tempfile::tempdir().unwrap();
    let fake = Fake {
        gate: Some(Semaphore::new(1)),
        ..Fake::default()
    };
    let fixture = Fixture::new(
        dir.path(),
        Options {
            amplify: 300_000,
            ..exact()
        },
        fake,
    );
    let sample = large();
    let blob = fixture.open(&sample);
    // The gate admits one request, which is enough for the read.
    sample.check(
        &blob,
        sample.chunks[2].plain.start + 5..sample.chunks[2].plain.start + 10,
    );
    wait::until("neighbours are requested", || fixture.requests() > 1).unwrap();
    assert!(!blob.is_ready(sample.chunks[3].plain.clone()));
    fixture.fake.gate.as_ref().unwrap().add_permits(100);
    fixture.settle();
    assert!(blob.is_ready(sample.chunks[3].plain.clone()));
    assert_eq!(of(&fixture, Urgency::Demand), [sample.chunks[2].stored.clone()]);
    let ahead: u64 = of(&fixture, Urgency::Prefetch)
        .iter()
        .map(|range| range.end - range.start)
        .sum();
    assert!(ahead <= 300_000);
}

#[test]
fn reader_takes_over_hung_prefetch() {
    for hang in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let fixture = Fixture::new(dir.path(), exact(), Fake::default());
        let sample = large();
        let blob = fixture.open(&sample);
        *fixture.fake.faults.lock().unwrap() = vec![if hang { Fault::Hang } else { Fault::Slow }];
        let ahead = fixture.runtime().spawn({
            let blob = blob.clone();
            async move { blob.prefetch(0..1).await }
        });
        wait::until("the prefetch is sent", || fixture.requests() == 1).unwrap();
        sample.check(&blob, 0..100);
        assert_eq!(fixture.requests(), if hang { 2 } else { 1 });
        fixture.runtime().block_on(ahead).unwrap().unwrap();
    }
}

#[test]
fn joining_raises_prefetch_priority() {
    let dir = tempfile::tempdir().unwrap();
    let fake = Fake {
        gate: Some(Semaphore::new(0)),
        ..Fake::default()
    };
    let fixture = Fixture::new(dir.path(), exact(), fake);
    let sample = large();
    let blob = fixture.open(&sample);
    let _runtime = fixture.runtime().enter();
    let mut prefetches = [0, 5].map(|at| Box::pin(blob.prefetch(at..at + 1)));
    prefetches
        .iter_mut()
        .for_each(|prefetch| assert!(prefetch.now_or_never().is_none()));
    let are_high = || {
        fixture
            .fake
            .priorities
            .lock()
            .unwrap()
            .iter()
            .map(Priority::is_high)
            .collect::<Vec<_>>()
    };
    assert_eq!(are_high(), [false, false]);
    assert!(blob.read(&mut [0; 10], 0).now_or_never().is_none());
    assert_eq!(are_high(), [true, false]);
}

#[test]
fn bulk_is_ordered_and_bounded() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = large();
    let blob = fixture.open(&sample);
    let hint = |chunks: Range<usize>| BlobRange {
        blob: blob.fetcher.clone(),
        plain: sample.chunks[chunks.start].plain.start..sample.chunks[chunks.end - 1].plain.end,
    };
    let options = Prefetch {
        threads: 1,
        batch_size: 1,
        bandwidth_limit: 1 << 30,
        ..Prefetch::OFF
    };
    let hints = vec![hint(20..30), hint(0..5), hint(18..22)];
    fixture
        .runtime()
        .block_on(bulk::run(hints, options, CancellationToken::new()));
    let asked = of(&fixture, Urgency::Prefetch);
    assert!(asked.iter().all(|range| range.end - range.start <= 128 << 10));
    let all: Vec<u64> = asked.iter().map(|range| range.start).collect();
    let place = |chunk: usize| all.iter().position(|&start| start == sample.chunks[chunk].stored.start);
    assert!(place(20) < place(0) && place(0) < place(18));
    assert!(blob.is_ready(sample.chunks[18].plain.start..sample.len()));
    assert!(!blob.is_ready(sample.chunks[10].plain.clone()));
    assert_eq!(blob.counters().prefetch_chunks.get(), 17);
    assert_eq!(
        (blob.counters().reads.get(), blob.counters().demand_requests.get()),
        (0, 0)
    );
    assert!(blob.counters().prefetch_ended.get() >= blob.counters().prefetch_began.get());
}

#[test]
fn recorder_keeps_first_read_order() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = large();
    let blob = fixture.open(&sample);
    sample.check(&blob, sample.chunks[9].plain.clone());
    let reads = fixture.store.prefetcher.recorder.clone();
    reads.begin();
    // From the source, from the cache, and twice.
    for at in [7, 9, 3, 7] {
        sample.check(&blob, sample.chunks[at].plain.clone());
    }
    let names = |at: [usize; 3]| at.map(|at| profile::key(&sample.chunks[at]).unwrap()).to_vec();
    assert_eq!(reads.chunks_read(), names([7, 9, 3]));
}

#[test]
fn bulk_stops_on_cancel_or_failures() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = Fixture::new(dir.path(), exact(), Fake::default());
    let sample = large();
    let blob = fixture.open(&sample);
    let hints = vec![BlobRange {
        blob: blob.fetcher.clone(),
        plain: 0..sample.len(),
    }];
    let options = Prefetch {
        threads: 2,
        batch_size: 0,
        ..Prefetch::OFF
    };
    *fixture.fake.faults.lock().unwrap() = vec![Fault::Fail; 1000];
    fixture
        .runtime()
        .block_on(bulk::run(hints.clone(), options, CancellationToken::new()));
    assert!(fixture.requests() < 12, "{}", fixture.requests());
    *fixture.fake.faults.lock().unwrap() = vec![Fault::Hang; 1000];
    let stop = CancellationToken::new();
    let requests = fixture.requests();
    let task = fixture.runtime().spawn(bulk::run(hints, options, stop.clone()));
    wait::until("requests are sent", || fixture.requests() == requests + 2).unwrap();
    stop.cancel();
    fixture.runtime().block_on(task).unwrap();
    fixture.fake.faults.lock().unwrap().clear();
    sample.check(&blob, 0..sample.len());
}

#[test]
fn ignored_ranges_fetch_whole_blob() {
    let dir = tempfile::tempdir().unwrap();
    let fake = Fake {
        ignores_ranges: true,
        ..Fake::default()
    };
    let fixture = Fixture::new(dir.path(), exact(), fake);
    let sample = large();
    let blob = fixture.open(&sample);
    sample.check(&blob, sample.chunks[9].plain.clone());
    fixture.settle();
    assert!(blob.is_ready(0..sample.len()));
    assert!(
        of(&fixture, Urgency::Prefetch).len() <= 2,
        "before and after the chunk that was there already"
    );
}

#[test]
fn mirror_that_waits_for_a_slow_registry_is_passed_by_patiently() {
    let dir = tempfile::tempdir().unwrap();
    let fake = Fake {
        whole_pieces: true,
        faults: vec![Fault::Hang].into(),
        ..Fake::default()
    };
    let fixture = Fixture::new(dir.path(), exact(), fake);
    let blob = fixture.open(&large());
    let fetcher = &blob.fetcher;
    fetcher.context.delays.set(Duration::from_secs(8));
    let fetch = fetcher.prefetch_group(vec![0], Cause::Whole, None);
    fetcher.context.runtime.block_on(fetch).unwrap();
    let requests = fixture.fake.requests.lock().unwrap();
    let asked = Vec::from_iter(requests.iter().map(|request| (request.urgency, request.avoid)));
    assert_eq!(
        asked,
        [Avoid::Nothing, Avoid::Mirrors].map(|avoid| (Urgency::Demand, avoid))
    );
}
