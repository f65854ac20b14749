//! Reads by the registry protocol, from a registry or from another mirror.

use std::sync::Arc;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::{ACCEPT, ACCEPT_ENCODING, CACHE_CONTROL, RANGE, USER_AGENT};
use http::{HeaderName, HeaderValue, Method, StatusCode};
use nydus_registry::registry::head::CONFIRM;
use nydus_registry::registry::{Access, AuthIdentity, RegistryError};
use nydus_scheduler::port::Upstream;

use super::challengers::Challengers;
use super::link::Link;
use super::links::Links;
use super::{Call, HOPS, REGISTRY, Remote, hosts};
use crate::origin::error::UpstreamError;

#[derive(Clone, Copy)]
pub(crate) struct Registry<'l> {
    pub links: &'l Links,
    pub(super) challengers: &'l Arc<Challengers>,
    pub(super) via: Upstream,
    pub link: &'l Link,
}

impl Remote for Registry<'_> {
    fn open<'a>(&'a self, call: &'a Call<'a>) -> BoxFuture<'a, Result<reqwest::Response, UpstreamError>> {
        async move {
            let answer = self.read_at_hosts(call).await;
            answer.map_err(|error| UpstreamError::of(&self.link.name, error))
        }
        .boxed()
    }

    fn authorizes_by_reads(&self) -> bool {
        true
    }
}

impl Registry<'_> {
    /// Runs `ask` with each of its hosts until one succeeds.
    pub(super) async fn at_hosts<'c, T, F: Future<Output = Result<T, RegistryError>>>(
        self,
        call: &Call<'c>,
        ask: impl Fn(Self, Call<'c>) -> F,
    ) -> Result<T, RegistryError> {
        if self.via != Upstream::Registry {
            return Box::pin(ask(self, call.clone())).await;
        }
        hosts::in_order(self.link, self.challengers, call, |link, call| {
            ask(Self { link, ..self }, call)
        })
        .await
    }

    /// Returns the first successful answer of a host.
    pub(super) async fn read_at_hosts(self, call: &Call<'_>) -> Result<reqwest::Response, RegistryError> {
        self.at_hosts(call, |host, call| async move { host.read(&call).await })
            .await
    }

    /// Asks one host, and returns a successful response.
    pub(crate) async fn read(&self, call: &Call<'_>) -> Result<reqwest::Response, RegistryError> {
        let mut request = self.request(call).await?;
        if call.blob.is_some() && call.method == Method::GET {
            return self.link.client.fetch(&request).await;
        }
        match self.follow(&request).await {
            // With the challenge, containerd shows its pull secret, and the wrong login is not repeated for each blob.
            Err(error @ RegistryError::Token { .. })
                if call.has_own_login && self.link.lends && error.status() == Some(StatusCode::UNAUTHORIZED) =>
            {
                tracing::warn!(registry = call.registry, %error, "the lent login is refused; renew it");
                request.who = AuthIdentity::Caller(None);
                self.follow(&request).await
            }
            outcome => outcome,
        }
    }

    async fn follow(&self, request: &nydus_registry::registry::Call<'_>) -> Result<reqwest::Response, RegistryError> {
        let answer = self.link.client.call(request).await?;
        let answer = self.link.client.follow(request, answer).await?;
        if answer.status().is_success() {
            Ok(answer)
        } else {
            Err(self.link.client.refusal(&request.method, answer).await)
        }
    }

    /// Builds the HTTP request for `call` at this upstream, and chooses its timeout and its credential.
    pub(crate) async fn request<'c>(
        &self,
        call: &Call<'c>,
    ) -> Result<nydus_registry::registry::Call<'c>, RegistryError> {
        let url = self.link.client.url(call.path.trim_start_matches('/')).await?;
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
        if let Some(agent) = call.user_agent {
            request.headers.insert(USER_AGENT, agent.clone());
        }

        // Only the registry gets a longer first-byte timeout, because a silent mirror must leave time for the fallback.
        let patience = call.whole.then_some(self.links.whole_blob).or(call.patience);
        let patience = patience.or(call.revalidates.then_some(self.links.revalidation));
        request.patience = patience.filter(|_| self.via == Upstream::Registry);
        // An authorization check must reach the registry, and not the cached target of an earlier redirect.
        request.revalidate = call.authorizes;
        request.ignores_pause = call.is_containerd;
        request.obeys_policy = (call.is_containerd || call.is_for_peers) && self.links.enforces_policy();
        // Without a caller's token, the mirror logs in itself if it lends an account or asks on its own behalf. A
        // caller's token goes only to a trusted upstream.
        request.who = match call.authorization {
            None if self.link.lends || call.as_mirror => AuthIdentity::Ours,
            theirs => AuthIdentity::Caller(theirs.filter(|_| self.link.trusted).cloned()),
        };
        if self.via != Upstream::Registry || self.link.may_be_mirror {
            self.add_mirror_headers(call, &mut request);
        }
        Ok(request)
    }

    /// Adds the headers for an upstream that is, or may be, another mirror.
    fn add_mirror_headers(&self, call: &Call<'_>, request: &mut nydus_registry::registry::Call<'_>) {
        let scheme = self.links.schemes.get(call.registry).copied().unwrap_or("https");
        let hops: Vec<&str> = call
            .hops
            .iter()
            .map(String::as_str)
            .chain([self.links.id.as_str()])
            .collect();
        for (name, value) in [
            (REGISTRY, format!("{scheme}://{}", call.registry)),
            (HOPS, hops.join(", ")),
        ] {
            // A host is told the registry as containerd does it.
            if let Ok(value) = value.parse()
                && (name == HOPS || !self.link.may_be_mirror)
            {
                request.own_headers.insert(name, value);
            }
        }
        if call.authorizes && call.revalidates {
            request
                .own_headers
                .insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
        }
        if call.confirms {
            request.own_headers.insert(CONFIRM, HeaderValue::from_static("?"));
        }
    }
}
