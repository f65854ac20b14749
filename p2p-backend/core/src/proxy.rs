//! Serves registry requests: parses the target and the caller, then dispatches.

mod admission;
pub mod blob;
mod challenged;
pub mod containerd;
pub mod failure;
pub mod hints;
pub mod listener;
pub mod logins;
mod lookahead;
mod manifest;
mod manifest_cache;
pub mod naming;
mod outage;
pub mod own_realm;
pub mod pods;
pub mod prefixed;
mod public;
pub mod pulls;
mod reachability;
mod realms;
mod renewal;
pub mod request;
mod stale;
mod tags;
mod tunnel;

use std::sync::{Arc, Mutex};
use std::time::Instant;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use bytes::Bytes;
use futures::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, LINK, RANGE, WARNING};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version};
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_registry::http::BULK;
use nydus_registry::registry::{CHALLENGER, MARK, pauses};
use nydus_scheduler::port::Upstream;
use nydus_scheduler::{AuthKeys, Object};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::counters::Metrics;
use crate::origin::{Credential, Listener, Origin};
use crate::scope::Scopes;
use crate::serve::conditional::{self, Precondition};
use crate::serve::{count_response, prefetch, range};
use crate::services::Services;
use crate::settings::{Settings, canonical};
use crate::tasks::Tasks;
use crate::transfer::context::FetchContext;
use crate::upstream::{Call, Upstreams};
use admission::{Admission, ContentRequest};
use blob::Blobs;
use challenged::Challenged;
use containerd::Containerd;
use failure::{Failure, Resource};
use hints::Hints;
use lookahead::Announcements;
use manifest::Manifests;
use naming::Naming;
use outage::Outages;
use public::PublicRecords;
use pulls::Pulls;
use reachability::Reachability;
use realms::{Realm, Realms};
use request::{ParsedRequest, RequestParser, Target};
use stale::StaleTags;
use tunnel::Tunnels;

/// Maximum number of concurrent requests.
const MAX_REQUESTS: usize = 1024;
/// Those of pods count apart, so that they take none from the node.
const MAX_POD_REQUESTS: usize = 512;
pub const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
/// Without it a client of the referrers API filters the list again.
const FILTERS_APPLIED: HeaderName = HeaderName::from_static("oci-filters-applied");
const NAMESPACE: HeaderName = HeaderName::from_static("oci-namespace");
/// A registry that finds none of its types in Accept answers 404.
pub static ANY_MANIFEST: HeaderValue = HeaderValue::from_static(
    "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json, */*",
);

/// The registry front end. Other front ends and features use its public parts.
#[derive(Debug)]
pub struct Proxy {
    pub parser: Arc<RequestParser>,
    pub blobs: Arc<Blobs>,
    pub naming: Arc<Naming>,
    pub records: Arc<PublicRecords>,
    pub realms: Realms,
    pub stale: Arc<StaleTags>,
    pub(crate) pulls: Pulls,
    pub announcements: Announcements,
    manifests: Arc<Manifests>,
    outages: Arc<Outages>,
    hints: Arc<Hints>,
    tunnels: Arc<Tunnels>,

    upstreams: Arc<Upstreams>,
    scopes: Arc<Scopes>,
    metrics: Arc<Metrics>,
    tasks: Tasks,
    keys: AuthKeys,
    challenged: Mutex<Challenged>,
    requests: Arc<Semaphore>,
    pod_requests: Arc<Semaphore>,
    prefetch: bool,
}

impl Proxy {
    pub fn new(services: &Services, settings: &Settings, parser: RequestParser) -> Arc<Self> {
        let parser = Arc::new(parser);
        let requests = Arc::new(Semaphore::new(MAX_REQUESTS));
        let records = PublicRecords::new(services, &parser);
        let outages = Outages::new(services, &records);
        let reachability = Reachability::new(services);
        let admission = Admission::new(services, settings, &outages, &records, &reachability);
        let stale = StaleTags::new(services, settings);
        let manifests = Manifests::new(
            services,
            settings,
            &admission,
            &outages,
            &records,
            &reachability,
            &stale,
        );
        Arc::new(Self {
            blobs: Blobs::new(services, settings, &admission, &requests),
            naming: Naming::new(services, &parser, &manifests),
            hints: Hints::new(services, settings, &admission),
            realms: Realms::new(services, &parser),
            tunnels: Tunnels::new(services, &parser),
            parser,
            records,
            manifests,
            outages,
            stale,
            pulls: Pulls::new(),
            announcements: Announcements::new(),
            upstreams: services.upstreams.clone(),
            scopes: services.scopes.clone(),
            metrics: services.metrics.clone(),
            tasks: services.tasks.clone(),
            keys: services.keys,
            challenged: Mutex::default(),
            requests,
            pod_requests: Arc::new(Semaphore::new(MAX_POD_REQUESTS)),
            prefetch: settings.prefetch,
        })
    }

    /// Answers a registry request or a CONNECT, turns a failure into a response, and counts the status.
    pub async fn answer(self: Arc<Self>, request: Request) -> Response {
        let head = request.method() == Method::HEAD;
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let namespace = containerd::namespace(request.uri()).and_then(|name| HeaderValue::try_from(name).ok());
        let resumes = renewal::resumes_with_token(request.headers());

        let mark = request.headers().get(MARK).cloned();

        let mut failed = None;
        let (kind, outcome, challenger) = if request.method() == Method::CONNECT {
            ("other", self.tunnels.tunnel(request).await, None)
        } else {
            let (request, body) = request.into_parts();
            let (kind, outcome, challenger) = self.respond(&request, body).await;
            failed = outcome.as_ref().err().map(Failure::status);
            (kind, self.adapt_to_containerd(&request, outcome).await, challenger)
        };
        let mut answer = outcome.unwrap_or_else(|failure| {
            tracing::debug!(%method, path, status = %failure.status(), %failure, "refused");
            failure.answer(head, resource(&path))
        });

        // containerd renews a token that has expired during a download only if the challenge names an error.
        if resumes {
            renewal::blame_token(answer.headers_mut());
        }

        // The caller repeats this host with its token, so that the token goes to no other host of the registry.
        answer.headers_mut().extend(challenger.map(|name| (CHALLENGER, name)));
        // The caller asks the registry next, and must not repeat a login that was refused here.
        if let Some(report) = mark.filter(|_| failed.is_some()).as_ref().and_then(pauses::report) {
            answer.headers_mut().insert(pauses::REFUSED, report);
        }
        if let Some(namespace) = namespace {
            answer.headers_mut().insert(NAMESPACE, namespace);
        }

        // Alerts count failures, whatever containerd is told instead.
        count_response(&self.metrics, kind, failed.unwrap_or(answer.status()));
        answer
    }

    /// Answers the requests of containerd that are for its next host. Those of the second entry are, unless the mirror
    /// has failed too.
    pub fn turn_away(&self, request: &mut Request) -> Option<Response> {
        if containerd::resolves_at_blobs(request) {
            return Some(containerd::pass(request));
        }
        if !containerd::take_outage_route(request) {
            return None;
        }
        let has_failed = self.has_tag_failed(request.method(), request.uri(), request.headers());
        (!has_failed).then(|| containerd::pass(request))
    }

    /// Whether containerd asks for a tag that may be answered with its last known digest.
    fn has_tag_failed(&self, method: &Method, uri: &Uri, headers: &HeaderMap) -> bool {
        let parsed = self.parser.read(method, uri, headers);
        parsed.is_ok_and(|parsed| match (&parsed.containerd, &parsed.registry, &parsed.target) {
            (Some(_), Some(registry), Target::Tag { repo, tag }) => {
                self.stale.failure(&manifest::tag_key(registry, repo, tag)).is_some()
            }
            _ => false,
        })
    }

    /// Whether containerd's configuration has an account for a registry that the mirror is not given.
    pub(crate) fn lacks_account(&self, registry: &str) -> bool {
        self.upstreams.links().containerd_route(registry).has_unlent_account
    }

    /// Makes containerd's pull end as it would without the mirror. The outcome for other callers stays as it is.
    async fn adapt_to_containerd(
        &self,
        request: &Parts,
        outcome: Result<Response, Failure>,
    ) -> Result<Response, Failure> {
        let caller = Containerd::of(&request.uri, &request.headers);
        let Some((caller, registry)) = caller.zip(containerd::namespace(&request.uri)) else {
            return outcome;
        };
        match outcome {
            Ok(mut answer) => {
                // containerd can resume one request at its next host, but not the parts of a parallel download.
                containerd::keep_on_one_request(&request.headers, &mut answer);
                Ok(answer)
            }
            Err(failure) => {
                let registry = canonical(&registry);
                let links = self.upstreams.links();
                let has_policy = caller.has_policy(links);
                // A refusal is never redirected, and must not wait for a name lookup.
                let refusal = failure.upstream_error().filter(|error| error.is_refusal());
                let route = links.route_of(&registry, has_policy && refusal.is_none()).await;
                let has_tag_failed = self.has_tag_failed(&request.method, &request.uri, &request.headers);
                tracing::debug!(path = request.uri.path(), %failure, "containerd is left to its next host");
                let Some(answer) = caller.step_aside(request, &failure, &route, has_tag_failed) else {
                    return Err(failure);
                };
                Ok(match refusal.filter(|_| has_policy) {
                    Some(refusal) => Box::pin(self.realms.adapt_challenge(request, refusal, answer)).await,
                    None => answer,
                })
            }
        }
    }

    /// Answers a request for a token with what the registry says.
    pub async fn relay_token(&self, realm: Realm, request: Request) -> Response {
        let registry = realm.containerds_registry().map(str::to_owned);
        let outcome = match self.requests.try_acquire() {
            Ok(_permit) => self.realms.relay(realm, request).await,
            Err(_) => Err(Failure::Overloaded),
        };
        let answer = outcome.unwrap_or_else(|failure| match registry {
            // Of a status, containerd would report only the number.
            Some(registry) => {
                self.pulls.note_failed_login(registry, &failure);
                containerd::failed_request(
                    &failure
                        .upstream_error()
                        .map_or(failure.to_string(), containerd::describe),
                )
            }
            None => failure.answer(false, Resource::Repository),
        });
        count_response(&self.metrics, "other", answer.status());
        answer
    }

    /// Parses and serves a request. Returns its kind for the metrics, its outcome, and for a 401 the host that sent it.
    async fn respond(
        self: &Arc<Self>,
        request: &Parts,
        body: Body,
    ) -> (&'static str, Result<Response, Failure>, Option<HeaderValue>) {
        // In HTTP/2 every request has an authority, and it names this mirror.
        let path = request
            .uri
            .path_and_query()
            .cloned()
            .filter(|_| request.version >= Version::HTTP_2);
        let uri = path.map_or_else(|| request.uri.clone(), Uri::from);
        let mut parsed = match self.parser.read(&request.method, &uri, &request.headers) {
            Ok(parsed) => parsed,
            Err(refused) => return ("refused", Err(refused.into()), None),
        };
        self.drop_foreign_token(request, &mut parsed);

        let kind = match parsed.target {
            Target::Ping => "ping",
            Target::Blob { .. } => "blob",
            Target::Manifest { .. } | Target::Tag { .. } => "manifest",
            Target::Other { .. } | Target::Hint { .. } => "other",
        };
        let requests = match request.extensions.get() {
            Some(Listener::Pods) => &self.pod_requests,
            Some(Listener::Node) | None => &self.requests,
        };
        let outcome = match requests.clone().try_acquire_owned() {
            Ok(permit) => {
                let body = (request.method == Method::PUT).then_some(body);
                let answer = self.execute(&parsed, &request.headers, body, permit).await;
                let answer = match answer {
                    Ok(answer) => Ok(answer),
                    // During an outage, what the mirror has learned earlier may still answer the request.
                    Err(failure) => self.answer_in_outage(&parsed, failure).await,
                };
                answer.and_then(|answer| apply_preconditions(&request.headers, answer))
            }
            Err(_) => Err(Failure::Overloaded),
        };

        // The operator's status shows which pulls go past the mirror, and which images the blobs belong to.
        self.watch_for_tokens(&parsed, outcome.as_ref().err());
        self.note_pull(&parsed, &outcome);
        if let Ok(answer) = &outcome {
            self.naming.note_names(&parsed, answer.headers());
            self.look_ahead(&parsed, answer.headers());
        }
        let is_challenge = outcome
            .as_ref()
            .is_err_and(|failure| failure.status() == StatusCode::UNAUTHORIZED);
        let challenger = if is_challenge { self.challenger(&parsed) } else { None };
        (kind, outcome, challenger)
    }

    /// Removes an authorization that is meant for another host.
    fn drop_foreign_token(&self, request: &Parts, parsed: &mut ParsedRequest) {
        // Without its token, the caller is challenged anew.
        if request
            .headers
            .get(CHALLENGER)
            .is_some_and(|named| Some(named) != self.challenger(parsed).as_ref())
        {
            parsed.authorization = None;
        }
        let registry = parsed.registry.as_deref().unwrap_or_default();
        parsed.authorization = self
            .upstreams
            .meant_for(registry, parsed.authorization.as_ref())
            .cloned();
    }

    /// Turns an outage into what the mirror has learned before it, where that helps the caller.
    async fn answer_in_outage(&self, parsed: &ParsedRequest, failure: Failure) -> Result<Response, Failure> {
        if !failure.is_outage() {
            self.outages.note_failure(parsed, &failure).await;
        } else if let Target::Manifest { .. } = parsed.target
            && let Some(answer) = self.manifests.recorded_manifest(parsed, &failure).await
        {
            return Ok(answer);
        } else if matches!(parsed.target, Target::Tag { .. }) && parsed.containerd.is_some_and(|it| !it.came_back) {
            // A login could only open the tag's record, and containerd has to try the registry before that.
            return Err(failure);
        }
        Err(self.outages.challenge_in_outage(parsed, failure))
    }

    fn note_pull(&self, parsed: &ParsedRequest, outcome: &Result<Response, Failure>) {
        let Some((registry, repo)) = parsed.registry.as_deref().zip(parsed.target.repo()) else {
            return;
        };
        let is_blob = matches!(parsed.target, Target::Blob { .. });
        // containerd also asks for referrers, which many registries lack.
        if parsed.containerd.is_none() || matches!(parsed.target, Target::Other { .. }) {
            return;
        }
        let place = format!("{registry}/{repo}");
        match outcome {
            Ok(answer) => self
                .pulls
                .note_served(&place, manifest::digest_of(answer.headers()).filter(|_| !is_blob)),
            Err(failure) => self.pulls.note_failed(place, failure, is_blob),
        }
    }

    fn challenger(&self, parsed: &ParsedRequest) -> Option<HeaderValue> {
        self.upstreams
            .challenger_name(parsed.registry.as_deref()?, parsed.target.repo().unwrap_or_default())
    }

    /// Tracks authentication challenges and the requests that return with a token.
    fn watch_for_tokens(&self, parsed: &ParsedRequest, failure: Option<&Failure>) {
        if let (Some(registry), Some(Failure::Upstream(error))) = (&parsed.registry, failure) {
            self.realms.note(registry, error);
        }
        let (Some(registry), Some(repo)) = (&parsed.registry, parsed.target.repo()) else {
            return;
        };
        let place = format!("{registry}/{repo}");
        let mut challenged = lock(&self.challenged);
        match failure {
            _ if parsed.authorization.is_some() => challenged.record_token(&place),
            Some(failure) if failure.status() == StatusCode::UNAUTHORIZED => {
                challenged.record_challenge(place, Instant::now());
            }
            _ => {}
        }
    }

    /// Updates the gauge of unanswered challenges.
    pub fn count_bypasses(&self) {
        self.metrics
            .bypasses
            .inc_by(lock(&self.challenged).expire(Instant::now()));
    }

    /// Hands a parsed request to the component that serves its target.
    async fn execute(
        self: &Arc<Self>,
        parsed: &ParsedRequest,
        headers: &HeaderMap,
        body: Option<Body>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        // Grants are kept under hashes of the token, and of the mark, which identifies a credential across its tokens.
        let caller = parsed
            .authorization
            .as_ref()
            .map(|value| self.keys.caller(value.as_bytes()));
        let mark = parsed.mark().map(|mark| self.keys.mark(mark.as_bytes()));

        // Only `/v2/` can come without a registry.
        let Some(registry) = parsed.registry.as_deref() else {
            return Ok(ping());
        };

        let content = |repo, digest: &Digest, kind| {
            let origin = Origin::Registry { registry, repo }.to_string();
            let access = self.scopes.access(&origin, Object(*digest)).by(caller);
            let context = FetchContext {
                key: self.keys.key(&access),
                access,
                path: format!("/v2/{repo}/{kind}/sha256:{digest}"),
                manifest_types: (kind == "manifests").then(|| ANY_MANIFEST.clone()),
                credential: Credential {
                    authorization: parsed.authorization.clone(),
                    ..Credential::default()
                },
                hops: parsed.hops.clone(),
                no_peer: parsed.no_peer,
                verifies: parsed.verifies,
                whole: matches!(parsed.target, Target::Blob { .. })
                    && !parsed.head
                    && range::is_all(headers.get(RANGE).and_then(|range| range.to_str().ok())),
                revalidates: match parsed.target {
                    Target::Blob { .. } => conditional::revalidates(parsed.head, headers),
                    Target::Manifest { .. } => true,
                    _ => false,
                },
                is_containerd: parsed.containerd.is_some(),
                is_for_peers: false,
                is_bulk: headers.contains_key(BULK),
                urgency: parsed.urgency,
            };
            ContentRequest {
                context: Arc::new(context),
                head: parsed.head,
                mark,
                daemon: parsed.daemon,
                is_snapshotter: request::is_snapshotter(headers),
                admitted: None,
                prefetches: prefetch::is_wanted(headers, self.prefetch),
                can_bypass_mirror: parsed.can_bypass_mirror(),
            }
        };

        match &parsed.target {
            Target::Ping => self.forward(parsed, registry, "", "/v2/", headers, permit).await,
            Target::Other { repo, path } => self.forward(parsed, registry, repo, path, headers, permit).await,
            Target::Blob { repo, digest } => self.blobs.blob(&content(repo, digest, "blobs"), headers, permit).await,
            Target::Manifest { repo, digest } => {
                self.manifests
                    .manifest(&content(repo, digest, "manifests"), headers)
                    .await
            }
            Target::Hint { repo, digest, hint } => match body {
                Some(body) => self.hints.put(*hint, &content(repo, digest, "blobs"), body).await,
                None => self.hints.get(*hint, &content(repo, digest, "blobs")).await,
            },
            Target::Tag { repo, tag } => {
                self.manifests
                    .tag(parsed, registry, repo, tag, [caller, mark], headers)
                    .await
            }
        }
    }

    /// Forwards a request to the registry without caching.
    async fn forward(
        self: &Arc<Self>,
        parsed: &ParsedRequest,
        registry: &str,
        repo: &str,
        path: &str,
        headers: &HeaderMap,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        let accept = manifest::accepted(headers);
        let method = if parsed.head { Method::HEAD } else { Method::GET };
        let call = Call {
            method,
            registry,
            repo,
            path,
            accept: accept.as_ref(),
            ..relayed(parsed)
        };
        let upstream = self.upstreams.send(Upstream::Registry, &call).await?;

        let mut answer = Response::new(Body::empty());
        *answer.status_mut() = upstream.status;
        let version = HeaderName::from_static("docker-distribution-api-version");
        let names = [
            CONTENT_TYPE,
            CONTENT_LENGTH,
            CONTENT_DIGEST,
            ETAG,
            LINK,
            WARNING,
            FILTERS_APPLIED,
            version,
        ];
        copy_headers(&upstream.headers, names, &mut answer);

        if !parsed.head {
            // The stream owns the permit, so that the request counts as open until its body ends.
            let rest = stream::try_unfold((self.clone(), upstream, permit), async |mut state| {
                let next = state.0.upstreams.next(&mut state.1).await;
                let next: Option<Bytes> = next.map_err(|error| std::io::Error::other(error.to_string()))?;
                Ok::<_, std::io::Error>(next.map(|bytes| {
                    state.0.metrics.served.inc_by(bytes.len() as u64);
                    (bytes, state)
                }))
            });
            *answer.body_mut() = Body::from_stream(rest);
        }
        Ok(answer)
    }
}

/// Replaces a successful response if a precondition fails. Without an `ETag`, its digest is used.
fn apply_preconditions(request: &HeaderMap, answer: Response) -> Result<Response, Failure> {
    let headers = answer.headers();
    match Precondition::of(request, headers.get(ETAG).or(headers.get(CONTENT_DIGEST))) {
        Precondition::Holds => Ok(answer),
        Precondition::Failed => Err(Failure::Precondition),
        Precondition::NotModified => {
            let mut unmodified = Response::new(Body::empty());
            *unmodified.status_mut() = StatusCode::NOT_MODIFIED;
            copy_headers(headers, [ETAG, CONTENT_DIGEST, WARNING], &mut unmodified);
            Ok(unmodified)
        }
    }
}

fn resource(path: &str) -> Resource {
    match path {
        path if path.contains("/blobs/") => Resource::Blob,
        path if path.contains("/manifests/") => Resource::Manifest,
        _ => Resource::Repository,
    }
}

/// Returns a GET on behalf of a caller, still without its target.
fn relayed(parsed: &ParsedRequest) -> Call<'_> {
    Call {
        authorization: parsed.authorization.as_ref(),
        hops: &parsed.hops,
        ..Call::default()
    }
}

fn copy_headers(upstream: &HeaderMap, names: impl IntoIterator<Item = HeaderName>, answer: &mut Response) {
    for name in names {
        for value in upstream.get_all(&name) {
            answer.headers_mut().append(&name, value.clone());
        }
    }
}

fn etag(digest: &Digest) -> HeaderValue {
    text(&format!("\"sha256:{digest}\""))
}

fn text(text: &str) -> HeaderValue {
    HeaderValue::try_from(text).expect("digests and numbers are visible ASCII")
}

pub fn ping() -> Response {
    let mut answer = Response::new(Body::from("{}"));
    answer
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}
