//! Registry redirects.
//!
//! Redirects are followed manually to protect the credential: `Authorization` and other headers meant for the registry
//! go only to the same scheme, host and port.

use http::header::{CONTENT_TYPE, LOCATION};
use http::{Method, StatusCode};
use reqwest::{Request, Response, Url};

use super::{Call, Client, RegistryError, Traffic, base_url};
use crate::http::{Http, PATIENCE};

/// Redirects followed for one request; S3 in front of a CDN needs two, so ten is a loop.
const MAX_HOPS: usize = 10;

impl Client {
    /// Follows the redirects of `response` and returns the final response.
    ///
    /// `Authorization` is sent only while scheme, host and port stay the same.
    pub async fn follow(&self, call: &Call<'_>, mut response: Response) -> Result<Response, RegistryError> {
        for _ in 0..MAX_HOPS {
            if !is_repeated(&call.method, response.status()) {
                return Ok(response);
            }
            let next = self.next_hop(&response)?;
            let hop = Call {
                url: next,
                ..call.clone()
            };
            let sending = Box::pin(self.call(&hop));
            response = if self.is_own(&hop.url) {
                sending.await?
            } else {
                self.http().after_redirect(response, &hop.url, sending).await?
            };
        }
        Err(too_many_hops(&call.url))
    }

    pub(super) async fn call_and_follow(&self, call: &Call<'_>) -> Result<Response, RegistryError> {
        let response = self.call(call).await?;
        self.follow(call, response).await
    }

    /// Sends a caller's request to the registry's token service, without the client's credential or headers.
    pub async fn relay_to_token_service(&self, request: Request) -> Result<Response, RegistryError> {
        ask_token_service(self.http(), self.traffic(), &self.url("v2/").await?, request).await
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
        *request.url_mut() = next.clone();
        let sending = send(&request);
        // This sends the request. Where addresses are restricted, it refuses a remote host's redirect to loopback.
        response = http.after_redirect(response, &next, sending).await?;
    }
    Err(too_many_hops(request.url()))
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
