//! Decides which registry requests of `pod_listen` are served.
//!
//! A pod is no part of the node. It gets what a registry would give it from the node's address, and nothing else.

use axum::extract::Request;
use http::header::{ACCEPT, AUTHORIZATION, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE};
use http::{HeaderMap, HeaderName, Method, StatusCode, Uri};
use nydus_registry::route::Hint;

use super::Proxy;
use super::prefixed::Prefixed;
use super::request::Refused;
use crate::origin::Listener;

/// Those of the registry protocol. With others, a caller claims to be nydusd, containerd or another mirror.
const KEPT_HEADERS: [HeaderName; 6] = [ACCEPT, AUTHORIZATION, IF_MATCH, IF_NONE_MATCH, IF_RANGE, RANGE];

/// Why a pod has to ask the registry itself.
#[derive(Debug, thiserror::Error)]
pub enum Closed {
    #[error(transparent)]
    Request(#[from] Refused),
    #[error("startup profiles and the cluster's artifacts are not served to pods")]
    Hint,
    #[error("registry `{0}` has no entry of its own on this mirror, and `*` is not open to pods; list it by name")]
    Unlisted(String),
    #[error(
        "this mirror reads `{0}` with the node's login, certificate or headers, which are not lent to pods; pull \
         from the registry itself"
    )]
    Lent(String),
}

impl Closed {
    pub fn status(&self) -> StatusCode {
        match self {
            Self::Request(refused) => refused.status(),
            Self::Hint | Self::Unlisted(_) | Self::Lent(_) => StatusCode::FORBIDDEN,
        }
    }
}

/// Reduces a pod's request to what it may ask for, or refuses it. No upstream hears of a refused one.
pub fn admit(proxy: &Proxy, request: &mut Request) -> Result<(), Closed> {
    if ![Method::GET, Method::HEAD].contains(request.method()) {
        return Err(Refused::Method.into());
    }
    if Hint::in_path(request.uri().path()).is_some() {
        return Err(Closed::Hint);
    }
    strip(request);

    let registry = match Prefixed::of(&proxy.parser, request) {
        Some(prefixed) => Some(prefixed.registry().to_owned()),
        None => proxy.parser.registry(request.uri(), request.headers())?,
    };
    let Some(registry) = registry else { return Ok(()) };
    if !proxy.parser.lists(&registry) {
        return Err(Closed::Unlisted(registry));
    }
    // The cache does not know whether a piece was read with what is lent, so such a registry is closed as a whole.
    let client = proxy.upstreams.links().registry_client(&registry);
    if client.is_none_or(|(_, lends)| lends) {
        return Err(Closed::Lent(registry));
    }
    Ok(())
}

fn strip(request: &mut Request) {
    let mut kept = HeaderMap::new();
    for name in KEPT_HEADERS {
        for value in request.headers().get_all(&name) {
            kept.append(&name, value.clone());
        }
    }
    *request.headers_mut() = kept;
    // In HTTP/2 every request has an authority, and it names this mirror.
    if let Some(path) = request.uri().path_and_query().cloned() {
        *request.uri_mut() = Uri::from(path);
    }
    request.extensions_mut().insert(Listener::Pods);
}
