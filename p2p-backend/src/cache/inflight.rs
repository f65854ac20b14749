//! A piece on its way: bytes that readers may have before the whole piece is there.
//!
//! One fetch writes, any number of readers follow. A reader says so by holding an [`PieceSubscription`]; when the last one goes, the
//! fetch is told, so that nobody's bytes are asked of a registry.

use std::ops::Range;
use std::sync::{Arc, PoisonError};

use bytes::Bytes;
use tokio::sync::{Notify, mpsc, watch};

use super::pieces::Sum;
use super::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use super::sync::{Mutex, MutexGuard};
use crate::transfer::upstream::UpstreamError;

/// What the pieces of one upstream request have in common.
#[derive(Debug)]
pub(crate) struct FetchGroup {
    /// Stands for the Authorization and the place that the bytes are asked with; its refusal is nobody else's.
    pub(crate) key: [u8; 32],
    /// Whether the registry is being asked, not another mirror.
    pub(crate) at_registry: AtomicBool,
    /// Told when a piece of it has lost its last reader.
    pub(crate) left: Notify,
    /// Where readers name the bytes that they wait for, if the piece is read out of order.
    wanted: Option<mpsc::UnboundedSender<Range<u64>>>,
}

impl FetchGroup {
    pub(crate) fn new(key: [u8; 32], at_registry: bool) -> Arc<Self> {
        Arc::new(Self { key, at_registry: AtomicBool::new(at_registry), left: Notify::new(), wanted: None })
    }

    /// Of one piece that is read from the registry in the order in which its bytes are [wanted](Self::want).
    pub(crate) fn sparse(key: [u8; 32]) -> (Arc<Self>, mpsc::UnboundedReceiver<Range<u64>>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        (
            Arc::new(Self { key, at_registry: AtomicBool::new(true), left: Notify::new(), wanted: Some(sender) }),
            receiver,
        )
    }

    pub(crate) fn is_sparse(&self) -> bool {
        self.wanted.is_some()
    }

    /// Says that a reader waits for these bytes of the blob.
    pub(crate) fn want(&self, bytes: Range<u64>) {
        if let Some(wanted) = &self.wanted {
            // Without a receiver the piece has ended, which its readers are told.
            drop(wanted.send(bytes));
        }
    }
}

/// How a piece's way ended.
#[derive(Debug, Clone)]
pub(crate) enum End {
    /// On the disk.
    Stored,
    /// Whole, but only in the memory of those who hold it.
    Unstored,
    /// The fetch was given up; whoever still wants the piece may claim it.
    Abandoned,
    /// No source gave it.
    Failed(Arc<UpstreamError>),
}

#[derive(Debug, Default)]
struct Flow {
    /// With the offset in the piece at which each begins.
    segments: Vec<(u64, Bytes)>,
    got: u64,
    end: Option<End>,
}

/// How far the hash of a piece is.
#[derive(Debug, Default)]
struct Hashed {
    hash: Box<blake3::Hasher>,
    upto: u64,
    /// Somebody else hashed it.
    known: Option<Sum>,
}

/// A piece on its way.
#[derive(Debug)]
pub(crate) struct InflightPiece {
    length: u64,
    flow: Mutex<Flow>,
    /// Of what has come. Apart, since readers have the bytes while they are hashed.
    hashed: Mutex<Hashed>,
    tick: watch::Sender<()>,
    readers: AtomicUsize,
    launch: Arc<FetchGroup>,
}

/// What a reader finds.
#[derive(Debug)]
pub(crate) enum Step {
    /// The next bytes.
    Bytes(Bytes),
    /// No more of them.
    End(End),
}

impl InflightPiece {
    pub(crate) fn new(length: u64, launch: Arc<FetchGroup>) -> Self {
        Self {
            length,
            flow: Mutex::default(),
            hashed: Mutex::default(),
            tick: watch::Sender::new(()),
            readers: AtomicUsize::new(0),
            launch,
        }
    }

    fn flow(&self) -> MutexGuard<'_, Flow> {
        self.flow.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns how many bytes are still to come.
    pub(crate) fn missing(&self) -> u64 {
        self.length - self.flow().got
    }

    /// Returns how many bytes have come.
    pub(crate) fn got(&self) -> u64 {
        self.flow().got
    }

    /// Whether somebody waits for it.
    pub(crate) fn wanted(&self) -> bool {
        self.readers.load(Ordering::Acquire) > 0
    }

    fn hashed(&self) -> MutexGuard<'_, Hashed> {
        self.hashed.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Hashes what has come since it was last done.
    fn hash_on(&self) -> MutexGuard<'_, Hashed> {
        let mut hashed = self.hashed();
        if hashed.known.is_none() {
            let upto = hashed.upto;
            let new: Vec<(u64, Bytes)> = self.flow().segments.iter().filter(|(at, _)| *at >= upto).cloned().collect();
            for (at, bytes) in new {
                hashed.hash.update(&bytes);
                hashed.upto = at + bytes.len() as u64;
            }
        }
        hashed
    }

    /// Returns the sum of what has come.
    pub(crate) fn sum(&self) -> Sum {
        let hashed = self.hash_on();
        hashed.known.unwrap_or_else(|| *hashed.hash.finalize().as_bytes())
    }

    /// Notes the sum of the whole, which is here; the first who says it has hashed what is.
    pub(crate) fn know(&self, sum: Sum) {
        self.hashed().known.get_or_insert(sum);
    }

    /// Adds the next bytes; not more than are missing.
    pub(crate) fn push(&self, bytes: Bytes) {
        self.show(bytes);
        drop(self.hash_on());
    }

    /// The same, where somebody else hashes them.
    fn show(&self, bytes: Bytes) {
        let mut flow = self.flow();
        let at = flow.got;
        debug_assert!(bytes.len() as u64 <= self.length - at, "more bytes than the piece has");
        flow.got += bytes.len() as u64;
        flow.segments.push((at, bytes));
        drop(flow);
        self.tick.send_replace(());
    }

    /// Adds bytes at offset `at` that have not come before. They are copied: a slice would hold its connection's whole buffer for seconds.
    pub(crate) fn insert(&self, at: u64, bytes: &[u8]) {
        if bytes.is_empty() {
            return;
        }
        let bytes = Bytes::copy_from_slice(bytes);
        let mut flow = self.flow();
        flow.got += bytes.len() as u64;
        let place = flow.segments.partition_point(|(start, _)| *start < at);
        flow.segments.insert(place, (at, bytes));
        drop(flow);
        self.tick.send_replace(());
    }

    /// Drops what lies behind the first gap, so that [`InflightPiece::push`] can continue.
    pub(crate) fn keep_prefix(&self) {
        let (mut flow, mut end) = (self.flow(), 0);
        flow.segments.retain(|(start, bytes)| {
            let follows = *start == end;
            end += if follows { bytes.len() as u64 } else { 0 };
            follows
        });
        flow.got = end;
    }

    /// Whether it has ended, however.
    pub(crate) fn ended(&self) -> bool {
        self.flow().end.is_some()
    }

    /// Adds bytes that begin at offset `at`, as far as they are new and next; somebody else hashes them.
    pub(crate) fn go_on(&self, at: u64, bytes: &Bytes) {
        let got = self.got();
        if let Some(new) = got.checked_sub(at).and_then(|skip| usize::try_from(skip).ok())
            && new < bytes.len()
        {
            self.show(bytes.slice(new..));
        }
    }

    /// Adds what is missing of the `whole` piece, whose sum is known; false if what has come is not its beginning.
    pub(crate) fn complete(&self, whole: &Bytes, sum: Sum) -> bool {
        let mut at = 0;
        for segment in self.segments() {
            let end = at + segment.len();
            if whole.get(at..end) != Some(&segment[..]) {
                return false;
            }
            at = end;
        }
        if whole.len() as u64 != self.length {
            return false;
        }
        if at < whole.len() {
            self.show(whole.slice(at..));
        }
        self.know(sum);
        true
    }

    /// Returns all bytes that have come.
    pub(crate) fn segments(&self) -> Vec<Bytes> {
        self.flow().segments.iter().map(|(_, bytes)| bytes.clone()).collect()
    }

    /// Ends it and tells its readers.
    pub(crate) fn end(&self, end: End) {
        let mut flow = self.flow();
        if matches!(end, End::Stored) {
            // Slow readers take it from the disk, not from our memory.
            flow.segments = Vec::new();
        }
        flow.end = Some(end);
        drop(flow);
        self.tick.send_replace(());
    }
}

/// A reader's hold on a piece on its way.
#[derive(Debug)]
pub(crate) struct PieceSubscription {
    inflight: Arc<InflightPiece>,
    tick: watch::Receiver<()>,
}

impl PieceSubscription {
    pub(crate) fn new(inflight: &Arc<InflightPiece>) -> Self {
        inflight.readers.fetch_add(1, Ordering::AcqRel);
        Self { inflight: inflight.clone(), tick: inflight.tick.subscribe() }
    }

    /// Returns what its fetch has in common with others.
    pub(crate) fn launch(&self) -> &FetchGroup {
        &self.inflight.launch
    }

    /// Whether all of it has come: nobody is waited for any more.
    pub(crate) fn is_whole(&self) -> bool {
        self.inflight.missing() == 0
    }

    /// Whether it ended without bytes.
    pub(crate) fn failed(&self) -> bool {
        matches!(self.inflight.flow().end, Some(End::Failed(_) | End::Abandoned))
    }

    /// Returns bytes from `offset` in the piece on, at least one, or how it ended. Cancel-safe.
    pub(crate) async fn after(&mut self, offset: u64) -> Step {
        loop {
            self.tick.mark_unchanged();
            if let Some(step) = self.now(offset) {
                return step;
            }
            // The sender lives in the filling that we hold.
            let _ = self.tick.changed().await;
        }
    }

    fn now(&self, offset: u64) -> Option<Step> {
        let flow = self.inflight.flow();
        if let Some(End::Stored) = flow.end {
            return Some(Step::End(End::Stored));
        }
        let past = flow.segments.partition_point(|(start, _)| *start <= offset);
        if let Some((start, bytes)) = past.checked_sub(1).and_then(|last| flow.segments.get(last)) {
            let skip = usize::try_from(offset - start).unwrap_or(usize::MAX);
            if skip < bytes.len() {
                return Some(Step::Bytes(bytes.slice(skip..)));
            }
        }
        flow.end.clone().map(Step::End)
    }
}

impl Clone for PieceSubscription {
    fn clone(&self) -> Self {
        Self::new(&self.inflight)
    }
}

impl Drop for PieceSubscription {
    fn drop(&mut self) {
        if self.inflight.readers.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.inflight.launch.left.notify_one();
        }
    }
}
