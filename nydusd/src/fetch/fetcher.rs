//! Fetches the chunks of one blob for one image: claims them, groups them into requests, and joins fetches in flight.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{try_join, try_join_all};
use futures::stream::{self, StreamExt, TryStreamExt};
use nydus_rafs::{BlobId, BlobInfo, Chunk, ChunkTable};
use nydus_registry::http::Bulk;
use nydus_registry::{Priority, SourceError, Urgency};
use tokio::sync::{OnceCell, Semaphore};

use super::Cause;
use super::error::ReadError;
use super::intake::Intake;
use super::queue::{FetchPriority, FetchQueue, Permit, SMALL_REQUEST};
use super::recovery::Recovery;
use super::reuse::BlobReuse;
use super::source::ChunkSource;
use super::table::Table;
use super::transfer::{FetchContext, Transfer, blocking};
use crate::cache::{
    CacheError, CachedBlob, ChunkBytes, ChunkState, Claim, ClaimResult, DemandSignal, Event, Fill, InflightChunk,
    OpenFiles, Scope, is_verbatim, ranges,
};
use crate::trace::TRACE;
use crate::trace::usage::Request;

/// Concurrent requests of one call.
const MAX_CONCURRENT: usize = 8;
/// A reader waits this long for a prefetch that it has joined, and then fetches the chunk on demand.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);
/// A reader waits this long for the scan of the donors, and then asks the network meanwhile.
const SCAN_PATIENCE: Duration = Duration::from_millis(20);
/// Tries of a read that gets 403 beside prefetch, and the growth of the pause between them.
const MAX_FORBIDDEN: u32 = 6;
const FORBIDDEN_PAUSE: Duration = Duration::from_millis(250);
/// On a collapsed link, the readers of a blob have only so many stored bytes in flight. Side by side they would all
/// miss their deadline, and the start of another image with them.
const COLLAPSED_DEMAND: u64 = 1 << 20;
/// Stored bytes of one request to a source that ignores ranges.
const WHOLE_BLOB_REQUEST: u64 = 64 << 20;
/// The least that a round trip is worth. Guesses of this size pay at 200 Mbit/s and 20 ms, because the link idles while
/// a program computes.
pub(crate) const MIN_WORTH: u64 = 4 << 20;
/// The cache must have room for the guesses of so many round trips.
const CACHE_SHARE: u64 = 16;
/// So many plain bytes of a blob go through the page cache: a start reads them in small parts, and must not wait for
/// the disk.
const BUFFERED: u64 = 32 << 20;
/// The same for the bytes of a start that compress by a third or more. That is code, which is read page by page.
/// Weights compress less.
const BUFFERED_CODE: u64 = 2 << 30;

/// The bytes that readers have fetched and that wait for the disk. Beyond them a reader waits too.
static UNWRITTEN: Semaphore = Semaphore::const_new(32 << 20);

#[derive(Debug)]
pub(crate) struct Fetcher {
    this: Weak<Self>,
    pub(crate) info: BlobInfo,
    pub(crate) context: FetchContext,
    pub(crate) source: Arc<dyn ChunkSource>,
    pub(crate) queue: Arc<FetchQueue>,
    pub(super) recovery: Arc<Recovery>,
    reuse: Option<Arc<BlobReuse>>,
    /// Set by the first response.
    has_fetched: AtomicBool,
    table: Table,
    cached: OnceCell<CachedBlob>,
    /// The cache files of a blob whose table is lazy. An on-access scanner may keep its first read from opening them.
    _files: Option<OpenFiles>,
    fetches_whole: AtomicBool,
    /// Plain bytes that were requested for readers.
    requested_bytes: AtomicU64,
    requested_code_bytes: AtomicU64,
    /// Has [`COLLAPSED_DEMAND`] permits.
    collapsed_link_permits: Semaphore,
}

impl Fetcher {
    /// Creates the fetcher of a blob, and opens its cache files. It opens no connection.
    pub(crate) fn open(
        context: FetchContext,
        info: &BlobInfo,
        table: Table,
        source: Arc<dyn ChunkSource>,
    ) -> Result<Arc<Self>, CacheError> {
        let (table, cached) = match table {
            // The cache keeps the chunks, so the fetcher needs no second copy of the table.
            Table::Known(known) => (
                ChunkTable::default().into(),
                Some(context.dir.open_blob(info, &known, context.scope(&*source))?),
            ),
            lazy @ Table::Lazy(_) => (lazy, None),
        };
        let open_empty = || {
            context
                .dir
                .open_blob(info, &ChunkTable::default(), context.scope(&*source))
        };
        let files = cached.is_none().then(open_empty).transpose()?;
        let queue = context.queues.of(source.host());
        let cached = OnceCell::new_with(cached);
        Ok(Arc::new_cyclic(|this| Self {
            this: this.clone(),
            info: info.clone(),
            reuse: BlobReuse::new(&context, &info.id, &source).map(Arc::new),
            has_fetched: false.into(),
            context,
            source,
            queue,
            recovery: Arc::default(),
            table,
            cached,
            _files: files.as_ref().map(CachedBlob::open_files),
            fetches_whole: false.into(),
            requested_bytes: 0.into(),
            requested_code_bytes: 0.into(),
            collapsed_link_permits: Semaphore::new(COLLAPSED_DEMAND as usize),
        }))
    }

    pub(crate) fn id(&self) -> &BlobId {
        &self.info.id
    }

    /// Returns the stored bytes that are worth fetching to save a reader one round trip, by the link and the room in
    /// the cache.
    pub(crate) fn round_trip_bytes(&self) -> u64 {
        self.queue
            .bandwidth_delay_product()
            .min(self.context.dir.max_ahead() / CACHE_SHARE)
            .max(MIN_WORTH)
    }

    /// Returns whether enough of the image's earlier guesses of `cause` were read to allow another.
    pub(crate) fn may_guess(&self, cause: Cause) -> bool {
        self.context.ledger.has_credit(cause, self.round_trip_bytes())
    }

    /// Returns `None` until a lazy chunk table has been fetched.
    pub(crate) fn try_cached(&self) -> Option<&CachedBlob> {
        self.cached.get()
    }

    /// Fetches the chunk table if needed.
    pub(crate) async fn cached(&self) -> Result<&CachedBlob, ReadError> {
        let open = |table: &ChunkTable| {
            self.context
                .dir
                .open_blob(&self.info, table, self.context.scope(&*self.source))
                .map_err(ReadError::Table)
        };
        let mut is_new = false;
        let load = async || {
            is_new = true;
            match &self.table {
                Table::Known(table) => open(table),
                Table::Lazy(fetch) => open(&fetch().await?),
            }
        };
        let cached = self.cached.get_or_try_init(load).await?;
        // If another image has cached all that this one reads, no fetch would offer the blob.
        if is_new && self.has_chunks() {
            self.context.spawn(self.offer());
        }
        Ok(cached)
    }

    /// Fetches `chunks` for a waiting reader, and decodes them on the polling thread. Returns those that were not
    /// ready; the others are.
    pub(crate) async fn fetch_missing(self: &Arc<Self>, chunks: Range<usize>) -> Result<ChunkBytes, ReadError> {
        let cached = self.cached().await?;
        // The blob is asked for even during a recovery: it may be back, and the other layer may be false.
        let outcome = tokio::select! {
            biased;
            outcome = self.fetch_racing_donor_scan(cached, chunks.clone()) => outcome,
            recovered = self.recover_if_stalled(cached, chunks.clone()) => return Ok(recovered),
            never = self.context.delays.watch_reader() => never,
        };
        let Err(error) = outcome else { return outcome };
        self.recover_after(&error, cached, chunks, Urgency::Demand)
            .await
            .ok_or(error)
    }

    /// Starts over if a late scan finds a donor: the registry may be down.
    async fn fetch_racing_donor_scan(
        self: &Arc<Self>,
        cached: &CachedBlob,
        chunks: Range<usize>,
    ) -> Result<ChunkBytes, ReadError> {
        if let Some(reuse) = &self.reuse
            && tokio::time::timeout(SCAN_PATIENCE, reuse.image.donors()).await.is_err()
        {
            let finds_donor = async || {
                let donors = reuse.image.donors().await;
                cached.chunks(chunks.clone()).iter().any(|chunk| donors.has(chunk))
            };
            tokio::select! {
                outcome = Box::pin(self.fetch_retrying_forbidden(cached, chunks.clone())) => {
                    if outcome.is_ok() || !finds_donor().await {
                        return outcome;
                    }
                }
                true = finds_donor() => {}
            }
        }
        self.fetch_retrying_forbidden(cached, chunks).await
    }

    /// Fetches `chunks` for a reader, and retries a 403 while prefetch still gets bytes: some servers limit concurrent
    /// requests with that status.
    async fn fetch_retrying_forbidden(
        self: &Arc<Self>,
        cached: &CachedBlob,
        chunks: Range<usize>,
    ) -> Result<ChunkBytes, ReadError> {
        let mut _waiting = None;
        let mut tries = 0;
        loop {
            let delivered = self.queue.delivered_bytes();
            let outcome = tokio::select! {
                biased;
                outcome = self.fetch_from_blob(cached, chunks.clone()) => outcome,
                // The link has become too slow for all requests in flight, so the read starts over and takes its turn.
                () = self.queue.collapse.notified() => continue,
            };
            tries += 1;
            if tries == MAX_FORBIDDEN || !outcome.as_ref().is_err_and(is_forbidden) {
                return outcome;
            }

            // The queue throttles prefetch while it counts a waiting reader.
            _waiting = Some(self.queue.wait());
            tokio::time::sleep(FORBIDDEN_PAUSE * tries).await;
            if self.queue.delivered_bytes() == delivered {
                return outcome;
            }
        }
    }

    /// Fetches the chunks that it can claim, and waits for those in flight. If the fetch of another caller fails, the
    /// next round claims its chunks.
    async fn fetch_from_blob(
        self: &Arc<Self>,
        cached: &CachedBlob,
        chunks: Range<usize>,
    ) -> Result<ChunkBytes, ReadError> {
        let mut fetched = ChunkBytes::new();
        loop {
            let signal = self.demand_signal();
            let mut claims = Vec::new();
            let mut inflight = Vec::new();
            for at in chunks.clone() {
                if fetched.contains_key(&at) {
                    continue;
                }
                match cached.claim(at, &signal) {
                    ClaimResult::Ready => {}
                    // A chunk that could not be written to disk may still be in memory.
                    ClaimResult::Claimed(claim) => match cached.fill_from_memory(claim) {
                        Ok(bytes) => {
                            fetched.insert(at, bytes);
                        }
                        Err(claim) => claims.push(claim),
                    },
                    ClaimResult::Inflight(chunk) => inflight.push((at, chunk)),
                }
            }
            if claims.is_empty() && inflight.is_empty() {
                return Ok(fetched);
            }
            if !inflight.is_empty() {
                self.context.counters.joined.add(1);
            }

            // Both run at once: another reader may wait for these claims while this one waits for its claims.
            let joined = async {
                tokio::select! {
                    biased;
                    fetched = self.race_other_images(cached, &inflight) => Ok(fetched),
                    joined = join(&inflight) => Ok(joined),
                }
            };
            let (own, joined) = try_join(self.fetch_claimed(cached, claims), joined).await?;
            fetched.extend(own.into_iter().chain(joined));
        }
    }

    /// Returns the signal for the claims of one of this image's readers.
    fn demand_signal(&self) -> DemandSignal {
        DemandSignal::new(Priority::high(), self.context.claimant())
    }

    /// Fetches the chunks for which other images take too long: their sources may be stalled while this one is not.
    /// Never completes without chunks.
    async fn race_other_images(
        self: &Arc<Self>,
        cached: &CachedBlob,
        inflight: &[(usize, InflightChunk)],
    ) -> ChunkBytes {
        let claimant = self.context.claimant();
        let foreign = inflight
            .iter()
            .filter_map(|(at, chunk)| Some((*at, chunk.foreign_since(claimant)?)));
        let (chunks, times): (Vec<_>, Vec<_>) = foreign.unzip();
        let Some(mut began) = times.into_iter().min() else {
            return std::future::pending().await;
        };
        loop {
            let attempt = async {
                let rivals = Vec::from_iter(chunks.iter().filter_map(|&at| cached.rival(at, claimant)));
                if rivals.is_empty() {
                    // Another reader of this image is fetching them.
                    return Some(ChunkBytes::new());
                }
                // The route logs a failure, and the other image may still succeed.
                Box::pin(self.fetch_claimed(cached, rivals)).await.ok()
            };
            match self.context.hedge.race(began, attempt).await {
                Some(fetched) if !fetched.is_empty() => return fetched,
                _ => began = tokio::time::Instant::now(),
            }
        }
    }

    /// Fills claims from the cheapest place: unverified bytes in the cache file, then donors, then the source.
    async fn fetch_claimed(self: &Arc<Self>, cached: &CachedBlob, claims: Vec<Claim>) -> Result<ChunkBytes, ReadError> {
        let (valid, missing) = self.revalidate(cached, claims);
        let (reused, missing) = self.take_from_donors(cached, missing, None);
        let missing = self.with_rest_of_segments(cached, missing, &self.demand_signal());
        let groups = self.group(missing, self.context.max_request);
        let transfers = stream::iter(groups).map(|group| self.transfer(cached, group, Cause::Miss, None, None));
        let fetched: Vec<ChunkBytes> = transfers.buffer_unordered(MAX_CONCURRENT).try_collect().await?;
        Ok(fetched.into_iter().flatten().chain(valid).chain(reused).collect())
    }

    /// Groups claims into requests of at most `max` stored bytes. A chunk that comes from the ondemand blob has its own.
    fn group(&self, claims: Vec<Claim>, max: u64) -> Vec<Vec<Claim>> {
        let has_copy = |claim: &Claim| self.context.ondemand.find(self.id(), &claim.chunk().stored).is_some();
        let (copied, others): (Vec<_>, Vec<_>) = claims.into_iter().partition(has_copy);
        let mut groups = ranges::group(others, |claim| claim.chunk().stored.clone(), max);
        groups.extend(copied.into_iter().map(|claim| vec![claim]));
        groups
    }

    /// Whether a prefetch also stores the chunks that arrive with its own. Beside a profile, hashing and writing those
    /// only delays the start, if a mirror keeps their bytes.
    pub(crate) fn takes_whole_segments(&self, cause: Cause) -> bool {
        cause != Cause::Profile || !self.source.uses_mirror()
    }

    /// Also claims the chunks that arrive in the same bytes of a gzip layer or a batch. Each would fetch those again.
    fn with_rest_of_segments(&self, cached: &CachedBlob, mut claims: Vec<Claim>, signal: &DemandSignal) -> Vec<Claim> {
        let mut segment = 0..0;
        let in_segments: Vec<usize> = claims
            .iter()
            .filter(|claim| claim.chunk().container.is_some())
            .map(Claim::at)
            .collect();
        for at in in_segments {
            if segment.contains(&at) {
                continue;
            }
            segment = cached.layout.segment(at);
            for other in cached.absent(segment.clone()).filter(|&other| !self.has_donor(other)) {
                if let ClaimResult::Claimed(claim) = cached.claim(other, signal) {
                    claims.push(claim);
                }
            }
        }
        claims
    }

    /// Queues the missing ones of `chunks` in requests of at most `max` stored bytes, and returns when those are done.
    pub(crate) async fn prefetch(
        self: &Arc<Self>,
        chunks: Range<usize>,
        max: u64,
        priority: FetchPriority,
        cause: Cause,
    ) -> Result<(), ReadError> {
        let cached = self.cached().await?;
        // Requests are kept small while readers compete for the link.
        let max = if self.queue.is_contended() {
            max.min(self.queue.request_size())
        } else {
            max
        };
        let requests = stream::iter(cached.missing_groups(chunks.clone(), max)).map(|group| async move {
            let permit = self.queue.admit(priority, cached.span_len(group.iter().copied())).await;
            self.prefetch_group(group, cause, Some(permit)).await
        });
        match requests.buffer_unordered(MAX_CONCURRENT).try_collect().await {
            // Recovery downloads a whole equivalent layer, which only the completion of an image is worth.
            Err(error) if priority == FetchPriority::Completion => self
                .recover_after(&error, cached, chunks, Urgency::Prefetch)
                .await
                .map(drop)
                .ok_or(error),
            outcome => outcome,
        }
    }

    /// Like [`Self::prefetch`] for one request of a bulk transfer, which is sent at once if it may be.
    pub(crate) async fn prefetch_bulk(
        self: &Arc<Self>,
        chunks: Range<usize>,
        priority: FetchPriority,
        cause: Cause,
        bulk: &Bulk,
    ) -> Result<(), ReadError> {
        let cached = self.cached().await?;
        let decoded = cached
            .chunks(chunks.clone())
            .iter()
            .filter(|chunk| !is_verbatim(chunk))
            .map(Chunk::plain_len)
            .sum();
        match self
            .queue
            .admit_bulk(priority, cached.span_len(chunks.clone()), decoded)
        {
            Some(permit) => {
                bulk.of(self.prefetch_group(chunks.collect(), cause, Some(permit)))
                    .await
            }
            None => {
                bulk.of(self.prefetch(chunks, self.context.max_request, priority, cause))
                    .await
            }
        }
    }

    /// Fetches the missing ones of some adjacent chunks. They are claimed only here, so that no reader waits for a
    /// queued request.
    pub(crate) async fn prefetch_group(
        self: &Arc<Self>,
        group: Vec<usize>,
        cause: Cause,
        permit: Option<Permit>,
    ) -> Result<(), ReadError> {
        let Some(class) = permit.as_ref().map(|permit| permit.class) else {
            return self.request_group(group, cause, None).await;
        };
        tokio::select! {
            done = self.request_group(group.clone(), cause, permit) => return done,
            () = self.queue.collapsed() => {}
        }

        // The request was admitted for a much faster link, so its rest queues again in small parts.
        let cached = self.cached().await?;
        let stored = |at: &usize| cached.layout.chunk(*at).stored.clone();
        for part in ranges::group(group, stored, SMALL_REQUEST) {
            let permit = self.queue.admit(class, cached.span_len(part.iter().copied())).await;
            Box::pin(self.request_group(part, cause, Some(permit))).await?;
        }
        Ok(())
    }

    /// Prefetches the chunks at the positions `group`: copies those that other cached blobs have, and downloads the
    /// rest.
    async fn request_group(
        self: &Arc<Self>,
        group: Vec<usize>,
        cause: Cause,
        permit: Option<Permit>,
    ) -> Result<(), ReadError> {
        let cached = self.cached().await?;
        let priority = mirror_priority(permit.as_ref());
        let class = permit.as_ref().map_or(FetchPriority::Bulk, |permit| permit.class);
        self.copy_from_donors(&group, class).await;

        let signal = DemandSignal::new(priority.clone(), self.context.claimant());
        let mut claims = self.claim_for_prefetch(cached, group, &signal).await;
        if self.takes_whole_segments(cause) {
            claims = self.with_rest_of_segments(cached, claims, &signal);
        }
        let span = cached.span(claims.iter().map(Claim::at));
        let deadline = self.context.deadline;
        // Readers may have fetched chunks in its middle while the request was queued.
        let groups = self.group(claims, u64::MAX);
        let transfers = groups
            .into_iter()
            .map(|group| self.transfer(cached, group, cause, Some(&signal), permit.as_ref()));
        let transfers = async {
            // With a large bandwidth-delay product, each request needs its own connection, as in a bulk transfer.
            match permit.as_ref().filter(|permit| permit.needs_own_connection) {
                Some(_) => Bulk::fixed().of(try_join_all(transfers)).await,
                None => try_join_all(transfers).await,
            }
        };

        // A reader that joins this prefetch raises the signal, and takes the chunks over if they are slow to come.
        let takeover = async {
            signal.raised().await;
            match permit.as_ref().filter(|permit| permit.is_bulk()) {
                Some(permit) => permit.falls_behind(TAKEOVER_DELAY).await,
                None => tokio::time::sleep(TAKEOVER_DELAY).await,
            }
            self.context.delays.overdue().await;
        };
        tokio::select! {
            done = transfers => done.map(drop),
            // Dropping the transfers releases their claims to the reader.
            () = takeover => Ok(()),
            // A mirror may queue a request of low priority indefinitely, and the route has its own timeouts.
            () = async { priority.raised().await; tokio::time::sleep(deadline).await } => {
                Err(ReadError::Deadline { blob: self.id().clone(), plain: span, after: deadline })
            }
        }
    }

    /// Claims the chunks of `group` that must be fetched.
    async fn claim_for_prefetch(
        self: &Arc<Self>,
        cached: &CachedBlob,
        group: Vec<usize>,
        signal: &DemandSignal,
    ) -> Vec<Claim> {
        let mut claims = Vec::new();
        for at in group {
            if !cached.is_in_memory(at)
                && let ClaimResult::Claimed(claim) = cached.claim(at, signal)
            {
                claims.push(claim);
            }
        }
        if claims.iter().any(Claim::is_unverified) {
            let fetcher = self.clone();
            let cached = cached.clone();
            claims = blocking(move || fetcher.revalidate(&cached, claims).1)
                .await
                .unwrap_or_default();
        }
        claims
    }

    /// Returns whether a donor is known to have a chunk. Never waits.
    pub(crate) fn has_donor(&self, at: usize) -> bool {
        self.reuse
            .as_ref()
            .zip(self.try_cached())
            .is_some_and(|(reuse, cached)| reuse.has_donor(cached.layout.chunk(at)))
    }

    /// Prefetches those of `chunks` that can be copied from donors, the other cached blobs of the image's repository.
    pub(crate) async fn copy_from_donors(self: &Arc<Self>, chunks: &[usize], class: FetchPriority) {
        let Some((reuse, cached)) = self.reuse.as_ref().zip(self.try_cached()) else {
            return;
        };
        let donors = reuse.image.donors().await;
        let is_offered =
            |&at: &usize| cached.is_missing(at) && donors.has(cached.layout.chunk(at)) && !cached.is_in_memory(at);
        let offered: Vec<usize> = chunks.iter().copied().filter(is_offered).collect();

        // The repository must be confirmed first, or an image with a false label could obtain its chunks.
        if offered.is_empty() || !reuse.may_prefetch().await {
            return;
        }
        let fetcher = self.clone();
        let cached = cached.clone();
        let copy = move || {
            // Chunks are claimed one at a time, so that a reader waits for no chunk but its own.
            for at in offered {
                let ClaimResult::Claimed(claim) = cached.claim(at, &DemandSignal::default()) else {
                    continue;
                };

                // The cache file may have the bytes already, unverified.
                let (_, missing) = fetcher.revalidate(&cached, vec![claim]);

                // The note tells eviction that the chunk was taken only to complete the image.
                if class == FetchPriority::Completion {
                    cached.layout.slot(at).note(Event::Completed);
                }
                fetcher.take_from_donors(&cached, missing, Some(class));
            }
        };
        blocking(copy).await;
    }

    /// Returns the chunks that donors had, and the other claims. A reader has no `class`. Blocks.
    fn take_from_donors(
        &self,
        cached: &CachedBlob,
        claims: Vec<Claim>,
        class: Option<FetchPriority>,
    ) -> (ChunkBytes, Vec<Claim>) {
        match &self.reuse {
            Some(reuse) => reuse.take(cached, claims, |plain| self.choose_write_mode(class, plain, plain)),
            None => (ChunkBytes::new(), claims),
        }
    }

    /// Makes the blob a donor if its repository has it. The wait for that answer does not keep the cache files open.
    pub(crate) fn offer(&self) -> impl Future<Output = ()> + use<> {
        self.offer_to(async |reuse| Vec::from_iter(reuse.is_of_repository().await.then_some(reuse.image.repository)))
    }

    /// The same for the other repositories from which the node has pulled the image, whose last blob is `top`.
    pub(crate) fn offer_to_others(&self, top: BlobId) -> impl Future<Output = ()> + use<> {
        self.offer_to(async move |reuse| reuse.confirming_repositories(&top).await)
    }

    fn offer_to<C, F>(&self, confirming: C) -> impl Future<Output = ()> + use<C, F>
    where
        C: FnOnce(Arc<BlobReuse>) -> F,
        F: Future<Output = Vec<Scope>>,
    {
        let fetcher = self.this.clone();
        let reuse = self.reuse.clone().filter(|_| self.context.dir.keeps_files());
        async move {
            let Some(reuse) = reuse else { return };
            for repository in confirming(reuse.clone()).await {
                let Some(fetcher) = fetcher.upgrade() else { return };
                let reuse = reuse.clone();
                blocking(move || fetcher.try_cached().map(|cached| reuse.offer(repository, cached))).await;
            }
        }
    }

    /// Whether a chunk is cached. It may be from another image, or from a donor.
    pub(crate) fn has_chunks(&self) -> bool {
        let is_cached = |state| matches!(state, ChunkState::Ready | ChunkState::Unverified);
        self.try_cached()
            .is_some_and(|cached| cached.all().any(|at| is_cached(cached.state(at))))
    }

    /// Decides how `plain` more bytes are written, which came as `stored` bytes.
    fn choose_write_mode(&self, class: Option<FetchPriority>, plain: u64, stored: u64) -> Fill {
        let is_code = class.is_none_or(|class| class < FetchPriority::ReadAhead) && plain > stored + stored / 2;
        match class {
            Some(class) if class >= FetchPriority::Bulk => Fill::Background,
            _ if is_code && self.requested_code_bytes.fetch_add(plain, Ordering::Relaxed) < BUFFERED_CODE => {
                Fill::Buffered
            }
            _ if self.requested_bytes.fetch_add(plain, Ordering::Relaxed) < BUFFERED => Fill::Buffered,
            _ => Fill::Streamed,
        }
    }

    /// Fetches adjacent claimed chunks with one request. Only a prefetch has a `signal`.
    async fn transfer(
        self: &Arc<Self>,
        cached: &CachedBlob,
        claims: Vec<Claim>,
        cause: Cause,
        signal: Option<&DemandSignal>,
        permit: Option<&Permit>,
    ) -> Result<ChunkBytes, ReadError> {
        let urgency = if signal.is_some() {
            Urgency::Prefetch
        } else {
            Urgency::Demand
        };
        let context = &self.context;
        let source = &*self.source;
        let priority = mirror_priority(permit);
        let plain = claims.iter().map(|claim| claim.chunk().plain_len()).sum();
        let positions: Vec<usize> = claims.iter().map(Claim::at).collect();
        let stored = cached.span_len(positions.iter().copied());

        context.ledger.charge(cached, &positions, cause);

        // On a link that has become very slow, readers take turns. Side by side they would all miss their deadline.
        let mut turn = None;
        if urgency == Urgency::Demand && self.queue.has_collapsed() {
            let waiting = self.queue.wait();
            let share = stored.min(COLLAPSED_DEMAND) as u32;
            turn = Some((waiting, self.collapsed_link_permits.acquire_many(share).await));
        }

        // This decides whether the chunks are written through the page cache.
        let fill = self.choose_write_mode(permit.map(|permit| permit.class), plain, stored);

        let write_behind = &|intake| self.write_behind(intake);
        let transfer = Transfer {
            context,
            source,
            blob: self.id(),
            cached,
            urgency,
            priority,
            permit,
            signal,
            fill,
            write_behind,
        };
        let began = tokio::time::Instant::now();

        // The callback runs if the source ignores ranges, where fetching the whole blob once is cheaper.
        let fetched = transfer.run(claims, || self.fetch_whole(cached)).await?;
        self.trace_request(cached, &positions, cause);

        // The queue learns whether the link has recovered, and the readers that wait for their turn get more time.
        if turn.is_some() {
            self.queue.note_turn(stored, began.elapsed());
            self.restart_deadlines();
        }

        // After its first response, the blob is offered to other versions of the image to copy from.
        if !self.has_fetched.swap(true, Ordering::Relaxed) {
            self.context.spawn(self.offer());
        }
        Ok(fetched)
    }

    fn trace_request(&self, cached: &CachedBlob, positions: &[usize], cause: Cause) {
        if TRACE.is_on() {
            let chunks: Vec<&Chunk> = positions.iter().map(|&at| cached.layout.chunk(at)).collect();
            TRACE.record_request(&Request {
                cause,
                blob: self.id(),
                chunks: &chunks,
                stored: cached.span(positions.iter().copied()),
                pieces_of: self.source.fetches_whole_pieces().then_some(self.info.stored_size),
            });
        }
    }

    /// Leaves the write of a reader's chunks to another thread, while there is memory for them.
    fn write_behind(self: &Arc<Self>, mut intake: Intake) {
        if intake.batch.bytes() == 0 {
            return;
        }
        // Each write takes a thread, so small ones must be few too.
        let cost = intake.batch.bytes().max(SMALL_REQUEST) as u32;
        let Ok(memory) = UNWRITTEN.try_acquire_many(cost) else {
            return intake.write();
        };
        // Dropping the fetcher seals the file, which must come after the write.
        let fetcher = self.clone();
        self.context.spawn_blocking(move || {
            intake.write();
            drop((memory, fetcher));
        });
    }

    /// Checks unverified chunks in the cache file. Returns the valid ones, and the claims that remain to be fetched.
    fn revalidate(&self, cached: &CachedBlob, claims: Vec<Claim>) -> (ChunkBytes, Vec<Claim>) {
        let (unverified, mut missing): (Vec<_>, Vec<_>) = claims.into_iter().partition(Claim::is_unverified);
        let mut valid = ChunkBytes::new();
        for claim in unverified {
            self.context.counters.checked_chunks.add(1);
            let at = claim.at();
            match cached.revalidate(claim) {
                Ok(bytes) => {
                    valid.insert(at, bytes);
                }
                Err(claim) => {
                    self.context.counters.stale_chunks.add(1);
                    missing.push(claim);
                }
            }
        }
        (valid, missing)
    }

    pub(crate) fn fetches_whole(&self) -> bool {
        self.fetches_whole.load(Ordering::Relaxed)
    }

    /// Fetches the whole blob once, in as few requests as memory allows, because its source answers every range from
    /// byte 0.
    fn fetch_whole(self: &Arc<Self>, cached: &CachedBlob) {
        if self.fetches_whole.swap(true, Ordering::Relaxed) {
            return;
        }
        tracing::warn!(blob = %self.id(), "source ignores range requests; fetching the whole blob");
        let fetcher = self.clone();
        let cached = cached.clone();
        self.context.spawn(async move {
            for group in cached.missing_groups(cached.all(), WHOLE_BLOB_REQUEST) {
                if let Err(error) = fetcher.prefetch_group(group, Cause::Whole, None).await {
                    tracing::debug!(blob = %fetcher.id(), %error, "cannot fetch the whole blob");
                    fetcher.fetches_whole.store(false, Ordering::Relaxed);
                    return;
                }
            }
        });
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        // The image is unmounted and its last fetch has ended.
        if let Some(cached) = self.cached.take() {
            self.context.spawn_blocking(move || cached.seal());
        }
    }
}

fn is_forbidden(error: &ReadError) -> bool {
    let ReadError::Unavailable { last, .. } = error else {
        return false;
    };
    matches!(&**last, SourceError::Denied { source, .. } if source.status().is_some_and(|status| status == 403))
}

fn mirror_priority(permit: Option<&Permit>) -> Priority {
    permit.map_or_else(Priority::high, |permit| permit.priority.clone())
}

/// Waits for the fetches of other callers, and omits those that failed.
async fn join(inflight: &[(usize, InflightChunk)]) -> ChunkBytes {
    for (_, chunk) in inflight {
        chunk.raise();
    }
    let mut fetched = ChunkBytes::new();
    for (at, chunk) in inflight {
        fetched.extend(chunk.clone().wait().await.map(|bytes| (*at, bytes)));
    }
    fetched
}
