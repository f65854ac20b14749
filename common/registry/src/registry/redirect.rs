//! Registry redirects.
//!
//! Redirects are followed manually to protect the credential: `Authorization` and other headers meant for the registry
//! go only to the same scheme, host and port.

use http::header::{CONTENT_TYPE, LOCATION, REFERER};
use http::{HeaderMap, Method, StatusCode};
use reqwest::{Request, Response, Url};

use super::{Call, Client, RegistryError, Traffic, base_url};
use crate::http::{Http, PATIENCE, Policy, loggable};

/// Redirects followed for one request; S3 in front of a CDN needs two, so ten is a loop.
const MAX_HOPS: usize = 10;

/// One redirect.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Hop {
    from: Url,
    pub(super) to: Url,
    /// That of the host which has begun the redirects, if it is obeyed.
    policy: Option<Policy>,
}

impl Client {
    /// Follows the redirects of `response` and returns the final response.
    ///
    /// `Authorization` is sent only while scheme, host and port stay the same.
    pub async fn follow(&self, call: &Call<'_>, response: Response) -> Result<Response, RegistryError> {
        Ok(self.follow_to_target(call, response).await?.0)
    }

    /// Also returns the last hop, if there was one.
    pub(super) async fn follow_to_target(
        &self,
        call: &Call<'_>,
        mut response: Response,
    ) -> Result<(Response, Option<Hop>), RegistryError> {
        let policy = call.obeys_policy.then(|| self.http().policy_behind(&response));
        let mut last = None;
        for _ in 0..MAX_HOPS {
            if !is_repeated(&call.method, response.status()) {
                return Ok((response, last));
            }
            let hop = Hop {
                from: response.url().clone(),
                to: self.next_hop(&response)?,
                policy,
            };
            let sending = Box::pin(self.call_at(call, &hop));
            response = if self.is_own(&hop.to) {
                sending.await?
            } else {
                self.http().after_redirect(response, &hop.to, sending).await?
            };
            last = Some(hop);
        }
        Err(too_many_hops(&call.url))
    }

    /// Sends `call` to where a redirect has led.
    pub(super) async fn call_at(&self, call: &Call<'_>, hop: &Hop) -> Result<Response, RegistryError> {
        let mut moved = Call {
            url: hop.to.clone(),
            ..call.clone()
        };
        set_referer(&mut moved.headers, &hop.from, &hop.to);
        under(hop.policy, self.call(&moved)).await
    }

    pub(super) async fn call_and_follow(&self, call: &Call<'_>) -> Result<Response, RegistryError> {
        let response = self.call(call).await?;
        self.follow(call, response).await
    }

    /// Sends a caller's request to the registry's token service, without the client's credential or headers.
    pub async fn relay_to_token_service(
        &self,
        request: Request,
        policy: Option<Policy>,
    ) -> Result<Response, RegistryError> {
        let registry = self.url("v2/").await?;
        under(
            policy,
            ask_token_service(self.http(), self.traffic(), &registry, request),
        )
        .await
    }

    fn next_hop(&self, response: &Response) -> Result<Url, RegistryError> {
        let wrong = |reason| RegistryError::redirect(response.url(), reason);
        let mut next = location(response)?;
        if let Some(scheme) = &self.0.blob_url_scheme {
            next.set_scheme(scheme)
                .map_err(|()| wrong("to where `blob_url_scheme` cannot be used"))?;
        }
        if let Some(host) = &self.0.blob_redirected_host {
            let other = base_url(next.scheme(), host)?;
            next.set_host(other.host_str())
                .map_err(|_| wrong("to where `blob_redirected_host` cannot be used"))?;
            next.set_port(other.port())
                .map_err(|()| wrong("to where `blob_redirected_host` cannot be used"))?;
        }
        Ok(next)
    }
}

/// Sends a request to a token service that `challenger` has named, and follows its redirects. Another origin gets none
/// of its headers. A form may hold the password, so its redirect to another origin is the final response.
pub(super) async fn ask_token_service(
    http: &Http,
    traffic: &Traffic,
    challenger: &Url,
    mut request: Request,
) -> Result<Response, RegistryError> {
    let send = |request: &Request| {
        traffic.count_request();
        let copy = request.try_clone().expect("a form is in memory");
        Box::pin(http.send_for(Some(challenger), copy, http.timeouts().first_byte.max(PATIENCE)))
    };
    let mut response = send(&request).await?;
    for _ in 0..MAX_HOPS {
        if !is_redirect(response.status()) {
            return Ok(response);
        }
        if response.status() == StatusCode::SEE_OTHER {
            *request.method_mut() = Method::GET;
            *request.body_mut() = None;
            request.headers_mut().remove(CONTENT_TYPE);
        }
        let next = location(&response)?;
        if next.origin() != request.url().origin() {
            if request.body().is_some() {
                return Ok(response);
            }
            request.headers_mut().clear();
        }
        set_referer(request.headers_mut(), response.url(), &next);
        *request.url_mut() = next.clone();
        let sending = send(&request);
        // This sends the request. Where addresses are restricted, it refuses a remote host's redirect to loopback.
        response = http.after_redirect(response, &next, sending).await?;
    }
    Err(too_many_hops(request.url()))
}

async fn under<F: Future>(policy: Option<Policy>, work: F) -> F::Output {
    match policy {
        Some(policy) => policy.apply(work).await,
        None => work.await,
    }
}

/// Names the redirecting URL as containerd does, because some stores refuse foreign links. Its query may be a signature.
fn set_referer(headers: &mut HeaderMap, from: &Url, to: &Url) {
    headers.remove(REFERER);
    if from.scheme() == "http" || to.scheme() == "https" {
        headers.extend(loggable(from).parse().ok().map(|from| (REFERER, from)));
    }
}

fn location(response: &Response) -> Result<Url, RegistryError> {
    let wrong = |reason| RegistryError::redirect(response.url(), reason);
    let location = response
        .headers()
        .get(LOCATION)
        .ok_or_else(|| wrong("without a `Location`"))?;
    let location = std::str::from_utf8(location.as_bytes()).map_err(|_| wrong("to a `Location` that is not UTF-8"))?;
    let next = response.url().join(location).map_err(|_| wrong("to an invalid URL"))?;
    if !matches!(next.scheme(), "http" | "https") || next.host().is_none() {
        return Err(wrong("to a URL that is not HTTP"));
    }
    Ok(next)
}

fn too_many_hops(url: &Url) -> RegistryError {
    RegistryError::redirect(url, "in a loop, or too often")
}

/// Whether `status` asks for the same request at another URL. 303 asks for a GET, which cannot stand for a write.
fn is_repeated(method: &Method, status: StatusCode) -> bool {
    is_redirect(status) && (method.is_safe() || status != StatusCode::SEE_OTHER)
}

pub fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}
