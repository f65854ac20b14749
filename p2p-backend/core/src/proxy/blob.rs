//! Serves blobs from the cache, from pieces in flight and from upstream.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::response::Response;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_TYPE, ETAG, IF_RANGE, RANGE};
use http::request::Parts;
use http::{HeaderMap, HeaderValue, Method};
use nydus_registry::registry::head::{
    AWAITED, CACHED, CONFIRM, EXACT_RANGES, SEED, SEED_PENDING, format_ranges, parse_ranges,
};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::admission::{Admission, ContentRequest};
use super::failure::Failure;
use super::request::daemon;
use super::{CONTENT_DIGEST, etag, text};
use crate::cache::store::Store;
use crate::counters::Metrics;
use crate::names::Names;
use crate::orders::seeding::Seeder;
use crate::origin::error::UpstreamError;
use crate::origin::{Origin, split_hash};
use crate::serve::conditional::Precondition;
use crate::serve::range::{Wanted, begins, mark_partial};
use crate::serve::{body, prefetch};
use crate::services::Services;
use crate::settings::Settings;
use crate::tasks::Tasks;
use crate::transfer::Driver;
use crate::transfer::context::FetchContext;
use crate::transfer::range_reader::RangeReader;
use crate::transfer::readers::PieceSubscriptions;
use crate::transfer::verification::Verification;
use crate::upstream::Upstreams;
use crate::upstream::refusal::Revocation;

/// Answers requests for blobs.
#[derive(Debug)]
pub struct Blobs {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    names: Arc<Names>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    admission: Arc<Admission>,
    seeder: Arc<Seeder>,
    requests: Arc<Semaphore>,
    headers_within: Duration,
    stall: Duration,
    prefetch: bool,
}

impl Blobs {
    pub(crate) fn new(
        services: &Services,
        settings: &Settings,
        admission: &Arc<Admission>,
        requests: &Arc<Semaphore>,
    ) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            names: services.names.clone(),
            metrics: services.metrics.clone(),
            tasks: services.tasks.clone(),
            admission: admission.clone(),
            seeder: Seeder::new(services),
            requests: requests.clone(),
            headers_within: settings.timeouts.headers,
            stall: settings.timeouts.stall,
            prefetch: settings.prefetch,
        })
    }

    /// Returns the size of a blob if the caller may read it.
    pub async fn admit_blob(&self, context: &FetchContext) -> Result<u64, Failure> {
        self.driver.wake(context.digest()).await;
        let content = ContentRequest::head(context.clone());
        Ok(self.admission.admit(&content, None).await?.0)
    }

    /// Answers a request for a blob of `size` bytes, whose caller another front end has admitted.
    pub async fn admitted_blob(&self, context: FetchContext, size: u64, request: &Parts) -> Result<Response, Failure> {
        let permit = self
            .requests
            .clone()
            .try_acquire_owned()
            .map_err(|_| Failure::Overloaded)?;
        let content = ContentRequest {
            head: request.method == Method::HEAD,
            daemon: daemon(&request.headers),
            admitted: Some(size),
            prefetches: prefetch::is_wanted(&request.headers, self.prefetch),
            ..ContentRequest::head(context)
        };
        self.blob(&content, &request.headers, permit).await
    }

    /// Authorizes and answers GET or HEAD for a blob, with ranges, preconditions and nydusd's extensions of HEAD.
    pub(crate) async fn blob(
        &self,
        content: &ContentRequest,
        headers: &HeaderMap,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        // The caller is about to evict its copy, and asks whether the upstream still has the blob.
        if content.head && headers.contains_key(CONFIRM) {
            return self.confirm(content).await;
        }

        let begun = Instant::now();

        // A request that only lists the cached ranges is no reason to load the blob from disk.
        let lists = content.head && headers.contains_key(CACHED);
        if !lists {
            self.driver.wake(content.context.digest()).await;
        }

        let asked = headers.get(RANGE).and_then(|range| range.to_str().ok());
        let etag = etag(&content.context.stated_digest());
        // If a precondition fails, the answer is replaced, and needs only its headers.
        let holds = Precondition::of(headers, Some(&etag)) == Precondition::Holds;

        // HEAD with `AWAITED` fetches its range too, which raises the priority of a prefetch of the same bytes.
        let fetches = holds && (!content.head || headers.contains_key(AWAITED));

        // A range that is already certain can be fetched while the access is checked.
        let first = if fetches && !headers.contains_key(IF_RANGE) {
            begins(asked)
        } else {
            None
        };
        let (size, subscriptions) = self.admission.admit(content, first).await?;

        let mut answer = self.describe_blob(content, &etag, lists);
        let response_headers = answer.headers_mut();

        // `SEED` asks that some node of the cluster hold these ranges. The caller asks again while that is pending.
        if content.head
            && let Some(seed) = headers.get(SEED)
            && let Some(ranges) = seed.to_str().ok().and_then(parse_ranges)
            && !self
                .seeder
                .seed(&content.context, size, ranges, content.daemon.is_some())
        {
            response_headers.insert(SEED, HeaderValue::from_static(SEED_PENDING));
        }

        if content.head || !holds {
            if fetches && let Wanted::Part(range) = Wanted::of(asked, size) {
                self.fetch(content, size, range, subscriptions, begun).await?;
            }
            // The answer to HEAD ignores Range.
            response_headers.insert(CONTENT_LENGTH, size.into());
            return Ok(answer);
        }

        let same = headers.get(IF_RANGE).is_none_or(|tag| tag == etag);
        let range = match Wanted::of(asked.filter(|_| same), size) {
            Wanted::Whole => 0..size,
            Wanted::Part(range) => {
                mark_partial(&mut answer, &range, size);
                range
            }
            Wanted::Unsatisfiable => {
                // The caller may know the size better than the answer that the grant has it from.
                let pin = self.store.pin_if_awake(&content.context.digest());
                if !pin.is_some_and(|pin| pin.proved()) {
                    self.revoke_grants(content);
                }
                return Err(Failure::Range { size });
            }
        };
        answer
            .headers_mut()
            .insert(CONTENT_LENGTH, (range.end - range.start).into());
        *answer.body_mut() = self.body(content, size, range, subscriptions, begun, permit).await?;
        Ok(answer)
    }

    /// Returns an answer with the headers that do not depend on the range. With `lists`, they say what is cached.
    fn describe_blob(&self, content: &ContentRequest, etag: &HeaderValue, lists: bool) -> Response {
        let mut answer = Response::new(Body::empty());
        let response_headers = answer.headers_mut();
        response_headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        response_headers.insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
        response_headers.insert(
            CONTENT_DIGEST,
            text(&format!("sha256:{}", content.context.stated_digest())),
        );
        response_headers.insert(ETAG, etag.clone());
        if content.context.verifies && self.driver.reads_ranges() {
            response_headers.insert(EXACT_RANGES, HeaderValue::from_static("1"));
        }
        if lists {
            response_headers.insert(
                CACHED,
                text(&format_ranges(self.store.ranges(&content.context.digest()))),
            );
        }
        answer
    }

    /// Answers HEAD by the upstream's word alone: the caller is about to evict its copy, and this cache may evict too.
    async fn confirm(&self, content: &ContentRequest) -> Result<Response, Failure> {
        let context = &content.context;
        let limit = self.headers_within;
        let confirmed = tokio::time::timeout(limit, Box::pin(self.upstreams.probe().confirm(&context.call()))).await;
        let confirmed = confirmed.map_err(|_| UpstreamError::silent(context.registry(), limit))?;
        // Peers may still have a blob that the registry has lost.
        let is_refusal = |error| Revocation::of(error, context.credential.authorization.as_ref()).is_repository();
        if let Some(error) = confirmed.as_ref().err().filter(|error| is_refusal(error)) {
            self.admission.note_refusal(context, content.mark, error);
        }
        let size = confirmed?;
        let mut answer = Response::new(Body::empty());
        answer.headers_mut().insert(CONFIRM, HeaderValue::from_static("1"));
        answer
            .headers_mut()
            .extend(size.map(|size| (CONTENT_LENGTH, size.into())));
        Ok(answer)
    }

    /// Fetches a range without sending it, until the headers timeout. A prefetch of the same bytes stays raised.
    async fn fetch(
        &self,
        content: &ContentRequest,
        size: u64,
        range: Range<u64>,
        subscriptions: PieceSubscriptions,
        begun: Instant,
    ) -> Result<(), Failure> {
        let pin = self
            .store
            .pin_when_free(content.context.digest(), size)
            .await
            .ok_or(Failure::Size)?;
        let reader = RangeReader::new(self.driver.clone(), pin, content.context.clone(), range, subscriptions);
        let fetched = tokio::time::timeout(self.headers_within.saturating_sub(begun.elapsed()), reader.skip()).await;
        fetched.unwrap_or(Ok(())).map_err(Failure::Upstream)
    }

    /// Streams a range of a blob to an authorized caller. `subscriptions` are its pieces in flight.
    async fn body(
        &self,
        content: &ContentRequest,
        size: u64,
        range: Range<u64>,
        mut subscriptions: PieceSubscriptions,
        begun: Instant,
        permit: OwnedSemaphorePermit,
    ) -> Result<Body, Failure> {
        let Some(pin) = self.store.pin_when_free(content.context.digest(), size).await else {
            return Err(Failure::Size);
        };
        let context = content.context.clone();
        if context.is_containerd && self.store.space().expect_unpacking(range.end - range.start) {
            let store = self.store.clone();
            self.tasks.blocking(move || store.shrink()).await;
        }

        // Pieces that this nydusd caches too can later be read from it, which frees their space here.
        if let Some(daemon) = content.daemon {
            pin.note_daemon(daemon);
        }
        if let Origin::Registry { .. } = Origin::parse(&context.access.origin) {
            pin.note_stated(context.stated_digest());
            if self.names.note_blob(&context.access, size) {
                let repository = split_hash(&context.access.origin).0;
                tracing::info!(%repository, digest = %context.stated_digest(), size, "serving a new blob");
            }
        }

        // nydusd has read these bytes before, and they must not count as saved.
        let cached = content.is_snapshotter.then(|| self.store.ranges(&context.digest()));
        let overlap = |held: Range<u64>| held.end.min(range.end).saturating_sub(held.start.max(range.start));
        let repeated = cached.into_iter().flatten().map(overlap).sum();

        let prefetches = content.prefetches && range.end - range.start < size;
        let limit = if content.context.whole {
            self.upstreams.whole_blob()
        } else {
            self.headers_within
        };
        let time_left = || limit.saturating_sub(begun.elapsed());

        // Only a whole blob can be compared with its digest, and a caller that verifies the data needs no check.
        let is_verified = range == (0..size) && !context.verifies;
        if range != (0..size) {
            pin.was_read_in_part.store(true, Ordering::SeqCst);
        } else if is_verified && Box::pin(self.driver.checker().check_leftovers(&pin, &context)).await {
            subscriptions.clear();
        }
        let verification = if !is_verified {
            Verification::None
        } else if context.is_containerd {
            self.driver.checker().for_containerd(&pin, time_left()).await
        } else {
            Verification::of_whole(&pin)
        };
        let mut reader = RangeReader::new(self.driver.clone(), pin, context, range, subscriptions).with(verification);
        if prefetches {
            reader.prefetch_rest();
        }

        // The headers wait for the first bytes, because until then an error can still become a status.
        let first = body::first_bytes(&mut reader, time_left()).await.map_err(|error| {
            if error.is_invalid() {
                // The cached size may be wrong.
                self.revoke_grants(content);
            }
            Failure::Upstream(error)
        })?;
        Ok(body::stream(
            first,
            reader,
            self.stall,
            vec![self.metrics.served.clone()],
            repeated,
            permit,
        ))
    }

    /// Revokes the caller's grant and the anonymous one.
    fn revoke_grants(&self, content: &ContentRequest) {
        for caller in [content.context.access.caller, None] {
            self.driver
                .auth_cache(|cache, _| cache.revoke(&content.context.access.by(caller)));
        }
    }
}
