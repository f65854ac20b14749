//! Serves registry requests: parses the target and the caller, then dispatches.

mod admission;
pub(crate) mod blob;
mod challenged;
pub(crate) mod failure;
pub(crate) mod listener;
pub(crate) mod logins;
mod manifest;
mod manifest_cache;
pub(crate) mod naming;
mod outage;
pub(crate) mod own_realm;
pub(crate) mod prefixed;
mod profile;
mod public;
mod realms;
mod renewal;
pub(crate) mod request;
mod tags;
mod tunnel;
mod unread;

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
use nydus_registry::registry::CHALLENGER;
use nydus_scheduler::port::Upstream;
use nydus_scheduler::{AuthKeys, Object};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::counters::{Metrics, ResponseLabels};
use crate::origin::{Credential, Origin};
use crate::scope::Scopes;
use crate::serve::conditional::Precondition;
use crate::serve::{prefetch, range};
use crate::services::Services;
use crate::settings::Settings;
use crate::transfer::context::FetchContext;
use crate::upstream::{Call, Upstreams};
use admission::{Admission, ContentRequest};
use blob::Blobs;
use challenged::Challenged;
use failure::{Failure, Resource};
use manifest::Manifests;
use naming::Naming;
use outage::Outages;
use profile::Profiles;
use public::PublicRecords;
use realms::{Realm, Realms};
use request::{ParsedRequest, RequestParser, Target};
use tunnel::Tunnels;

/// Maximum number of concurrent requests.
const MAX_REQUESTS: usize = 1024;
pub(crate) const CONTENT_DIGEST: HeaderName = HeaderName::from_static("docker-content-digest");
/// Without it a client of the referrers API filters the list again.
const FILTERS_APPLIED: HeaderName = HeaderName::from_static("oci-filters-applied");
const NAMESPACE: HeaderName = HeaderName::from_static("oci-namespace");
/// A registry that finds none of its types in Accept answers 404.
pub(crate) static ANY_MANIFEST: HeaderValue = HeaderValue::from_static(
    "application/vnd.oci.image.index.v1+json, application/vnd.docker.distribution.manifest.list.v2+json, \
     application/vnd.oci.image.manifest.v1+json, application/vnd.docker.distribution.manifest.v2+json, */*",
);

/// The registry front end. Other front ends and features use its public parts.
#[derive(Debug)]
pub(crate) struct Proxy {
    pub(crate) parser: Arc<RequestParser>,
    pub(crate) blobs: Arc<Blobs>,
    pub(crate) naming: Arc<Naming>,
    pub(crate) records: Arc<PublicRecords>,
    pub(crate) realms: Realms,
    manifests: Arc<Manifests>,
    outages: Arc<Outages>,
    profiles: Arc<Profiles>,
    tunnels: Arc<Tunnels>,

    upstreams: Arc<Upstreams>,
    scopes: Arc<Scopes>,
    metrics: Arc<Metrics>,
    keys: AuthKeys,
    challenged: Mutex<Challenged>,
    requests: Arc<Semaphore>,
    prefetch: bool,
}

impl Proxy {
    pub(crate) fn new(services: &Services, settings: &Settings, parser: RequestParser) -> Arc<Self> {
        let parser = Arc::new(parser);
        let requests = Arc::new(Semaphore::new(MAX_REQUESTS));
        let records = PublicRecords::new(services, &parser);
        let outages = Outages::new(services, &records);
        let admission = Admission::new(services, settings, &outages, &records);
        let manifests = Manifests::new(services, &admission, &outages, &records);
        Arc::new(Self {
            blobs: Blobs::new(services, settings, &admission, &requests),
            naming: Naming::new(services, &parser, &manifests),
            profiles: Profiles::new(services, settings, &admission),
            realms: Realms::new(services, &parser),
            tunnels: Tunnels::new(services, &parser),
            parser,
            records,
            manifests,
            outages,
            upstreams: services.upstreams.clone(),
            scopes: services.scopes.clone(),
            metrics: services.metrics.clone(),
            keys: services.keys,
            challenged: Mutex::default(),
            requests,
            prefetch: settings.prefetch,
        })
    }

    pub(crate) async fn answer(self: Arc<Self>, request: Request) -> Response {
        let head = request.method() == Method::HEAD;
        let method = request.method().clone();
        let path = request.uri().path().to_owned();
        let namespace = namespace(request.uri());
        let resumes = renewal::resumes_with_token(request.headers());
        let about = match &path {
            path if path.contains("/blobs/") => Resource::Blob,
            path if path.contains("/manifests/") => Resource::Manifest,
            _ => Resource::Repository,
        };
        let (kind, outcome, challenger) = if request.method() == Method::CONNECT {
            ("other", self.tunnels.tunnel(request).await, None)
        } else {
            let (request, body) = request.into_parts();
            self.respond(&request, body).await
        };
        let mut answer = outcome.unwrap_or_else(|failure| {
            tracing::debug!(%method, path, status = %failure.status(), %failure, "refused");
            failure.answer(head, about)
        });
        if resumes {
            renewal::blame_token(answer.headers_mut());
        }
        answer.headers_mut().extend(challenger.map(|name| (CHALLENGER, name)));
        if let Some(namespace) = namespace {
            answer.headers_mut().insert(NAMESPACE, namespace);
        }
        self.metrics.requests.get_or_create(&ResponseLabels { kind, code: answer.status().as_u16() }).inc();
        answer
    }

    /// Answers a request for a token with what the registry says.
    pub(crate) async fn relay_token(&self, realm: Realm, request: Request) -> Response {
        let outcome = match self.requests.try_acquire() {
            Ok(_permit) => self.realms.relay(realm, request).await,
            Err(_) => Err(Failure::Overloaded),
        };
        let answer = outcome.unwrap_or_else(|failure| failure.answer(false, Resource::Repository));
        self.metrics.requests.get_or_create(&ResponseLabels { kind: "other", code: answer.status().as_u16() }).inc();
        answer
    }

    /// Returns the kind of request, its outcome, and the host whose challenge that is.
    async fn respond(
        self: &Arc<Self>,
        request: &Parts,
        body: Body,
    ) -> (&'static str, Result<Response, Failure>, Option<HeaderValue>) {
        // In HTTP/2 every request has an authority, and it names this mirror.
        let path = request.uri.path_and_query().cloned().filter(|_| request.version >= Version::HTTP_2);
        let uri = path.map_or_else(|| request.uri.clone(), Uri::from);
        match self.parser.read(&request.method, &uri, &request.headers) {
            Err(refused) => ("refused", Err(refused.into()), None),
            Ok(mut parsed) => {
                // Without its token, the caller is challenged anew.
                if request.headers.get(CHALLENGER).is_some_and(|named| Some(named) != self.challenger(&parsed).as_ref())
                {
                    parsed.authorization = None;
                }
                let registry = parsed.registry.as_deref().unwrap_or_default();
                parsed.authorization = self.upstreams.meant_for(registry, parsed.authorization.as_ref()).cloned();
                let kind = match parsed.target {
                    Target::Ping => "ping",
                    Target::Blob { .. } => "blob",
                    Target::Manifest { .. } | Target::Tag { .. } => "manifest",
                    Target::Other { .. } | Target::Profile { .. } => "other",
                };
                let outcome = match self.requests.clone().try_acquire_owned() {
                    Ok(permit) => {
                        let body = (request.method == Method::PUT).then_some(body);
                        let answer = self.execute(&parsed, &request.headers, body, permit).await;
                        let answer = match answer {
                            Err(failure) if failure.is_outage() => {
                                self.manifests.recorded_manifest(&parsed, &failure).await.ok_or(failure)
                            }
                            Err(failure) => {
                                self.outages.note_failure(&parsed, &failure).await;
                                Err(failure)
                            }
                            answer => answer,
                        };
                        let answer = answer.map_err(|failure| self.outages.challenge_in_outage(&parsed, failure));
                        answer.and_then(|answer| apply_preconditions(&request.headers, answer))
                    }
                    Err(_) => Err(Failure::Overloaded),
                };
                self.watch_for_tokens(&parsed, outcome.as_ref().err());
                outcome.iter().for_each(|answer| self.naming.note_names(&parsed, answer.headers()));
                let is_challenge = outcome.as_ref().is_err_and(|failure| failure.status() == StatusCode::UNAUTHORIZED);
                (kind, outcome, if is_challenge { self.challenger(&parsed) } else { None })
            }
        }
    }

    fn challenger(&self, parsed: &ParsedRequest) -> Option<HeaderValue> {
        self.upstreams.challenger_name(parsed.registry.as_deref()?, parsed.target.repo().unwrap_or_default())
    }

    /// Tracks authentication challenges and the requests that return with a token.
    fn watch_for_tokens(&self, parsed: &ParsedRequest, failure: Option<&Failure>) {
        if let (Some(registry), Some(Failure::Upstream(error))) = (&parsed.registry, failure) {
            self.realms.note(registry, error);
        }
        let (Some(registry), Some(repo)) = (&parsed.registry, parsed.target.repo()) else { return };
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
    pub(crate) fn count_bypasses(&self) {
        self.metrics.bypasses.inc_by(lock(&self.challenged).expire(Instant::now()));
    }

    async fn execute(
        self: &Arc<Self>,
        parsed: &ParsedRequest,
        headers: &HeaderMap,
        body: Option<Body>,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        let caller = parsed.authorization.as_ref().map(|value| self.keys.caller(value.as_bytes()));
        let mark = parsed.mark.as_ref().map(|mark| self.keys.mark(mark.as_bytes()));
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
                credential: Credential { authorization: parsed.authorization.clone(), ..Credential::default() },
                hops: parsed.hops.clone(),
                no_peer: parsed.no_peer,
                verifies: parsed.verifies,
                whole: matches!(parsed.target, Target::Blob { .. })
                    && !parsed.head
                    && range::is_all(headers.get(RANGE).and_then(|range| range.to_str().ok())),
                is_bulk: headers.contains_key(BULK),
                urgency: parsed.urgency,
            };
            ContentRequest {
                context: Arc::new(context),
                head: parsed.head,
                mark,
                daemon: parsed.daemon,
                admitted: None,
                prefetches: prefetch::is_wanted(headers, self.prefetch),
            }
        };
        match &parsed.target {
            Target::Ping => self.forward(parsed, registry, "", "/v2/", headers, permit).await,
            Target::Other { repo, path } => self.forward(parsed, registry, repo, path, headers, permit).await,
            Target::Blob { repo, digest } => self.blobs.blob(&content(repo, digest, "blobs"), headers, permit).await,
            Target::Manifest { repo, digest } => {
                self.manifests.manifest(&content(repo, digest, "manifests"), headers).await
            }
            Target::Profile { repo, digest } => match body {
                Some(body) => self.profiles.put_profile(&content(repo, digest, "blobs"), body).await,
                None => self.profiles.profile(&content(repo, digest, "blobs")).await,
            },
            Target::Tag { repo, tag } => self.manifests.tag(parsed, registry, repo, tag, [caller, mark], headers).await,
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
        let call = Call { method, registry, repo, path, accept: accept.as_ref(), ..relayed(parsed) };
        let upstream = self.upstreams.send(Upstream::Registry, &call).await?;
        let mut answer = Response::new(Body::empty());
        *answer.status_mut() = upstream.status;
        let version = HeaderName::from_static("docker-distribution-api-version");
        let names = [CONTENT_TYPE, CONTENT_LENGTH, CONTENT_DIGEST, ETAG, LINK, WARNING, FILTERS_APPLIED, version];
        copy_headers(&upstream.headers, names, &mut answer);
        if !parsed.head {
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

/// Returns the registry named in containerd's `?ns=`, which the response acknowledges.
fn namespace(uri: &Uri) -> Option<HeaderValue> {
    let (_, namespace) = url::form_urlencoded::parse(uri.query()?.as_bytes()).find(|(key, _)| key == "ns")?;
    HeaderValue::from_str(&namespace).ok()
}

/// Returns a GET on behalf of a caller, still without its target.
fn relayed(parsed: &ParsedRequest) -> Call<'_> {
    Call { authorization: parsed.authorization.as_ref(), hops: &parsed.hops, ..Call::default() }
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

pub(crate) fn ping() -> Response {
    let mut answer = Response::new(Body::from("{}"));
    answer.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    answer
}
