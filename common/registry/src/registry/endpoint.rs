//! Clients for hosts that serve a registry under another name, or below a path.

use std::sync::{Arc, Mutex};

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use nydus_host::sync::lock;
use reqwest::{Request, Url};

use super::{Client, ClientOptions, RegistryError, Scheme, join};
use crate::hosts::{Host, namespace};
use crate::http::{Http, HttpError, authority};

/// How a host's URLs differ from those of the protocol.
#[derive(Debug, Clone, Default)]
pub(super) struct Endpoint {
    /// The path that stands for `/v2`, without a slash at its end.
    root: Option<String>,
    /// The registry's name, which is sent as `?ns=`.
    namespace: Option<String>,
    pub(super) has_either_scheme: bool,
}

impl Endpoint {
    pub(super) fn url(&self, base: &Url, path: &str) -> Result<Url, RegistryError> {
        let mut url = join(base, path)?;
        let Some(rest) = url.path().strip_prefix("/v2/") else {
            return Ok(url);
        };
        if let Some(root) = &self.root {
            // A cache with a project in its path answers the version check only at the top.
            let top = root.split_once("/v2/").filter(|_| rest.is_empty());
            url.set_path(&top.map_or_else(|| format!("{root}/{rest}"), |(prefix, _)| format!("{prefix}/v2/")));
        }
        if let Some(namespace) = &self.namespace {
            url.query_pairs_mut().append_pair("ns", namespace);
        }
        Ok(url)
    }
}

/// The hosts whose TLS settings and headers also apply to requests for tokens.
#[derive(Default)]
pub(super) struct TokenHosts(Mutex<Vec<TokenHost>>);

struct TokenHost {
    host: String,
    http: Http,
    headers: HeaderMap,
    /// All challenges come from it, so it counts for every token service.
    is_only: bool,
    is_plain: bool,
}

impl TokenHosts {
    /// Whether a token service is on a host that the operator has configured without TLS.
    pub(super) fn is_plain(&self, realm: &Url) -> bool {
        lock(&self.0)
            .iter()
            .any(|known| known.is_plain && known.host == authority(realm))
    }

    /// Adds the headers of the host that a token service belongs to, and returns its pool.
    pub(super) fn prepare(&self, request: &mut Request) -> Option<Http> {
        let hosts = lock(&self.0);
        let service = authority(request.url());
        let found = hosts.iter().find(|known| known.is_only || known.host == service)?;
        let mut headers = found.headers.clone();
        if found.host != service {
            headers.remove(AUTHORIZATION);
        }
        headers.extend(std::mem::take(request.headers_mut()));
        *request.headers_mut() = headers;
        Some(found.http.clone())
    }
}

impl Client {
    /// Creates a client for one host of `registry`. What the host does not say comes from `options`.
    pub fn for_host(registry: &str, host: &Host, mut options: ClientOptions) -> Result<Self, RegistryError> {
        let url = host.url();
        // A host other than the registry itself may mirror several registries, so it is told which one is meant.
        let endpoint = Endpoint {
            root: url.as_ref().map(|url| url.path().trim_end_matches('/').to_owned()),
            namespace: host.is_foreign_to(registry).then(|| namespace(registry)),
            has_either_scheme: host.has_either_scheme && (url.is_some() || options.scheme != Scheme::Http),
        };

        match url.as_ref().map(Url::scheme) {
            Some("https") => options.scheme = Scheme::Https,
            Some(_) => options.scheme = Scheme::Http,
            None => {}
        }
        options.tls.skip_verify |= host.skip_verify;
        options.pools = options
            .pools
            .with(host.certificates.clone())
            .inheriting(host.proxy.clone());

        for (name, value) in &host.headers {
            let (Ok(name), Ok(mut value)) = (HeaderName::try_from(name), HeaderValue::try_from(value)) else {
                return Err(HttpError::Client(format!("the header {name:?} of hosts.toml cannot be sent")).into());
            };
            value.set_sensitive(true);
            options.headers.append(name, value);
        }
        let client = Self::new(&url.as_ref().map_or_else(|| registry.to_owned(), authority), options)?;
        // The headers of hosts.toml go to the host's token service too.
        Ok(client.at(endpoint).with_headers_for_tokens())
    }

    pub(super) fn with_headers_for_tokens(self) -> Self {
        if !self.0.headers.is_empty() {
            self.ask_for_tokens_like(&self);
        }
        self
    }

    /// Reaches a token service on the host of `other` with that client's TLS settings and headers.
    pub(crate) fn ask_for_tokens_like(&self, other: &Self) {
        lock(&self.0.identity.hosts.0).push(TokenHost {
            host: other.0.host.clone(),
            http: other.0.http.clone(),
            headers: other.0.headers.clone(),
            is_plain: other.0.scheme == Scheme::Http,
            is_only: Arc::ptr_eq(&self.0, &other.0),
        });
    }

    /// Gives a new client the path of a configured URL. `/v2` is appended, unless the path has it.
    #[must_use]
    pub fn below(self, url: &Url) -> Self {
        let path = url.path().trim_end_matches('/');
        let root = if path.split('/').any(|part| part == "v2") {
            path.to_owned()
        } else {
            format!("{path}/v2")
        };
        self.at(Endpoint {
            root: Some(root),
            ..Endpoint::default()
        })
    }

    pub(super) fn at(mut self, endpoint: Endpoint) -> Self {
        Arc::get_mut(&mut self.0).expect("a new client has no clones").endpoint = endpoint;
        self
    }

    /// Returns `plain` only if the host fails with TLS and answers without.
    pub(super) async fn prefer_tls(&self, https: Url, plain: Url) -> Result<Url, RegistryError> {
        self.0.traffic.count_request();
        match self.0.http.send(Request::new(Method::GET, join(&https, "v2/")?)).await {
            Ok(_) | Err(HttpError::Untrusted { .. }) => Ok(https),
            Err(error) if error.is_without_tls() => Ok(plain),
            Err(_) if self.accepts_plain_http(&plain).await? => Ok(plain),
            Err(error) => Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn configured_path_stands_for_v2() {
        for (path, root) in [
            ("", "/v2"),
            ("/v2/", "/v2"),
            ("/cache/", "/cache/v2"),
            ("/v2/hub", "/v2/hub"),
        ] {
            let client = Client::new("h.test", ClientOptions::default()).unwrap();
            let client = client.below(&format!("https://h.test{path}").parse().unwrap());
            let url = client.url("v2/app/tags/list?n=1").await.unwrap();
            assert_eq!(url.as_str(), format!("https://h.test{root}/app/tags/list?n=1"));
        }
    }

    #[tokio::test]
    async fn only_another_server_is_told_the_registry() {
        for (root, query) in [
            ("https://registry-1.docker.io:443/v2", None),
            ("http://h.test", Some("ns=docker.io")),
        ] {
            let host = Host {
                root: Some(root.into()),
                ..Host::default()
            };
            let client = Client::for_host("index.docker.io", &host, ClientOptions::default()).unwrap();
            assert_eq!(client.url("v2/app/manifests/1").await.unwrap().query(), query);
        }
    }
}
