//! Answers containerd so that a pull ends as it would without the mirror.
//!
//! containerd goes on to its next host after any failure, but reports only one of them. Version 1 reports the first
//! that is no 404. Version 2 reports the first status other than 404, or else a 404, or else the first failed request.
//! For a download, both report the first failure of any kind. So a 502 of the mirror would hide whatever the registry
//! says afterwards.

use axum::body::Body;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use http::header::{ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_RANGE, LOCATION, RANGE, USER_AGENT};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri};
use nydus_registry::hosts::OUTAGE_ROUTE;
use nydus_registry::http::{HttpError, is_loopback};

use super::failure::Failure;
use super::outage::is_bearer;
use super::request::Refused;
use crate::origin::error::UpstreamError;
use crate::serve::{base_url, range};
use crate::upstream::containerd_route::ContainerdRoute;
use crate::upstream::links::Links;

/// Marks a request that has come on [`OUTAGE_ROUTE`].
const CAME_BACK: HeaderName = HeaderName::from_static("x-shoal-came-back");

/// A caller that uses containerd's resolver, as nerdctl and Docker do too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Containerd {
    is_version_1: bool,
    /// Its release has the destination policy.
    knows_policy: bool,
    /// It has reached the mirror on loopback.
    is_local: bool,
    /// Its own attempt at the registry has just failed.
    pub(super) came_back: bool,
}

impl Containerd {
    pub(crate) fn of(uri: &Uri, headers: &HeaderMap) -> Option<Self> {
        namespace(uri)?;
        let agent = headers.get(USER_AGENT)?.to_str().ok()?;
        let (_, version) = agent
            .split_once("containerd/")
            .or(agent.split_once("containerd-client/"))?;
        let numbers = version.trim_start_matches('v').split(['.', '-', '+', '~', ' ']);
        let version = Vec::from_iter(numbers.take(3).map_while(|number| number.parse::<u32>().ok()));
        let mirror = base_url(uri, headers).and_then(|url| url.parse().ok());
        Some(Self {
            is_version_1: version.first() == Some(&1),
            knows_policy: match version[..] {
                [2, 0, patch] => patch >= 15,
                [2, 3, patch] => patch >= 9,
                _ => version[..] >= [2, 4, 4][..],
            },
            is_local: mirror.is_some_and(|url| is_loopback(&url)),
            came_back: headers.contains_key(CAME_BACK),
        })
    }

    /// Whether it may refuse to go from the mirror to a private address. `ctr` does so whatever the node's settings are,
    /// and a distribution may have added the policy to an older release.
    pub(super) fn has_policy(self, links: &Links) -> bool {
        self.is_local && (self.knows_policy || links.enforces_policy())
    }

    /// Returns the answer that containerd gets in place of a failure's usual one, if any.
    ///
    /// containerd tries its next host after any failure but reports only one, so a 502 of the mirror would hide what
    /// the registry says. `has_tag_failed` says that the tag's record waits for containerd's own attempt.
    pub(super) fn step_aside(
        self,
        request: &Parts,
        failure: &Failure,
        route: &ContainerdRoute,
        has_tag_failed: bool,
    ) -> Option<Response> {
        let resolves = request.method == Method::HEAD && request.uri.path().contains("/manifests/");
        let error = match failure {
            Failure::Upstream(error) | Failure::Unchecked(error) => Some(&**error),
            Failure::Request(Refused::Registry(_)) | Failure::Size | Failure::Overloaded => None,
            Failure::Request(_) | Failure::Range { .. } | Failure::Precondition => return None,
        };
        match error {
            Some(UpstreamError::Refused { status, challenges, .. }) => {
                let has_tried = request.headers.contains_key(AUTHORIZATION);
                let gives_tokens = challenges.iter().any(|challenge| is_bearer(Some(challenge)));
                let is_denial = matches!(*status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN);
                // containerd may succeed at the registry with an account that the mirror is not given.
                let account_may_help = route.has_unlent_account && is_denial && (has_tried || !gives_tokens);
                if !(resolves && account_may_help) {
                    return Some(relay(request, failure, *status));
                }
            }
            Some(UpstreamError::Busy { .. }) if !resolves && !has_tag_failed => {
                return Some(relay(request, failure, StatusCode::TOO_MANY_REQUESTS));
            }
            Some(UpstreamError::Broken { status, .. }) if !resolves && !has_tag_failed => {
                return Some(relay(request, failure, *status));
            }
            // The next host gets the same status, and containerd retries there. After a redirect it would also wait for
            // a timeout twice, which only the tag's record is worth.
            Some(error) if (is_status(error) || error.is_timeout()) && !has_tag_failed => {}
            // The further ranges of a parallel download would come back here.
            _ if self.came_back || request.headers.contains_key(RANGE) => {}
            _ => {
                // containerd is sent to the registry, so that it reports the failure in its own words.
                if let Some(redirect) = redirect_to_registry(&request.uri, route) {
                    return Some(redirect);
                }
            }
        }

        // These answers rank lowest in containerd's report: a 404 in version 1, and else a failed request.
        if resolves && self.is_version_1 {
            return Some(StatusCode::NOT_FOUND.into_response());
        }
        Some(failed_request(&error.map_or_else(|| failure.to_string(), describe)))
    }
}

/// Whether the registry has answered with 429 or a 5xx.
pub(super) fn is_status(error: &UpstreamError) -> bool {
    matches!(error, UpstreamError::Busy { .. } | UpstreamError::Broken { .. })
}

/// Returns the registry that containerd names in `?ns=`.
pub fn namespace(uri: &Uri) -> Option<String> {
    let mut pairs = url::form_urlencoded::parse(uri.query()?.as_bytes());
    pairs.find(|(key, _)| key == "ns").map(|(_, name)| name.into_owned())
}

/// Gives a request of [`OUTAGE_ROUTE`] its ordinary path. Returns whether it was one.
pub(super) fn take_outage_route(request: &mut Request) -> bool {
    request.headers_mut().remove(CAME_BACK);
    let target = request.uri().path_and_query().map_or("", |target| target.as_str());
    let ordinary = target
        .strip_prefix(OUTAGE_ROUTE)
        .and_then(|rest| format!("/v2{rest}").parse().ok());
    let Some(uri) = ordinary else { return false };
    *request.uri_mut() = uri;
    request.headers_mut().insert(CAME_BACK, HeaderValue::from_static("1"));
    true
}

/// Whether containerd looks among the blobs for a manifest that no host had. A grant for that digest would make it seem
/// to be one.
pub(super) fn resolves_at_blobs(request: &Request) -> bool {
    let wants_manifest = |accept: &HeaderValue| accept.to_str().is_ok_and(|types| types.contains(".manifest."));
    request.method() == Method::HEAD
        && request.uri().path().contains("/blobs/")
        && request.headers().get_all(ACCEPT).iter().any(wants_manifest)
        && Containerd::of(request.uri(), request.headers()).is_some()
}

/// Sends a client on with an answer that it does not report, provided that an earlier request has failed too.
pub fn pass(request: &Request) -> Response {
    match Containerd::of(request.uri(), request.headers()) {
        Some(Containerd {
            is_version_1: false, ..
        }) => failed_request("this request is for the next host"),
        _ => StatusCode::NOT_FOUND.into_response(),
    }
}

/// Answers with the registry's own status and message.
fn relay(request: &Parts, failure: &Failure, status: StatusCode) -> Response {
    let mut answer = failure.answer(request.method == Method::HEAD, super::resource(request.uri.path()));
    *answer.status_mut() = status;
    answer
}

/// Has containerd ask the registry itself, so that the first failure is in its own words.
fn redirect_to_registry(uri: &Uri, route: &ContainerdRoute) -> Option<Response> {
    let redirect = route.redirect.as_ref()?;
    let path = uri.path().strip_prefix("/v2")?;
    let query = uri
        .query()
        .filter(|_| redirect.is_foreign)
        .map(|query| format!("?{query}"))
        .unwrap_or_default();
    let location = HeaderValue::try_from(format!("{}{path}{query}", redirect.root)).ok()?;
    Some((StatusCode::TEMPORARY_REDIRECT, [(LOCATION, location)]).into_response())
}

/// Returns an answer that counts as a failed request, which ranks lowest, and whose message quotes `cause`.
pub(super) fn failed_request(cause: &str) -> Response {
    // Go refuses a location that begins with a colon.
    let printable = cause
        .chars()
        .filter(|letter| *letter == ' ' || letter.is_ascii_graphic());
    let location: String = ": ".chars().chain(printable).collect();
    (StatusCode::TEMPORARY_REDIRECT, [(LOCATION, location)], Body::empty()).into_response()
}

/// Adds Go's words for a cause, which are those that operators search for.
pub fn describe(error: &UpstreamError) -> String {
    let UpstreamError::Unreachable { source, .. } = error else {
        return error.to_string();
    };
    let reason = source.to_string().to_lowercase();
    let has = |word| reason.contains(word);
    let words = match source {
        HttpError::Untrusted { .. } if has("notvalidforname") => "x509: certificate is not valid for this name",
        HttpError::Untrusted { .. } if has("expired") || has("notvalidyet") => {
            "x509: certificate has expired or is not yet valid"
        }
        HttpError::Untrusted { .. } => "x509: certificate signed by unknown authority",
        HttpError::Connect { slow: true, .. } => "i/o timeout",
        _ if source.is_without_tls() => "server gave HTTP response to HTTPS client",
        _ if has("connection refused") => "connection refused",
        _ if has("lookup address") => "no such host",
        _ if source.is_refused_by_proxy() => "Proxy Authentication Required",
        HttpError::Broken { .. } => "EOF",
        _ => return error.to_string(),
    };
    format!("{words} ({source})")
}

/// Keeps a download on one request. containerd resumes that at another host, but sends all parts of a parallel download
/// to the first.
pub(super) fn keep_on_one_request(request: &HeaderMap, answer: &mut Response) {
    let asked = request.get(RANGE).and_then(|range| range.to_str().ok());
    if answer.status() != StatusCode::PARTIAL_CONTENT || !range::is_open_ended(asked) {
        return;
    }
    if range::is_all(asked) {
        *answer.status_mut() = StatusCode::OK;
        answer.headers_mut().remove(CONTENT_RANGE);
    } else {
        // It divides only a body whose length it is told.
        answer.headers_mut().remove(CONTENT_LENGTH);
    }
}
