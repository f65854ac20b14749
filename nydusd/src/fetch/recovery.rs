//! Gets the chunks of a lost or damaged blob from an equivalent layer, such as the same tar in another gzip stream.
//!
//! That layer has no index. So one *pass* streams it, recognizes chunks by their digests, caches them, and hands them to the readers that
//! wait. A layer that is not what its image claims costs time, and changes no byte.

use std::collections::HashMap;
use std::io::{self, BufRead, Read};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use futures::FutureExt as _;
use futures::future::try_join_all;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_rafs::{BlobId, BlobInfo, Digest, Verified};
use nydus_registry::route::EquivalentSource;
use nydus_registry::{Avoid, Route, SourceError, Urgency};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::error::ReadError;
use super::fetcher::Fetcher;
use super::layer::LayerChunks;
use super::transfer::{FetchContext, blocking};
use crate::cache::{CachedBlob, ChunkBytes, ChunkState, ClaimResult, DemandSignal, Fill, InflightChunk, Stored};

/// Stored bytes of one request.
const REQUEST: u64 = 4 << 20;
/// A request that fails midway is halved, down to this: the link may be too slow for its deadline.
const MIN_REQUEST: u64 = 256 << 10;
/// The best ratio of deflate.
const MAX_RATIO: u64 = 1032;
/// What a tar may have beyond the data of a blob.
const MAX_OVERHEAD: u64 = 1 << 30;
/// A stalled route has looked up the equivalents by then.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Without room in the cache, a pass keeps its position this long for the next read.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a layer that had none of the missing chunks is left alone. Each failing read would stream it otherwise.
const USELESS_FOR: Duration = Duration::from_secs(60);

/// What is out of reach.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    Blob,
    /// A registry that fails or is slow must not be asked for whole layers.
    Host,
}

/// The pass for one blob of one image, and its readers.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// Cancelled when the latest pass has ended.
    ended: Mutex<Option<CancellationToken>>,
    /// By the position of their chunk.
    readers: Mutex<HashMap<usize, Vec<oneshot::Sender<Bytes>>>>,
    new_reader: Notify,
    /// Chunks that wait to be stored until a fetch gives up its claim. A reader that comes meanwhile may be the one that has it.
    postponed: Mutex<HashMap<usize, Bytes>>,
    /// When a pass last received or decoded bytes.
    progress: Mutex<Option<Instant>>,
    /// By place and digest; see [`USELESS_FOR`].
    useless: Mutex<HashMap<(String, BlobId), Instant>>,
}

impl Recovery {
    fn note_progress(&self) {
        *lock(&self.progress) = Some(Instant::now());
    }

    fn is_running(&self) -> bool {
        lock(&self.ended).as_ref().is_some_and(|ended| !ended.is_cancelled())
    }

    fn subscribe(&self, at: usize) -> oneshot::Receiver<Bytes> {
        let (sender, receiver) = oneshot::channel();
        let mut readers = lock(&self.readers);
        let senders = readers.entry(at).or_default();
        senders.retain(|sender| !sender.is_closed());
        match lock(&self.postponed).get(&at) {
            Some(bytes) => sender.send(bytes.clone()).expect("the receiver is at hand"),
            None => senders.push(sender),
        }
        self.new_reader.notify_one();
        receiver
    }

    fn deliver(&self, at: usize, bytes: &Bytes, is_stored: bool) {
        if is_stored {
            lock(&self.postponed).remove(&at);
        } else {
            lock(&self.postponed).insert(at, bytes.clone());
        }
        for reader in lock(&self.readers).remove(&at).unwrap_or_default() {
            // The reader may have left.
            drop(reader.send(bytes.clone()));
        }
    }

    async fn has_reader_soon(&self) -> bool {
        let waits = async {
            while lock(&self.readers).values().flatten().all(oneshot::Sender::is_closed) {
                self.new_reader.notified().await;
            }
        };
        tokio::time::timeout(IDLE_TIMEOUT, waits).await.is_ok()
    }
}

impl Fetcher {
    /// Returns when a pass last advanced, which restarts the deadlines of the blob's reads.
    pub(crate) fn recovery_progress(&self) -> Option<Instant> {
        *lock(&self.recovery.progress)
    }

    /// Runs beside a reader's fetch of `chunks`, and returns them if that takes long and an equivalent layer has them.
    pub(super) async fn recover_if_stalled(self: &Arc<Self>, cached: &CachedBlob, chunks: Range<usize>) -> ChunkBytes {
        if self.recovery.is_running()
            && let Some(recovered) = self.recover(cached, chunks.clone(), Loss::Host).await
        {
            return recovered;
        }
        let halfway = self.context.deadline / 2;
        let if_lost = async {
            let mut pause = STALL_TIMEOUT.min(halfway);
            // While broken answers keep coming, the route looks up the equivalents late.
            loop {
                tokio::time::sleep(pause).await;
                if let Some(recovered) = self.recover_if_lost(cached, chunks.clone()).await {
                    return recovered;
                }
                pause *= 2;
            }
        };
        let from_elsewhere = async {
            tokio::time::sleep(halfway).await;
            self.recover(cached, chunks.clone(), Loss::Host).await
        };
        tokio::select! {
            recovered = if_lost => recovered,
            Some(recovered) = from_elsewhere => recovered,
        }
    }

    /// Returns `chunks`, whose fetch has failed with `error`.
    pub(super) async fn recover_after(
        self: &Arc<Self>,
        error: &ReadError,
        cached: &CachedBlob,
        chunks: Range<usize>,
        urgency: Urgency,
    ) -> Option<ChunkBytes> {
        let last = match error {
            ReadError::Unavailable { last, .. } => last,
            // It was another chunk of their segment.
            ReadError::Corrupt { .. } if chunks.clone().all(|at| cached.state(at) == ChunkState::Ready) => {
                return Some(ChunkBytes::new());
            }
            ReadError::Corrupt { .. } => return self.recover(cached, chunks, Loss::Blob).await,
            _ => return None,
        };
        if last.is_missing() || last.is_denied() {
            return self.recover(cached, chunks, Loss::Blob).await;
        }
        if urgency == Urgency::Demand {
            let recovered = self.recover(cached, chunks.clone(), Loss::Host).await;
            // A read that has stalled has tested the blob already.
            if recovered.is_some() || matches!(**last, SourceError::Deadline { .. }) {
                return recovered;
            }
        }
        self.recover_if_lost(cached, chunks).await
    }

    /// A fetch does not always find that out: a damaged blob looks like an outage, and in a closed network one host lacks the blob
    /// and the next never answers.
    async fn recover_if_lost(self: &Arc<Self>, cached: &CachedBlob, chunks: Range<usize>) -> Option<ChunkBytes> {
        if self.source.equivalents(self.id()).is_empty() {
            return None;
        }
        let Some(missing) = chunks.clone().rfind(|at| cached.state(*at) != ChunkState::Ready) else {
            return Some(ChunkBytes::new());
        };
        let last_byte = cached.layout.chunk(missing).stored.end.saturating_sub(1);
        if !self.source.has_lost(self.id(), last_byte).await {
            return None;
        }
        self.recover(cached, chunks, Loss::Blob).await
    }

    /// Returns those of `chunks` that are not ready; `None` if no equivalent layer gives them.
    async fn recover(self: &Arc<Self>, cached: &CachedBlob, chunks: Range<usize>, loss: Loss) -> Option<ChunkBytes> {
        let mut sources = self.source.equivalents(self.id());
        sources.retain(|source| loss == Loss::Blob || source.is_elsewhere);
        if sources.is_empty() && !self.recovery.is_running() {
            return None;
        }
        // Any layer of an image may be the original of a converted blob.
        sources.sort_by_key(|source| source.layer.size.abs_diff(self.info.stored_size));
        // In this order, because a pass stores a chunk before it delivers it.
        let subscribed = chunks.map(|at| (at, self.recovery.subscribe(at)));
        let missing = Vec::from_iter(subscribed.filter(|(at, _)| cached.state(*at) != ChunkState::Ready));
        let mut received =
            try_join_all(missing.into_iter().map(|(at, bytes)| async move { bytes.await.map(|bytes| (at, bytes)) }));
        let passes = async {
            // A running pass may be past these chunks.
            let running = lock(&self.recovery.ended).clone();
            if let Some(ended) = running {
                ended.cancelled().await;
            }
            if !sources.is_empty() {
                self.join_pass(cached, sources).cancelled().await;
            }
        };
        let received = tokio::select! {
            biased;
            received = &mut received => received,
            // The last chunk may have come between the two polls.
            () = passes => received.now_or_never()?,
        };
        received.ok().map(ChunkBytes::from_iter)
    }

    /// Starts a pass unless one is running, and returns its end.
    fn join_pass(self: &Arc<Self>, cached: &CachedBlob, sources: Vec<EquivalentSource>) -> CancellationToken {
        let mut latest = lock(&self.recovery.ended);
        if let Some(ended) = latest.as_ref().filter(|ended| !ended.is_cancelled()) {
            return ended.clone();
        }
        let pass = Arc::new(Pass {
            fetcher: Arc::downgrade(self),
            info: self.info.clone(),
            context: self.context.clone(),
            recovery: self.recovery.clone(),
            cached: cached.clone(),
        });
        let ended = CancellationToken::new();
        let guard = ended.clone().drop_guard();
        self.context.runtime.spawn(async move {
            pass.run(sources).await;
            drop(guard);
        });
        latest.insert(ended).clone()
    }
}

struct Pass {
    /// The pass ends with its image.
    fetcher: Weak<Fetcher>,
    info: BlobInfo,
    context: FetchContext,
    recovery: Arc<Recovery>,
    cached: CachedBlob,
}

/// How the reading of one layer has ended.
#[derive(PartialEq, Eq)]
enum Outcome {
    /// No further chunk is wanted.
    Done,
    SomeChunks,
    NoChunks,
}

impl Pass {
    async fn run(self: Arc<Self>, sources: Vec<EquivalentSource>) {
        lock(&self.recovery.useless).retain(|_, since| since.elapsed() < USELESS_FOR);
        for source in sources {
            match self.read(&source).await {
                Ok(Outcome::Done) => return,
                Ok(Outcome::SomeChunks | Outcome::NoChunks) => {}
                Err(error) => {
                    tracing::warn!(blob = %self.info.id, layer = source.layer.blob, error = text::report(&error), "cannot read an equivalent layer");
                }
            }
        }
    }

    async fn read(self: &Arc<Self>, source: &EquivalentSource) -> io::Result<Outcome> {
        let route = source.route().await.map_err(io::Error::other)?;
        let layer: BlobId = source.layer.blob.parse().map_err(io::Error::other)?;
        let key = (route.place(), layer.clone());
        if lock(&self.recovery.useless).contains_key(&key) {
            return Ok(Outcome::NoChunks);
        }
        tracing::info!(blob = %self.info.id, %layer, source = route.place(), "reading an equivalent layer in place of a lost blob");
        let download = Download::start(route, layer, source.layer.size, self.recovery.clone());
        let pass = self.clone();
        let scanned = blocking(move || {
            let mut postponed = JoinSet::new();
            (pass.scan(download, &mut postponed), postponed)
        });
        let Some((outcome, postponed)) = scanned.await else { return Ok(Outcome::Done) };
        postponed.join_all().await;
        if matches!(outcome, Ok(Outcome::NoChunks)) {
            lock(&self.recovery.useless).insert(key, Instant::now());
        }
        outcome
    }

    /// Stores the missing chunks that a layer has. Blocks.
    fn scan(self: &Arc<Self>, download: Download, postponed: &mut JoinSet<()>) -> io::Result<Outcome> {
        let chunks = self.cached.layout.chunks();
        let mut missing: HashMap<Digest, Vec<usize>> = HashMap::new();
        for (at, chunk) in chunks.iter().enumerate() {
            let is_wanted =
                self.cached.state(at) != ChunkState::Ready || lock(&self.recovery.readers).contains_key(&at);
            if let Some(digest) = chunk.digest.filter(|_| is_wanted) {
                missing.entry(digest).or_default().push(at);
            }
        }
        // Any file of several chunks begins with one of the full size.
        let Some(largest) = chunks.iter().max_by_key(|chunk| chunk.plain_len()) else { return Ok(Outcome::Done) };
        let limit = self.info.stored_size.saturating_mul(MAX_RATIO).saturating_add(MAX_OVERHEAD);
        let mut layer = LayerChunks::new(download, largest.plain_len(), limit)?;
        let mut outcome = Outcome::NoChunks;
        while !missing.is_empty() && self.fetcher.strong_count() > 0 {
            let bytes = match layer.next_chunk() {
                Ok(Some(bytes)) => Bytes::from(bytes),
                Ok(None) => return Ok(outcome),
                Err(error) if error.get_ref().is_some_and(|cause| cause.is::<SourceError>()) => return Err(error),
                // A further download would end at the same byte.
                Err(error) => {
                    tracing::warn!(blob = %self.info.id, error = text::report(&error), "an equivalent layer is damaged");
                    return Ok(outcome);
                }
            };
            self.recovery.note_progress();
            for at in missing.remove(&largest.algorithm.digest(&bytes)).unwrap_or_default() {
                outcome = Outcome::SomeChunks;
                match self.store(at, &bytes) {
                    Ok(Some(Stored::Memory)) if !Handle::current().block_on(self.recovery.has_reader_soon()) => {
                        return Ok(Outcome::Done);
                    }
                    Ok(_) => {}
                    Err(fetch) => drop(postponed.spawn(self.clone().store_after(fetch, at, bytes.clone()))),
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Caches and delivers a chunk, and returns where it was put. Fails with the fetch that has its claim. Blocks.
    fn store(&self, at: usize, bytes: &Bytes) -> Result<Option<Stored>, InflightChunk> {
        let Ok(verified) = Verified::check(self.cached.layout.chunk(at), bytes.to_vec()) else { return Ok(None) };
        let place = match self.cached.claim(at, &DemandSignal::default()) {
            ClaimResult::Ready => Ok(None),
            ClaimResult::Inflight(fetch) => Err(fetch),
            ClaimResult::Claimed(claim) => {
                let fill = if bytes.len() < nydus_host::uncached::MIN_SIZE { Fill::Buffered } else { Fill::Background };
                let (_, place) = self.cached.insert(claim, verified.into_buffer(), fill);
                match place {
                    Stored::File => self.context.counters.chunks.add(1),
                    Stored::Memory => self.context.counters.unwritten_chunks.add(1),
                }
                Ok(Some(place))
            }
        };
        self.recovery.deliver(at, bytes, place.is_ok());
        place
    }

    /// The pass itself must not wait for `fetch`, whose reader may wait for a later chunk.
    async fn store_after(self: Arc<Self>, fetch: InflightChunk, at: usize, bytes: Bytes) {
        let mut next = Some(fetch);
        while let Some(fetch) = next {
            fetch.raise();
            fetch.wait().await;
            let pass = self.clone();
            let bytes = bytes.clone();
            next = blocking(move || pass.store(at, &bytes).err()).await.flatten();
        }
    }
}

/// The stored bytes of a layer, for a blocking reader.
struct Download {
    parts: mpsc::Receiver<io::Result<Bytes>>,
    part: Bytes,
}

impl Download {
    /// Stays one request ahead of the reader, and ends with it.
    fn start(route: Route, layer: BlobId, size: u64, recovery: Arc<Recovery>) -> Self {
        let (sender, parts) = mpsc::channel(1);
        tokio::spawn(async move {
            let mut start = 0;
            let mut length = REQUEST;
            while start < size {
                let Ok(slot) = sender.reserve().await else { return };
                let end = size.min(start + length);
                let has_begun = AtomicBool::new(false);
                let note = |bytes: &[u8]| {
                    if !bytes.is_empty() {
                        has_begun.store(true, Ordering::Relaxed);
                        recovery.note_progress();
                    }
                };
                match route.read_with_progress(&layer, start..end, Urgency::Demand, Avoid::Nothing, &note).await {
                    Ok(part) => {
                        slot.send(Ok(part.bytes));
                        start = end;
                    }
                    // The route has logged it.
                    Err(_) if has_begun.load(Ordering::Relaxed) && length > MIN_REQUEST => length /= 2,
                    Err(error) => return slot.send(Err(io::Error::other(error))),
                }
            }
        });
        Self { parts, part: Bytes::new() }
    }
}

impl BufRead for Download {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.part.is_empty() {
            self.part = self.parts.blocking_recv().transpose()?.unwrap_or_default();
        }
        Ok(&self.part)
    }

    fn consume(&mut self, length: usize) {
        self.part.advance(length);
    }
}

impl Read for Download {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.fill_buf()?.read(into)?;
        self.consume(length);
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_reader_gets_a_chunk_until_it_is_stored() {
        let recovery = Recovery::default();
        let bytes = Bytes::from_static(b"chunk");
        recovery.deliver(7, &bytes, false);
        assert_eq!(recovery.subscribe(7).try_recv().unwrap(), bytes);
        recovery.subscribe(8).try_recv().unwrap_err();
        recovery.deliver(7, &bytes, true);
        recovery.subscribe(7).try_recv().unwrap_err();
    }
}
