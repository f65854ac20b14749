//! Checks a caller's access and the content's size at an upstream, with as few bytes as possible.

use http::{HeaderMap, Method, StatusCode};
use nydus_scheduler::port::Upstream;

use super::{Call, UpstreamError, Upstreams};
use nydus_registry::registry::head::{CONFIRM, content_range, is_page, length};
use nydus_registry::registry::{AuthIdentity, RegistryError, is_redirect};

/// The digest of the empty blob, for which some registries send no length.
const EMPTY: &str = "sha256:e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

/// The result of a HEAD request.
enum HeadResult {
    /// Authorized, with the size.
    Size(u64),
    /// Authorized, size unknown.
    Authorized,
    /// Inconclusive.
    Inconclusive,
}

/// The registry's answer to a caller without an account.
pub(crate) enum Anonymous {
    Granted(HeaderMap),
    Refused,
    /// The registry or its token service failed.
    Unknown,
}

impl Upstreams {
    /// Sends HEAD to the registry as a caller without an account would: with an anonymous token. A refusal is no error here.
    pub(crate) async fn head_anonymously(&self, call: &Call<'_>) -> Anonymous {
        let Some(link) = &self.link(Upstream::Registry, call.registry).ok().filter(|link| !link.lends) else {
            return Anonymous::Refused;
        };
        let head = Call { method: Method::HEAD, authorization: None, whole: false, ..call.clone() };
        let answer = async {
            let mut request = self.request(Upstream::Registry, link, &head).await?;
            request.who = AuthIdentity::Ours;
            if call.blob.is_none() {
                return self.follow(link, &request).await;
            }
            // Only authorized callers are redirected, to a target that is signed for GET.
            let answer = link.client.call(&request).await?;
            if answer.status().is_success() || is_redirect(answer.status()) {
                return Ok(answer);
            }
            Err::<_, RegistryError>(link.client.refusal(&Method::HEAD, answer).await)
        };
        match answer.await {
            Ok(answer) if is_redirect(answer.status()) => Anonymous::Granted(HeaderMap::new()),
            Ok(answer) if is_page(answer.headers()) => Anonymous::Refused,
            Ok(answer) => Anonymous::Granted(answer.headers().clone()),
            Err(error) => {
                tracing::debug!(%error, path = call.path, "not readable with an anonymous token");
                if error.is_transient() { Anonymous::Unknown } else { Anonymous::Refused }
            }
        }
    }

    /// Returns the size of a blob or manifest if the caller may read it.
    pub(crate) async fn probe(&self, call: &Call<'_>, no_mirror: bool) -> Result<u64, UpstreamError> {
        for via in self.mirrors(true).filter(|_| !no_mirror) {
            match self.in_time(via, call, self.probe_at(via, call)).await {
                Ok(size) => return Ok(size),
                Err(error) => tracing::debug!(%error, path = call.path, "mirror failed; asking the next upstream"),
            }
        }
        self.probe_at(Upstream::Registry, call).await
    }

    /// Checks that an upstream has the blob now and accepts the caller. Returns its size, if that is stated.
    pub(crate) async fn confirm(&self, call: &Call<'_>) -> Result<Option<u64>, UpstreamError> {
        let head = Call { method: Method::HEAD, authorizes: true, confirms: true, ..call.clone() };
        for via in self.mirrors(false) {
            match self.in_time(via, &head, self.send(via, &head)).await {
                Ok(answer) if answer.headers.get(CONFIRM).is_some_and(|value| value == "1") => {
                    return Ok(length(&answer.headers));
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, path = call.path, "mirror failed; asking the next upstream"),
            }
        }
        let link = &*self.link(Upstream::Registry, call.registry)?;
        match self.head(Upstream::Registry, &head, None).await? {
            HeadResult::Size(size) => return Ok(Some(size)),
            HeadResult::Authorized => return Ok(None),
            HeadResult::Inconclusive => {}
        }
        // Not through `send`, which would answer from a spool.
        let first_byte = Call { method: Method::GET, range: Some(0..1), ..head };
        let answer = async { link.client.fetch(&self.request(Upstream::Registry, link, &first_byte).await?).await };
        let answer = Box::pin(answer).await.map_err(|error| UpstreamError::of(&link.name, error))?;
        if is_page(answer.headers()) {
            return Err(link.invalid("answers with a web page"));
        }
        Ok(content_range(answer.headers()).map_or_else(|| length(answer.headers()), |(_, total)| total))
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
        let (link, limit) = (&*self.link(via, call.registry)?, self.mirror_probe);
        let silent = |_| self.failed(via, link, call.path, UpstreamError::Silent { by: link.name.clone(), limit });
        tokio::time::timeout(limit, work).await.map_err(silent)?
    }

    async fn probe_at(&self, via: Upstream, call: &Call<'_>) -> Result<u64, UpstreamError> {
        let link = &*self.link(via, call.registry)?;
        let no_size = || UpstreamError::Unsized { by: link.name.clone() };
        match self.head(via, call, call.size.or(call.path.ends_with(EMPTY).then_some(0))).await? {
            HeadResult::Size(size) => return Ok(size),
            // Such a registry may answer a range with the whole blob, which a peer is to take.
            HeadResult::Authorized if !call.takes_all => return Err(no_size()),
            HeadResult::Authorized | HeadResult::Inconclusive => {}
        }
        let answer = match self.send(via, &Call { method: Method::GET, range: Some(0..1), ..call.clone() }).await {
            Err(UpstreamError::Refused { status: StatusCode::RANGE_NOT_SATISFIABLE, .. }) => return Ok(0),
            answer => answer?,
        };
        let size = match answer.status {
            _ if is_page(&answer.headers) => return Err(link.invalid("answers with a web page")),
            StatusCode::PARTIAL_CONTENT => content_range(&answer.headers).and_then(|(_, total)| total),
            StatusCode::OK => length(&answer.headers),
            _ => None,
        };
        size.ok_or_else(no_size)
    }

    /// Sends HEAD without following redirects: their targets are signed for GET.
    async fn head(&self, via: Upstream, call: &Call<'_>, known: Option<u64>) -> Result<HeadResult, UpstreamError> {
        let link = &*self.link(via, call.registry)?;
        let head = Call { method: Method::HEAD, range: None, ..call.clone() };
        let answer = match self.request(via, link, &head).await {
            Ok(request) => link.client.call(&request).await,
            Err(error) => Err(error),
        };
        let error = match answer {
            Ok(answer) if answer.status().is_success() && is_page(answer.headers()) => {
                return Err(link.invalid("answers with a web page"));
            }
            Ok(answer) if answer.status().is_success() => {
                // Some registries report an unknown length as zero.
                let length = length(answer.headers()).filter(|length| *length > 0);
                return Ok(length.or(known).map_or(HeadResult::Authorized, HeadResult::Size));
            }
            // Only authorized callers are redirected.
            Ok(answer) if is_redirect(answer.status()) => {
                return Ok(known.map_or(HeadResult::Inconclusive, HeadResult::Size));
            }
            Ok(answer) => link.client.refusal(&Method::HEAD, answer).await,
            Err(error) => error,
        };
        match error.status().map(|status| status.as_u16()) {
            // Object stores refuse HEAD with a signature for GET; only GET shows whether the caller is denied.
            Some(400 | 403 | 405 | 406 | 501) => Ok(HeadResult::Inconclusive),
            // Pull-through caches answer HEAD only for blobs that they have already fetched.
            Some(404) if call.blob.is_some() => Ok(HeadResult::Inconclusive),
            _ => Err(self.failed(via, link, call.path, UpstreamError::of(&link.name, error))),
        }
    }
}
