//! Serves manifests: by digest from memory, by tag as the registry currently resolves it.

use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::response::Response;
use bytes::BytesMut;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, ETAG, WARNING};
use http::{HeaderMap, HeaderValue, Method};
use nydus_rafs::{Algorithm, Digest};
use nydus_scheduler::port::{Caller, Upstream};
use nydus_scheduler::{Access, Object};

use super::admission::ContentRequest;
use super::{CONTENT_DIGEST, Proxy, lock, relayed, text};
use crate::proxy::failure::Failure;
use crate::proxy::manifest_cache::{LARGEST, Manifest};
use crate::proxy::request::ParsedRequest;
use crate::transfer::upstream::{Call, UpstreamError};
use nydus_registry::registry::head::is_page;

impl Proxy {
    pub(super) async fn manifest(
        self: &Arc<Self>,
        content: &ContentRequest,
        headers: &HeaderMap,
    ) -> Result<Response, Failure> {
        let kept = lock(&self.manifests).get(&content.context.digest());
        if let Some(manifest) = kept.filter(|_| !content.context.no_peer) {
            self.admit(content, None).await?;
            return Ok(tell(&manifest, content.head, &[]));
        }
        let accept = accepted(headers);
        let call = Call { accept: accept.as_ref(), ..content.context.call() };
        if content.head
            && let Some(answer) = self.look(&call).await?
        {
            return Ok(relay(&answer));
        }
        let (manifest, warnings) = self.fetch_manifest(&call, Some(&content.context.digest())).await?;
        let size = manifest.body.len() as u64;
        self.driver.auth_cache(|cache, now| cache.grant(&content.context.access, Some(size), now));
        Ok(tell(&manifest, content.head, &warnings))
    }

    pub(super) async fn tag(
        &self,
        parsed: &ParsedRequest,
        registry: &str,
        repo: &str,
        tag: &str,
        caller: Caller,
        headers: &HeaderMap,
    ) -> Result<Response, Failure> {
        let path = format!("/v2/{repo}/manifests/{tag}");
        let accept = accepted(headers);
        let key = |parts: &[&[u8]]| {
            let mut key = blake3::Hasher::new();
            for part in parts {
                key.update(&(part.len() as u64).to_le_bytes()).update(part);
            }
            *key.finalize().as_bytes()
        };
        let place = key(&[registry.as_bytes(), path.as_bytes()]);
        let accepts = accept.as_ref().map_or(&[][..], HeaderValue::as_bytes);
        let key = key(&[&caller.unwrap_or_default(), registry.as_bytes(), path.as_bytes(), accepts]);
        let call = Call { registry, repo, path: &path, accept: accept.as_ref(), ..relayed(parsed) };
        // Registries rate-limit GET of a manifest but not HEAD, so a cached manifest is not downloaded again.
        let known = lock(&self.manifests).was_asked(place);
        let looked = if parsed.head || known { self.look(&call).await } else { Ok(None) };
        if let Ok(Some(answer)) = &looked {
            if let Some(manifest) = digest_of(answer).and_then(|digest| lock(&self.manifests).get(&digest)) {
                self.name(&caller, (registry, repo), key, &manifest);
                return Ok(tell(&manifest, parsed.head, &warnings(answer)));
            }
            if parsed.head {
                return Ok(relay(answer));
            }
        }
        let fetched = match looked {
            Err(error) if parsed.head => Err(error),
            _ => self.fetch_manifest(&call, None).await,
        };
        match fetched {
            Ok((manifest, warnings)) => {
                self.name(&caller, (registry, repo), key, &manifest);
                Ok(tell(&manifest, parsed.head, &warnings))
            }
            Err(error) if error.is_refusal() => {
                lock(&self.manifests).forget(&key);
                Err(error.into())
            }
            Err(error) => match lock(&self.manifests).last(&key, Instant::now()) {
                Some(manifest) => {
                    tracing::warn!(%error, path, digest = %manifest.digest, "could not resolve the tag at the registry; serving its cached digest");
                    Ok(tell(&manifest, parsed.head, &[]))
                }
                None => Err(error.into()),
            },
        }
    }

    /// Records the digest of a tag for a caller, and grants the caller access to it.
    fn name(&self, caller: &Caller, (registry, repo): (&str, &str), key: [u8; 32], manifest: &Manifest) {
        let access =
            Access { caller: *caller, object: Object(manifest.digest), origin: format!("{registry}/{repo}").into() };
        self.driver.auth_cache(|cache, now| cache.grant(&access, Some(manifest.body.len() as u64), now));
        lock(&self.manifests).name(key, manifest.digest, Instant::now());
    }

    /// Requests the headers of a manifest; returns `None` if no upstream answers HEAD.
    async fn look(&self, call: &Call<'_>) -> Result<Option<HeaderMap>, UpstreamError> {
        let call = Call { method: Method::HEAD, ..call.clone() };
        let upstream = &self.driver.upstreams;
        for via in upstream.mirrors(true) {
            if let Ok(answer) = upstream.send(via, &call).await {
                return Ok(Some(answer.headers));
            }
        }
        match upstream.send(Upstream::Registry, &call).await {
            Ok(answer) if is_page(&answer.headers) => Ok(None),
            Ok(answer) => Ok(Some(answer.headers)),
            Err(UpstreamError::Refused { status, .. }) if matches!(status.as_u16(), 400 | 405 | 406) => Ok(None),
            Err(UpstreamError::Broken { status, .. }) if status.as_u16() == 501 => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Fetches a manifest from the first upstream that has it, and caches it. Also returns the upstream's warnings.
    async fn fetch_manifest(&self, call: &Call<'_>, digest: Option<&Digest>) -> Result<Warned, UpstreamError> {
        for via in self.driver.upstreams.mirrors(true) {
            match self.manifest_via(via, call, digest).await {
                Ok(manifest) => return Ok(manifest),
                Err(error) => {
                    tracing::debug!(%error, path = call.path, "manifest request to a mirror failed; asking the next upstream");
                }
            }
        }
        self.manifest_via(Upstream::Registry, call, digest).await
    }

    async fn manifest_via(
        &self,
        via: Upstream,
        call: &Call<'_>,
        digest: Option<&Digest>,
    ) -> Result<Warned, UpstreamError> {
        let upstream = &self.driver.upstreams;
        let mut answer = upstream.send(via, call).await?;
        let invalid = |reason: &str| UpstreamError::Invalid {
            by: upstream.name(via, call.registry).to_owned(),
            reason: format!("{}: {reason}", call.path),
        };
        let mut body = BytesMut::new();
        while let Some(bytes) = upstream.next(&mut answer).await? {
            if body.len() + bytes.len() > LARGEST {
                return Err(invalid("the manifest is larger than 8 MiB"));
            }
            body.extend_from_slice(&bytes);
        }
        let found = Algorithm::Sha256.digest(&body);
        if digest.is_some_and(|digest| *digest != found) {
            return Err(invalid("the manifest does not match its digest"));
        }
        let said = answer.headers.get(CONTENT_DIGEST).and_then(|said| said.to_str().ok());
        if said.is_some_and(|said| said.starts_with("sha256:") && said != format!("sha256:{found}")) {
            return Err(invalid("the manifest does not match the digest in its header"));
        }
        let media_type = match answer.headers.get(CONTENT_TYPE) {
            Some(_) if is_page(&answer.headers) => return Err(invalid("answers with a web page")),
            Some(is) => is.clone(),
            None => HeaderValue::from_static("application/vnd.oci.image.manifest.v1+json"),
        };
        let manifest = Manifest { digest: found, media_type, body: body.freeze() };
        lock(&self.manifests).keep(manifest.clone());
        Ok((manifest, warnings(&answer.headers)))
    }
}

/// A manifest and the registry's warnings.
type Warned = (Manifest, Vec<HeaderValue>);

fn warnings(headers: &HeaderMap) -> Vec<HeaderValue> {
    headers.get_all(WARNING).iter().cloned().collect()
}

/// Joins the Accept headers: some clients send one per media type.
pub(super) fn accepted(headers: &HeaderMap) -> Option<HeaderValue> {
    let lines: Vec<&[u8]> = headers.get_all(ACCEPT).iter().map(HeaderValue::as_bytes).collect();
    HeaderValue::from_bytes(&lines.join(&b", "[..])).ok().filter(|all| !all.is_empty())
}

fn digest_of(headers: &HeaderMap) -> Option<Digest> {
    headers.get(CONTENT_DIGEST)?.to_str().ok()?.strip_prefix("sha256:")?.parse().ok()
}

/// Relays the headers of a HEAD response.
fn relay(headers: &HeaderMap) -> Response {
    let mut answer = Response::new(Body::empty());
    for name in [CONTENT_TYPE, CONTENT_LENGTH, CONTENT_DIGEST, ETAG, WARNING] {
        for value in headers.get_all(&name) {
            answer.headers_mut().append(&name, value.clone());
        }
    }
    answer
}

fn tell(manifest: &Manifest, head: bool, warnings: &[HeaderValue]) -> Response {
    let body = if head { Body::empty() } else { Body::from(manifest.body.clone()) };
    let mut answer = Response::new(body);
    let headers = answer.headers_mut();
    headers.insert(CONTENT_TYPE, manifest.media_type.clone());
    headers.insert(CONTENT_LENGTH, manifest.body.len().into());
    headers.insert(CONTENT_DIGEST, text(&format!("sha256:{}", manifest.digest)));
    headers.insert(ETAG, text(&format!("\"sha256:{}\"", manifest.digest)));
    for warning in warnings {
        headers.append(WARNING, warning.clone());
    }
    answer
}
