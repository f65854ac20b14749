//! Requests to upstreams: other mirrors, then the registry.
//!
//! Each upstream has an ordinary registry [`Client`]; this module chooses the credentials. A caller's Authorization
//! goes only to its registry and to trusted mirrors, and the registry's response to it
//! is relayed. A caller without one is anonymous, unless the operator lends an account. Link-local addresses are
//! never contacted, and requests to mirrors list the hops so far.

mod answer;
pub(crate) mod consent;
mod link;
mod probe;
pub(crate) mod source;
mod spool;
mod stream;
mod unlisted;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, ACCEPT_ENCODING, RANGE};
use http::{HeaderName, HeaderValue, Method};
use nydus_rafs::Digest;
use nydus_registry::credentials::Credential;
use nydus_registry::http::{Http, Pools, Proxy, Reach, Timeouts, Tls, authority};
use nydus_registry::registry::head::{CONFIRM, length, no_blob};
use nydus_registry::registry::{Access, AuthIdentity, Client, ClientOptions, RegistryError, Scheme, Traffic};
use nydus_scheduler::port::Upstream;

use crate::cache::store::Store;
use crate::counters::{Metrics, NameLabel, SourceLabel};
use crate::origin;
use crate::origin::Origin;
use crate::origin::error::UpstreamError;
use crate::scope::Scopes;
use crate::settings::{ANY_REGISTRY, PrepareError, Settings, canonical};
use answer::{Source, partial};
use link::{Link, Received};
use spool::{Spool, Spools};
use stream::Streams;
use unlisted::Unlisted;

pub(crate) use answer::Answer;

pub(crate) use probe::Anonymous;

/// Names the registry that a request is for.
pub(crate) const REGISTRY: &str = "x-dragonfly-registry";
/// The mirrors that a request has passed, for loop detection.
pub(crate) const HOPS: &str = "x-shoal-hops";

fn label(via: Upstream) -> SourceLabel {
    SourceLabel { source: if via == Upstream::Registry { "registry" } else { "mirror" } }
}

/// A request, independent of the upstream.
#[derive(Debug, Clone, Default)]
pub(crate) struct Call<'a> {
    pub(crate) method: Method,
    /// The configured registry, or source.
    pub(crate) registry: &'a str,
    /// The repository, or empty.
    pub(crate) repo: &'a str,
    /// Path and query at the registry.
    pub(crate) path: &'a str,
    /// The blob at that path, if it is one.
    pub(crate) blob: Option<Digest>,
    pub(crate) range: Option<Range<u64>>,
    pub(crate) accept: Option<&'a HeaderValue>,
    pub(crate) authorization: Option<&'a HeaderValue>,
    /// All of it, for a source.
    pub(crate) credential: Option<&'a origin::Credential>,
    /// Whether the caller wants the whole blob, which has a longer first-byte timeout.
    pub(crate) whole: bool,
    /// Whether to accept the whole blob from a registry that ignores the range.
    pub(crate) takes_all: bool,
    /// The blob's size, if known.
    pub(crate) size: Option<u64>,
    /// Its answer authorizes the caller.
    pub(crate) authorizes: bool,
    /// A mirror must ask its own upstream, whatever it has cached.
    pub(crate) confirms: bool,
    /// Without `authorization`, the mirror answers the registry's challenge itself.
    pub(crate) as_mirror: bool,
    /// The mirrors that the request came through.
    pub(crate) hops: &'a [String],
}

/// The configured mirrors and registries.
#[derive(Debug)]
pub(crate) struct Upstreams {
    id: String,
    mirrors: Vec<Arc<Link>>,
    registries: BTreeMap<String, Arc<Link>>,
    unlisted: Option<Unlisted>,
    pub(super) scopes: Scopes,
    /// URL scheme by registry name.
    schemes: BTreeMap<String, &'static str>,
    /// Timeout of an authorization check at a mirror.
    mirror_probe: Duration,
    metrics: Arc<Metrics>,
    /// Request counts for mirrors and for registries.
    traffic: [Arc<Traffic>; 2],
    /// The names of the registries by host and port.
    places: BTreeMap<(String, u16), String>,
    spools: Spools,
    streams: Streams,
    whole_blob: Duration,
    /// How long a transfer goes on without a caller or peer.
    pub(crate) abandon_after: Duration,
}

impl Upstreams {
    /// Makes clients for what `settings` names; opens no connection. `id` identifies this mirror in hop lists.
    /// Without a `store` nothing is spooled.
    pub(crate) fn new(
        settings: &Settings,
        id: String,
        metrics: Arc<Metrics>,
        store: Option<Arc<Store>>,
    ) -> Result<Self, PrepareError> {
        let times = &settings.timeouts;
        let traffic: [Arc<Traffic>; 2] = Default::default();
        let limits = |first_byte| Timeouts { connect: times.connect, first_byte, stall: times.stall };
        let pools = Pools::default();
        let client = |name: &str, url: &url::Url, options: ClientOptions| {
            let scheme = if url.scheme() == "https" { Scheme::Https } else { Scheme::Http };
            let options = ClientOptions { scheme, reach: Reach::NotLinkLocal, pools: pools.clone(), ..options };
            let client = Client::new(&authority(url), options);
            client.map_err(|source| PrepareError::Client { of: name.to_owned(), source })
        };
        let mut mirrors = Vec::new();
        for mirror in &settings.mirrors {
            let name = mirror.url.origin().ascii_serialization();
            let first_byte = times.first_byte_mirror;
            let options = ClientOptions {
                tls: Tls { skip_verify: mirror.skip_verify, ca_cert_files: mirror.ca_files.clone() },
                // Shorter than the callers' timeout, so that there is time for the registry.
                timeouts: Timeouts { stall: times.stall.min(first_byte), ..limits(first_byte) },
                proxy: Proxy::Direct,
                traffic: traffic[0].clone(),
                ..ClientOptions::default()
            };
            let client = client(&name, &mirror.url, options)?;
            mirrors.push(Link::new(name, client, mirror.trusted, false).into());
        }
        let (mut registries, mut schemes, mut places) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let mut unlisted = None;
        for registry in &settings.registries {
            let name = registry.name.clone();
            let credential = match &registry.lend {
                Some(account) => account.credential().map_err(|source| PrepareError::Password {
                    of: name.clone(),
                    path: account.password_file.clone(),
                    source,
                })?,
                None => Credential::Anonymous,
            };
            let options = ClientOptions {
                tls: Tls { skip_verify: registry.skip_verify, ca_cert_files: registry.ca_files.clone() },
                timeouts: limits(times.first_byte_registry),
                proxy: Proxy::Environment,
                credential,
                traffic: traffic[1].clone(),
                ..ClientOptions::default()
            };
            if name == ANY_REGISTRY {
                unlisted = Some(Unlisted::new(options).map_err(|source| PrepareError::Client { of: name, source })?);
                continue;
            }
            let Some(url) = &registry.url else { continue };
            let link = Link::new(name.clone(), client(&name, url, options)?, true, registry.lend.is_some());
            schemes.insert(name.clone(), if url.scheme() == "https" { "https" } else { "http" });
            let place = url.host_str().map(str::to_owned).zip(url.port_or_known_default());
            places.extend(place.map(|place| (place, name.clone())));
            registries.insert(name, link.into());
        }
        for source in &settings.sources {
            let Ok(url) = source.url() else { continue };
            let options = ClientOptions {
                tls: Tls { skip_verify: source.skip_verify, ca_cert_files: source.ca_files.clone() },
                timeouts: limits(times.first_byte_registry.max(source::FIRST_BYTE)),
                ..ClientOptions::default()
            };
            let name = format!("source {}", source.name);
            let mut link = Link::new(name.clone(), client(&name, &url, options)?, true, false);
            link.received = Some(metrics.fetched.get_or_create(&NameLabel::new(&source.name)).clone());
            // A client with `http_proxy` mostly has `https_proxy` too.
            let place = url.host_str().map(str::to_owned).zip(url.port_or_known_default());
            // A tunnel reaches all of a host.
            if let Some(place) =
                place.filter(|_| url.scheme() == "https" && url.path() == "/" && !settings.proxy.rules.is_empty())
            {
                places.entry(place).or_insert_with(|| Origin::upstream_of(&source.name));
            }
            registries.insert(Origin::upstream_of(&source.name), link.into());
        }
        let mirror_probe = times.first_byte_mirror.min(times.headers / 2);
        let (spools, streams) = (Spools::new(store), Streams::default());
        let whole_blob = settings.timeouts.whole_blob;
        Ok(Self {
            id,
            mirrors,
            registries,
            unlisted,
            schemes,
            scopes: Scopes::new(settings),
            mirror_probe,
            metrics,
            traffic,
            places,
            spools,
            streams,
            whole_blob,
            abandon_after: settings.abandon_after,
        })
    }

    /// Returns the mirrors not known to be unhealthy, in order: all, or only the trusted ones.
    pub(crate) fn mirrors(&self, only_trusted: bool) -> impl Iterator<Item = Upstream> + '_ {
        let counts = move |link: &Link| (link.trusted || !only_trusted) && !link.is_unreachable();
        self.mirrors
            .iter()
            .enumerate()
            .filter(move |(_, link)| counts(link))
            .map(|(number, _)| Upstream::Mirror(number))
    }

    pub(crate) fn has_mirrors(&self) -> bool {
        !self.mirrors.is_empty()
    }

    /// Returns the client of the configured registry that has the host and port of `url` as its name or address.
    pub(crate) fn client_at(&self, url: &url::Url) -> Option<&Http> {
        let (host, port) = (url.host_str()?, url.port_or_known_default()?);
        let names = [authority(url), format!("{host}:{port}")].map(|name| canonical(&name));
        let mut names = names.iter().chain(self.places.get(&(host.to_owned(), port)));
        names.find_map(|name| Some(self.registries.get(name)?.client.http()))
    }

    /// Returns how long the first byte of a whole blob may take.
    pub(crate) fn whole_blob(&self) -> Duration {
        self.whole_blob
    }

    /// Returns the name of `via` for logs.
    pub(crate) fn name<'a>(&'a self, via: Upstream, registry: &'a str) -> &'a str {
        match via {
            Upstream::Mirror(number) => self.mirrors.get(number).map_or("?", |link| &link.name),
            Upstream::Registry => self.registries.get(registry).map_or(registry, |link| &link.name),
        }
    }

    /// Closes the spools and responses that nothing has used for a while; with `now`, all spools that nothing reads.
    pub(crate) fn close_idle(&self, now: bool) {
        self.spools.end_abandoned(self.abandon_after);
        self.spools.close_idle(now);
        self.streams.close_idle();
    }

    /// Lets the running spools of a blob end with their last reader: its callers have left long ago.
    pub(super) fn give_up(&self, blob: &Digest) {
        self.spools.give_up(&blob.to_string());
    }

    /// Describes the recent failures of the configured upstreams.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        self.mirrors.iter().chain(self.registries.values()).filter_map(|link| link.problem())
    }

    /// Updates the request metrics.
    pub(crate) fn report(&self) {
        for (via, traffic) in [Upstream::Mirror(0), Upstream::Registry].into_iter().zip(&self.traffic) {
            let counter = self.metrics.upstream_requests.get_or_create(&label(via));
            counter.inc_by(traffic.requests().saturating_sub(counter.get()));
        }
    }

    /// Sends `call`, follows redirects and returns a successful response. It has only the requested range, even if the
    /// registry sends the whole blob.
    pub(crate) async fn send(&self, via: Upstream, call: &Call<'_>) -> Result<Answer, UpstreamError> {
        let link = &*self.link(via, call.registry)?;
        let blob = call.blob.filter(|_| call.method == Method::GET);
        let part = blob.zip(call.range.clone()).map(|(digest, range)| (format!("{} {digest}", link.name), range));
        if let Some((name, range)) = &part
            && let Some(whole) =
                self.spools.find(name).filter(|whole| whole.is_authorized(call.path, call.authorization))
        {
            return self.part_of(whole, range.clone(), call).await;
        }
        if let Some(part) = part.as_ref().and_then(|(name, range)| self.streams.resume(name, call, range)) {
            return partial(part.size, part.left.clone(), Source::Streamed(part.into()), call);
        }
        let answer = self.open(via, link, call).await.map_err(|error| self.failed(via, link, call.path, error))?;
        let (status, headers) = (answer.status(), answer.headers().clone());
        let mut body = link.client.http().body(answer);
        // A file of a source is admitted by its front end.
        let is_check = call.authorizes && part.is_some() && link.files.get().is_none();
        if is_check && consent::is_whole(status, &headers) && no_blob(&headers).is_none() {
            let consent = consent::Consent::of_whole(call.path, &headers, &mut body).await;
            consent.map_err(|error| self.failed(via, link, call.path, UpstreamError::of(&link.name, error)))?;
        }
        let body = Source::Wire(body);
        let (registry, path) = (call.registry.to_owned(), call.path.to_owned());
        let answer = Answer { status, headers, via, registry, path, body };
        match part {
            Some((name, range)) if answer.ignores_range(&range) => self.spool(&name, range, answer, call).await,
            _ => Ok(answer),
        }
    }

    async fn open(&self, via: Upstream, link: &Link, call: &Call<'_>) -> Result<reqwest::Response, UpstreamError> {
        if let Some(reader) = link.files.get() {
            let read = reader.upgrade().zip(source::file_read(call));
            let (reader, read) = read.ok_or_else(|| link.invalid("is read only in ranges, while the mirror runs"))?;
            return reader.open(read).await;
        }
        let answer = match self.request(via, link, call).await {
            Ok(request) if call.blob.is_some() && call.method == Method::GET => {
                Box::pin(link.client.fetch(&request)).await
            }
            Ok(request) => Box::pin(self.follow(link, &request)).await,
            Err(error) => Err(error),
        };
        answer.map_err(|error| UpstreamError::of(&link.name, error))
    }

    /// Returns the counters of the bytes that come from `link`.
    fn received(&self, via: Upstream, link: &Link) -> Received {
        Received(self.metrics.bytes.get_or_create(&label(via)).clone(), link.received.clone())
    }

    /// Spools a whole blob that was sent instead of `range`.
    async fn spool(
        &self,
        name: &str,
        range: Range<u64>,
        answer: Answer,
        call: &Call<'_>,
    ) -> Result<Answer, UpstreamError> {
        let size = length(&answer.headers);
        let link = &*self.link(answer.via, call.registry)?;
        // A mirror could fill the disk with an endless body.
        if answer.via != Upstream::Registry && (size.is_none() || size != call.size.or(size)) {
            return Err(link.invalid("ignored the range, and stated no size or a wrong one"));
        }
        if answer.via == Upstream::Registry && !call.takes_all && self.spools.find(name).is_none() {
            return Ok(answer);
        }
        let Source::Wire(mut body) = answer.body else { return Ok(answer) };
        let counter = self.received(answer.via, link);
        let (whole, is_new) = match self.spools.begin(name, size, size.or(call.size)) {
            Ok(spool) => spool,
            Err(size) => {
                tracing::debug!(upstream = link.name, path = call.path, size, "range ignored, and no room to spool");
                let part = self.streams.begin(name, call, &range, (body, size), counter);
                return partial(size, part.left.clone(), Source::Streamed(part.into()), call);
            }
        };
        if !is_new
            && let Some(size) = size
            && size != whole.size(call.registry).await?
        {
            return Err(link.invalid("states another size for a blob that it is sending"));
        }
        whole.authorize(call.path, call.authorization);
        if !is_new {
            // This answer only showed that the caller may read it, too.
            drop(body);
            return self.part_of(whole, range, call).await;
        }
        tracing::debug!(upstream = link.name, path = call.path, ?size, "range ignored; spooling the whole blob");
        let kept = whole.clone();
        tokio::spawn(async move {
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
        partial(size, left.clone(), Source::Spooled { whole, left }, call)
    }

    async fn follow(
        &self,
        link: &Link,
        request: &nydus_registry::registry::Call<'_>,
    ) -> Result<reqwest::Response, RegistryError> {
        let answer = link.client.call(request).await?;
        let answer = link.client.follow(request, answer).await?;
        if answer.status().is_success() { Ok(answer) } else { Err(link.client.refusal(&request.method, answer).await) }
    }

    /// Builds the request for `call` to `link`.
    async fn request<'c>(
        &self,
        via: Upstream,
        link: &Link,
        call: &Call<'c>,
    ) -> Result<nydus_registry::registry::Call<'c>, RegistryError> {
        let url = link.client.url(call.path.trim_start_matches('/')).await?;
        let mut request = nydus_registry::registry::Call::new(call.method.clone(), url, call.repo, Access::Pull);
        let mut put = |name: HeaderName, value: String| {
            if let Ok(value) = value.parse() {
                request.headers.insert(name, value);
            }
        };
        put(ACCEPT_ENCODING, "identity".to_owned());
        if let Some(range) = &call.range {
            put(RANGE, format!("bytes={}-{}", range.start, range.end.saturating_sub(1)));
        }
        if let Some(accept) = call.accept {
            request.headers.insert(ACCEPT, accept.clone());
        }
        request.patience = (call.whole && via == Upstream::Registry).then_some(self.whole_blob);
        request.revalidate = call.authorizes;
        request.who = match call.authorization {
            None if link.lends || call.as_mirror => AuthIdentity::Ours,
            theirs => AuthIdentity::Caller(theirs.filter(|_| link.trusted).cloned()),
        };
        if let Upstream::Mirror(_) = via {
            let scheme = self.schemes.get(call.registry).copied().unwrap_or("https");
            let hops: Vec<&str> = call.hops.iter().map(String::as_str).chain([self.id.as_str()]).collect();
            for (name, value) in [(REGISTRY, format!("{scheme}://{}", call.registry)), (HOPS, hops.join(", "))] {
                if let Ok(value) = value.parse() {
                    request.own_headers.insert(name, value);
                }
            }
            if call.confirms {
                request.own_headers.insert(CONFIRM, HeaderValue::from_static("?"));
            }
        }
        Ok(request)
    }

    /// Returns the next bytes of a body, or none at its end.
    pub(crate) async fn next(&self, answer: &mut Answer) -> Result<Option<Bytes>, UpstreamError> {
        let link = &*self.link(answer.via, &answer.registry)?;
        let body = match &mut answer.body {
            Source::Wire(body) => body,
            Source::Spooled { whole, left } => {
                let bytes = whole.next(left.clone(), &answer.registry).await?;
                left.start += bytes.as_ref().map_or(0, |bytes| bytes.len() as u64);
                return Ok(bytes);
            }
            Source::Streamed(part) => return part.next().await.map_err(|reason| link.invalid(&reason)),
        };
        match body.next().await {
            Ok(Some(bytes)) => {
                self.received(answer.via, link).inc_by(bytes.len() as u64);
                Ok(Some(bytes))
            }
            Ok(None) => Ok(None),
            Err(error) => {
                let error = UpstreamError::of(&link.name, error.into());
                link.note(&error, &answer.path);
                Err(error)
            }
        }
    }

    fn failed(&self, via: Upstream, link: &Link, path: &str, error: UpstreamError) -> UpstreamError {
        self.metrics.upstream_errors.get_or_create(&label(via)).inc();
        link.note(&error, path);
        error
    }

    fn link(&self, via: Upstream, registry: &str) -> Result<Arc<Link>, UpstreamError> {
        let link = match via {
            Upstream::Mirror(number) => self.mirrors.get(number),
            Upstream::Registry => self.registries.get(registry),
        };
        match (link, &self.unlisted) {
            (Some(link), _) => Ok(link.clone()),
            (None, Some(unlisted)) if via == Upstream::Registry => unlisted.link(registry),
            (None, _) => Err(UpstreamError::Invalid { by: registry.to_owned(), reason: "is not configured".into() }),
        }
    }
}
