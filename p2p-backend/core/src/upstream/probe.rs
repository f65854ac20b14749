//! Checks a caller's access and the content's size at an upstream, with as few bytes as possible.

use std::sync::atomic::Ordering;

use http::header::CONTENT_LENGTH;
use http::{HeaderMap, Method, StatusCode};
use nydus_registry::registry::head::{CONFIRM, content_range, is_page, length};
use nydus_registry::registry::{AuthIdentity, RegistryError, is_redirect};
use nydus_scheduler::port::Upstream;

use super::consent::{Consent, is_message};
use super::link::Link;
use super::refusal::Revocation;
use super::{Call, Upstreams};
use crate::origin::error::UpstreamError;

/// The registry's answer to a caller without an account.
pub(crate) enum Anonymous {
    Granted(HeaderMap),
    Refused(Revocation),
    /// The registry or its token service failed.
    Unknown,
}

impl Anonymous {
    fn of(answer: Result<Option<HeaderMap>, RegistryError>, path: &str) -> Self {
        match answer.inspect_err(|error| tracing::debug!(%error, path, "not readable with an anonymous token")) {
            Ok(Some(headers)) => Self::Granted(headers),
            Ok(None) | Err(RegistryError::Form { .. } | RegistryError::TooLarge { .. }) => {
                Self::Refused(Revocation::Content)
            }
            Err(error) if error.is_transient() => Self::Unknown,
            Err(error) => Self::Refused(Revocation::of_login(&error)),
        }
    }
}

/// Asks upstreams about a caller's rights.
#[derive(Debug, Clone, Copy)]
pub struct Probe<'u> {
    pub upstreams: &'u Upstreams,
}

impl Probe<'_> {
    /// Finds out whether a blob or manifest is public, by asking the registry for its headers with an anonymous token.
    /// A refusal is a result here, and no error.
    pub(crate) async fn head_anonymously(self, call: &Call<'_>) -> Anonymous {
        // A link that `lends` sends the node's own credentials, so its success would not show that anything is public.
        let Some(link) = &self
            .upstreams
            .links
            .get(Upstream::Registry, call.registry)
            .ok()
            .filter(|link| !link.lends)
        else {
            return Anonymous::Refused(Revocation::Content);
        };

        let head = Call {
            method: Method::HEAD,
            authorization: None,
            whole: false,
            // The mirror answers the registry's challenge itself, instead of relaying it to a caller.
            as_mirror: true,
            ..call.clone()
        };
        let answer = async {
            // For a tag all headers are returned, because only they tell which manifest it names.
            if !call.path.contains("/sha256:") {
                let registry = self.upstreams.registry(Upstream::Registry, link);
                let mut answer = registry.read_at_hosts(&head).await;
                // A 403 is repeated with GET, because only a body tells the registry's from a firewall's.
                if matches!(&answer, Err(RegistryError::Refused(it)) if it.status == StatusCode::FORBIDDEN) {
                    let get = Call {
                        method: Method::GET,
                        ..head.clone()
                    };
                    answer = registry.read_at_hosts(&get).await;
                }
                let answer = answer?;
                // A web page, such as a login form, is no manifest.
                return Ok(
                    (answer.status() == StatusCode::OK && !is_page(answer.headers())).then(|| answer.headers().clone())
                );
            }

            // Content with a digest gets the usual access check, and only its size is returned.
            let consent = Box::pin(self.consent(Upstream::Registry, link, &head)).await?;
            Ok(Some(
                consent
                    .size
                    .map(|size| (CONTENT_LENGTH, size.into()))
                    .into_iter()
                    .collect(),
            ))
        };
        Anonymous::of(answer.await, call.path)
    }

    /// The same for a manifest, which the registry must deliver with these bytes.
    pub(crate) async fn get_anonymously(self, call: &Call<'_>, manifest: &[u8]) -> Anonymous {
        let Ok(link) = &self.upstreams.links.get(Upstream::Registry, call.registry) else {
            return Anonymous::Refused(Revocation::Content);
        };
        let get = Call {
            method: Method::GET,
            authorization: None,
            as_mirror: true,
            ..call.clone()
        };
        let answer = async {
            let registry = self.upstreams.registry(Upstream::Registry, link);
            let answer = registry.read_at_hosts(&get).await?;
            let headers = answer.headers().clone();
            let mut body = link.client.http().body(answer);
            Ok((!link.lends && body.peek(manifest.len()).await? == Some(manifest)).then_some(headers))
        };
        Anonymous::of(answer.await, call.path)
    }

    /// Returns the size of a blob or manifest if the caller may read it.
    pub async fn size(self, call: &Call<'_>, no_mirror: bool) -> Result<u64, UpstreamError> {
        for via in self.upstreams.links.reachable_trusted_mirrors().filter(|_| !no_mirror) {
            match self.upstreams.in_time(via, call, self.probe_at(via, call)).await {
                Ok(size) => return Ok(size),
                Err(error) => tracing::debug!(%error, path = call.path, "mirror failed; asking the next upstream"),
            }
        }
        self.probe_at(Upstream::Registry, call).await
    }

    /// Checks that an upstream has the blob now and accepts the caller. Returns its size, if that is stated.
    pub async fn confirm(self, call: &Call<'_>) -> Result<Option<u64>, UpstreamError> {
        let head = Call {
            method: Method::HEAD,
            authorizes: true,
            confirms: true,
            ..call.clone()
        };
        for via in self.upstreams.links.reachable_mirrors() {
            match self
                .upstreams
                .in_time(via, &head, self.upstreams.send(via, &head))
                .await
            {
                Ok(answer) if answer.headers.get(CONFIRM).is_some_and(|value| value == "1") => {
                    return Ok(length(&answer.headers));
                }
                Ok(_) => {}
                Err(error) => tracing::debug!(%error, path = call.path, "mirror failed; asking the next upstream"),
            }
        }
        self.stated_size(Upstream::Registry, &head).await
    }

    async fn probe_at(self, via: Upstream, call: &Call<'_>) -> Result<u64, UpstreamError> {
        let link = &*self.upstreams.links.get(via, call.registry)?;
        let no_size = || UpstreamError::Unsized { by: link.name.clone() };
        // A registry that ignores ranges answers the GET with the whole blob, which `send` keeps.
        let keeps_whole = call.takes_all && call.size.is_none() && call.blob.is_some();
        if keeps_whole && let Some(size) = self.learn_size(via, link, call).await? {
            return Ok(size);
        }
        self.stated_size(via, call).await?.or(call.size).ok_or_else(no_size)
    }

    /// Asks for the size of a blob that this node is about to read, with HEAD and then with a GET of its first byte.
    /// Returns `None` if the answer may be an error page or the blob may be empty, which needs the full access check.
    async fn learn_size(self, via: Upstream, link: &Link, call: &Call<'_>) -> Result<Option<u64>, UpstreamError> {
        let registry = self.upstreams.registry(via, link);
        let head = registry
            .at_hosts(call, |host, call| async move { self.head(via, host.link, &call).await })
            .await;
        let head = head.map_err(|error| {
            self.upstreams
                .failed(via, link, call.path, UpstreamError::of(&link.name, error))
        })?;
        let size = head.and_then(|consent| consent.size);
        if size.is_some() {
            return Ok(size);
        }

        // If the registry ignores the range, `send` keeps the whole blob for the coming read, and so learns its size.
        let answer = match self.upstreams.send(via, &first_byte(call)).await {
            Err(error) if error.is_refused_with(StatusCode::RANGE_NOT_SATISFIABLE) => return Ok(None),
            answer => answer?,
        };
        let is_plain = answer.status == StatusCode::PARTIAL_CONTENT && !is_message(&answer.headers);
        Ok(content_range(&answer.headers)
            .and_then(|(_, total)| total)
            .filter(|_| is_plain))
    }

    /// Fails unless the upstream consents.
    async fn stated_size(self, via: Upstream, call: &Call<'_>) -> Result<Option<u64>, UpstreamError> {
        let link = &*self.upstreams.links.get(via, call.registry)?;
        match Box::pin(self.consent(via, link, call)).await {
            Ok(consent) => Ok(consent.size),
            Err(error) => Err(self
                .upstreams
                .failed(via, link, call.path, UpstreamError::of(&link.name, error))),
        }
    }

    async fn consent(self, via: Upstream, link: &Link, call: &Call<'_>) -> Result<Consent, RegistryError> {
        let registry = self.upstreams.registry(via, link);
        registry
            .at_hosts(call, |host, call| async move {
                self.consent_of_host(via, host.link, &call).await
            })
            .await
    }

    /// Asks with HEAD, and for the first byte if that is inconclusive. Not through `send`, which would answer from a
    /// spool.
    async fn consent_of_host(self, via: Upstream, link: &Link, call: &Call<'_>) -> Result<Consent, RegistryError> {
        if let Some(consent) = self.head(via, link, call).await? {
            return Ok(consent);
        }
        Consent::of_first_byte(
            &link.client,
            &self.upstreams.registry(via, link).request(&first_byte(call)).await?,
        )
        .await
    }

    /// Asks with HEAD whether the caller may read the content, and how large it is. It follows no redirect, and returns
    /// `None` if the answer is inconclusive.
    async fn head(self, via: Upstream, link: &Link, call: &Call<'_>) -> Result<Option<Consent>, RegistryError> {
        // A host that has redirected the HEAD of one blob is likely to do so again, so the request is saved.
        if call.blob.is_some() && link.redirects.load(Ordering::Relaxed) {
            return Ok(None);
        }

        let head = Call {
            method: Method::HEAD,
            range: None,
            ..call.clone()
        };
        let mut request = self.upstreams.registry(via, link).request(&head).await?;
        // A refusal of a blob's HEAD is not final: public.ecr.aws answers it with 401 although the token is good.
        // A password is not tried twice, because each try brings its account closer to a lock.
        let has_password = call
            .authorization
            .is_some_and(|theirs| theirs.as_bytes().starts_with(b"Basic "));
        request.is_tentative = call.blob.is_some() && !has_password;
        // A caller without a token needs the challenge, and GET would only repeat it.
        let has_no_token = request.who == AuthIdentity::Caller(None);
        let answer = match link.client.call(&request).await {
            Err(RegistryError::Refused(refusal))
                if request.is_tentative && (!has_no_token || refusal.challenges.is_empty()) =>
            {
                return Ok(None);
            }
            answer => answer?,
        };

        let status = answer.status();
        match status.as_u16() {
            _ if status.is_success() => Ok(Consent::of_head(call.path, status, answer.headers())),
            _ if is_redirect(status) => {
                link.redirects.fetch_or(call.blob.is_some(), Ordering::Relaxed);
                Ok(None)
            }
            // Object stores refuse HEAD with a signature for GET; only GET shows whether the caller is denied.
            400 | 403 | 405 | 406 | 501 => Ok(None),
            // Pull-through caches answer HEAD only for blobs that they have already fetched.
            404 if call.blob.is_some() => Ok(None),
            _ => Err(link.client.refusal(&Method::HEAD, answer).await),
        }
    }
}

fn first_byte<'c>(call: &Call<'c>) -> Call<'c> {
    Call {
        method: Method::GET,
        range: Some(0..1),
        authorizes: true,
        ..call.clone()
    }
}
