//! The async half: from chunks that are missing to chunks that can be read.
//!
//! Claimed chunks are grouped into requests, decoded as they arrive, checked against their digests, given to waiting readers, written, and
//! committed, in this order. A reader's own thread does the computing while it waits; what is fetched ahead of
//! readers is computed on the runtime's blocking threads. What a source gave and did not match is asked for once more
//! with the mirrors left out; then it is an error that names the blob and the chunk.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::stream::{self, StreamExt, TryStreamExt};
use nydus_rafs::Chunk;
use nydus_rafs::verified::{ChunkError, Decoder, Verified};
use nydus_registry::http::Steps;
use nydus_registry::registry::Progress;
use nydus_registry::{Avoid, Priority, Served, Urgency};

use super::arrivals::{Arrived, ChunkStream};
use super::blob::Blob;
use super::bound::CachedBlob;
use super::cache::{BlobCache, Stored};
use super::claim::{Claim, ClaimResult, DemandSignal, Event, InflightChunk};
use super::counters::Counters;
use super::error::ReadError;
use super::link::{FetchPriority, Permit, SMALL_REQUEST};
use super::runs;
use crate::trace::{Activity, TRACE};

/// Requests under way for one reader or one window at once.
const MAX_CONCURRENT: usize = 8;
/// How long a reader leaves a fetch that was begun ahead of it to itself before it fetches as a reader.
const TAKEOVER_DELAY: Duration = Duration::from_secs(2);

/// Plain bytes of chunks, by position.
pub(super) type ChunkBytes = HashMap<usize, Bytes>;

impl Blob {
    /// Brings the chunks at positions `wanted` for a reader. Returns those that came just now; the others are ready.
    pub(super) async fn fetch_missing(
        &self,
        cached: &CachedBlob,
        wanted: Range<usize>,
    ) -> Result<ChunkBytes, ReadError> {
        let mut fetched = ChunkBytes::new();
        loop {
            let raise = DemandSignal::default();
            let (mut claims, mut flights) = (Vec::new(), Vec::new());
            for at in wanted.clone() {
                if fetched.contains_key(&at) {
                    continue;
                }
                match cached.cache.claims().claim(&cached.layout, at, &raise) {
                    ClaimResult::Ready => {}
                    ClaimResult::Claimed(claim) => match cached.cache.in_memory(claim.chunk()) {
                        // The disk may have recovered since: it is offered the chunk again.
                        Some(bytes) => {
                            let checked = self.store().verifies() && claim.chunk().digest.is_some();
                            cached.cache.insert(claim, &bytes, checked);
                            fetched.insert(at, bytes);
                        }
                        None => claims.push(claim),
                    },
                    ClaimResult::Inflight(flight) => flights.push((at, flight)),
                }
            }
            if claims.is_empty() && flights.is_empty() {
                return Ok(fetched);
            }
            if !flights.is_empty() {
                self.counters().joined.add(1);
            }
            // Together: somebody may wait for our claims while we wait for theirs.
            let (fetched, wait) = futures::future::try_join(self.fetch_claimed(cached, claims), async {
                Ok(wait_for_all(flights).await)
            })
            .await?;
            fetched.extend(fetched);
            fetched.extend(wait);
        }
    }

    /// Fetches claimed chunks because a reader waits.
    async fn fetch_claimed(&self, cached: &CachedBlob, claims: Vec<Claim>) -> Result<ChunkBytes, ReadError> {
        let (mut fetched, missing) = recheck(&cached.cache, self.counters(), claims);
        let groups = runs::group(missing, |claim| claim.chunk().stored.clone(), self.options().amplify);
        let fetched: Vec<ChunkBytes> = stream::iter(groups)
            .map(|group| self.fetch(cached, group, Urgency::Demand, None))
            .buffer_unordered(MAX_CONCURRENT)
            .try_collect()
            .await?;
        fetched.extend(fetched.into_iter().flatten());
        Ok(fetched)
    }

    /// Brings the chunks at positions `wanted` ahead of readers, in requests of at most `max` stored bytes. Chunks that
    /// are being fetched are left out.
    pub(super) async fn ahead(
        &self,
        cached: &CachedBlob,
        wanted: Range<usize>,
        max: u64,
        class: FetchPriority,
    ) -> Result<(), ReadError> {
        let max = if self.link().is_contended() { max.min(SMALL_REQUEST) } else { max };
        stream::iter(cached.missing_groups(wanted, max))
            .map(|group| async move {
                let span = cached.span(group.iter().copied());
                let permit = self.link().admit(class, span.end - span.start).await;
                self.request_ahead(cached, group, Some(permit)).await
            })
            .buffer_unordered(MAX_CONCURRENT)
            .try_collect()
            .await
    }

    /// Fetches those of some neighbouring chunks that are still missing. They are claimed only here: a reader never waits for a
    /// request that is queued.
    pub(super) async fn request_ahead(
        &self,
        cached: &CachedBlob,
        group: Vec<usize>,
        permit: Option<Permit>,
    ) -> Result<(), ReadError> {
        let priority = priority_of(permit.as_ref());
        let raise = DemandSignal::of(priority.clone());
        let claims: Vec<Claim> = group
            .into_iter()
            .filter_map(|at| match cached.cache.claims().claim(&cached.layout, at, &raise) {
                ClaimResult::Claimed(claim) => Some(claim),
                ClaimResult::Ready | ClaimResult::Inflight(_) => None,
            })
            .collect();
        let (cache, counters) = (cached.cache.clone(), self.counters().clone());
        let missing = if claims.iter().any(Claim::is_unverified) {
            compute(move || recheck(&cache, &counters, claims).1).await
        } else {
            Some(claims)
        };
        let Some(missing) = missing.filter(|missing| !missing.is_empty()) else { return Ok(()) };
        let span = runs::span(missing.iter().map(|claim| claim.chunk().stored.clone()));
        let deadline = self.options().deadline;
        // Readers may have taken chunks out of its middle while it was queued.
        let groups = runs::group(missing, |claim| claim.chunk().stored.clone(), u64::MAX);
        let fetches = groups.into_iter().map(|group| self.fetch(cached, group, Urgency::Prefetch, permit.as_ref()));
        let fetches = futures::future::try_join_all(fetches);
        tokio::select! {
            done = fetches => done.map(drop),
            // The claims go with the future, and the reader fetches as a reader.
            () = async { raise.raised().await; tokio::time::sleep(TAKEOVER_DELAY).await } => Ok(()),
            // Until then a mirror may queue it, and the route has limits of its own.
            () = async { priority.raised().await; tokio::time::sleep(deadline).await } => {
                Err(ReadError::Deadline { blob: self.id().clone(), plain: span, after: deadline })
            }
        }
    }

    /// Fetches one group of claimed chunks with one request.
    async fn fetch(
        &self,
        cached: &CachedBlob,
        claims: Vec<Claim>,
        urgency: Urgency,
        permit: Option<&Permit>,
    ) -> Result<ChunkBytes, ReadError> {
        let span = runs::span(claims.iter().map(|claim| claim.chunk().stored.clone()));
        let (at, priority) = (positions(&claims), &priority_of(permit));
        let (arrivals, mut early) = ChunkStream::new(claims, span.start, self.store().verifies(), permit);
        let asking = async {
            let served = self
                .request(at, span.clone(), urgency, priority, Avoid::Nothing, &|bytes| arrivals.progress(bytes))
                .await;
            (served, arrivals.rest())
        };
        let decoding = async {
            let (mut fetched, mut doubtful) = (ChunkBytes::new(), Vec::new());
            while let Some(Arrived { claims, start, stored }) = early.recv().await {
                let (right, bad) = self.decode_and_store(cached, claims, start, stored, urgency).await;
                fetched.extend(right);
                // They may be from an attempt that failed: the whole answer decides.
                doubtful.extend(bad.into_iter().map(|(claim, _)| claim));
            }
            (fetched, doubtful)
        };
        let ((served, rest), (mut fetched, mut claims)) = futures::future::join(asking, decoding).await;
        let served = served?;
        claims.extend(rest);
        if served.ignores_ranges {
            self.fetch_whole(cached);
        }
        let (right, bad) = self.decode_and_store(cached, claims, span.start, served.bytes, urgency).await;
        fetched.extend(right);
        for (claim, error) in bad {
            self.counters().corrupt_chunks.add(1);
            let chunk = claim.chunk().clone();
            tracing::warn!(blob = %self.id(), chunk = chunk.index.0, stored = ?chunk.stored, source = %served.source, %error,
                "chunk digest mismatch; refetching without mirrors");
            let again = self
                .request(claim.at()..claim.at() + 1, chunk.stored.clone(), urgency, priority, Avoid::Mirrors, &|_| {})
                .await?;
            let (right, bad) =
                self.decode_and_store(cached, vec![claim], chunk.stored.start, again.bytes, urgency).await;
            fetched.extend(right);
            if let Some((_, source)) = bad.into_iter().next() {
                self.counters().corrupt_chunks.add(1);
                tracing::error!(blob = %self.id(), chunk = chunk.index.0, stored = ?chunk.stored, plain = ?chunk.plain,
                    source = %again.source, error = %source, "repeated chunk digest mismatch: the blob is corrupt, push the image again");
                return Err(ReadError::Corrupt {
                    blob: self.id().clone(),
                    chunk: chunk.index,
                    plain: chunk.plain,
                    source,
                });
            }
        }
        Ok(fetched)
    }

    /// Asks for stored bytes, which hold the chunks at positions `at`.
    async fn request(
        &self,
        at: Range<usize>,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &Priority,
        avoid: Avoid,
        progress: Progress<'_>,
    ) -> Result<Served, ReadError> {
        let (counters, began) = (self.counters(), Instant::now());
        let asking = self.source().read(self.id(), stored.clone(), urgency, priority, avoid, progress);
        let answer = if TRACE.is_on() {
            let steps = Steps::default();
            let answer = steps.of(asking).await;
            for (step, from, to) in steps.take() {
                TRACE.record_work(step.into(), urgency == Urgency::Demand, self.id(), at.clone(), (from, to));
            }
            answer
        } else {
            asking.await
        };
        let (requests, bytes) = match urgency {
            Urgency::Demand => (&counters.demand_requests, &counters.demand_bytes),
            Urgency::Prefetch => (&counters.prefetch_requests, &counters.prefetch_bytes),
        };
        requests.add(1);
        match answer {
            Ok(served) => {
                bytes.add(served.bytes.len() as u64);
                if urgency == Urgency::Prefetch {
                    counters.prefetch_millis.add(u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX));
                }
                Ok(served)
            }
            Err(last) => {
                counters.failed_requests.add(1);
                Err(ReadError::Unavailable { blob: self.id().clone(), stored, last: Box::new(last) })
            }
        }
    }

    /// Turns the bytes of one request into chunks, on this thread for a reader, beside it for others.
    async fn decode_and_store(
        &self,
        cached: &CachedBlob,
        claims: Vec<Claim>,
        start: u64,
        stored: Bytes,
        urgency: Urgency,
    ) -> (ChunkBytes, Vec<(Claim, ChunkError)>) {
        let (cache, verify) = (cached.cache.clone(), self.store().verifies());
        let (counters, blob) = (self.counters().clone(), self.id().clone());
        let work = move || {
            let (mut fetched, mut bad) = (ChunkBytes::new(), Vec::new());
            // Small files of an original layer share a piece of its gzip stream: it is inflated once for all of them.
            let mut decoder = Decoder::default();
            let (awaited, others): (Vec<_>, Vec<_>) = claims.into_iter().partition(Claim::is_awaited);
            let demanded = urgency == Urgency::Demand;
            for claim in awaited.into_iter().chain(others) {
                let began = Instant::now();
                match decode(&mut decoder, claim.chunk(), runs::slice(&stored, start, &claim.chunk().stored), verify) {
                    Ok((bytes, verified)) => {
                        let (at, decoded) = (claim.at(), Instant::now());
                        claim.slot().note(if demanded { Event::Demanded } else { Event::Prefetched });
                        match cache.insert(claim, &bytes, verified) {
                            Stored::File => counters.chunks.add(1),
                            Stored::Memory => counters.unwritten_chunks.add(1),
                        }
                        TRACE.record_work(Activity::Decoding, demanded, &blob, at..at + 1, (began, decoded));
                        TRACE.record_work(Activity::Disk, demanded, &blob, at..at + 1, (decoded, Instant::now()));
                        if demanded {
                            fetched.insert(at, bytes);
                        } else {
                            counters.prefetch_chunks.add(1);
                        }
                    }
                    Err(error) => bad.push((claim, error)),
                }
            }
            (fetched, bad)
        };
        match urgency {
            Urgency::Demand => work(),
            Urgency::Prefetch => compute(work).await.unwrap_or_default(),
        }
    }
}

fn priority_of(permit: Option<&Permit>) -> Priority {
    permit.map_or_else(Priority::high, |permit| permit.priority.clone())
}

/// Returns the positions from the first to the last of some chunks.
fn positions(claims: &[Claim]) -> Range<usize> {
    let at = claims.iter().map(Claim::at);
    at.clone().min().unwrap_or(0)..at.max().map_or(0, |last| last + 1)
}

/// Waits for fetches of others; what they gave back is left out.
async fn wait_for_all(flights: Vec<(usize, InflightChunk)>) -> ChunkBytes {
    for (_, flight) in &flights {
        flight.raise();
    }
    let mut fetched = ChunkBytes::new();
    for (at, flight) in flights {
        if let Some(bytes) = flight.wait().await {
            fetched.insert(at, bytes);
        }
    }
    fetched
}

/// Computes on a blocking thread; `None` when the runtime shuts down.
async fn compute<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => Some(done),
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => None,
    }
}

/// Checks chunks that an earlier process left in the cache file. Returns those that are right, and claims on the others.
fn recheck(cache: &Arc<BlobCache>, counters: &Counters, claims: Vec<Claim>) -> (ChunkBytes, Vec<Claim>) {
    let (mut fetched, mut missing) = (ChunkBytes::new(), Vec::new());
    for mut claim in claims {
        if claim.is_unverified() {
            counters.checked_chunks.add(1);
            let invalidations = cache.invalidations();
            if let Some(bytes) = read_verified(cache, claim.chunk()) {
                fetched.insert(claim.at(), bytes.clone());
                cache.confirm(claim, bytes, invalidations);
                continue;
            }
            counters.stale_chunks.add(1);
            claim.mark_absent();
        }
        missing.push(claim);
    }
    (fetched, missing)
}

/// Returns the bytes of a chunk in the cache file if they match its digest.
pub(super) fn read_verified(cache: &BlobCache, chunk: &Chunk) -> Option<Bytes> {
    let mut bytes = vec![0; usize::try_from(chunk.plain_len()).ok()?];
    cache.file()?.read(&mut bytes, chunk.plain.start).ok()?;
    Some(Verified::check(chunk, bytes).ok()?.into_bytes().into())
}

/// Decodes a chunk; says whether its digest was compared.
fn decode(decoder: &mut Decoder, chunk: &Chunk, stored: &[u8], verify: bool) -> Result<(Bytes, bool), ChunkError> {
    let check = verify && chunk.digest.is_some();
    let verified = if check { decoder.decode(chunk, stored) } else { decoder.trusting(chunk, stored) };
    verified.map(|verified| (verified.into_bytes().into(), check))
}
