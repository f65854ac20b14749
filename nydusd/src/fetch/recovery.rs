//! Gets the chunks of a lost or damaged blob from an equivalent layer, such as the same tar in another gzip stream.
//!
//! Where each chunk is in that layer is unknown. So a *pass* streams the layer from its start, recognizes chunks by
//! their digests, and caches them as a fetch would. A layer with other contents than its image states only wastes time,
//! because no digest matches.

use std::collections::HashMap;
use std::io::{self, BufRead, Read};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use bytes::{Buf as _, Bytes};
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_rafs::{BlobId, BlobInfo, Digest, Verified};
use nydus_registry::route::EquivalentSource;
use nydus_registry::{Avoid, Route, SourceError, Urgency};
use tokio::runtime::Handle;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;

use super::error::ReadError;
use super::fetcher::Fetcher;
use super::layer::LayerChunks;
use super::transfer::{FetchContext, blocking};
use crate::cache::{CachedBlob, ChunkBytes, ChunkState, Fill, Stored};

/// An equivalent layer is downloaded in requests of this many bytes, as the registry stores them.
const REQUEST: u64 = 4 << 20;
/// A request that fails midway is repeated at half its length, down to this one, because the link may be too slow to
/// finish it by the deadline.
const MIN_REQUEST: u64 = 256 << 10;
/// Deflate cannot compress by more than this factor. A pass unpacks no more than the lost blob could expand to, which
/// stops a decompression bomb.
const MAX_RATIO: u64 = 1032;
/// A pass unpacks this many bytes beyond the limit of [`MAX_RATIO`], because a tar has headers and padding that the
/// lost blob may lack.
const MAX_OVERHEAD: u64 = 1 << 30;
/// When a fetch has taken this long, nydusd tests whether the registry has lost the blob.
/// The test needs the list of equivalent layers, which the stalled fetch has looked up by then.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// If the cache has no room, a pass over an equivalent layer pauses while no read waits for a chunk. It ends after a
/// pause of this length.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// An equivalent layer that had none of the missing chunks is not read again for this long. Each failing read would
/// stream it otherwise.
const USELESS_FOR: Duration = Duration::from_secs(60);

/// The reason why chunks cannot be fetched, which decides where an equivalent layer may be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Loss {
    /// The blob is missing or damaged, so any equivalent layer will do.
    Blob,
    /// The registry fails or is slow, so it must not be asked for whole layers as well. Only equivalent layers at other
    /// hosts are read.
    Host,
}

/// The state that the readers of one blob of one image share with its passes. A pass streams equivalent layers to find
/// the blob's chunks.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    /// This token is canceled when the latest pass over the equivalent layers has ended. It is `None` before the first
    /// pass.
    ended: Mutex<Option<CancellationToken>>,
    /// This wakes a pass that has paused because the cache has no room and no read was waiting for a chunk.
    new_reader: Notify,
    /// The time at which a pass last received or decoded bytes of an equivalent layer. Reads do not time out while it
    /// advances.
    progress: Mutex<Option<Instant>>,
    /// When each equivalent layer, named by its location and digest, turned out to have no missing chunk. It is skipped
    /// for [`USELESS_FOR`].
    useless: Mutex<HashMap<(String, BlobId), Instant>>,
}

impl Recovery {
    fn note_progress(&self) {
        *lock(&self.progress) = Some(Instant::now());
    }

    fn is_running(&self) -> bool {
        lock(&self.ended).as_ref().is_some_and(|ended| !ended.is_cancelled())
    }
}

impl Fetcher {
    /// Returns when a pass over an equivalent layer last advanced. A pass may take long, so the deadlines of the blob's
    /// reads count from then.
    pub(crate) fn recovery_progress(&self) -> Option<Instant> {
        *lock(&self.recovery.progress)
    }

    /// Counts as such progress too. Readers that take turns on a collapsed link must not fail while the line moves.
    pub(super) fn restart_deadlines(&self) {
        self.recovery.note_progress();
    }

    /// Runs beside a reader's fetch of `chunks`. If that fetch takes long, this gets the chunks from an equivalent
    /// layer and returns them. It never completes if no such layer has them.
    pub(super) async fn recover_if_stalled(self: &Arc<Self>, cached: &CachedBlob, chunks: Range<usize>) -> ChunkBytes {
        if self.recovery.is_running()
            && let Some(recovered) = self.recover(cached, chunks.clone(), Loss::Host).await
        {
            return recovered;
        }
        let halfway = self.context.deadline / 2;
        let if_lost = async {
            let mut pause = STALL_TIMEOUT.min(halfway);
            // The test is repeated, because a fetch that keeps getting broken answers looks up the equivalent layers
            // only later.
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

    /// Gets `chunks` from an equivalent layer, such as the one that the blob was converted from, after their fetch has
    /// failed with `error`.
    pub(super) async fn recover_after(
        self: &Arc<Self>,
        error: &ReadError,
        cached: &CachedBlob,
        chunks: Range<usize>,
        urgency: Urgency,
    ) -> Option<ChunkBytes> {
        let last = match error {
            ReadError::Unavailable { last, .. } => last,
            // All wanted chunks are cached, so the corrupt one was another chunk that was fetched with them from the
            // same gzip segment.
            ReadError::Corrupt { .. } if chunks.clone().all(|at| cached.state(at) == ChunkState::Ready) => {
                return Some(ChunkBytes::new());
            }
            ReadError::Corrupt { .. } => return self.recover(cached, chunks, Loss::Blob).await,
            _ => return None,
        };
        if last.is_missing() || last.is_denied() {
            return self.recover(cached, chunks, Loss::Blob).await;
        }

        // The host may be down. Only a waiting reader justifies a layer's download from another host.
        if urgency == Urgency::Demand {
            let recovered = self.recover(cached, chunks.clone(), Loss::Host).await;
            // A fetch that reached its deadline ran long enough for `recover_if_stalled` to test whether the blob is
            // lost. That is not repeated.
            if recovered.is_some() || matches!(**last, SourceError::Deadline { .. }) {
                return recovered;
            }
        }
        self.recover_if_lost(cached, chunks).await
    }

    /// Gets `chunks` from an equivalent layer if test requests show that the registry has lost the blob or cannot send
    /// it.
    ///
    /// The error of a fetch does not always reveal a loss. A damaged blob looks like an outage. And in a network
    /// without Internet access, the local host may lack the blob while the public registry behind it never answers,
    /// which looks like a timeout.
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

    /// Gets those of `chunks` that are not cached from an equivalent layer, and returns their bytes. Returns `None` if
    /// any of them is not found.
    async fn recover(self: &Arc<Self>, cached: &CachedBlob, chunks: Range<usize>, loss: Loss) -> Option<ChunkBytes> {
        let mut sources = self.source.equivalents(self.id());
        // If the host has failed, and not just this blob, only layers on other hosts can help.
        sources.retain(|source| loss == Loss::Blob || source.is_elsewhere);
        if sources.is_empty() && !self.recovery.is_running() {
            return None;
        }
        // Any layer of the original image may be the one from which the blob was converted. The closest in size is the
        // likeliest, and is read first.
        sources.sort_by_key(|source| source.layer.size.abs_diff(self.info.stored_size));

        // The reader subscribes to its chunks, which a pass (one scan of the layers, shared by all readers) delivers.
        let mut expected = Vec::new();
        for at in chunks {
            let Some(chunk) = cached.expect(at) else { continue };
            expected.push((at, chunk));
            // If the cache had no room, a pass may have put this chunk into memory already. Restoring it from there
            // ends the wait that was just begun.
            if cached.is_in_memory(at)
                && let Some(claim) = cached.take_over(at)
            {
                drop(cached.fill_from_memory(claim));
            }
        }
        self.recovery.new_reader.notify_one();

        let all_arrived = async {
            for (_, chunk) in &mut expected {
                chunk.wait().await;
            }
        };
        let passes = async {
            // A running pass may have gone past these chunks. So if it ends without delivering them, another pass
            // starts from the beginning.
            let running = lock(&self.recovery.ended).clone();
            if let Some(ended) = running {
                ended.cancelled().await;
            }
            if !sources.is_empty() {
                self.join_pass(cached, sources).cancelled().await;
            }
        };
        tokio::select! {
            biased;
            () = all_arrived => {}
            () = passes => {}
        }

        let mut recovered = ChunkBytes::new();
        for (at, chunk) in expected {
            match chunk.bytes() {
                Some(bytes) => {
                    recovered.insert(at, bytes);
                }
                // A chunk becomes ready without a claim when the cache file that holds it is opened again.
                None if cached.state(at) == ChunkState::Ready => {}
                None => return None,
            }
        }
        Some(recovered)
    }

    /// Caches the missing chunks from equivalent layers that the node has, as of the last lookup. Recompressed chunks
    /// then need no download beside the layer from which they were made.
    pub(crate) async fn fill_from_local_layers(self: &Arc<Self>, cached: &CachedBlob) {
        let mut sources = self.source.equivalents(self.id());
        sources.retain(EquivalentSource::is_local);
        sources.sort_by_key(|source| source.layer.size.abs_diff(self.info.stored_size));
        if !sources.is_empty() {
            self.join_pass(cached, sources).cancelled().await;
        }
    }

    /// Starts a pass over the layers in `sources` unless one is running. Returns a token that is canceled when the new
    /// or running pass ends.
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
        self.context.spawn(async move {
            pass.run(sources).await;
            drop(guard);
        });
        latest.insert(ended).clone()
    }
}

struct Pass {
    /// The pass ends when its image is unmounted and drops the fetcher.
    fetcher: Weak<Fetcher>,
    info: BlobInfo,
    context: FetchContext,
    recovery: Arc<Recovery>,
    cached: CachedBlob,
}

/// How the search of one equivalent layer for missing chunks has ended.
#[derive(PartialEq, Eq)]
enum Outcome {
    /// No further layer needs to be read: all missing chunks were found, or no reader needs them any more.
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
                    tracing::warn!(
                        blob = %self.info.id,
                        layer = source.layer.blob,
                        error = text::report(&error),
                        "cannot read an equivalent layer"
                    );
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
        tracing::info!(
            blob = %self.info.id,
            %layer,
            source = route.place(),
            "reading an equivalent layer in place of the blob"
        );
        let download = Download::start(route, layer, source.layer.size, self.recovery.clone());
        let pass = self.clone();
        let Some(outcome) = blocking(move || pass.scan(download)).await else {
            return Ok(Outcome::Done);
        };
        if matches!(outcome, Ok(Outcome::NoChunks)) {
            lock(&self.recovery.useless).insert(key, Instant::now());
        }
        outcome
    }

    /// Unpacks an equivalent layer, and caches each chunk in it that the blob's cache lacks. It blocks the thread.
    fn scan(&self, download: Download) -> io::Result<Outcome> {
        let chunks = self.cached.layout.chunks();
        let mut missing: HashMap<Digest, Vec<usize>> = HashMap::new();
        for (at, chunk) in chunks.iter().enumerate() {
            if let Some(digest) = chunk.digest
                && self.cached.state(at) != ChunkState::Ready
            {
                missing.entry(digest).or_default().push(at);
            }
        }
        // The layer's files must be cut at the image's chunk size for the digests to match. The largest chunk gives
        // that size, because only the last chunk of a file can be shorter. If no file has several chunks, that size
        // cuts none either.
        let Some(largest) = chunks.iter().max_by_key(|chunk| chunk.plain_len()) else {
            return Ok(Outcome::Done);
        };
        let limit = self
            .info
            .stored_size
            .saturating_mul(MAX_RATIO)
            .saturating_add(MAX_OVERHEAD);
        let mut layer = LayerChunks::new(download, largest.plain_len(), limit)?;
        let mut outcome = Outcome::NoChunks;
        while !missing.is_empty() && self.fetcher.strong_count() > 0 {
            let bytes = match layer.next_chunk() {
                Ok(Some(bytes)) => bytes,
                Ok(None) => return Ok(outcome),
                Err(error) if error.get_ref().is_some_and(|cause| cause.is::<SourceError>()) => return Err(error),
                // The layer itself is damaged, so another download would fail at the same byte. It is treated as if it
                // ended here.
                Err(error) => {
                    tracing::warn!(
                        blob = %self.info.id,
                        error = text::report(&error),
                        "an equivalent layer is damaged"
                    );
                    return Ok(outcome);
                }
            };
            self.recovery.note_progress();
            for at in missing.remove(&largest.algorithm.digest(&bytes)).unwrap_or_default() {
                outcome = Outcome::SomeChunks;
                // A chunk goes to memory if the cache has no room. Further chunks would only displace it, so the pass
                // pauses until a read waits.
                if self.store(at, &bytes) == Some(Stored::Memory) && !self.wait_for_reader() {
                    return Ok(Outcome::Done);
                }
            }
        }
        Ok(Outcome::Done)
    }

    /// Verifies and caches a recovered chunk, which also hands it to the readers that wait for it. It blocks the
    /// thread. Returns where the chunk was put, or `None` if the bytes are wrong or the chunk is already cached or
    /// being stored.
    fn store(&self, at: usize, bytes: &[u8]) -> Option<Stored> {
        let verified = Verified::check(self.cached.layout.chunk(at), bytes.to_vec()).ok()?;
        // The claim is taken over instead of awaited, because a fetch from the lost blob may keep it until its
        // deadline.
        let claim = self.cached.take_over(at)?;
        let fill = if bytes.len() < nydus_host::uncached::MIN_SIZE {
            Fill::Buffered
        } else {
            Fill::Background
        };
        let (_, place) = self.cached.insert(claim, verified.into_buffer(), fill);
        self.context.counters.count_chunk(place);
        Some(place)
    }

    /// Blocks for up to [`IDLE_TIMEOUT`] until a read waits for a chunk of the blob, and returns whether one does.
    fn wait_for_reader(&self) -> bool {
        let waits = async {
            while !self.cached.has_waiters() {
                self.recovery.new_reader.notified().await;
            }
        };
        Handle::current()
            .block_on(tokio::time::timeout(IDLE_TIMEOUT, waits))
            .is_ok()
    }
}

/// Offers the download of a layer, still compressed, as a blocking [`Read`] for the thread that unpacks it.
struct Download {
    parts: mpsc::Receiver<io::Result<Bytes>>,
    part: Bytes,
}

impl Download {
    /// Starts a task that downloads the layer. The task stays one request ahead of what has been read, and ends when
    /// the `Download` is dropped.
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
                match route
                    .read_with_progress(&layer, start..end, Urgency::Demand, Avoid::Nothing, &note)
                    .await
                {
                    Ok(part) => {
                        slot.send(Ok(part.bytes));
                        start = end;
                    }
                    // The request failed midway, so it is repeated at half the length. The error can be dropped,
                    // because `route` has logged it.
                    Err(_) if has_begun.load(Ordering::Relaxed) && length > MIN_REQUEST => length /= 2,
                    Err(error) => return slot.send(Err(io::Error::other(error))),
                }
            }
        });
        Self {
            parts,
            part: Bytes::new(),
        }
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
