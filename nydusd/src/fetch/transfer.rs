//! One request for claimed chunks.
//!
//! Each chunk is decoded when its bytes have arrived, verified, handed to its waiters, written and committed, in this
//! order. A chunk that fails verification is requested once more without mirrors, from each of the image's sources; if
//! all fail, the error names the blob and the chunk.

use std::ops::Range;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use nydus_control::jobs;
use nydus_rafs::BlobId;
use nydus_rafs::verified::Decoder;
use nydus_registry::http::Steps;
use nydus_registry::registry::Progress;
use nydus_registry::{Avoid, Priority, Served, SourceError, Urgency};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use super::counters::Counters;
use super::delays::{Delays, patience_with_mirror};
use super::error::ReadError;
use super::hedge::Hedge;
use super::intake::{Decoded, Intake, MAX_SHARED};
use super::ledger::Ledger;
use super::ondemand::Ondemand;
use super::queue::{FetchPriority, FetchQueues, Permit};
use super::reuse::Reuse;
use super::source::ChunkSource;
use super::stream::{Arrived, ChunkStream};
use crate::cache::{CacheDir, CachedBlob, ChunkBytes, Claim, Claimant, Counter, DemandSignal, Fill, Scope, WriteBatch};
use crate::trace::TRACE;

/// Prefetches that decode at once while no reader waits for them. With more, the program that starts would get only a
/// small share of a core.
static DECODERS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

/// Shared by the fetches of one image.
#[derive(Debug, Clone)]
pub(crate) struct FetchContext {
    pub(crate) dir: Arc<CacheDir>,
    pub(crate) queues: Arc<FetchQueues>,
    pub(crate) runtime: Handle,
    pub(crate) counters: Arc<Counters>,
    pub(crate) deadline: Duration,
    /// Stored bytes of a reader's request for adjacent chunks.
    pub(crate) max_request: u64,
    /// Replaces the scope of the image's source.
    pub(crate) own_scope: Option<Scope>,
    /// `None` if the image is not from a registry.
    pub(crate) reuse: Option<Arc<Reuse>>,
    /// Plain bytes that the image has taken from donors.
    pub(crate) reused: Arc<Counter>,
    pub(crate) ledger: Arc<Ledger>,
    pub(crate) delays: Arc<Delays>,
    pub(crate) hedge: Arc<Hedge>,
    pub(crate) ondemand: Arc<Ondemand>,
}

impl FetchContext {
    /// Starts background work as a job of the daemon.
    #[track_caller]
    pub(crate) fn spawn<F: Future<Output: Send> + Send + 'static>(&self, work: F) -> JoinHandle<F::Output> {
        self.runtime.spawn(self.dir.jobs().track(work))
    }

    /// Starts blocking background work as a job of the daemon.
    #[track_caller]
    pub(crate) fn spawn_blocking(&self, work: impl FnOnce() + Send + 'static) {
        self.runtime.spawn_blocking(self.dir.jobs().track_blocking(work));
    }

    /// Tells this image's claims from those of others.
    pub(super) fn claimant(&self) -> Claimant {
        Claimant(Arc::as_ptr(&self.hedge).addr())
    }

    pub(super) fn scope(&self, source: &dyn ChunkSource) -> Scope {
        self.own_scope.unwrap_or_else(|| source.scope())
    }
}

pub(super) struct Transfer<'t> {
    pub(super) context: &'t FetchContext,
    pub(super) source: &'t dyn ChunkSource,
    pub(super) blob: &'t BlobId,
    pub(super) cached: &'t CachedBlob,
    pub(super) urgency: Urgency,
    pub(super) priority: Priority,
    pub(super) permit: Option<&'t Permit>,
    /// Set for a prefetch.
    pub(super) signal: Option<&'t DemandSignal>,
    /// For large chunks.
    pub(super) fill: Fill,
    /// Gets what is left to write when a reader has its chunks.
    pub(super) write_behind: &'t (dyn Fn(Intake) + Sync),
}

impl Transfer<'_> {
    /// Fetches the claimed chunks with one request, and verifies and stores them as they arrive. Returns the chunks'
    /// bytes for a demand read, and nothing for a prefetch.
    pub(super) async fn run(
        &self,
        claims: Vec<Claim>,
        on_ignored_range: impl FnOnce(),
    ) -> Result<ChunkBytes, ReadError> {
        let positions = claims.iter().map(Claim::at);
        let first = positions.clone().min().unwrap_or(0);
        let end = positions.clone().max().map_or(0, |last| last + 1);
        let chunks = first..end;
        let span = self.cached.span(positions);

        // Releasing a chunk before the response is complete costs a copy, which a small bulk response avoids.
        let is_bulk = self.permit.is_some_and(Permit::is_bulk);
        let releases_early = self.context.dir.verifies() && !(is_bulk && span.end - span.start <= MAX_SHARED);
        let (stream, mut early) = ChunkStream::new(claims, span.start, releases_early, self.permit);

        let request = async {
            let progress = |bytes: &[u8]| stream.progress(bytes);
            let read = self.read(span.clone(), &progress);
            let served = self.request(chunks, span.clone(), read).await;
            (served, stream.rest())
        };
        let decode = async {
            let mut fetched = ChunkBytes::new();
            let mut retry = Vec::new();
            while let Some(Arrived { claims, start, stored }) = early.recv().await {
                let (valid, invalid) = self.decode_and_store(claims, start, stored).await;
                fetched.extend(valid);
                // These bytes may stem from a failed attempt: the complete response decides.
                retry.extend(invalid.into_iter().map(|(claim, _)| claim));
            }
            (fetched, retry)
        };
        let ((served, rest), (mut fetched, mut claims)) = futures::future::join(request, decode).await;

        let served = served?;
        claims.extend(rest);
        if served.ignores_ranges {
            on_ignored_range();
        }
        let (valid, invalid) = self.decode_and_store(claims, span.start, served.bytes).await;
        fetched.extend(valid);
        for (claim, error) in invalid {
            tracing::warn!(
                blob = %self.blob,
                chunk = claim.chunk().index.0,
                stored = ?claim.chunk().stored,
                source = %served.source,
                %error,
                "chunk digest mismatch; refetching without mirrors"
            );
            fetched.extend(self.refetch(claim).await?);
        }
        Ok(fetched)
    }

    /// Reads the copy in the image's ondemand blob, if there is one.
    async fn read(&self, stored: Range<u64>, progress: Progress<'_>) -> Result<Served, SourceError> {
        if let Some((ondemand, copy)) = self.context.ondemand.find(self.blob, &stored) {
            match self.read_from(ondemand, copy, progress).await {
                Err(error) if error.is_missing() => tracing::debug!(%ondemand, %error, "reading the original chunk"),
                outcome => return outcome,
            }
        }
        self.read_from(self.blob, stored, progress).await
    }

    /// With a slow registry, each request is as patient as a reader's. A mirror may get only the time to send
    /// what its cluster has.
    async fn read_from(
        &self,
        blob: &BlobId,
        stored: Range<u64>,
        progress: Progress<'_>,
    ) -> Result<Served, SourceError> {
        let delay = self.context.delays.get();
        let urgency = if delay.is_zero() { self.urgency } else { Urgency::Demand };
        let read = |avoid| {
            self.source
                .read(blob, stored.clone(), urgency, &self.priority, avoid, progress)
        };
        let Some(patience) = patience_with_mirror(delay).filter(|_| self.source.uses_mirror()) else {
            return read(Avoid::Nothing).await;
        };
        match tokio::time::timeout(patience, read(Avoid::Nothing)).await {
            Ok(outcome) => outcome,
            Err(_) => read(Avoid::Mirrors).await,
        }
    }

    /// Fetches a chunk that has failed verification once more, without mirrors.
    async fn refetch(&self, claim: Claim) -> Result<ChunkBytes, ReadError> {
        self.context.counters.corrupt_chunks.add(1);
        let at = claim.at();
        let chunk = self.cached.layout.chunk(claim.at());
        let verify = self.context.dir.verifies() && chunk.digest.is_some();
        let is_valid = |stored: &[u8]| {
            let decode = if verify { Decoder::decode } else { Decoder::trusting };
            decode(&mut Decoder::default(), chunk, stored).is_ok()
        };
        let read = self
            .source
            .read_again(self.blob, chunk.stored.clone(), self.urgency, &self.priority, &is_valid);
        let served = self.request(at..at + 1, chunk.stored.clone(), read).await?;
        let (valid, mut invalid) = self
            .decode_and_store(vec![claim], chunk.stored.start, served.bytes)
            .await;
        let Some((_, source)) = invalid.pop() else {
            return Ok(valid);
        };
        self.context.counters.corrupt_chunks.add(1);
        tracing::error!(
            blob = %self.blob,
            chunk = chunk.index.0,
            stored = ?chunk.stored,
            plain = ?chunk.plain,
            source = %served.source,
            error = %source,
            "repeated chunk digest mismatch: the blob is corrupt, push the image again"
        );
        Err(ReadError::Corrupt {
            blob: self.blob.clone(),
            chunk: chunk.index,
            plain: chunk.plain.clone(),
            source,
        })
    }

    /// Awaits and counts a read of `stored`, which contains `chunks`.
    async fn request(
        &self,
        chunks: Range<usize>,
        stored: Range<u64>,
        read: impl Future<Output = Result<Served, SourceError>>,
    ) -> Result<Served, ReadError> {
        let counters = &self.context.counters;
        let began = Instant::now();
        let result = if TRACE.is_on() {
            let steps = Steps::default();
            let result = steps.of(read).await;
            self.trace(&steps, &chunks);
            result
        } else {
            read.await
        };

        let (requests, bytes) = match self.urgency {
            Urgency::Demand => (&counters.demand_requests, &counters.demand_bytes),
            Urgency::Prefetch => (&counters.prefetch_requests, &counters.prefetch_bytes),
        };
        requests.add(1);
        let served = result.map_err(|last| {
            counters.failed_requests.add(1);
            ReadError::Unavailable {
                blob: self.blob.clone(),
                stored,
                last: Box::new(last),
            }
        })?;
        bytes.add(served.bytes.len() as u64);
        if self.urgency == Urgency::Prefetch {
            counters
                .prefetch_millis
                .add(u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX));
        }
        Ok(served)
    }

    fn trace(&self, steps: &Steps, chunks: &Range<usize>) {
        let is_demand = self.urgency == Urgency::Demand;
        for (step, from, to) in steps.take() {
            TRACE.record_work(step.into(), is_demand, self.blob, chunks.clone(), (from, to));
        }
    }

    /// Verifies the claimed chunks and writes them to the cache. `stored` begins at offset `start` of the blob. A
    /// reader decodes on its own thread, a prefetch on a blocking thread.
    async fn decode_and_store(&self, claims: Vec<Claim>, start: u64, stored: Bytes) -> Decoded {
        let mut intake = Intake {
            batch: WriteBatch::new(self.cached),
            cached: self.cached.clone(),
            counters: self.context.counters.clone(),
            blob: self.blob.clone(),
            verifies: self.context.dir.verifies(),
            is_demand: self.urgency == Urgency::Demand,
            completes: self
                .permit
                .is_some_and(|permit| permit.class == FetchPriority::Completion),
            fill: self.fill,
        };

        // Only a prefetch has a signal. A reader leaves the write to another thread.
        let Some(signal) = self.signal else {
            let decoded = intake.take(claims, start, &stored);
            (self.write_behind)(intake);
            return decoded;
        };
        let work = move || {
            let decoded = intake.take(claims, start, &stored);
            intake.write();
            decoded
        };

        // Few prefetches decode at once, to leave CPU time to the container. One that a reader waits for goes ahead.
        let _turn = tokio::select! {
            turn = DECODERS.acquire() => turn.ok(),
            () = signal.raised() => None,
            // Its window paces a bulk transfer.
            () = async {}, if self.permit.is_some_and(Permit::is_bulk) => None,
        };
        blocking(work).await.unwrap_or_default()
    }
}

/// Runs `work` on a blocking thread; `None` if the runtime shuts down.
pub(crate) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    match tokio::task::spawn_blocking(jobs::inherit(work)).await {
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        done => done.ok(),
    }
}
