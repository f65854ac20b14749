//! A source is one mirror, proxy, registry host or object store. This module sends its requests, classifies its errors
//! and checks its health.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use nydus_host::sync::lock;
use nydus_rafs::BlobId;
use reqwest::{Request, Url};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::health::{FailureCost, Health, Pause};
use super::host::HostAccess;
use super::priority::PREFETCH_STALL_TIMEOUT;
use super::{Avoid, Priority, Urgency};
use crate::error::Failure;
use crate::http::{BULK, Bulk, HttpError, Step, step};
use crate::registry::head::{AWAITED, PRIORITY};
use crate::registry::objects::refusal;
use crate::registry::{BlobRequest, BlobStream, Client, Progress, RegistryError};

const VERIFIES: &str = "x-shoal-verifies";

/// A source that answers 429 without a `Retry-After` header is not asked for this long.
const DEFAULT_PAUSE: Duration = Duration::from_secs(1);
/// A source is paused for at most this long, whatever its `Retry-After` says, because a rate limit may be lifted early
/// or the credential may change.
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Some hosts limit the length of a response, so a range that arrives short is read again in steps of the length that
/// did arrive. A response below this length is an error instead, because hardly any host has so low a limit.
const MIN_STEP: u64 = 16 << 10;

/// A request to a source.
pub(super) enum SourceRequest<'p> {
    Bytes {
        range: Range<u64>,
        priority: Priority,
        avoid: Avoid,
        /// Whether the reader compares the bytes with digests.
        is_verified: bool,
        progress: Progress<'p>,
    },
    Size,
    /// Asks for the whole blob, as a stream that the caller reads while the bytes arrive.
    Whole {
        urgency: Urgency,
    },
}

impl SourceRequest<'_> {
    pub(super) fn byte(at: u64) -> Self {
        Self::Bytes {
            range: at..at + 1,
            priority: Priority::high(),
            avoid: Avoid::Nothing,
            is_verified: true,
            progress: &|_| {},
        }
    }

    pub(super) fn avoid(&self) -> Avoid {
        match self {
            Self::Bytes { avoid, .. } => *avoid,
            Self::Size | Self::Whole { .. } => Avoid::Nothing,
        }
    }

    /// Whether `source` may answer. Bytes that nothing verifies come only from the registry.
    pub(super) fn admits(&self, source: &RouteSource) -> bool {
        source.is_registry || self.is_verified()
    }

    pub(super) fn is_verified(&self) -> bool {
        !matches!(self, Self::Bytes { is_verified: false, .. })
    }

    /// Returns the range and priority of a request for bytes whose priority is still low, which a mirror may keep in
    /// its queue. Otherwise `None`.
    pub(super) fn deferrable(&self) -> Option<(&Range<u64>, &Priority)> {
        match self {
            Self::Bytes { range, priority, .. } if !priority.is_high() => Some((range, priority)),
            _ => None,
        }
    }

    /// Returns the same request with another progress callback.
    pub(super) fn with_progress<'p>(&self, progress: Progress<'p>) -> SourceRequest<'p> {
        match *self {
            Self::Bytes {
                ref range,
                ref priority,
                avoid,
                is_verified,
                ..
            } => SourceRequest::Bytes {
                range: range.clone(),
                priority: priority.clone(),
                avoid,
                is_verified,
                progress,
            },
            Self::Size => SourceRequest::Size,
            Self::Whole { urgency } => SourceRequest::Whole { urgency },
        }
    }

    /// Passes the bytes received so far to the progress callback.
    pub(super) fn show(&self, bytes: &[u8]) {
        if let Self::Bytes { progress, .. } = self {
            progress(bytes);
        }
    }

    /// Returns the number of requested bytes.
    pub(super) fn length(&self) -> u64 {
        match self {
            Self::Bytes { range, .. } => range.end - range.start,
            Self::Size | Self::Whole { .. } => 0,
        }
    }
}

/// What to do after a source's error.
pub(super) enum RetryAction {
    /// Try the next source, and all of them again later.
    Retry,
    /// Retry like [`Self::Retry`], but for a few rounds only, because the response is malformed and may stay so.
    RetryBriefly,
    /// Do not retry, because the error is final. The function turns it into the failure that the read reports.
    Stop(fn(RegistryError) -> Failure),
}

/// A source's response.
pub(super) enum SourceResponse {
    /// The requested bytes, and whether the source ignored the range and answered with the whole blob.
    Bytes {
        bytes: Bytes,
        ignores_ranges: bool,
    },
    Size(u64),
    Whole(Box<BlobStream>),
}

impl SourceResponse {
    /// Returns bytes from a source that serves ranges.
    pub(super) fn exact(bytes: Bytes) -> Self {
        Self::Bytes {
            bytes,
            ignores_ranges: false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Mirror,
    Proxy,
    Origin,
}

/// A mirror, proxy, registry or object store.
pub(super) struct RouteSource {
    pub(super) kind: Kind,
    pub(super) name: Arc<str>,
    pub(super) client: Client,
    pub(super) ping: Option<Url>,
    /// Whether this source's refusals are final, as those of the registry's hosts are, or of a mirror or proxy with
    /// nothing behind it. A read ends when all such sources have refused it.
    pub(super) refusal_is_final: bool,
    /// Whether its bytes are those of the registry or store itself, which no cache or peer can have changed.
    pub(super) is_registry: bool,
    pub(super) pause: Duration,
    pub(super) health: Mutex<Health>,
    pub(super) probing: Mutex<bool>,
    /// Whether this mirror's refusal of the repository was logged.
    pub(super) logged_refusal: AtomicBool,
    /// Whether this mirror's last response declared that it fetches a requested range first, and the rest of the 1 MiB
    /// piece afterwards. A small read then does not have to wait for a whole piece.
    pub(super) exact_ranges: AtomicBool,
    pub(super) common: Arc<Common>,
    /// The credentials to try at this source, if it is one of the registry hosts that the node's containerd
    /// configuration lists.
    pub(super) host: Option<HostAccess>,
}

/// State shared by the sources of a route.
pub(super) struct Common {
    pub(super) used: Mutex<Instant>,
    pub(super) revived: Notify,
}

impl RouteSource {
    pub(super) fn name(&self) -> &Arc<str> {
        &self.name
    }

    pub(super) fn is_mirror(&self) -> bool {
        self.kind != Kind::Origin
    }

    pub(super) fn down_since(&self) -> Option<Instant> {
        lock(&self.health).down_since()
    }

    pub(super) fn is_paused(&self) -> bool {
        lock(&self.health).paused(Instant::now()).is_some()
    }

    /// Runs `request` with this source's client. For a host from containerd's configuration, it finds the credential
    /// that the host accepts.
    pub(super) async fn ask<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        request: impl Fn(Client) -> F,
    ) -> Result<T, RegistryError> {
        match &self.host {
            Some(host) => host.send(&self.client, request).await,
            None => request(self.client.clone()).await,
        }
    }

    /// Sends `request` for `blob` to this source once.
    /// The future is boxed, because a caller that spawns a read would otherwise exceed the compiler's recursion limit
    /// for proving it `Send`.
    pub(super) fn send<'a>(
        &'a self,
        repository: &'a str,
        blob: &'a BlobId,
        request: &'a SourceRequest<'_>,
    ) -> BoxFuture<'a, Result<SourceResponse, RegistryError>> {
        Box::pin(self.ask(move |client| self.send_with(client, repository, blob, request)))
    }

    /// Sends one request for a blob's size, its whole content or a range. A mirror is also told how urgent it is.
    async fn send_with(
        &self,
        client: Client,
        repository: &str,
        blob: &BlobId,
        request: &SourceRequest<'_>,
    ) -> Result<SourceResponse, RegistryError> {
        let digest = format!("sha256:{blob}");
        match request {
            SourceRequest::Size => client.blob_size(repository, &digest).await.map(SourceResponse::Size),
            SourceRequest::Whole { urgency } => {
                let mut blob_request = BlobRequest::default();
                if self.is_mirror() {
                    blob_request.headers = hints(*urgency, Avoid::Nothing);
                }
                let stream = client.blob(repository, &digest, &blob_request).await?;
                Ok(SourceResponse::Whole(Box::new(stream)))
            }
            SourceRequest::Bytes {
                range,
                priority,
                avoid,
                is_verified,
                progress,
            } => {
                let mut blob_request = BlobRequest::range(range.clone());
                let urgency = if priority.is_high() {
                    Urgency::Demand
                } else {
                    Urgency::Prefetch
                };
                if self.is_mirror() {
                    blob_request.headers = hints(urgency, *avoid);
                }
                if !is_verified {
                    blob_request.headers.remove(VERIFIES);
                }

                let mut stream = match client.blob(repository, &digest, &blob_request).await {
                    Err(short @ RegistryError::Short { have: step, .. })
                        if step >= MIN_STEP && self.refusal_is_final =>
                    {
                        // The host may limit the length of its responses, so the range is read in steps of the length
                        // that it has sent. If that fails too, the blob itself is too short, and the first error is
                        // reported.
                        let bytes =
                            Box::pin(client.blob_range_in_steps(repository, &digest, range.clone(), step)).await;
                        return bytes.map(SourceResponse::exact).map_err(|_| short);
                    }
                    stream => stream?,
                };

                // A mirror serves urgent reads first, so a prefetch may pause for longer without counting as stalled.
                if self.is_mirror() && urgency == Urgency::Prefetch {
                    stream.allow_pause_until(PREFETCH_STALL_TIMEOUT, priority.subscribe());
                }

                // Later reads need to know whether the mirror sends a small range without waiting for its whole piece.
                self.exact_ranges.store(stream.exact_ranges, Ordering::Relaxed);
                let ignores_ranges = stream.ignores_ranges();
                let bytes = step(
                    Step::Transfer,
                    stream.read_with_progress(range.end - range.start, *progress),
                )
                .await?;
                Ok(SourceResponse::Bytes { bytes, ignores_ranges })
            }
        }
    }

    /// Tells a mirror, with a separate HEAD request, that a reader now waits for `range`, which was requested as a
    /// prefetch. The prefetch request stays open, because replacing it would lose the bytes in flight.
    pub(super) async fn raise(&self, repository: &str, blob: &BlobId, range: Range<u64>) {
        let mut blob_request = BlobRequest {
            headers: hints(Urgency::Demand, Avoid::Nothing),
            ..BlobRequest::range(range)
        };
        blob_request.headers.insert(AWAITED, HeaderValue::from_static("1"));
        if let Err(error) = self
            .client
            .head_range(repository, &format!("sha256:{blob}"), &blob_request)
            .await
        {
            tracing::debug!(source = %self.name, %blob, %error, "could not raise the priority of a prefetch");
        }
    }

    pub(super) fn succeeded(&self) {
        if lock(&self.health).succeeded() {
            tracing::info!(source = %self.name, "blob source recovered");
            self.common.revived.notify_waiters();
        }
    }

    pub(super) fn failed(self: &Arc<Self>, cost: FailureCost) {
        if lock(&self.health).failed(cost, Instant::now()) {
            let then = if self.refusal_is_final {
                "reads wait for it"
            } else {
                "reads skip it"
            };
            tracing::warn!(source = %self.name, "blob source unreachable; {then} until it recovers");
            self.probe();
        }
    }

    /// Classifies an error for the read, and updates the source's health.
    pub(super) fn classify(self: &Arc<Self>, error: &RegistryError, urgency: Urgency) -> RetryAction {
        let status = error.status();
        match error {
            RegistryError::Http(HttpError::Silent { .. } | HttpError::Stalled { .. }) => {
                self.failed(FailureCost::Timeout);
            }
            RegistryError::Http(HttpError::Connect { slow: true, .. }) => self.failed(FailureCost::Timeout),
            RegistryError::Http(_) => self.failed(FailureCost::Quick),
            // An object store that asks for fewer requests is healthy, although it answers 503.
            _ if refusal::is_slow_down(error) => {}
            // Only the 5xx of a final source, such as the registry, counts against its health. A mirror's usually
            // concerns its upstream, and asking that mirror again costs little, because it answers at once and the next
            // source is tried anyway.
            _ if self.refusal_is_final && status.is_some_and(|status| status.is_server_error()) => {
                self.failed(FailureCost::Quick);
            }
            _ => {}
        }

        if status == Some(StatusCode::TOO_MANY_REQUESTS) {
            let wait = error.retry_after().unwrap_or(DEFAULT_PAUSE).min(MAX_PAUSE);
            lock(&self.health).pause(Pause {
                until: Instant::now() + wait,
                response: error.clone(),
            });
            if self.is_mirror() && urgency == Urgency::Prefetch {
                // The mirror is shedding load; bypassing it would only move the load to the registry.
                return RetryAction::Stop(Failure::Unavailable);
            }
            return RetryAction::Retry;
        }

        // The error of a mirror or proxy is not final if there is a source behind it.
        if !self.refusal_is_final {
            self.log_refusal(error);
            return RetryAction::Retry;
        }

        match (error, status.map(|status| status.as_u16())) {
            (RegistryError::Token { .. }, Some(400..=499)) | (_, Some(401 | 403)) => RetryAction::Stop(Failure::Denied),
            _ if refusal::is_denial(error) => RetryAction::Stop(Failure::Denied),
            (_, Some(404 | 410)) => RetryAction::Stop(Failure::Missing),
            (RegistryError::Http(HttpError::Untrusted { .. }), _) => RetryAction::Stop(Failure::Unavailable),
            (RegistryError::Http(error), _) if error.is_without_tls() => RetryAction::Stop(Failure::Unavailable),
            (_, Some(408)) => RetryAction::Retry,
            (_, Some(300..=499)) | (RegistryError::Redirect { .. }, _) => RetryAction::RetryBriefly,
            (RegistryError::Form { .. } | RegistryError::TooLarge { .. } | RegistryError::Short { .. }, _) => {
                RetryAction::RetryBriefly
            }
            (error, _) if error.is_transient() => RetryAction::Retry,
            _ => RetryAction::Stop(Failure::Unavailable),
        }
    }

    /// Logs once that a mirror refuses this repository; reads would otherwise bypass it unnoticed.
    fn log_refusal(&self, error: &RegistryError) {
        let refused = match (error, error.code()) {
            (_, Some(400..=403 | 405..=407)) => true,
            // Shoal's mirror returns this for a registry that it is not configured for.
            (RegistryError::Refused(refusal), Some(502)) => {
                refusal.by_mirror && String::from_utf8_lossy(&refusal.body).contains("\"UNSUPPORTED\"")
            }
            // For a bucket, a 404 may mean that the mirror has no `[[source]]` entry for it, which deserves the
            // warning. If the object is missing instead, the object store reports that when it is asked next.
            (_, Some(404)) => self.client.objects().is_some(),
            _ => false,
        };
        if refused && self.client.objects().is_some() {
            if !self.logged_refusal.swap(true, Ordering::Relaxed) {
                tracing::warn!(
                    source = %self.name, %error,
                    "a mirror refuses this bucket and reads skip it; `host` must be the route of a \
                     source with the bucket's URL"
                );
            }
        } else if refused && !self.logged_refusal.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                source = %self.name, %error,
                "a mirror refuses this repository and reads skip it; let the mirrors serve its registry"
            );
        }
    }

    /// Starts periodic health probes, unless they are running.
    pub(super) fn probe(self: &Arc<Self>) {
        let mut probing = lock(&self.probing);
        if !*probing {
            *probing = true;
            tokio::spawn(probe(Arc::downgrade(self)));
        }
    }

    async fn is_healthy(&self) -> bool {
        // A 401 or 404 still shows that the registry is up.
        let alive = |status: StatusCode| status.as_u16() < 500;
        match &self.ping {
            Some(url) => match self.client.http().send(Request::new(Method::GET, url.clone())).await {
                Ok(response) if self.kind == Kind::Proxy => (200..400).contains(&response.status().as_u16()),
                Ok(response) => alive(response.status()),
                Err(_) => false,
            },
            None => match self.client.ping().await {
                Ok(()) => true,
                Err(error) => error.status().is_some_and(alive),
            },
        }
    }
}

/// Checks a source's health periodically until it has recovered, its route has had no reads for a while, or it is
/// dropped. The task holds a strong reference only during a check, so that it does not keep the source alive.
async fn probe(source: Weak<RouteSource>) {
    loop {
        let Some(wait) = source.upgrade().map(|source| lock(&source.health).probe_after()) else {
            return;
        };
        tokio::time::sleep(wait).await;
        let Some(source) = source.upgrade() else { return };
        let idle = lock(&source.common.used).elapsed() > source.pause;
        let up = source.down_since().is_none();
        if idle || up {
            *lock(&source.probing) = false;
            return;
        }
        if source.is_healthy().await {
            // `probing` is cleared before the source counts as healthy, so that a request that fails right afterwards
            // can start a new probe task.
            *lock(&source.probing) = false;
            lock(&source.health).revived();
            tracing::info!(source = %source.name, "blob source passed its health check");
            source.common.revived.notify_waiters();
            return;
        }
    }
}

/// Returns the headers that tell a mirror, Shoal's or Dragonfly's, how urgent a read is and whether it may use peers.
/// Other servers ignore them.
fn hints(urgency: Urgency, avoid: Avoid) -> HeaderMap {
    let mut map = HeaderMap::new();
    map.insert("x-dragonfly-prefetch", HeaderValue::from_static("true"));
    // This reader verifies every chunk against its digest, so the mirror may send pieces for which it has only a peer's
    // signed hash.
    map.insert(VERIFIES, HeaderValue::from_static("1"));
    let priority = match urgency {
        Urgency::Prefetch => "3",
        Urgency::Demand => "6",
    };
    map.insert(PRIORITY, HeaderValue::from_static(priority));
    if Bulk::current().is_some() {
        map.insert(BULK, HeaderValue::from_static("1"));
    }
    match avoid {
        Avoid::Nothing => {
            map.insert("x-dragonfly-use-p2p", HeaderValue::from_static("true"));
        }
        Avoid::Mirrors => {
            map.insert(http::header::CACHE_CONTROL, HeaderValue::from_static("no-cache"));
            // A read avoids mirrors after it got corrupt bytes. This header makes Shoal's mirror drop its pieces and
            // read them from the registry.
            map.insert("x-shoal-no-peer", HeaderValue::from_static("1"));
        }
    }
    map
}
