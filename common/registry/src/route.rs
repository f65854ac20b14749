//! Reads blobs from mirrors in order, then from the origin, until a deadline.
//!
//! A read tries each healthy source in turn. A mirror's refusal is never final; the origin's is, if it concerns the
//! blob (not found, denied). After a failed round the read backs off (0.1 s, doubling to 5 s, with jitter) and retries
//! until its deadline, which bounds the wait regardless of timeouts, sources and attempts.
//!
//! Source failures are tracked (`health`); blob failures are never cached. If no source is healthy, those that fail
//! quickly are tried anyway, because a real request is a better test than a probe.
//!
//! A read that fails or stalls falls back to other locations of the same blobs (`alternatives`).

mod alternatives;
mod ask;
mod damage;
mod eviction;
mod health;
mod hidden;
mod hints;
mod host;
mod lineup;
mod manifests;
mod priority;
mod probe;
mod renewal;
mod reuse;
mod rounds;
mod source;
mod sources;
mod warm_up;
mod whole;

use std::collections::{HashMap, HashSet};
use std::mem::Discriminant;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_rafs::{BlobId, BlobInfo, ChunkTable};
use tokio::time::{Instant, timeout_at};

use alternatives::Alternatives;
pub use alternatives::{Alternative, Equivalent, EquivalentSource};
pub use damage::is_damaged;
pub use hidden::Candidates;
pub use hints::Hint;
pub use priority::Priority;
pub use probe::Readability;
pub use renewal::CredentialSource;
use source::{SourceRequest, SourceResponse};
use sources::Sources;
pub(crate) use whole::WholeBlob;

use crate::config::{self, BackendKind};
use crate::credentials::Credential;
pub use crate::error::SourceError;
use crate::http::{Pools, Timeouts};
use crate::localfs::LocalFs;
use crate::memory::Memory;
use crate::metrics::Counters;
use crate::registry::Progress;

/// Minimum interval between warnings about the same failure of one blob; the others are logged at `debug`.
const LOG_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of failures tracked for log throttling.
const MAX_LOGGED: usize = 256;

/// The urgency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urgency {
    /// A background read.
    Prefetch,
    /// A reader waits.
    Demand,
}

/// The sources that a read avoids.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Avoid {
    /// None.
    #[default]
    Nothing,
    /// Bypasses the caches of mirrors and peers after corrupt data. The origin is tried first; mirrors, if needed, get
    /// `Cache-Control: no-cache`.
    Mirrors,
}

/// Bytes and their source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Served {
    /// Exactly the requested bytes.
    pub bytes: Bytes,
    /// The mirror, registry, directory or store, for messages.
    pub source: Arc<str>,
    /// The source was a mirror or proxy.
    pub from_mirror: bool,
    /// The source ignores ranges and sent the blob from its start, so one read of the whole blob is cheaper than more
    /// ranges.
    pub ignores_ranges: bool,
}

/// Route options beyond the backend's configuration.
#[derive(Debug, Clone, smart_default::SmartDefault)]
pub struct RouteOptions {
    /// The deadline of a read with [`Urgency::Demand`].
    #[default(Duration::from_secs(60))]
    pub deadline: Duration,
    /// The deadline of a read with [`Urgency::Prefetch`], excluding its wait at a mirror while its [`Priority`] is low.
    #[default(Duration::from_secs(15))]
    pub prefetch_deadline: Duration,
    /// After all sources have been down for this long, reads use a shorter deadline.
    #[default(Duration::from_secs(60))]
    pub outage: Duration,
    /// That shorter deadline.
    #[default(Duration::from_secs(5))]
    pub outage_wait: Duration,
    /// The route's counters.
    pub counters: Arc<Counters>,
    /// Overrides the credential in the configuration.
    pub credential: Option<Credential>,
    /// Provides the current credential when the registry rejects the one in use, and alternatives when a read fails.
    pub renewal: Option<CredentialSource>,
    /// The timeouts for mirrors and proxies; the configuration may lower them.
    #[default(Timeouts::MIRROR)]
    pub mirror_limits: Timeouts,
    /// The timeouts for the registry; the configuration may lower them.
    #[default(Timeouts::REGISTRY)]
    pub registry_limits: Timeouts,
    /// The connection pools, which all routes of a process should share.
    pub pools: Pools,
}

/// Reads the blobs of one repository. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Route({:?})", self.place())]
pub struct Route(Arc<Inner>);

struct Inner {
    backend: Backend,
    alternatives: Option<Alternatives>,
    options: RouteOptions,
    /// The blobs whose readers have no digests to compare their bytes with.
    unverified: Mutex<HashSet<BlobId>>,
    /// When each kind of failure was last logged, per blob.
    logged: Mutex<HashMap<(BlobId, Discriminant<SourceError>), Instant>>,
}

/// A response with the name and the kind of its source.
struct Reply {
    response: SourceResponse,
    source: Arc<str>,
    from_mirror: bool,
}

impl Reply {
    /// Returns a reply that came through no mirror.
    fn direct(response: SourceResponse, source: Arc<str>) -> Self {
        Self {
            response,
            source,
            from_mirror: false,
        }
    }
}

enum Backend {
    LocalFs(LocalFs),
    Memory(Memory),
    Remote(Arc<Sources>),
}

impl From<Memory> for Route {
    fn from(memory: Memory) -> Self {
        Self::memory(memory, RouteOptions::default())
    }
}

impl Route {
    /// Creates a route and logs its mirrors; opens no connection. Fails if the configuration is incomplete or
    /// contradictory.
    pub fn open(config: &config::Backend, options: RouteOptions) -> Result<Self, SourceError> {
        let backend = match config {
            config::Backend::LocalFs(config) => Backend::LocalFs(LocalFs::open(config)?),
            remote => Backend::Remote(Arc::new(Sources::open(remote, &options)?)),
        };
        Ok(Self::new(backend, options))
    }

    /// Creates a route to an in-memory store.
    pub fn memory(memory: Memory, options: RouteOptions) -> Self {
        Self::new(Backend::Memory(memory), options)
    }

    fn new(backend: Backend, options: RouteOptions) -> Self {
        let alternatives = options
            .renewal
            .as_ref()
            .and_then(CredentialSource::lookup)
            .map(Alternatives::new);
        Self(Arc::new(Inner {
            backend,
            alternatives,
            options,
            unverified: Mutex::default(),
            logged: Mutex::default(),
        }))
    }

    /// Returns the counters.
    pub fn counters(&self) -> &Arc<Counters> {
        &self.0.options.counters
    }

    /// Returns the type of the backend.
    pub fn backend_kind(&self) -> BackendKind {
        match &self.0.backend {
            Backend::LocalFs(_) => BackendKind::LocalFs,
            Backend::Memory(_) => BackendKind::Memory,
            Backend::Remote(sources) => sources.kind,
        }
    }

    /// Returns the name of that type.
    pub fn kind(&self) -> &'static str {
        self.backend_kind().name()
    }

    /// Describes the origin, for messages.
    pub fn place(&self) -> String {
        match &self.0.backend {
            Backend::LocalFs(local) => local.place().display().to_string(),
            Backend::Memory(_) => "memory".to_owned(),
            Backend::Remote(sources) => sources.place.to_string(),
        }
    }

    /// Returns the host of its registry or store; none for local blobs.
    pub fn host(&self) -> Option<&str> {
        Some(&self.remote()?.host)
    }

    /// Returns whether reads go to a mirror that fetches whole pieces for a few bytes; assumed until a response shows
    /// otherwise.
    pub fn fetches_whole_pieces(&self) -> bool {
        self.first_mirror()
            .is_some_and(|source| !source.exact_ranges.load(Ordering::Relaxed))
    }

    /// Replaces the credential; reads in flight finish with the old one.
    pub fn set_credential(&self, credential: Credential) {
        if let Backend::Remote(sources) = &self.0.backend {
            sources.set_credential(credential);
        }
    }

    /// Announces a blob whose bootstrap lists the chunks `known`. Unless these have digests, ranges of the blob and of
    /// its chunk table are read only from the registry or store itself, past all mirrors.
    pub fn announce(&self, blob: &BlobInfo, known: &ChunkTable) {
        if known.all().is_empty() || known.all().iter().any(|chunk| chunk.digest.is_none()) {
            lock(&self.0.unverified).extend([blob.id.clone(), blob.table_object()]);
        }
    }

    fn is_verified(&self, blob: &BlobId) -> bool {
        !lock(&self.0.unverified).contains(blob)
    }

    /// Returns exactly the bytes `stored` of `blob`, or fails by the deadline.
    pub async fn read(&self, blob: &BlobId, stored: Range<u64>, urgency: Urgency) -> Result<Bytes, SourceError> {
        Ok(self.read_from(blob, stored, urgency, Avoid::Nothing).await?.bytes)
    }

    /// Like [`Route::read`], but takes sources to avoid and returns the source used.
    pub async fn read_from(
        &self,
        blob: &BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        avoid: Avoid,
    ) -> Result<Served, SourceError> {
        self.read_with_progress(blob, stored, urgency, avoid, &|_| {}).await
    }

    /// Like [`Route::read_from`], and passes the bytes from a registry or mirror to `progress` as they arrive. Each
    /// attempt restarts at the first byte, and a failed one may have passed wrong bytes.
    pub async fn read_with_progress(
        &self,
        blob: &BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        avoid: Avoid,
        progress: Progress<'_>,
    ) -> Result<Served, SourceError> {
        self.read_with_priority(blob, stored, urgency, &urgency.into(), avoid, progress)
            .await
    }

    /// Like [`Route::read_with_progress`], with a priority at mirrors that may rise meanwhile. `urgency` determines the
    /// deadline and the retries.
    pub async fn read_with_priority(
        &self,
        blob: &BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &Priority,
        avoid: Avoid,
        progress: Progress<'_>,
    ) -> Result<Served, SourceError> {
        let request = SourceRequest::Bytes {
            range: stored,
            priority: priority.clone(),
            avoid,
            is_verified: self.is_verified(blob),
            progress,
        };
        self.read_bytes(blob, &request, urgency, &|_| true).await
    }

    /// Repeats a read that gave corrupt data: without mirrors, and from each location of the blob until `is_valid`
    /// accepts the bytes. Later reads start with that location. Returns rejected bytes if no location has better ones.
    pub async fn read_again(
        &self,
        blob: &BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &Priority,
        is_valid: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Result<Served, SourceError> {
        let priority = priority.clone();
        let request = SourceRequest::Bytes {
            range: stored,
            priority,
            avoid: Avoid::Mirrors,
            is_verified: self.is_verified(blob),
            progress: &|_| {},
        };
        let mut served = self.read_bytes(blob, &request, urgency, is_valid).await?;
        let Some(sources) = self.registry() else {
            return Ok(served);
        };

        // Each of the registry's other hosts gets one try, because the host that sent corrupt bytes moves to the end.
        for _ in 1..sources.all().iter().filter(|source| !source.is_mirror()).count() {
            if is_valid(&served.bytes) {
                break;
            }
            sources.put_last(&served.source);
            served = self.read_bytes(blob, &request, urgency, is_valid).await?;
        }
        Ok(served)
    }

    /// Reads a range from any location of the blob. An empty range needs no request.
    async fn read_bytes(
        &self,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        urgency: Urgency,
        is_valid: &(dyn Fn(&[u8]) -> bool + Sync),
    ) -> Result<Served, SourceError> {
        if matches!(request, SourceRequest::Bytes { range, .. } if range.is_empty()) {
            return Ok(Served {
                bytes: Bytes::new(),
                source: self.place().into(),
                from_mirror: false,
                ignores_ranges: false,
            });
        }
        let reply = self.request_any(blob, request, urgency, is_valid).await?;
        let SourceResponse::Bytes { bytes, ignores_ranges } = reply.response else {
            unreachable!("bytes were requested")
        };
        Ok(Served {
            bytes,
            source: reply.source,
            from_mirror: reply.from_mirror,
            ignores_ranges,
        })
    }

    /// Returns the size of blob `blob` as stored.
    pub async fn size(&self, blob: &BlobId) -> Result<u64, SourceError> {
        let asking = self.request_any(blob, &SourceRequest::Size, Urgency::Demand, &|_| true);
        match asking.await?.response {
            SourceResponse::Size(size) => Ok(size),
            _ => unreachable!("the size was asked for"),
        }
    }

    /// Streams all of `blob`: for sources that ignore ranges ([`Served::ignores_ranges`]), and for callers that need
    /// the whole blob. Opening is retried like a read; a broken stream is not.
    pub async fn stream(&self, blob: &BlobId, urgency: Urgency) -> Result<WholeBlob, SourceError> {
        let request = SourceRequest::Whole { urgency };
        let reply = self.request_any(blob, &request, urgency, &|_| true).await?;
        let from_mirror = reply.from_mirror;
        match reply.response {
            SourceResponse::Whole(stream) => Ok(WholeBlob::from_registry(
                self.clone(),
                blob.clone(),
                stream,
                from_mirror,
            )),
            SourceResponse::Size(size) => Ok(WholeBlob::in_pieces(self.clone(), blob.clone(), size, urgency)),
            SourceResponse::Bytes { .. } => unreachable!("all of it was asked for"),
        }
    }

    /// Sends a request to the configured backend only.
    async fn request_own(
        &self,
        blob: &BlobId,
        request: &SourceRequest<'_>,
        urgency: Urgency,
        deadline: Instant,
    ) -> Result<Reply, SourceError> {
        let began = Instant::now();
        let length = request.length();
        let size = |size| Reply::direct(SourceResponse::Size(size), self.place().into());
        let local = match (&self.0.backend, request) {
            (Backend::Remote(sources), _) => {
                let reply = self.read_with_retry(sources, blob, request, urgency, deadline).await;
                if reply.is_ok() {
                    // `Route::serves` can then confirm without a request that the image's own repository has the blob.
                    sources.note_served(blob);
                }
                return reply;
            }
            // A local backend has no stream. For a whole blob it returns the size, and the caller reads it in ranges.
            (Backend::LocalFs(local), SourceRequest::Size | SourceRequest::Whole { .. }) => {
                return local.size(blob).await.map(size);
            }
            (Backend::Memory(memory), SourceRequest::Size | SourceRequest::Whole { .. }) => {
                return memory.size(blob).await.map(size);
            }
            (Backend::LocalFs(local), SourceRequest::Bytes { range, .. }) => local.read(blob, range.clone()).await,
            // The memory backend injects faults for tests, so it may hang or return too few bytes.
            (Backend::Memory(memory), SourceRequest::Bytes { range, .. }) => {
                match timeout_at(deadline, memory.read(blob, range.clone())).await {
                    Ok(Ok(bytes)) if bytes.len() as u64 != length => Err(SourceError::Outside {
                        place: "memory".to_owned(),
                        blob: blob.clone(),
                        size: range.start + bytes.len() as u64,
                        stored: range.clone(),
                    }),
                    Ok(outcome) => outcome,
                    Err(_) => Err(SourceError::Deadline {
                        place: self.place(),
                        blob: blob.clone(),
                        after: began.elapsed(),
                        last: None,
                        advice: "",
                    }),
                }
            }
        };

        self.0.options.counters.attempt(length, began.elapsed(), local.is_ok());
        let bytes = local.inspect_err(|error| self.log(blob, error, urgency))?;
        self.0.options.counters.arrived(length, false);
        Ok(Reply::direct(SourceResponse::exact(bytes), self.place().into()))
    }

    /// Returns the sources of a registry: only those have manifests and hints.
    fn registry(&self) -> Option<&Sources> {
        self.remote().filter(|sources| sources.kind == BackendKind::Registry)
    }

    fn remote(&self) -> Option<&Sources> {
        match &self.0.backend {
            Backend::Remote(sources) => Some(sources),
            Backend::LocalFs(_) | Backend::Memory(_) => None,
        }
    }

    /// Returns whether reads go to a mirror first.
    pub fn uses_mirror(&self) -> bool {
        self.first_mirror().is_some()
    }

    fn first_mirror(&self) -> Option<Arc<source::RouteSource>> {
        let first = self.remote()?.choose(Avoid::Nothing).into_iter().next();
        first.filter(|source| source.is_mirror())
    }

    fn budget(&self, urgency: Urgency) -> Duration {
        match urgency {
            Urgency::Demand => self.0.options.deadline,
            Urgency::Prefetch => self.0.options.prefetch_deadline.min(self.0.options.deadline),
        }
    }

    /// Logs a failed read, throttled because many readers wait for one blob.
    fn log(&self, blob: &BlobId, error: &SourceError, urgency: Urgency) {
        let now = Instant::now();
        let mut logged = lock(&self.0.logged);
        logged.retain(|_, when| now.duration_since(*when) < LOG_INTERVAL);
        let key = (blob.clone(), std::mem::discriminant(error));
        if urgency == Urgency::Prefetch || logged.contains_key(&key) || logged.len() >= MAX_LOGGED {
            tracing::debug!(%error, "could not read from the backend");
        } else {
            logged.insert(key, now);
            tracing::warn!(%error, "could not read from the backend");
        }
    }
}
