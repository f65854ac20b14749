//! Claims, persistence across restarts, and detection of corruption.

use std::fs::OpenOptions;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;

use nydus_control::offload::{Listing, Request};
use sha2::Digest as _;

use super::Access::Buffered;
use super::*;
use crate::cache::holds::Hold;
use crate::cache::index::Index;
use crate::cache::inflight::{End, FetchGroup, Step};
use crate::cache::pieces::PieceLookup;
use crate::origin::error::UpstreamError;

const SIZE: u64 = 3 * PIECE + 100;

fn content() -> Vec<u8> {
    let mut bytes = vec![0; SIZE as usize];
    blake3::Hasher::new().finalize_xof().fill(&mut bytes);
    bytes
}

fn digest() -> Digest {
    Digest(sha2::Sha256::digest(content()).into())
}

struct Fixture {
    dir: tempfile::TempDir,
    blob: Arc<Blob>,
}

fn fixture() -> Fixture {
    let dir = tempfile::tempdir().unwrap();
    let blob = Arc::new(Blob::create(&BlobDir::new(dir.path().to_owned()), digest(), SIZE));
    Fixture { dir, blob }
}

impl Fixture {
    fn fill(&self, pieces: Range<u64>, source: PieceSource) {
        for claim in self.blob.claim(pieces, &FetchGroup::new([0; 32], true)).0 {
            give(&self.blob, claim, source, &content());
        }
    }

    fn reopened(&self) -> Option<Arc<Blob>> {
        let size = self.path("data").metadata().ok()?.len();
        Blob::reopen(
            &BlobDir::new(self.dir.path().to_owned()),
            digest(),
            Summary {
                size,
                ..Summary::default()
            },
        )
        .map(Arc::new)
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.dir.path().join(digest().to_string()).with_extension(extension)
    }

    fn flip(&self, extension: &str, at: u64) {
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(self.path(extension))
            .unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        file.write_all_at(&[byte[0] ^ 0x40], at).unwrap();
    }
}

fn give(blob: &Blob, claim: PieceClaim, source: PieceSource, content: &[u8]) {
    let extent = blob.extent(claim.piece());
    let bytes = &content[extent.start as usize..extent.end as usize];
    for part in bytes.chunks(300_000) {
        claim.inflight().push(Bytes::copy_from_slice(part));
    }
    blob.commit(claim, source, || {}).unwrap();
}

fn cached(blob: &Blob) -> u64 {
    blob.files.dir.cached.load(Ordering::SeqCst)
}

fn is_ready(blob: &Blob, piece: u64) -> bool {
    matches!(blob.look(piece), PieceLookup::Ready)
}

#[test]
fn cached_read_returns_only_verified_bytes() {
    let fixture = fixture();
    assert_eq!(fixture.blob.read_cached(0, &(0..10), Buffered), None, "absent");
    fixture.fill(0..2, PieceSource::Registry);
    // The pages may be evicted, or the file system may not support RWF_NOWAIT.
    let cached = fixture.blob.read_cached(1, &(PIECE + 5..2 * PIECE), Buffered);
    assert!(cached.is_none_or(|bytes| bytes == content()[PIECE as usize + 5..2 * PIECE as usize]));
    let later = fixture.reopened().unwrap();
    assert_eq!(
        later.read_cached(1, &(PIECE..PIECE + 10), Buffered),
        None,
        "not verified since the restart"
    );
    later.read(1, PIECE..PIECE + 10, Buffered).unwrap();
    let cached = later.read_cached(1, &(PIECE..PIECE + 10), Buffered);
    assert!(cached.is_none_or(|bytes| bytes == content()[PIECE as usize..PIECE as usize + 10]));
    later.drop_piece(1);
    assert_eq!(later.read_cached(1, &(PIECE..PIECE + 10), Buffered), None, "dropped");
}

#[test]
fn claim_run_stops_at_taken_piece() {
    let fixture = fixture();
    let launch = FetchGroup::new([0; 32], true);
    let (other, _) = fixture.blob.claim(2..3, &launch);
    let (mine, subscriptions) = fixture.blob.claim(0..4, &launch);
    assert_eq!(mine.iter().map(PieceClaim::piece).collect::<Vec<_>>(), [0, 1]);
    assert_eq!(subscriptions.len(), 2);
    assert!(fixture.blob.claim(1..4, &launch).0.is_empty());
    drop((other, mine));
    assert_eq!(fixture.blob.claim(0..4, &launch).0.len(), 4);
}

#[tokio::test]
async fn dropped_claim_releases_piece_and_wakes_waiters() {
    let fixture = fixture();
    let (claims, mut subscriptions) = fixture.blob.claim(0..1, &FetchGroup::new([0; 32], true));
    let PieceLookup::Inflight(mut joined) = fixture.blob.look(0) else {
        panic!("not being filled")
    };
    let waiting = tokio::spawn(async move { joined.after(0).await });
    tokio::task::yield_now().await;
    drop(claims);
    let woken = tokio::time::timeout(Duration::from_secs(30), waiting)
        .await
        .expect("the waiter is woken");
    assert!(matches!(woken.unwrap(), Step::End(End::Abandoned)));
    assert!(matches!(subscriptions[0].after(0).await, Step::End(End::Abandoned)));
    assert!(matches!(fixture.blob.look(0), PieceLookup::Absent));
}

#[tokio::test]
async fn failure_reaches_waiters_and_is_not_cached() {
    let fixture = fixture();
    let (claims, mut subscriptions) = fixture.blob.claim(0..2, &FetchGroup::new([0; 32], true));
    for claim in claims {
        claim.fail(Arc::new(UpstreamError::Entangled));
    }
    for subscription in &mut subscriptions {
        assert!(matches!(subscription.after(0).await, Step::End(End::Failed(_))));
    }
    assert!(matches!(fixture.blob.look(0), PieceLookup::Absent));
    assert_eq!(fixture.blob.claim(0..4, &FetchGroup::new([0; 32], true)).0.len(), 4);
}

#[tokio::test]
async fn readers_stream_inflight_piece_then_disk() {
    let fixture = fixture();
    let (mut claims, mut subscriptions) = fixture.blob.claim(0..1, &FetchGroup::new([0; 32], true));
    let claim = claims.pop().unwrap();
    claim.inflight().push(Bytes::copy_from_slice(&content()[..10]));
    assert!(matches!(subscriptions[0].after(4).await, Step::Bytes(bytes) if bytes == content()[4..10]));
    claim
        .inflight()
        .push(Bytes::copy_from_slice(&content()[10..PIECE as usize]));
    fixture.blob.commit(claim, PieceSource::Registry, || {}).unwrap();
    assert!(matches!(subscriptions[0].after(10).await, Step::End(End::Stored)));
    assert_eq!(fixture.blob.read(0, 100..200, Buffered).unwrap(), content()[100..200]);
}

#[tokio::test]
async fn unstored_piece_stays_readable_for_subscribers() {
    let fixture = fixture();
    let (mut claims, mut subscriptions) = fixture.blob.claim(0..1, &FetchGroup::new([0; 32], true));
    let claim = claims.pop().unwrap();
    claim
        .inflight()
        .push(Bytes::copy_from_slice(&content()[..PIECE as usize]));
    claim.pass();
    assert!(matches!(fixture.blob.look(0), PieceLookup::Absent));
    assert!(matches!(subscriptions[0].after(7).await, Step::Bytes(bytes) if bytes == content()[7..PIECE as usize]));
    assert_eq!(cached(&fixture.blob), 0);
}

#[test]
fn pieces_and_seal_survive_restart() {
    let fixture = fixture();
    fixture.fill(1..3, PieceSource::Registry);
    let again = fixture.reopened().unwrap();
    assert_eq!(
        (0..4).map(|piece| is_ready(&again, piece)).collect::<Vec<_>>(),
        [false, true, true, false]
    );
    assert_eq!(cached(&again), 2 * PIECE);
    assert_eq!(
        again.read(2, 2 * PIECE + 5..2 * PIECE + 9, Buffered).unwrap(),
        content()[2 * PIECE as usize + 5..][..4]
    );

    fixture.fill(0..1, PieceSource::Registry);
    fixture.fill(3..4, PieceSource::Mirror(0));
    let read = AtomicUsize::new(0);
    assert_eq!(
        fixture.blob.prove_until(|| read.fetch_add(1, Ordering::Relaxed) == 1),
        Verdict::NotNow
    );
    assert_eq!(read.into_inner(), 2, "a stop ends the check at the next piece");
    assert!(fixture.blob.wants_proof());
    let sources = vec![(PieceSource::Registry, 3 * PIECE), (PieceSource::Mirror(0), 100)];
    assert_eq!(fixture.blob.prove(), Verdict::Proved(sources));
    assert_eq!(fixture.blob.prove(), Verdict::NotNow, "once is enough");
    let again = fixture.reopened().unwrap();
    assert!(again.proved() && !again.wants_proof());
}

#[test]
fn flipped_byte_is_detected_on_first_use() {
    let fixture = fixture();
    fixture.fill(0..4, PieceSource::Registry);
    assert!(matches!(fixture.blob.prove(), Verdict::Proved(_)));
    fixture.flip("data", PIECE + 777);
    let again = fixture.reopened().unwrap();
    assert_eq!(
        again.read(1, PIECE..PIECE + 4, Buffered),
        None,
        "even where the wanted bytes are good"
    );
    assert!(!is_ready(&again, 1) && is_ready(&again, 0));
    assert!(!again.proved(), "a blob that lost a piece is not proved");
    assert_eq!(cached(&again), SIZE - PIECE);
    assert!(!is_ready(&fixture.reopened().unwrap(), 1), "and the loss is recorded");
}

#[test]
fn corrupt_map_never_yields_wrong_bytes() {
    let fixture = fixture();
    fixture.fill(0..4, PieceSource::Registry);
    assert!(matches!(fixture.blob.prove(), Verdict::Proved(_)));
    let good = std::fs::read(fixture.path("pieces")).unwrap();
    // Returns how many pieces are served with this map.
    let served = |map: &[u8]| {
        std::fs::write(fixture.path("pieces"), map).unwrap();
        let Some(again) = fixture.reopened() else { return 0 };
        let is_served = |piece: &u64| {
            let extent = again.extent(*piece);
            let wanted = &content()[extent.start as usize..extent.end as usize];
            let read = again.read(*piece, extent, Buffered);
            read.inspect(|bytes| assert!(bytes == wanted, "piece {piece}"))
                .is_some()
        };
        (0..again.pieces()).filter(is_served).count()
    };
    assert_eq!(served(&good), 4);
    let flipped = (0..good.len()).step_by(5).map(|at| {
        let mut bad = good.clone();
        bad[at] ^= 1 << (at % 8);
        served(&bad)
    });
    let flipped = Vec::from_iter(flipped);
    assert!(flipped.contains(&0), "no flip spoils the header: {flipped:?}");
    assert!(flipped.contains(&3), "no flip costs only its own piece: {flipped:?}");
    for cut in [0, 7, 31, 40, 64, 80, good.len() - 1] {
        assert!(served(&good[..cut]) < 4, "cut at {cut}");
    }
    std::fs::write(fixture.path("pieces"), &good).unwrap();
    std::fs::write(fixture.path("data"), &content()[..PIECE as usize]).unwrap();
    assert!(fixture.reopened().is_none(), "data of the wrong length is not loaded");
}

#[test]
fn sums_without_data_are_rejected() {
    // The state after a power cut in which the map reached the disk and the data did not.
    let fixture = fixture();
    fixture.fill(0..4, PieceSource::Registry);
    let data = OpenOptions::new().write(true).open(fixture.path("data")).unwrap();
    data.set_len(0).unwrap();
    data.set_len(SIZE).unwrap();
    let again = fixture.reopened().unwrap();
    for piece in 0..again.pieces() {
        assert_eq!(again.read(piece, again.extent(piece), Buffered), None);
    }
    assert_eq!(cached(&again), 0);
}

#[test]
fn digest_mismatch_names_sources() {
    let fixture = fixture();
    fixture.fill(0..3, PieceSource::Registry);
    let mut lie = content();
    lie[3 * PIECE as usize + 1] ^= 1;
    let (mut claims, _held) = fixture.blob.claim(3..4, &FetchGroup::new([0; 32], false));
    give(&fixture.blob, claims.pop().unwrap(), PieceSource::Mirror(2), &lie);
    let sources = vec![(PieceSource::Registry, 3 * PIECE), (PieceSource::Mirror(2), 100)];
    assert_eq!(fixture.blob.prove(), Verdict::Mismatch(sources));
    assert!(fixture.blob.registry_only.load(Ordering::Relaxed));
    assert!((0..4).all(|piece| fixture.blob.drop_piece(piece).is_some()));
    assert!(fixture.reopened().is_none(), "nothing of it is reloaded");
}

#[test]
fn eviction_frees_blocks_and_spares_holds() {
    let fixture = fixture();
    fixture.fill(0..4, PieceSource::Registry);
    assert!(matches!(fixture.blob.prove(), Verdict::Proved(_)));
    let hold = Hold::new(&fixture.blob.holds, 1..3);
    assert_eq!(
        fixture
            .blob
            .evictable()
            .iter()
            .map(|(piece, _)| *piece)
            .collect::<Vec<_>>(),
        [0, 3]
    );
    drop(hold);
    assert!(fixture.blob.evict(&[0, 3], |gone| assert_eq!(gone, [0, 3])) > PIECE);
    assert_eq!(fixture.path("data").metadata().unwrap().blocks() * 512 / PIECE, 2);
    let again = fixture.reopened().unwrap();
    assert_eq!(
        (again.stored(), again.proved(), fixture.blob.proved()),
        (2 * PIECE, false, false)
    );
    fixture.blob.evict(&[1, 2], |_| {});
    assert_eq!(std::fs::read_dir(fixture.dir.path()).unwrap().count(), 0);
    assert_eq!(fixture.blob.files.dir.allocated.load(Ordering::SeqCst), 0);
}

#[test]
fn start_completes_an_interrupted_eviction() {
    let fixture = fixture();
    fixture.fill(0..4, PieceSource::Registry);
    fixture.blob.drop_piece(1);
    let dir = BlobDir::new(fixture.dir.path().to_owned());
    assert_eq!(Index::load(&dir).unwrap().awake[&digest()].stored(), SIZE - PIECE);
    assert_eq!(dir.allocated.load(Ordering::SeqCst) / PIECE, 2);
}

#[test]
fn concurrent_read_never_sees_a_hole() {
    let fixture = fixture();
    let content = content();
    let done = AtomicBool::new(false);
    fixture.fill(0..4, PieceSource::Registry);
    let blob = &fixture.blob;
    let tail = 3 * PIECE..SIZE;
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    let read =
                        blob.read_cached(3, &tail, Buffered)
                            .into_iter()
                            .chain(blob.read(3, tail.clone(), Buffered));
                    read.for_each(|bytes| assert_eq!(bytes, content[tail.start as usize..]));
                }
            });
        }
        for _ in 0..100 {
            blob.evict(&[3], |_| {});
            let claims = blob.claim(3..4, &FetchGroup::new([0; 32], true)).0;
            claims
                .into_iter()
                .for_each(|claim| give(blob, claim, PieceSource::Registry, &content));
        }
        done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn empty_blob_is_complete() {
    let dir = tempfile::tempdir().unwrap();
    let empty = Digest(sha2::Sha256::digest([]).into());
    let blob = Blob::create(&BlobDir::new(dir.path().to_owned()), empty, 0);
    assert_eq!(blob.prove(), Verdict::Proved(vec![]));
}

/// Runs one thread's random operations; `holders` is the model's count of claims per piece.
fn run_random_operations(blob: &Arc<Blob>, holders: &[AtomicUsize], content: &[u8], seed: u64) {
    let mut random = fastrand::Rng::with_seed(seed);
    for _ in 0..400 {
        let piece = random.u64(..blob.pieces());
        let extent = blob.extent(piece);
        match random.u8(..8) {
            0..=3 => {
                let launch = FetchGroup::new([seed as u8; 32], true);
                let (claims, subscriptions) = blob.claim(piece..blob.pieces().min(piece + random.u64(1..4)), &launch);
                assert_eq!(claims.len(), subscriptions.len());
                for claim in &claims {
                    let before = holders[claim.piece() as usize].fetch_add(1, Ordering::SeqCst);
                    assert_eq!(before, 0, "piece {} is claimed twice", claim.piece());
                }
                for claim in claims {
                    holders[claim.piece() as usize].fetch_sub(1, Ordering::SeqCst);
                    match random.u8(..4) {
                        0 => drop(claim),
                        1 => claim.fail(Arc::new(UpstreamError::Entangled)),
                        _ => give(blob, claim, PieceSource::Registry, content),
                    }
                }
            }
            4 | 5 => {
                let within = random.u64(extent.clone())..extent.end;
                if let Some(bytes) = blob.read(piece, within.clone(), Buffered) {
                    assert!(
                        *bytes == content[within.start as usize..within.end as usize],
                        "wrong bytes of {piece}"
                    );
                }
            }
            6 => {
                if let PieceLookup::Inflight(mut subscription) = blob.look(piece) {
                    // Every fetch ends and notifies its subscribers.
                    let step = futures::executor::block_on(subscription.after(extent.end - extent.start));
                    assert!(matches!(step, Step::End(_)));
                }
            }
            _ => match random.u8(..4) {
                0 => assert!(
                    !matches!(blob.prove(), Verdict::Mismatch(_)),
                    "mismatch on correct data"
                ),
                1 => drop(blob.drop_piece(piece)),
                _ => drop(blob.evict(&[piece], |_| {})),
            },
        }
    }
}

#[test]
fn concurrent_operations_keep_blob_consistent() {
    for round in 0..4 {
        let fixture = fixture();
        let content = content();
        let holders = [const { AtomicUsize::new(0) }; 4];
        std::thread::scope(|scope| {
            for thread in 0..6 {
                let blob = &fixture.blob;
                let holders = &holders;
                let content = &content;
                scope.spawn(move || run_random_operations(blob, holders, content, round * 100 + thread));
            }
        });
        assert_eq!(
            cached(&fixture.blob),
            fixture.blob.stored(),
            "usage equals the stored bytes"
        );
        let ready: Vec<u64> = (0..4).filter(|piece| is_ready(&fixture.blob, *piece)).collect();
        let again = fixture.reopened();
        let there = |blob: &Arc<Blob>| -> Vec<u64> { (0..4).filter(|piece| is_ready(blob, *piece)).collect() };
        let kept = again.as_ref().map(there);
        assert_eq!(kept.unwrap_or_default(), ready, "disk and memory agree");
        fixture.fill(0..4, PieceSource::Registry);
        for piece in 0..4 {
            let claims = fixture.blob.claim(piece..piece + 1, &FetchGroup::new([0; 32], true)).0;
            claims
                .into_iter()
                .for_each(|claim| give(&fixture.blob, claim, PieceSource::Registry, &content));
        }
        assert!(matches!(fixture.blob.prove(), Verdict::Proved(_)) || fixture.blob.proved());
    }
}

#[test]
fn offloaded_pieces_follow_nydusd_and_are_never_wrong() {
    use std::io::Write as _;

    let dir = tempfile::tempdir().unwrap();
    let content = vec![7; 32 * PIECE as usize];
    let blob = Arc::new(Blob::create(
        &BlobDir::new(dir.path().to_owned()),
        digest(),
        content.len() as u64,
    ));
    for claim in blob.claim(0..5, &FetchGroup::new([0; 32], true)).0 {
        give(&blob, claim, PieceSource::Registry, &content);
    }
    let name = Name(fastrand::u64(..));
    let listener = std::os::unix::net::UnixListener::bind_addr(&name.address().unwrap()).unwrap();
    let listing = |version, pieces: Range<u64>, evicts| {
        serde_json::to_vec(&Listing {
            version,
            pieces: Some(vec![pieces]),
            evicts,
        })
        .unwrap()
    };
    let piece = |byte| vec![byte; PIECE as usize];
    let answers = [
        listing(1, 0..4, true),
        listing(2, 0..4, false),
        piece(8),
        piece(7),
        listing(3, 0..3, false),
        listing(4, 0..4, false),
        listing(5, 0..3, false),
    ];
    let nydusd = std::thread::spawn(move || {
        for answer in answers {
            let mut stream = listener.accept().unwrap().0;
            serde_json::from_reader::<_, Request>(&stream).unwrap();
            stream.write_all(&answer).unwrap();
        }
    });
    blob.note_daemon(name);
    let mut minutes = 1..;
    let mut follow = || {
        blob.daemon_link()
            .follow(blob.files.dir.now() + minutes.next().unwrap() * 60_000_000, |_| {})
    };
    let ready = || (0..5).filter(|piece| is_ready(&blob, *piece)).collect::<Vec<_>>();

    follow();
    assert!(blob.offloaded().is_empty(), "nydusd is short of room");
    follow();
    assert_eq!(blob.offloaded(), [0, 1, 2, 3]);
    assert_eq!(blob.read(0, blob.extent(0), Buffered), None, "wrong bytes");
    assert!(blob.read(1, blob.extent(1), Buffered).unwrap() == piece(7));
    follow();
    assert_eq!(ready(), [1, 2, 4], "nydusd has lost one");
    assert_eq!(follow(), [3], "it has it again");
    follow();
    nydusd.join().unwrap();
    for _ in 0..5 {
        follow();
        assert_eq!(ready(), [1, 2, 4], "it may be restarting");
    }
    follow();
    assert_eq!(ready(), [4]);
    assert!(blob.suspended().is_empty());
}

#[test]
fn unwritten_pieces_outlast_a_kill_and_a_silent_nydusd() {
    let dir = tempfile::tempdir().unwrap();
    let blob = Blob::create(&BlobDir::new(dir.path().to_owned()), digest(), 300 * PIECE);
    let absent_nydusd = Name(fastrand::u64(..));
    blob.note_daemon(absent_nydusd);
    for claim in blob.claim(0..300, &FetchGroup::new([0; 32], true)).0 {
        claim.inflight().set_sum([1; 32]);
        blob.commit_offloaded(claim, PieceSource::Registry, absent_nydusd, || {})
            .unwrap();
    }

    let blob = Blob::reopen(&BlobDir::new(dir.path().to_owned()), digest(), blob.summary()).unwrap();
    assert_eq!(blob.offloaded().len(), 300);
    assert_eq!(blob.read(7, blob.extent(7), Buffered), None);
    assert_eq!(blob.take_given_up().len(), 300, "readers get them elsewhere");
    assert!(blob.is_empty() && !blob.is_void());
    let now = blob.files.dir.now();
    assert!(blob.daemon_link().follow(now, |_| {}).is_empty());
    let restarted = Blob::reopen(&BlobDir::new(dir.path().to_owned()), digest(), blob.summary()).unwrap();
    assert_eq!(restarted.offloaded().len(), 300);

    // One piece is being fetched when nydusd is back, and nydusd lacks the last.
    let listener = std::os::unix::net::UnixListener::bind_addr(&absent_nydusd.address().unwrap()).unwrap();
    let nydusd = std::thread::spawn(move || {
        for stream in listener.incoming().take(3).map(Result::unwrap) {
            serde_json::from_reader::<_, Request>(&stream).unwrap();
            let listing = Listing {
                pieces: Some(std::iter::once(0..299).collect()),
                ..Listing::default()
            };
            serde_json::to_writer(&stream, &listing).unwrap();
        }
    });
    let fetch = blob.claim(5..6, &FetchGroup::new([0; 32], true));
    assert_eq!(blob.daemon_link().follow(now, |_| {}).len(), 298);
    drop(fetch);
    assert_eq!(blob.daemon_link().follow(now, |_| {}), [5]);
    assert!(
        blob.daemon_link()
            .follow(now + 60_000_000, |gone| assert_eq!(gone, [299]))
            .is_empty()
    );
    nydusd.join().unwrap();
    assert!(blob.suspended().is_empty() && blob.stored() == 299 * PIECE);
}
