//! Requests to upstreams: other mirrors, then the registry or the source.
//!
//! Each upstream has an ordinary registry [`Client`]; this module chooses the credentials. A caller's Authorization
//! goes only to its registry and to trusted mirrors, and the registry's response to it
//! is relayed. A caller without one is anonymous, unless the operator lends an account. Link-local addresses are
//! never contacted, and requests to mirrors list the hops so far.

mod answer;
mod challengers;
pub mod consent;
pub(crate) mod containerd_route;
pub mod hosts;
mod hub_token;
pub mod link;
pub mod links;
mod probe;
pub mod refusal;
mod registry;
mod spool;
mod stream;
mod unlisted;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderValue, Method, StatusCode};
use nydus_control::jobs::Jobs;
use nydus_rafs::Digest;
use nydus_registry::registry::Client;
use nydus_registry::registry::head::{length, no_blob};
use nydus_scheduler::port::Upstream;
use serde::{Deserialize, Serialize};

use crate::cache::store::Store;
use crate::counters::{Metrics, SourceLabel};
use crate::origin;
use crate::origin::Origin;
use crate::origin::error::UpstreamError;
use crate::settings::Settings;
pub(crate) use answer::{Answer, content_range_of};
use answer::{Payload, partial};
use challengers::Challengers;
use link::{Link, Received};
use links::Links;
pub(crate) use probe::Anonymous;
use probe::Probe;
use registry::Registry;
use spool::{Spool, Spools};
use stream::Streams;

/// Names the registry that a request is for.
pub const REGISTRY: &str = "x-dragonfly-registry";
/// The mirrors that a request has passed, for loop detection.
pub(crate) const HOPS: &str = "x-shoal-hops";

/// An origin counts as down for this long after it has timed out, unless it answers a request.
pub const DOWN_FOR: Duration = Duration::from_secs(60);
/// Such an origin is still asked, and has this long to show that it is back.
pub const WAIT_WHILE_DOWN: Duration = Duration::from_secs(1);

fn label(via: Upstream) -> SourceLabel {
    match via {
        Upstream::Registry => SourceLabel { source: "registry" },
        Upstream::Mirror(_) => SourceLabel { source: "mirror" },
    }
}

/// A request, independent of the upstream.
#[derive(Debug, Clone, Default)]
pub struct Call<'a> {
    pub method: Method,
    /// The configured registry, or source.
    pub registry: &'a str,
    /// The repository, or empty.
    pub repo: &'a str,
    /// Path and query at the registry.
    pub path: &'a str,
    /// The blob at that path, if it is one.
    pub blob: Option<Digest>,
    pub range: Option<Range<u64>>,
    pub accept: Option<&'a HeaderValue>,
    pub authorization: Option<&'a HeaderValue>,
    /// The caller may have a login to answer a challenge with.
    pub has_own_login: bool,
    /// The caller is containerd, whose pulls reach the registry also while a refused password pauses.
    pub is_containerd: bool,
    /// Only peers wait for it, whose callers may be containerd.
    pub is_for_peers: bool,
    /// Replaces the mirror's own.
    pub user_agent: Option<&'a HeaderValue>,
    /// All of it, for a source.
    pub credential: Option<&'a origin::Credential>,
    /// Whether the caller wants the whole blob, which has a longer first-byte timeout.
    pub whole: bool,
    /// Replaces the registry's first-byte timeout.
    pub patience: Option<Duration>,
    /// Whether to accept the whole blob from a registry that ignores the range.
    pub takes_all: bool,
    /// The blob's size, if known.
    pub size: Option<u64>,
    /// Its answer authorizes the caller.
    pub authorizes: bool,
    /// No earlier grant will do for that, here or at an upstream mirror.
    pub revalidates: bool,
    /// A mirror must ask its own upstream, whatever it has cached.
    pub confirms: bool,
    /// Without `authorization`, the mirror answers the registry's challenge itself.
    pub as_mirror: bool,
    /// The mirrors that the request came through.
    pub hops: &'a [String],
}

/// Whatever bytes are read from: a registry, a mirror, a hub, an index or a file server.
pub trait Remote: Sync {
    /// Sends `call`, follows its redirects, and returns a successful response.
    fn open<'a>(&'a self, call: &'a Call<'a>) -> BoxFuture<'a, Result<reqwest::Response, UpstreamError>>;

    /// Whether that response is what shows the caller's right, and so must be told from a login page.
    fn authorizes_by_reads(&self) -> bool;
}

/// An origin that is no registry: a model hub, a package index or a file server.
pub trait OtherOrigin: Remote + Send + std::fmt::Debug {
    /// Returns its name in the configuration.
    fn name(&self) -> &str;

    /// Returns its host and port, if it is a model hub.
    fn hub_host(&self) -> Option<String>;

    /// Learns what it needs to serve a model that a peer preheats. Without `takes_peers` it trusts no peer's metadata.
    fn catch_up<'a>(&'a self, snapshot: &'a Snapshot, takes_peers: bool) -> BoxFuture<'a, Result<(), String>>;
}

/// A hub's revision of `[datasets/]ORG/NAME`, with the commit that it had when it was listed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub source: String,
    pub repository: String,
    pub revision: String,
    pub commit: String,
}

/// Reads from any upstream as if it served ranges.
#[derive(Debug)]
pub struct Upstreams {
    links: Links,
    challengers: Arc<Challengers>,
    /// By their names in an origin.
    sources: BTreeMap<String, Arc<dyn OtherOrigin>>,
    /// Timeout of an authorization check at a mirror.
    mirror_probe: Duration,
    metrics: Arc<Metrics>,
    spools: Spools,
    streams: Streams,
    /// How long a transfer goes on without a caller or peer.
    pub abandon_after: Duration,
    jobs: Jobs,
}

impl Upstreams {
    pub fn new(
        settings: &Settings,
        links: Links,
        sources: &[Arc<dyn OtherOrigin>],
        metrics: Arc<Metrics>,
        store: Arc<Store>,
        jobs: Jobs,
    ) -> Arc<Self> {
        Arc::new(Self {
            jobs,
            links,
            challengers: Challengers::open(&settings.data_dir),
            sources: sources
                .iter()
                .map(|source| (Origin::upstream_of(source.name()), source.clone()))
                .collect(),
            mirror_probe: settings.timeouts.first_byte_mirror.min(settings.timeouts.headers / 2),
            metrics,
            spools: Spools::new(Some(store)),
            streams: Streams::default(),
            abandon_after: settings.abandon_after,
        })
    }

    pub fn links(&self) -> &Links {
        &self.links
    }

    /// Returns a caller's `Authorization` unless it holds a hub's token and the registry is no hub.
    ///
    /// A client has one login for this mirror's address, and sends it for models and for the images of registries
    /// alike.
    pub(crate) fn meant_for<'h>(&self, registry: &str, theirs: Option<&'h HeaderValue>) -> Option<&'h HeaderValue> {
        let hubs = Vec::from_iter(self.sources.values().filter_map(|source| source.hub_host()));
        let is_hub = || hub_token::REGISTRIES.contains(&registry) || hubs.iter().any(|host| host == registry);
        theirs.filter(|theirs| hubs.is_empty() || !hub_token::is_token(theirs) || is_hub())
    }

    /// Returns the model hub with this name in the configuration.
    pub fn hub(&self, name: &str) -> Option<&dyn OtherOrigin> {
        let source = self.sources.get(&Origin::upstream_of(name))?;
        source.hub_host().map(|_| &**source)
    }

    pub fn probe(&self) -> Probe<'_> {
        Probe { upstreams: self }
    }

    /// Returns how long the first byte of a whole blob may take.
    pub fn whole_blob(&self) -> Duration {
        self.links.whole_blob
    }

    /// Returns how long a registry may be silent about a caller's right before it counts as down.
    pub(crate) fn revalidation(&self) -> Duration {
        self.links.revalidation
    }

    /// Closes the spools and responses that nothing has used for a while; with `now`, all spools that nothing reads.
    pub fn close_idle(&self, now: bool) {
        self.spools.end_abandoned(self.abandon_after);
        self.spools.close_idle(now);
        self.streams.close_idle();
    }

    /// Lets the running spools of a blob end with their last reader: its callers have left long ago.
    pub(crate) fn give_up(&self, blob: &Digest) {
        self.spools.give_up(&blob.to_string());
    }

    /// Forgets what an upstream has sent of a blob that has failed its digest.
    pub(crate) fn discard(&self, blob: &Digest) {
        self.spools.discard(&blob.to_string());
    }

    /// Updates the request metrics.
    pub fn report(&self) {
        for (via, traffic) in [Upstream::Mirror(0), Upstream::Registry]
            .into_iter()
            .zip(&self.links.traffic)
        {
            let counter = self.metrics.upstream_requests.get_or_create(&label(via));
            counter.inc_by(traffic.requests().saturating_sub(counter.get()));
        }
    }

    /// Sends `call`, follows redirects and returns a successful response. It has only the requested range, even if the
    /// registry sends the whole blob.
    pub async fn send(&self, via: Upstream, call: &Call<'_>) -> Result<Answer, UpstreamError> {
        let link = &*self.links.get(via, call.registry)?;
        let blob = call.blob.filter(|_| call.method == Method::GET);
        let part = blob
            .zip(call.range.clone())
            .map(|(digest, range)| (format!("{} {digest}", link.name), range));

        if let Some(((name, _), size)) = part.as_ref().zip(call.size) {
            self.spools.discard_unless_sized(name, size);
        }

        // An earlier response that has ignored its range may bring these bytes too: from its temporary file (spool), or
        // else from its body if that is still open.
        let reusable = part.as_ref().filter(|_| !(call.authorizes && call.revalidates));
        if let Some((name, range)) = reusable
            && let Some(whole) = self
                .spools
                .find(name)
                .filter(|whole| whole.is_authorized(call.path, call.authorization))
        {
            return self.part_of(whole, range.clone(), call).await;
        }
        if let Some(part) = reusable.and_then(|(name, range)| self.streams.resume(name, call, range)) {
            return partial(part.size, part.left.clone(), Payload::Streamed(part.into()), call);
        }

        let registry = self.registry(via, link);
        let remote: &dyn Remote = match self.sources.get(call.registry).filter(|_| via == Upstream::Registry) {
            Some(source) => &**source,
            None => &registry,
        };
        let answer = remote
            .open(call)
            .await
            .map_err(|error| self.failed(via, link, call.path, error))?;
        let status = answer.status();
        let headers = answer.headers().clone();
        let mut body = link.client.http().body(answer);
        // If a body of this registry has timed out lately, a whole blob may pause for longer.
        if call.whole && via == Upstream::Registry {
            link.allow_for_pauses(&mut body);
        }

        // A response that authorizes the caller must be the blob, and not a login page with a status of success.
        let is_check = call.authorizes && part.is_some() && remote.authorizes_by_reads();
        if is_check && consent::is_whole(status, &headers) && no_blob(&headers).is_none() {
            let consent = consent::Consent::of_whole(call.path, &headers, &mut body).await;
            consent.map_err(|error| self.failed(via, link, call.path, UpstreamError::of(&link.name, error)))?;
        }

        let answer = Answer {
            status,
            headers,
            via,
            registry: call.registry.to_owned(),
            path: call.path.to_owned(),
            body: Payload::Wire(body),
        };
        match part {
            Some((name, range)) if answer.ignores_range(&range) => self.spool(&name, range, answer, call).await,
            _ => Ok(answer),
        }
    }

    /// Returns the client of the host whose challenge a caller of `call` has to answer; none if a host serves it
    /// without.
    pub(crate) async fn challenger(&self, call: &Call<'_>) -> Result<Option<Client>, UpstreamError> {
        let link = &*self.links.get(Upstream::Registry, call.registry)?;
        if link.hosts.len() > 1 || hosts::of_callers(link, &self.challengers, call).is_none() {
            match self.registry(Upstream::Registry, link).open(call).await {
                Ok(_) => return Ok(None),
                Err(error) if error.is_refused_with(StatusCode::UNAUTHORIZED) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Some(
            hosts::of_callers(link, &self.challengers, call)
                .unwrap_or(link)
                .client
                .clone(),
        ))
    }

    /// Returns the client of the host that now gets the tokens of a repository's callers, if one is chosen.
    pub(crate) fn callers_host(&self, registry: &str, repo: &str) -> Option<Client> {
        let call = &Call {
            registry,
            repo,
            ..Call::default()
        };
        let link = self.links.get(Upstream::Registry, call.registry).ok()?;
        Some(hosts::of_callers(&link, &self.challengers, call)?.client.clone())
    }

    /// Names that host.
    pub(crate) fn challenger_name(&self, registry: &str, repo: &str) -> Option<HeaderValue> {
        self.callers_host(registry, repo)?.host().parse().ok()
    }

    fn registry<'l>(&'l self, via: Upstream, link: &'l Link) -> Registry<'l> {
        Registry {
            links: &self.links,
            challengers: &self.challengers,
            via,
            link,
        }
    }

    /// Returns the counters of the bytes that come from `link`.
    fn received(&self, via: Upstream, link: &Link) -> Received {
        Received(
            self.metrics.bytes.get_or_create(&label(via)).clone(),
            link.received.clone(),
        )
    }

    /// Serves `range` from a response that has the whole blob instead. A task copies the body into a temporary file,
    /// the spool, from which later ranges are read too.
    async fn spool(
        &self,
        name: &str,
        range: Range<u64>,
        answer: Answer,
        call: &Call<'_>,
    ) -> Result<Answer, UpstreamError> {
        let size = length(&answer.headers);
        let link = &*self.links.get(answer.via, call.registry)?;
        // A mirror could fill the disk with an endless body.
        if answer.via != Upstream::Registry && (size.is_none() || size != call.size.or(size)) {
            return Err(link.invalid("ignored the range, and stated no size or a wrong one"));
        }
        // Without `takes_all` a peer is in charge of downloading the whole blob, so the response is returned unread.
        if answer.via == Upstream::Registry && !call.takes_all && self.spools.find(name).is_none() {
            return Ok(answer);
        }
        let Payload::Wire(mut body) = answer.body else {
            return Ok(answer);
        };

        let counter = self.received(answer.via, link);
        let (whole, is_new) = match self.spools.begin(name, size, size.or(call.size)) {
            Ok(spool) => spool,
            // Without room for the file, the range is cut out of the body as it passes.
            Err(size) => {
                tracing::debug!(
                    upstream = link.name,
                    path = call.path,
                    size,
                    "range ignored, and no room to spool"
                );
                let part = self.streams.begin(name, call, &range, (body, size), counter);
                return partial(size, part.left.clone(), Payload::Streamed(part.into()), call);
            }
        };
        if !is_new
            && let Some(size) = size
            && size != whole.size(call.registry).await?
        {
            return Err(link.invalid("states another size for a blob that it is sending"));
        }
        // The upstream has accepted this caller, whose later ranges therefore need no request.
        whole.authorize(call.path, call.authorization);
        if !is_new {
            // This answer only showed that the caller may read it, too.
            drop(body);
            return self.part_of(whole, range, call).await;
        }

        tracing::debug!(
            upstream = link.name,
            path = call.path,
            ?size,
            "range ignored; spooling the whole blob"
        );
        let kept = whole.clone();
        let job = self.jobs.begin();
        tokio::spawn(async move {
            let _job = job;
            let why = loop {
                let Some(next) = kept.abandoned.run_until_cancelled(body.next()).await else {
                    break Some("ignored the range, and no caller waited for the whole blob".to_owned());
                };
                let bytes = match next {
                    Ok(Some(bytes)) => bytes,
                    Ok(None) => break None,
                    Err(error) => break Some(error.to_string()),
                };
                counter.inc_by(bytes.len() as u64);
                let writing = kept.clone();
                match tokio::task::spawn_blocking(move || writing.push(&bytes)).await {
                    Ok(true) => {}
                    Ok(false) => break Some("ignored the range, and the whole blob cannot be stored".to_owned()),
                    Err(_) => break Some("this node is shutting down".to_owned()),
                }
            };
            kept.end(why);
        });
        self.part_of(whole, range, call).await
    }

    /// Serves a range of a spooled blob.
    async fn part_of(&self, whole: Arc<Spool>, range: Range<u64>, call: &Call<'_>) -> Result<Answer, UpstreamError> {
        let size = whole.size(call.registry).await?;
        let left = range.start..range.end.min(size);
        partial(size, left.clone(), Payload::Spooled { whole, left }, call)
    }

    /// Returns the next bytes of a body, or none at its end.
    pub async fn next(&self, answer: &mut Answer) -> Result<Option<Bytes>, UpstreamError> {
        let link = &*self.links.get(answer.via, &answer.registry)?;
        let body = match &mut answer.body {
            Payload::Wire(body) => body,
            // The upstream has ignored the range, which is cut from a temporary file or from the passing body.
            Payload::Spooled { whole, left } => {
                let bytes = whole.next(left.clone(), &answer.registry).await?;
                left.start += bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                return Ok(bytes);
            }
            Payload::Streamed(part) => return part.next().await.map_err(|reason| link.invalid(&reason)),
        };

        match body.next().await {
            Ok(Some(bytes)) => {
                self.received(answer.via, link).inc_by(bytes.len() as u64);
                Ok(Some(bytes))
            }
            Ok(None) => Ok(None),
            Err(error) => {
                let error = UpstreamError::of(&link.name, error.into());
                // This logs the failure, and after an outage has a mirror skipped for a while.
                link.note(&error, &answer.path);
                // After a timeout, the next whole blobs from this upstream may pause for longer.
                if matches!(error, UpstreamError::Silent { .. }) {
                    link.note_pause();
                }
                Err(error)
            }
        }
    }

    fn failed(&self, via: Upstream, link: &Link, path: &str, error: UpstreamError) -> UpstreamError {
        self.metrics.upstream_errors.get_or_create(&label(via)).inc();
        link.note(&error, path);
        error
    }

    /// A hung mirror must leave the registry time to authorize a caller before the caller times out.
    pub(crate) async fn in_time<T>(
        &self,
        via: Upstream,
        call: &Call<'_>,
        work: impl Future<Output = Result<T, UpstreamError>>,
    ) -> Result<T, UpstreamError> {
        if via == Upstream::Registry || !call.authorizes {
            return work.await;
        }
        let link = &*self.links.get(via, call.registry)?;
        let limit = self.mirror_probe;
        let silent = |_| self.failed(via, link, call.path, UpstreamError::silent(&link.name, limit));
        tokio::time::timeout(limit, work).await.map_err(silent)?
    }
}
