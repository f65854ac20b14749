//! A piece in flight: readers get its bytes before it is complete.
//!
//! One source writes, and any number of readers follow, each with a [`PieceSubscription`]. The download ends when the
//! last of them leaves.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use nydus_host::sync::ignore_poison;
use tokio::sync::{Notify, watch};

use super::pieces::Sum;
use super::sync::atomic::{AtomicUsize, Ordering};
use super::sync::{Mutex, MutexGuard};
use crate::origin::error::UpstreamError;

/// With more ranges than this, the whole piece counts as demanded.
const MAX_DEMANDS: usize = 16;

/// State shared by pieces that were claimed together.
#[derive(Debug)]
pub(crate) struct FetchGroup {
    /// Identifies the caller and the repository; a refusal applies to no other.
    pub key: [u8; 32],
    /// All their bytes come fresh from the registry.
    pub registry_only: bool,
    /// Notified when one of them ends or loses its last reader.
    pub left: Notify,
}

impl FetchGroup {
    pub(crate) fn new(key: [u8; 32], registry_only: bool) -> Arc<Self> {
        Arc::new(Self {
            key,
            registry_only,
            left: Notify::new(),
        })
    }
}

#[derive(Debug, Clone)]
pub(crate) enum End {
    Stored,
    /// Complete, but only in the memory of its subscribers.
    Unstored,
    /// A reader that still wants it may claim it again.
    Abandoned,
    Failed(Arc<UpstreamError>),
}

#[derive(Debug, Default)]
struct Flow {
    /// By offset in the piece; there may be gaps.
    segments: Vec<(u64, Bytes)>,
    got: u64,
    sum: Option<Sum>,
    /// The ranges of the blob that readers wait for.
    demands: Vec<Range<u64>>,
    end: Option<End>,
    is_from_registry: bool,
    was_rewritten: bool,
    is_write_required: bool,
}

#[derive(Debug)]
pub(crate) struct InflightPiece {
    pub group: Arc<FetchGroup>,
    length: u64,
    flow: Mutex<Flow>,
    changed: watch::Sender<()>,
    demanded: Notify,
    readers: AtomicUsize,
    /// Those of the readers that fill the cache in the background.
    fills: AtomicUsize,
}

#[derive(Debug)]
pub(crate) enum Step {
    Bytes(Bytes),
    End(End),
}

impl InflightPiece {
    pub(crate) fn new(length: u64, group: Arc<FetchGroup>) -> Self {
        let (flow, changed, demanded, readers) = Default::default();
        Self {
            group,
            length,
            flow,
            changed,
            demanded,
            readers,
            fills: AtomicUsize::new(0),
        }
    }

    fn flow(&self) -> MutexGuard<'_, Flow> {
        ignore_poison(self.flow.lock())
    }

    pub(crate) fn got(&self) -> u64 {
        self.flow().got
    }

    pub(crate) fn missing(&self) -> u64 {
        self.length - self.got()
    }

    pub(crate) fn wanted(&self) -> bool {
        self.readers.load(Ordering::Acquire) > 0
    }

    /// Whether a caller or a peer is among its readers.
    pub(crate) fn is_awaited(&self) -> bool {
        self.readers.load(Ordering::Acquire) > self.fills.load(Ordering::Acquire)
    }

    pub(crate) fn ended(&self) -> bool {
        self.flow().end.is_some()
    }

    pub(crate) fn is_stored(&self) -> bool {
        matches!(self.flow().end, Some(End::Stored))
    }

    /// Records that this node has read all bytes from the registry itself.
    pub(crate) fn mark_from_registry(&self) {
        self.flow().is_from_registry = true;
    }

    pub(crate) fn is_from_registry(&self) -> bool {
        self.flow().is_from_registry
    }

    /// Has the piece written to this cache without delay, even if nydusd keeps the same bytes.
    pub(crate) fn require_write(&self) {
        self.flow().is_write_required = true;
    }

    pub(crate) fn is_write_required(&self) -> bool {
        self.flow().is_write_required
    }

    /// Adds new bytes at an offset.
    pub(crate) fn insert(&self, at: u64, bytes: Bytes) {
        let mut flow = self.flow();
        flow.got += bytes.len() as u64;
        let place = flow.segments.partition_point(|(start, _)| *start <= at);
        flow.segments.insert(place, (at, bytes));
        drop(flow);
        self.changed.send_replace(());
    }

    /// Appends the next bytes.
    pub(crate) fn push(&self, bytes: Bytes) {
        self.insert(self.got(), bytes);
    }

    /// Replaces all bytes, for a new source. Readers that are ahead wait until it catches up.
    pub(crate) fn restart(&self, prefix: &[Bytes]) {
        let mut flow = self.flow();
        let keeps = |at: usize| prefix.get(at).is_some_and(|new| *new == flow.segments[at].1);
        flow.was_rewritten |= !(0..flow.segments.len()).all(keeps);
        flow.segments = Vec::new();
        flow.got = 0;
        flow.sum = None;
        drop(flow);
        for bytes in prefix.iter() {
            self.push(bytes.clone());
        }
    }

    /// Whether readers may have got bytes that were replaced.
    pub(crate) fn was_rewritten(&self) -> bool {
        self.flow().was_rewritten
    }

    /// Takes a peer's whole piece; false if it contradicts the bytes received so far.
    pub(crate) fn complete(&self, whole: &Bytes, sum: Sum) -> bool {
        let agrees = |(at, bytes): &(u64, Bytes)| whole.get(*at as usize..).is_some_and(|rest| rest.starts_with(bytes));
        let fits = whole.len() as u64 == self.length && self.flow().segments.iter().all(agrees);
        if fits {
            let mut flow = self.flow();
            flow.segments = vec![(0, whole.clone())];
            flow.got = self.length;
            flow.sum = Some(sum);
            drop(flow);
            self.changed.send_replace(());
        }
        fits
    }

    /// Returns the bytes before the first gap.
    pub(crate) fn segments(&self) -> Vec<Bytes> {
        let mut end = 0;
        let follows = |(at, bytes): &&(u64, Bytes)| std::mem::replace(&mut end, at + bytes.len() as u64) == *at;
        self.flow()
            .segments
            .iter()
            .take_while(follows)
            .map(|(_, bytes)| bytes.clone())
            .collect()
    }

    /// Sets the hash, for a source that has computed it while receiving.
    pub(crate) fn set_sum(&self, sum: Sum) {
        self.flow().sum = Some(sum);
        self.changed.send_replace(());
    }

    pub(crate) fn sum(&self) -> Sum {
        let known = self.flow().sum;
        let mut hash = blake3::Hasher::new();
        known.unwrap_or_else(|| {
            self.segments()
                .iter()
                .fold(&mut hash, |hash, bytes| hash.update(bytes))
                .finalize()
                .into()
        })
    }

    /// Tells a source that reads out of order that a reader waits for these bytes of the blob.
    pub(crate) fn demand(&self, bytes: Range<u64>) {
        let demands = &mut self.flow().demands;
        if demands.len() < MAX_DEMANDS {
            demands.push(bytes);
        } else {
            demands[0] = 0..u64::MAX;
        }
        self.demanded.notify_one();
    }

    /// Waits for new demands. Cancel-safe.
    pub(crate) async fn demands(&self) -> Vec<Range<u64>> {
        self.demanded.notified().await;
        std::mem::take(&mut self.flow().demands)
    }

    pub(crate) fn end(&self, end: End) {
        let mut flow = self.flow();
        match end {
            // Slow readers continue from the disk.
            End::Stored => flow.segments = Vec::new(),
            // Each segment would hold a buffer of its connection for as long as a slow reader needs.
            End::Unstored if flow.segments.len() > 1 && flow.got == self.length => {
                let parts: Vec<&[u8]> = flow.segments.iter().map(|(_, bytes)| &bytes[..]).collect();
                flow.segments = vec![(0, parts.concat().into())];
            }
            End::Unstored | End::Abandoned | End::Failed(_) => {}
        }
        flow.end = Some(end);
        drop(flow);
        self.changed.send_replace(());
        self.group.left.notify_one();
    }
}

/// A reader's subscription to a piece in flight.
#[derive(Debug)]
pub struct PieceSubscription {
    pub(crate) piece: Arc<InflightPiece>,
    changed: watch::Receiver<()>,
    is_fill: bool,
}

impl PieceSubscription {
    pub(crate) fn new(piece: &Arc<InflightPiece>) -> Self {
        piece.readers.fetch_add(1, Ordering::AcqRel);
        Self {
            piece: piece.clone(),
            changed: piece.changed.subscribe(),
            is_fill: false,
        }
    }

    /// Records that no caller is behind it.
    pub(crate) fn mark_as_fill(&mut self) {
        if !std::mem::replace(&mut self.is_fill, true) {
            self.piece.fills.fetch_add(1, Ordering::AcqRel);
        }
    }

    pub(crate) fn failed(&self) -> bool {
        matches!(self.piece.flow().end, Some(End::Failed(_) | End::Abandoned))
    }

    /// Returns at least one byte from `offset` in the piece on, or its end. Cancel-safe.
    pub(crate) async fn after(&mut self, offset: u64) -> Step {
        loop {
            self.changed.mark_unchanged();
            if let Some(step) = self.now(offset) {
                return step;
            }
            // Cannot fail: the sender is part of the piece.
            let _ = self.changed.changed().await;
        }
    }

    /// Demands the whole piece and its write, and waits for its end.
    pub(crate) async fn finished(&mut self) -> Step {
        self.piece.demand(0..u64::MAX);
        self.piece.require_write();
        self.after(self.piece.length).await
    }

    /// The same, but it does not wait for the disk. Returns false if the piece has ended without all its bytes.
    pub(crate) async fn received(&mut self) -> bool {
        self.piece.demand(0..u64::MAX);
        loop {
            self.changed.mark_unchanged();
            match &*self.piece.flow() {
                Flow {
                    end: Some(End::Failed(_) | End::Abandoned),
                    ..
                } => return false,
                Flow { end: Some(_), .. } | Flow { sum: Some(_), .. } => return true,
                _ => {}
            }
            // Cannot fail: the sender is part of the piece.
            let _ = self.changed.changed().await;
        }
    }

    fn now(&self, offset: u64) -> Option<Step> {
        let flow = self.piece.flow();
        let before = &flow.segments[..flow.segments.partition_point(|(start, _)| *start <= offset)];
        match before
            .last()
            .filter(|(start, bytes)| offset - start < bytes.len() as u64)
        {
            Some((start, bytes)) => Some(Step::Bytes(bytes.slice((offset - start) as usize..))),
            None => flow.end.clone().map(Step::End),
        }
    }
}

impl Clone for PieceSubscription {
    fn clone(&self) -> Self {
        Self::new(&self.piece)
    }
}

impl Drop for PieceSubscription {
    fn drop(&mut self) {
        if self.is_fill {
            self.piece.fills.fetch_sub(1, Ordering::AcqRel);
        }
        if self.piece.readers.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.piece.group.left.notify_one();
        }
    }
}
