//! Tests the piece table under thread interleavings.
//!
//! The mirror's source files are compiled with locks and atomics that let a test scheduler run one thread at a time.
//! Thousands of interleavings are tried, and a deadlock is a failure. The disk is a model.

use std::ops::Range;
use std::sync::Arc;

use origin::error::UpstreamError;
use shuttle::future::block_on;
use shuttle::rand::{Rng as _, thread_rng};
use shuttle::thread;
use sync::Mutex;
use sync::atomic::{AtomicUsize, Ordering};

use inflight::{End, FetchGroup, Step};
use pieces::{PIECE, PieceClaim, PieceLookup, PieceSource, Sum, Table};

#[path = "../src/cache/inflight.rs"]
#[expect(
    dead_code,
    unreachable_pub,
    reason = "what the table does not need is not tried here"
)]
mod inflight;
#[path = "../src/cache/pieces.rs"]
#[expect(
    dead_code,
    unreachable_pub,
    reason = "what only a blob on the disk needs is not tried here"
)]
mod pieces;

mod sync {
    pub(super) use shuttle::sync::{Mutex, MutexGuard, atomic};
}

mod origin {
    pub(crate) mod error {
        /// Stub of the fetch error.
        #[derive(Debug)]
        pub(crate) struct UpstreamError;
    }
}

/// Interleavings per test.
const ITERATIONS: usize = 3_000;

const SIZE: u64 = 2 * PIECE + 100;
const RIGHT: Sum = [7; 32];
const WRONG: Sum = [9; 32];

/// A piece table, its model disk and the claims per piece.
struct Fixture {
    table: Arc<Table>,
    disk: Mutex<[Option<Sum>; 3]>,
    holders: [AtomicUsize; 3],
}

fn fixture() -> Arc<Fixture> {
    let table = Arc::new(Table::new(SIZE, &[None; 3], false));
    Arc::new(Fixture {
        table,
        disk: Mutex::new([None; 3]),
        holders: [const { AtomicUsize::new(0) }; 3],
    })
}

impl Fixture {
    fn claim(&self, within: Range<u64>) -> Vec<PieceClaim> {
        let (claims, subscriptions) = self.table.claim(within, &FetchGroup::new([0; 32], true));
        assert_eq!(claims.len(), subscriptions.len());
        for claim in &claims {
            let before = self.holder(claim.piece()).fetch_add(1, Ordering::SeqCst);
            assert_eq!(before, 0, "two have piece {}", claim.piece());
        }
        claims
    }

    fn holder(&self, piece: u64) -> &AtomicUsize {
        &self.holders[usize::try_from(piece).unwrap()]
    }

    fn stored(&self, piece: u64) -> Option<Sum> {
        self.disk.lock().unwrap()[usize::try_from(piece).unwrap()]
    }

    fn store(&self, piece: u64, sum: Option<Sum>) {
        self.disk.lock().unwrap()[usize::try_from(piece).unwrap()] = sum;
    }

    /// Ends a claim as a fetch does, with bytes that have `sum` or in another way.
    fn end(&self, claim: PieceClaim, sum: Option<Sum>) {
        let piece = claim.piece();
        claim.inflight().push(vec![0; 10].into());
        if let Some(sum) = sum {
            self.store(piece, Some(sum));
        }
        self.holder(piece).fetch_sub(1, Ordering::SeqCst);
        match sum {
            Some(sum) => claim.keep(sum, PieceSource::Registry),
            None if thread_rng().gen_bool(0.5) => claim.fail(Arc::new(UpstreamError)),
            None => drop(claim),
        }
    }

    fn fill(&self, sum: Sum) {
        for claim in (0..3).flat_map(|piece| self.claim(piece..piece + 1)) {
            self.end(claim, Some(sum));
        }
    }

    fn lose(&self, piece: u64) {
        self.table.drop_piece(piece, || self.store(piece, None));
    }

    /// Models the digest check, piece by piece.
    fn prove(&self) {
        let Some(proving) = self.table.begin_proof() else {
            return;
        };
        let read: Vec<_> = (0..3).map(|piece| self.stored(piece)).collect();
        let whole = read.iter().all(Option::is_some);
        let same = whole.then(|| read.iter().all(|sum| *sum == Some(RIGHT)));
        self.table.end_proof(proving, same, |sums| {
            assert_eq!(sums, [Some(RIGHT); 3], "what is sealed is not what was compared");
            assert_eq!(
                *self.disk.lock().unwrap(),
                [Some(RIGHT); 3],
                "what is sealed is not what is there"
            );
        });
    }
}

fn join(threads: Vec<thread::JoinHandle<()>>) {
    threads.into_iter().for_each(|thread| thread.join().unwrap());
}

/// Runs `scenario` under many interleavings.
fn explore(scenario: impl Fn() + Send + Sync + 'static) {
    let scenario = Arc::new(scenario);
    let again = scenario.clone();
    shuttle::check_random(move || scenario(), ITERATIONS);
    // A few preemptions at unlikely points find bugs that many random ones miss.
    shuttle::check_pct(move || again(), ITERATIONS, 3);
}

#[test]
fn piece_has_one_writer_and_matches_disk() {
    explore(|| {
        let fixture = fixture();
        let worker = |fixture: Arc<Fixture>| {
            for _ in 0..2 {
                let piece = thread_rng().gen_range(0..3);
                for claim in fixture.claim(piece..3) {
                    let sum = thread_rng().gen_bool(0.7).then_some(RIGHT);
                    fixture.end(claim, sum);
                }
                fixture.lose(piece);
            }
        };
        join(
            (0..3)
                .map(|_| fixture.clone())
                .map(|fixture| thread::spawn(move || worker(fixture)))
                .collect(),
        );
        let (ready, _) = fixture.table.inventory();
        let on_disk = (0..3)
            .filter_map(|piece| fixture.stored(piece).map(|sum| (piece, sum)))
            .collect::<Vec<_>>();
        assert_eq!(ready, on_disk);
        assert_eq!(
            fixture.table.stored(),
            ready.iter().map(|(piece, _)| fixture.table.length(*piece)).sum::<u64>()
        );
    });
}

#[test]
fn waiter_sees_end_and_updated_table() {
    explore(|| {
        let fixture = fixture();
        let filler = fixture.clone();
        let inflight = thread::spawn(move || {
            for claim in filler.claim(0..2) {
                let sum = thread_rng().gen_bool(0.5).then_some(RIGHT);
                filler.end(claim, sum);
            }
        });
        let waiter = |fixture: Arc<Fixture>, piece: u64| {
            let PieceLookup::Inflight(mut subscription) = fixture.table.look(piece) else {
                return;
            };
            let mut offset = 0;
            loop {
                match block_on(subscription.after(offset)) {
                    Step::Bytes(bytes) => offset += bytes.len() as u64,
                    Step::End(End::Stored) => {
                        assert_eq!(fixture.table.ready(piece), Some((RIGHT, true)));
                        return;
                    }
                    Step::End(_) => {
                        assert!(
                            subscription.failed() && !matches!(fixture.table.look(piece), PieceLookup::Inflight(_))
                        );
                        return;
                    }
                }
            }
        };
        let waiters = (0..4).map(|number| (fixture.clone(), number % 2));
        join(
            waiters
                .map(|(fixture, piece)| thread::spawn(move || waiter(fixture, piece)))
                .collect(),
        );
        inflight.join().unwrap();
    });
}

#[test]
fn fetch_is_notified_when_readers_leave() {
    explore(|| {
        let table = fixture().table.clone();
        let launch = FetchGroup::new([0; 32], true);
        let (claims, subscriptions) = table.claim(0..2, &launch);
        let shared: Vec<_> = claims.iter().map(|claim| claim.inflight().clone()).collect();
        let late = {
            let table = table.clone();
            thread::spawn(move || drop(table.look(0)))
        };
        let readers: Vec<_> = subscriptions
            .into_iter()
            .map(|subscription| thread::spawn(move || drop(subscription)))
            .collect();
        // Waits as the driver does; a lost wakeup would block forever.
        block_on(async {
            while shared.iter().any(|inflight| inflight.wanted() && !inflight.ended()) {
                launch.left.notified().await;
            }
        });
        join(readers);
        late.join().unwrap();
        drop(claims);
        assert!(matches!(table.look(0), PieceLookup::Absent));
    });
}

#[test]
fn change_during_digest_check_prevents_seal() {
    explore(|| {
        let fixture = fixture();
        fixture.fill(RIGHT);
        let liar = fixture.clone();
        let prover = fixture.clone();
        let other = fixture.clone();
        let lying = thread::spawn(move || {
            liar.lose(1);
            for claim in liar.claim(1..2) {
                liar.end(claim, Some(WRONG));
            }
        });
        let threads = vec![
            lying,
            thread::spawn(move || prover.prove()),
            thread::spawn(move || other.prove()),
        ];
        join(threads);
        assert!(
            !fixture.table.proved() || fixture.stored(1) == Some(RIGHT),
            "a proof outlived its piece"
        );
    });
}
