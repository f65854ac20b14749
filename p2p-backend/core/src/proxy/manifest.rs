//! Serves manifests: by digest from memory once the registry has accepted the caller again, and by tag as the registry
//! currently resolves it.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use axum::body::Body;
use axum::response::Response;
use bytes::BytesMut;
use futures::FutureExt as _;
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, ETAG, USER_AGENT, WARNING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use nydus_control::socket::tag_check::Question;
use nydus_host::sync::lock;
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::http::PATIENCE;
use nydus_registry::registry::head::{is_page, length};
use nydus_scheduler::port::{Caller, Upstream};
use nydus_scheduler::{Access, Authorization, Object};
use serde::de::IgnoredAny;

use super::admission::{Admission, ContentRequest};
use super::containerd::is_status;
use super::failure::Failure;
use super::manifest_cache::{MAX_MANIFEST, Manifest, ManifestCache};
use super::outage::{ANONYMOUS_TOKEN, Outages, is_bearer};
use super::public::{PublicRecords, manifest_in};
use super::reachability::Reachability;
use super::request::{ParsedRequest, Target};
use super::stale::{self, StaleTags, Verdict};
use super::tags::{Descriptor, Resolution, TagKey, Tags, accepts};
use super::{CONTENT_DIGEST, copy_headers, etag, relayed, text};
use crate::cache::accounting::alias_key;
use crate::cache::store::Store;
use crate::counters::Metrics;
use crate::origin::error::UpstreamError;
use crate::origin::{header_text, parse_digest};
use crate::scope::Scopes;
use crate::services::Services;
use crate::settings::Settings;
use crate::transfer::Driver;
use crate::upstream::consent::may_be_message;
use crate::upstream::refusal::Revocation;
use crate::upstream::{Anonymous, Call, Upstreams};

/// Marks a tag response that is served during an outage, with its age in milliseconds: a downstream mirror may have a
/// newer one.
const STALE: HeaderName = HeaderName::from_static("x-shoal-stale");
/// For a newer record of a tag than this node's own answer: as long as a peer has to answer. After it the caller gets
/// the older image.
const RECORD_TIMEOUT: Duration = Duration::from_secs(3);

/// A caller's request for a tag.
struct TagRequest<'r> {
    call: Call<'r>,
    head: bool,
    key: TagKey,
    /// The hash of its `Accept`.
    accept: [u8; 32],
    /// Granted when the caller has resolved the tag. Its object is a hash that includes the caller, so that no public
    /// grant applies.
    access: Access,
}

impl<'r> TagRequest<'r> {
    fn new(call: Call<'r>, head: bool, caller: Caller) -> Self {
        let key = hash(&[call.registry.as_bytes(), call.path.as_bytes()]);
        let accept = hash(&[call.accept.map_or(&[], HeaderValue::as_bytes)]);
        let object = Object(Digest(hash(&[&key, &caller.unwrap_or_default()])));
        let access = Access {
            caller,
            object,
            origin: format!("{}/{}", call.registry, call.repo).into(),
        };
        Self {
            call,
            head,
            key,
            accept,
            access,
        }
    }

    /// Returns the same request by an anonymous token.
    fn anonymous(&self) -> Self {
        Self::new(self.call.clone(), self.head, ANONYMOUS_TOKEN)
    }
}

/// Answers requests for manifests and tags.
#[derive(Debug)]
pub(crate) struct Manifests {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    scopes: Arc<Scopes>,
    admission: Arc<Admission>,
    outages: Arc<Outages>,
    records: Arc<PublicRecords>,
    reachability: Arc<Reachability>,
    stale: Arc<StaleTags>,
    metrics: Arc<Metrics>,
    serves_stale_tags: bool,
    /// The usual timeout for a registry's answer.
    first_byte: Duration,
    cache: Mutex<ManifestCache>,
    tags: Mutex<Tags>,
}

impl Manifests {
    pub(crate) fn new(
        services: &Services,
        settings: &Settings,
        admission: &Arc<Admission>,
        outages: &Arc<Outages>,
        records: &Arc<PublicRecords>,
        reachability: &Arc<Reachability>,
        stale: &Arc<StaleTags>,
    ) -> Arc<Self> {
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            scopes: services.scopes.clone(),
            admission: admission.clone(),
            outages: outages.clone(),
            records: records.clone(),
            reachability: reachability.clone(),
            stale: stale.clone(),
            metrics: services.metrics.clone(),
            serves_stale_tags: settings.stale_tags,
            first_byte: settings.timeouts.first_byte_registry,
            cache: Mutex::default(),
            tags: Mutex::default(),
        })
    }

    fn access_to(&self, request: &TagRequest<'_>, digest: Digest) -> Access {
        self.scopes
            .access(&request.access.origin, Object(digest))
            .by(request.access.caller)
    }

    /// Returns the cached manifest that `origin` may open by stating its digest.
    pub(super) fn kept_manifest(&self, origin: &str, digest: Digest) -> Option<Manifest> {
        lock(&self.cache).get(&self.scopes.object(origin, Object(digest)).0)
    }

    /// Returns the cached manifest that the headers of a tag describe.
    fn described_manifest(&self, request: &TagRequest<'_>, headers: &HeaderMap) -> Option<Manifest> {
        let kept = self.kept_manifest(&request.access.origin, digest_of(headers)?)?;
        length(headers)
            .is_none_or(|size| size == 0 || size == kept.body.len() as u64)
            .then_some(kept)
    }

    /// Serves a manifest by its digest: from memory if the caller is authorized, and else from the upstreams.
    pub(crate) async fn manifest(
        self: &Arc<Self>,
        content: &ContentRequest,
        headers: &HeaderMap,
    ) -> Result<Response, Failure> {
        let accept = accepted(headers);
        let call = Call {
            accept: accept.as_ref(),
            has_own_login: content.can_bypass_mirror,
            ..content.context.call()
        };
        let note = |error: &UpstreamError| {
            self.reachability.note(call.registry, Some(error));
            self.admission.note_refusal(&content.context, content.mark, error);
        };

        // A caller that can ask the registry itself does not wait for one whose last connection has timed out.
        let reachable = if content.can_bypass_mirror {
            self.reachability.check(call.registry)
        } else {
            Ok(())
        };

        if lock(&self.cache).get(&content.context.digest()).is_none() {
            let reference = format!("sha256:{}", content.context.stated_digest());
            self.recall_pinned(content.context.origin(), &reference).await;
        }

        // With `no_peer` the caller demands bytes that come directly from the registry.
        let kept = lock(&self.cache)
            .get(&content.context.digest())
            .filter(|_| !content.context.no_peer);
        if let Some(manifest) = kept
            && self.admission.admit(content, None).await?.0 == manifest.body.len() as u64
        {
            return Ok(manifest_response(&manifest, content.head, &HeaderMap::new()));
        }

        reachable?;
        if content.head
            && let Some(answer) = self.request_headers(&call).await.inspect_err(note)?
        {
            return Ok(relay(&answer));
        }
        let (manifest, answer) = self
            .fetch_manifest(&call, Some(&content.context.stated_digest()))
            .await
            .inspect_err(note)?;
        self.reachability.note(call.registry, None);

        // The answer authorizes this caller. A background probe learns whether any caller may have it in an outage.
        let size = manifest.body.len() as u64;
        self.driver
            .auth_cache(|cache, now| cache.grant(&content.context.access, Some(size), now));
        self.outages.probe_content(&content.context, size);
        Ok(manifest_response(&manifest, content.head, &answer))
    }

    /// Resolves a tag at the registry, or during an outage by its last known digest. `caller` identifies the token, and
    /// `mark` the credential behind it.
    pub(crate) async fn tag(
        self: &Arc<Self>,
        parsed: &ParsedRequest,
        registry: &str,
        repo: &str,
        tag: &str,
        [caller, mark]: [Caller; 2],
        headers: &HeaderMap,
    ) -> Result<Response, Failure> {
        let path = format!("/v2/{repo}/manifests/{tag}");
        let accept = accepted(headers);
        let call = Call {
            registry,
            repo,
            path: &path,
            accept: accept.as_ref(),
            has_own_login: parsed.containerd.is_some(),
            is_containerd: parsed.containerd.is_some(),
            // containerd goes on to the registry, whereas another client would wait for it: 30 s by default.
            patience: parsed.containerd.is_none().then_some(3 * self.first_byte),
            ..relayed(parsed)
        };
        let request = TagRequest::new(call, parsed.head, caller);

        // containerd comes back after the mirror's request and its own have failed.
        if parsed.containerd.is_some_and(|containerd| containerd.came_back) {
            return Ok(Box::pin(self.fall_back(parsed, &request, mark)).await?);
        }
        let outcome = match parsed.containerd {
            Some(_) => Box::pin(self.ask_for_containerd(&request, mark)).await,
            None => self.ask(&request, mark).await,
        };
        let may_fall_back = Box::pin(self.note_outcome(parsed, &request, outcome.as_ref().err(), headers)).await;
        if may_fall_back && parsed.containerd.is_none() {
            return Ok(Box::pin(self.fall_back(parsed, &request, mark)).await?);
        }
        Ok(outcome?)
    }

    /// Resolves a tag for containerd, which does not wait long, because it can ask the registry itself.
    async fn ask_for_containerd(
        self: &Arc<Self>,
        request: &TagRequest<'_>,
        mark: Caller,
    ) -> Result<Response, UpstreamError> {
        self.reachability.check(request.call.registry)?;
        let asking = async {
            match self.ask(request, mark).await {
                // The status of a single failure would hide that containerd's login is refused.
                Err(error) if is_status(&error) => self.ask(request, mark).await,
                outcome => outcome,
            }
        };
        let silent = |_| UpstreamError::silent(request.call.registry, self.first_byte);
        tokio::time::timeout(self.first_byte, asking).await.map_err(silent)?
    }

    /// Tells [`StaleTags`] how a request has ended. Returns whether the tag's record may serve it.
    async fn note_outcome(
        self: &Arc<Self>,
        parsed: &ParsedRequest,
        request: &TagRequest<'_>,
        error: Option<&UpstreamError>,
        headers: &HeaderMap,
    ) -> bool {
        let Call { registry, accept, .. } = request.call;
        let Some(error) = error.filter(|error| stale::is_outage(error) && self.keeps_tag(request, error)) else {
            // A challenge is only the beginning of a pull.
            if !matches!(error, Some(UpstreamError::Refused { status, .. }) if *status == StatusCode::UNAUTHORIZED) {
                self.stale.note_answer(&request.key, registry, request.call.repo);
            }
            return false;
        };
        let links = self.upstreams.links();
        if let Some(caller) = parsed.containerd
            && !links.route_of(registry, caller.has_policy(links)).await.comes_back()
        {
            return false;
        }
        self.recall_pinned_tag(request).await;
        let has_own_record = lock(&self.tags).get(&request.key).is_some();
        if !(has_own_record || self.public_manifest(parsed).await.is_some()) {
            return false;
        }

        let mut repeated = HeaderMap::new();
        repeated.extend(accept.map(|value| (ACCEPT, value.clone())));
        repeated.extend(parsed.authorization.clone().map(|value| (AUTHORIZATION, value)));
        repeated.extend(headers.get(USER_AGENT).map(|value| (USER_AGENT, value.clone())));
        let as_text =
            |(name, value): (&HeaderName, &HeaderValue)| Some((name.to_string(), value.to_str().ok()?.into()));
        let question = Question {
            wants_attempt: true,
            headers: repeated.iter().filter_map(as_text).collect(),
            ..self.question(request)
        };
        let this = self.clone();
        let asked = question.clone();
        let hops = parsed.hops.clone();
        let is_answered = move || {
            this.clone()
                .is_answered(asked.clone(), repeated.clone(), hops.clone())
                .boxed()
        };
        self.stale
            .note_failure(request.key, error.clone(), question, is_answered);
        true
    }

    /// Whether the operator wants a tag to keep its digest after `error`. A pin does not say so for a rate limit.
    fn keeps_tag(&self, request: &TagRequest<'_>, error: &UpstreamError) -> bool {
        let asked = self.question(request);
        let url = format!("oci://{}/{}:{}", asked.registry, asked.repository, asked.tag);
        let is_pinned = || self.store.retained().contains_key(&alias_key(&url));
        self.serves_stale_tags || (!error.is_rate_limit() && is_pinned())
    }

    /// Describes a request to the node's tag check, which has nothing to do for it yet.
    fn question(&self, request: &TagRequest<'_>) -> Question {
        Question {
            registry: request.call.registry.to_owned(),
            repository: request.call.repo.to_owned(),
            tag: request.call.path.rsplit('/').next().unwrap_or_default().to_owned(),
            digest: String::new(),
            recorded: SystemTime::now(),
            wants_attempt: false,
            mirror: self.upstreams.links().own_address(),
            headers: Vec::new(),
        }
    }

    /// Repeats a failed request with its caller's `headers`, and as patiently as containerd.
    async fn is_answered(self: Arc<Self>, question: Question, headers: HeaderMap, hops: Vec<String>) -> bool {
        let call = Call {
            registry: &question.registry,
            repo: &question.repository,
            path: &format!("/v2/{}/manifests/{}", question.repository, question.tag),
            accept: headers.get(ACCEPT),
            authorization: headers.get(AUTHORIZATION),
            user_agent: headers.get(USER_AGENT),
            patience: Some(self.first_byte.max(PATIENCE)),
            hops: &hops,
            ..Call::default()
        };
        let outcome = self.request_headers(&call).await;
        self.reachability.note(call.registry, outcome.as_ref().err());
        match outcome {
            Ok(answer) => answer.as_ref().and_then(age_of).is_none(),
            Err(error) => !stale::is_outage(&error),
        }
    }

    /// Resolves a tag at the upstreams, and keeps the grants and records in line with their answer.
    async fn ask(self: &Arc<Self>, request: &TagRequest<'_>, mark: Caller) -> Result<Response, UpstreamError> {
        let anonymous = request.anonymous();
        let asked = Instant::now();
        let outcome = self.resolve(request).await;
        self.reachability.note(request.call.registry, outcome.as_ref().err());
        match &outcome {
            Ok(answer) => {
                // A background probe learns whether the tag is public, for a later outage, unless that is known.
                if let Some(digest) = digest_of(answer.headers())
                    && !(self.outages.is_fresh(&anonymous.access)
                        && self.outages.is_fresh(&self.access_to(&anonymous, digest)))
                {
                    self.probe_tag(request);
                }
            }
            Err(error @ UpstreamError::Refused { status, .. }) => {
                // Some registries return 404 to callers without access, so other callers keep the tag. Only its public
                // record ends.
                let was_readable = self.is_granted(&request.access) || self.is_granted(&anonymous.access);
                if matches!(*status, StatusCode::NOT_FOUND | StatusCode::GONE) && was_readable {
                    let gone = Resolution {
                        descriptor: None,
                        accept: request.accept,
                        asked,
                    };
                    lock(&self.tags).note(gone_key(&request.key), gone);
                }
                // The kind of refusal decides which of the caller's cached grants are revoked.
                let revocation = Revocation::of(error, request.call.authorization);
                self.driver
                    .auth_cache(|cache, now| revocation.apply(cache, &request.access, mark, now));
                // The tag may be gone or private by now.
                if self.is_granted(&anonymous.access) {
                    self.probe_tag(request);
                }
            }
            Err(_) => {}
        }

        // An upstream mirror's stale answer has become this node's record, and is subject to this node's decision.
        if outcome.as_ref().is_ok_and(|answer| age_of(answer.headers()).is_some()) {
            return Err(UpstreamError::Broken {
                by: request.call.registry.to_owned(),
                status: StatusCode::SERVICE_UNAVAILABLE,
                body: "an upstream mirror has only the tag's last known digest".into(),
            });
        }
        outcome
    }

    /// Answers with the tag's last known digest, if the caller may have it and [`StaleTags`] agrees.
    async fn fall_back(
        self: &Arc<Self>,
        parsed: &ParsedRequest,
        request: &TagRequest<'_>,
        mark: Caller,
    ) -> Result<Response, UpstreamError> {
        let Some(failed) = self.stale.failure(&request.key) else {
            return self.ask(request, mark).await;
        };
        let error = failed.error.clone();
        let Some((digest, answer)) = self.last_known(parsed, request).await else {
            return Err(error);
        };
        let question = Question {
            digest: format!("sha256:{digest}"),
            recorded: SystemTime::now() - age_of(answer.headers()).unwrap_or_default(),
            ..self.question(request)
        };
        // Another mirror would take a long wait for a failure of this one.
        match self.stale.decide(failed, question, parsed.hops.is_empty()).await {
            Verdict::Stale => {}
            Verdict::Recovered => return self.ask(request, mark).await,
            Verdict::Refused => {
                tracing::info!(
                    path = request.call.path,
                    "the node does not confirm the outage; the pull fails"
                );
                return Err(error);
            }
        }

        if error.is_timeout() {
            // The blobs of this pull then need not wait for the registry too.
            self.admission.note_down(request.call.registry, request.call.repo);
        }
        self.metrics.stale_tags.inc();
        tracing::warn!(
            %error,
            path = request.call.path,
            %digest,
            "could not resolve the tag at the registry; serving its cached digest"
        );
        Ok(answer)
    }

    /// Answers with the newer of this node's last answer and the cluster's record.
    async fn last_known(&self, parsed: &ParsedRequest, request: &TagRequest<'_>) -> Option<(Digest, Response)> {
        let is_gone = {
            let tags = lock(&self.tags);
            let asked = |key: &TagKey| tags.get(key).map(|known| known.asked);
            asked(&gone_key(&request.key)) > asked(&request.key)
        };
        let public = || self.last_answer(&request.anonymous()).filter(|_| !is_gone);
        let own = self.last_answer(request).or_else(public);
        let recorded = match &own {
            Some(_) => tokio::time::timeout(RECORD_TIMEOUT, self.public_manifest(parsed))
                .await
                .ok()
                .flatten(),
            None => self.public_manifest(parsed).await,
        };
        match recorded {
            Some((manifest, age)) if own.as_ref().is_none_or(|(digest, _)| *digest != manifest.digest) => {
                let answer = manifest_response(&manifest, parsed.head, &stale_headers(age));
                Some((manifest.digest, answer))
            }
            _ => own,
        }
    }

    /// Checks in the background whether an anonymous token may resolve a tag that a caller with a token has requested.
    /// If so, any caller gets the tag during an outage.
    fn probe_tag(self: &Arc<Self>, request: &TagRequest<'_>) {
        if !is_bearer(request.call.authorization) {
            return;
        }
        let [registry, repo, path] = [request.call.registry, request.call.repo, request.call.path].map(str::to_owned);
        let this = self.clone();
        let accept = request.call.accept.cloned();
        // Both tag requests are HEADs. The probe is marked as a tag's, which runs even if the last tag was refused.
        self.outages.probe(
            TagRequest::new(request.call.clone(), true, ANONYMOUS_TOKEN).access,
            true,
            async move {
                let call = Call {
                    registry: &registry,
                    repo: &repo,
                    path: &path,
                    accept: accept.as_ref(),
                    ..Call::default()
                };
                let request = TagRequest::new(call, true, ANONYMOUS_TOKEN);
                let asked = Instant::now();
                let answer = this.upstreams.probe().head_anonymously(&request.call).await;
                let Anonymous::Granted(headers) = &answer else {
                    return answer;
                };
                let kept = this.described_manifest(&request, headers);
                let Some(descriptor) = kept.as_ref().map(describe).or_else(|| descriptor_of(headers)) else {
                    return Anonymous::Refused(Revocation::Content);
                };
                // This grants the tag and its manifest to the anonymous token, which marks them as public.
                this.note_answer(&request, Some(descriptor), headers, asked)
                    .map_or(Anonymous::Unknown, |()| answer)
            },
        );
    }

    async fn resolve(&self, request: &TagRequest<'_>) -> Result<Response, UpstreamError> {
        // Registries rate-limit GET of a manifest but not HEAD, so a cached manifest is not downloaded again.
        if request.head || lock(&self.tags).get(&request.key).is_some() {
            let asked = Instant::now();
            match self.request_headers(&request.call).await {
                Ok(Some(answer)) => {
                    let kept = self.described_manifest(request, &answer);
                    let descriptor = kept.as_ref().map(describe).or_else(|| descriptor_of(&answer));
                    self.note_answer(request, descriptor, &answer, asked)?;
                    match kept {
                        Some(manifest) => return Ok(manifest_response(&manifest, request.head, &answer)),
                        None if request.head => return Ok(relay(&answer)),
                        None => {}
                    }
                }
                // A GET would only wait as long again, or use up more of the limit.
                Err(error) if request.head || error.is_timeout() || error.is_rate_limit() => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        let asked = Instant::now();
        let (manifest, answer) = self.fetch_manifest(&request.call, None).await?;
        self.note_answer(request, Some(describe(&manifest)), &answer, asked)?;
        Ok(manifest_response(&manifest, request.head, &answer))
    }

    /// Records an upstream's answer, and grants the caller the tag and its manifest. Fails for a mirror's fallback that
    /// is outdated.
    fn note_answer(
        &self,
        request: &TagRequest<'_>,
        descriptor: Option<Descriptor>,
        answer: &HeaderMap,
        asked: Instant,
    ) -> Result<(), UpstreamError> {
        // Only a mirror's stale answer has an age. It is backdated, so that it cannot replace a newer answer.
        let age = age_of(answer);
        let asked = asked.checked_sub(age.unwrap_or_default());
        let resolution = asked.map(|asked| Resolution {
            descriptor: descriptor.clone(),
            accept: request.accept,
            asked,
        });
        if !resolution.is_some_and(|resolution| lock(&self.tags).note(request.key, resolution)) && age.is_some() {
            let reason = "unreachable, and a mirror has only an outdated digest of the tag";
            return Err(UpstreamError::invalid(request.call.registry, reason));
        }

        self.driver.auth_cache(|cache, now| {
            cache.grant(&request.access, None, now);
            if let Some(Descriptor { digest, size, .. }) = descriptor {
                cache.grant(&self.access_to(request, digest), size, now);
            }
        });
        Ok(())
    }

    /// Answers with the newest digest of a tag, if the caller has grants for both and accepts its type.
    fn last_answer(&self, request: &TagRequest<'_>) -> Option<(Digest, Response)> {
        let Resolution {
            descriptor,
            accept,
            asked,
        } = lock(&self.tags).get(&request.key)?.clone();
        let descriptor = descriptor.filter(|descriptor| {
            (accept == request.accept || accepts(request.call.accept, &descriptor.media_type))
                && self.is_granted(&request.access)
                && self.is_granted(&self.access_to(request, descriptor.digest))
        })?;
        let stale = stale_headers(asked.elapsed());
        let kept = self.kept_manifest(&request.access.origin, descriptor.digest);
        let answer = match kept.filter(|kept| descriptor.size.is_none_or(|size| size == kept.body.len() as u64)) {
            Some(manifest) => manifest_response(&manifest, request.head, &stale),
            None if request.head && descriptor.size.is_some() => respond(&descriptor, Body::empty(), &stale),
            None => return None,
        };
        Some((descriptor.digest, answer))
    }

    /// Answers a request by digest from the cluster's record of a public image.
    pub(super) async fn recorded_manifest(&self, parsed: &ParsedRequest, failure: &Failure) -> Option<Response> {
        let (manifest, age) = self.public_manifest(parsed).await?;
        if let Failure::Upstream(error) | Failure::Unchecked(error) = failure
            && error.is_timeout()
        {
            // The blobs of this pull then need not wait for the registry too.
            self.admission
                .note_down(parsed.registry.as_deref()?, parsed.target.repo()?);
        }
        tracing::warn!(
            %failure,
            repository = parsed.target.repo(),
            digest = %manifest.digest,
            "registry unavailable; serving the manifest that a node has"
        );
        Some(manifest_response(&manifest, parsed.head, &stale_headers(age)))
    }

    /// Returns the requested manifest from the cluster's records of public images, and the record's age.
    async fn public_manifest(&self, parsed: &ParsedRequest) -> Option<(Manifest, Duration)> {
        let (repo, reference) = match &parsed.target {
            Target::Tag { repo, tag } => (repo, tag.clone()),
            Target::Manifest { repo, digest } => (repo, format!("sha256:{digest}")),
            _ => return None,
        };
        let registry = parsed.registry.as_deref()?;
        let record = self
            .records
            .public_record(&format!("{registry}/{repo}"), &reference)
            .await?;
        let (manifest, age) = manifest_in(record)?;
        let is_current = match &parsed.target {
            Target::Manifest { digest: wanted, .. } => *wanted == manifest.digest,
            // This node may have seen the tag move or vanish since the record was made.
            _ => !self.knows_better([registry, repo, &reference], &manifest.digest, age),
        };
        is_current.then_some((manifest, age))
    }

    /// Takes a pinned image's manifest back into memory, which a restart or other manifests may have taken from it.
    /// Returns it with the time since the pin.
    async fn recall_pinned(&self, origin: &str, reference: &str) -> Option<(Manifest, Duration)> {
        let (manifest, age) = self.records.pinned_manifest(origin, reference).await?;
        let object = self.scopes.object(origin, Object(manifest.digest));
        lock(&self.cache).keep(object.0, manifest.clone());
        Some((manifest, age))
    }

    /// Makes the pin of a tag its last known answer, unless this node has a later one.
    async fn recall_pinned_tag(&self, request: &TagRequest<'_>) -> Option<bool> {
        let tag = request.call.path.rsplit('/').next()?;
        let (manifest, age) = self.recall_pinned(&request.access.origin, tag).await?;
        let resolution = Resolution {
            descriptor: Some(describe(&manifest)),
            accept: [0; 32],
            // A record's time has whole seconds.
            asked: Instant::now().checked_sub(age + Duration::from_secs(1))?,
        };
        Some(lock(&self.tags).note(request.key, resolution))
    }

    /// Whether this node has seen a tag name something else, or nothing, since a record of this age was made.
    fn knows_better(&self, [registry, repo, tag]: [&str; 3], digest: &Digest, age: Duration) -> bool {
        let key = tag_key(registry, repo, tag);
        let tags = lock(&self.tags);
        let newest = [key, gone_key(&key)]
            .iter()
            .filter_map(|key| tags.get(key))
            .max_by_key(|known| known.asked);
        newest.is_some_and(|known| {
            // A record's time has whole seconds.
            known.descriptor.as_ref().map(|it| &it.digest) != Some(digest)
                && known.asked.elapsed() <= age + Duration::from_secs(1)
        })
    }

    fn is_granted(&self, access: &Access) -> bool {
        self.driver.auth_cache(|cache, now| cache.lookup(access, now)) != Authorization::Unknown
    }

    /// Requests the headers of a manifest; returns `None` if no upstream answers HEAD.
    async fn request_headers(&self, call: &Call<'_>) -> Result<Option<HeaderMap>, UpstreamError> {
        let call = Call {
            method: Method::HEAD,
            ..call.clone()
        };
        let upstream = &self.upstreams;
        let mut stale = None;
        for via in upstream.links().reachable_trusted_mirrors() {
            match upstream.send(via, &call).await {
                Ok(answer) if age_of(&answer.headers).is_some() => stale = stale.or(Some(answer.headers)),
                Ok(answer) if !may_be_message(&answer.headers) => return Ok(Some(answer.headers)),
                _ => {}
            }
        }
        match upstream.send(Upstream::Registry, &call).await {
            Ok(answer) if may_be_message(&answer.headers) => Ok(None),
            Ok(answer) => Ok(Some(answer.headers)),
            // Only a body tells the registry's 403 from a firewall's.
            Err(UpstreamError::Refused { status, .. }) if matches!(status.as_u16(), 400 | 403 | 405 | 406) => Ok(None),
            Err(UpstreamError::Broken { status, .. }) if status.as_u16() == 501 => Ok(None),
            Err(error) if error.says_nothing() && stale.is_some() => Ok(stale),
            Err(error) => Err(error),
        }
    }

    /// Fetches a manifest from the first upstream that has it, and caches it. Also returns the upstream's headers.
    async fn fetch_manifest(&self, call: &Call<'_>, digest: Option<&Digest>) -> Result<Fetched, UpstreamError> {
        for via in self.upstreams.links().reachable_trusted_mirrors() {
            match self.manifest_via(via, call, digest).await {
                Ok(manifest) => return Ok(manifest),
                Err(error) => {
                    tracing::debug!(
                        %error,
                        path = call.path,
                        "manifest request to a mirror failed; asking the next upstream"
                    );
                }
            }
        }
        self.manifest_via(Upstream::Registry, call, digest).await
    }

    /// Fetches a manifest from one upstream, validates it, and caches it. Also returns the upstream's headers.
    async fn manifest_via(
        &self,
        via: Upstream,
        call: &Call<'_>,
        digest: Option<&Digest>,
    ) -> Result<Fetched, UpstreamError> {
        let upstream = &self.upstreams;
        let mut answer = upstream.send(via, call).await?;
        let by = upstream.links().name(via, call.registry);
        let invalid = |reason: &str| UpstreamError::invalid(by, format!("{}: {reason}", call.path));
        let mut body = BytesMut::new();
        while let Some(bytes) = upstream.next(&mut answer).await? {
            if body.len() + bytes.len() > MAX_MANIFEST {
                return Err(invalid("the manifest is larger than 8 MiB"));
            }
            body.extend_from_slice(&bytes);
        }

        let found = Algorithm::Sha256.digest(&body);
        if digest.is_some_and(|digest| *digest != found) {
            return Err(invalid("the manifest does not match its digest"));
        }
        let stated = header_text(&answer.headers, CONTENT_DIGEST);
        if stated.is_some_and(|stated| stated.starts_with("sha256:") && stated != format!("sha256:{found}")) {
            return Err(invalid("the manifest does not match the digest in its header"));
        }

        // A login page or a proxy may answer with 200, and for a tag no digest would reveal that.
        let media_type = match answer.headers.get(CONTENT_TYPE) {
            Some(_) if is_page(&answer.headers) => return Err(invalid("answers with a web page")),
            _ if digest.is_none() && may_be_message(&answer.headers) && !is_manifest(&body) => {
                return Err(invalid(
                    "answers with a text that is no manifest; is a login page or proxy in between?",
                ));
            }
            Some(is) => is.clone(),
            None => HeaderValue::from_static("application/vnd.oci.image.manifest.v1+json"),
        };

        let manifest = Manifest {
            digest: found,
            media_type,
            body: body.freeze(),
        };

        // A manifest of an unlisted registry is cached apart, under a name that is scoped to that registry.
        let object = self
            .scopes
            .object(&format!("{}/{}", call.registry, call.repo), Object(found));
        lock(&self.cache).keep(object.0, manifest.clone());
        Ok((manifest, answer.headers))
    }
}

type Fetched = (Manifest, HeaderMap);

fn age_of(headers: &HeaderMap) -> Option<Duration> {
    header_text(headers, STALE)?.parse().ok().map(Duration::from_millis)
}

fn stale_headers(age: Duration) -> HeaderMap {
    HeaderMap::from_iter([(STALE, u64::try_from(age.as_millis()).unwrap_or(u64::MAX).into())])
}

fn is_manifest(body: &[u8]) -> bool {
    let fields = nydus_host::text::from_json::<HashMap<String, IgnoredAny>>(body);
    fields.is_ok_and(|fields| fields.contains_key("schemaVersion"))
}

pub(super) fn tag_key(registry: &str, repo: &str, tag: &str) -> TagKey {
    hash(&[registry.as_bytes(), format!("/v2/{repo}/manifests/{tag}").as_bytes()])
}

/// Returns where it is noted that the registry has told a caller that a tag is gone.
fn gone_key(tag: &TagKey) -> TagKey {
    hash(&[tag])
}

fn hash(parts: &[&[u8]]) -> [u8; 32] {
    let mut hash = blake3::Hasher::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    hash.finalize().into()
}

/// Joins the Accept headers: some clients send one per media type.
pub(crate) fn accepted(headers: &HeaderMap) -> Option<HeaderValue> {
    let lines: Vec<&[u8]> = headers.get_all(ACCEPT).iter().map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&lines.join(&b", "[..]))
        .ok()
        .filter(|all| !all.is_empty())
}

pub(super) fn digest_of(headers: &HeaderMap) -> Option<Digest> {
    parse_digest(header_text(headers, CONTENT_DIGEST)?)
}

fn descriptor_of(headers: &HeaderMap) -> Option<Descriptor> {
    // Some registries report an unknown length as zero.
    let size = length(headers).filter(|size| *size > 0);
    Some(Descriptor {
        digest: digest_of(headers)?,
        media_type: headers.get(CONTENT_TYPE)?.clone(),
        size,
    })
}

fn describe(manifest: &Manifest) -> Descriptor {
    let size = Some(manifest.body.len() as u64);
    Descriptor {
        digest: manifest.digest,
        media_type: manifest.media_type.clone(),
        size,
    }
}

/// Relays the headers of a HEAD response.
fn relay(upstream: &HeaderMap) -> Response {
    let mut answer = Response::new(Body::empty());
    copy_headers(
        upstream,
        [CONTENT_TYPE, CONTENT_LENGTH, CONTENT_DIGEST, ETAG, WARNING, STALE],
        &mut answer,
    );
    // The same as once the manifest is cached.
    answer
        .headers_mut()
        .extend(digest_of(upstream).map(|digest| (ETAG, etag(&digest))));
    answer
}

fn manifest_response(manifest: &Manifest, head: bool, upstream: &HeaderMap) -> Response {
    let body = if head {
        Body::empty()
    } else {
        manifest.body.clone().into()
    };
    respond(&describe(manifest), body, upstream)
}

fn respond(descriptor: &Descriptor, body: Body, upstream: &HeaderMap) -> Response {
    let mut answer = Response::new(body);
    let headers = answer.headers_mut();
    headers.insert(CONTENT_TYPE, descriptor.media_type.clone());
    headers.extend(descriptor.size.map(|size| (CONTENT_LENGTH, size.into())));
    headers.insert(CONTENT_DIGEST, text(&format!("sha256:{}", descriptor.digest)));
    headers.insert(ETAG, etag(&descriptor.digest));
    copy_headers(upstream, [WARNING, STALE], &mut answer);
    answer
}
