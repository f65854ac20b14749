//! Registry redirects.
//!
//! Redirects are followed manually to protect the credential: `Authorization` and other headers meant for the registry
//! go only to the same scheme, host and port.

use http::StatusCode;
use http::header::LOCATION;
use reqwest::{Response, Url};

use super::{Call, Client, RegistryError, base_url};
use crate::http::loggable;

/// Redirects followed for one request; S3 in front of a CDN needs two, so ten is a loop.
const MAX_HOPS: usize = 10;

impl Client {
    /// Follows the redirects of `response` and returns the final response.
    ///
    /// `Authorization` is sent only while scheme, host and port stay the same.
    #[doc(hidden)]
    pub async fn follow(&self, call: &Call<'_>, mut response: Response) -> Result<Response, RegistryError> {
        for _ in 0..MAX_HOPS {
            if !is_redirect(response.status()) {
                return Ok(response);
            }
            let next = self.next_hop(&response)?;
            let hop = Call { url: next, body: None, ..call.clone() };
            let sending = Box::pin(self.call(&hop));
            response = if self.is_own(&hop.url) {
                sending.await?
            } else {
                self.http().after_redirect(response, &hop.url, sending).await?
            };
        }
        Err(RegistryError::Redirect { url: loggable(&call.url), reason: "in a loop, or too often" })
    }

    fn next_hop(&self, response: &Response) -> Result<Url, RegistryError> {
        let wrong = |reason| RegistryError::Redirect { url: loggable(response.url()), reason };
        let location = response.headers().get(LOCATION).ok_or_else(|| wrong("without a `Location`"))?;
        let location =
            std::str::from_utf8(location.as_bytes()).map_err(|_| wrong("to a `Location` that is not UTF-8"))?;
        let mut next = response.url().join(location).map_err(|_| wrong("to an invalid URL"))?;
        if !matches!(next.scheme(), "http" | "https") || next.host().is_none() {
            return Err(wrong("to a URL that is not HTTP"));
        }
        if let Some(scheme) = &self.0.blob_url_scheme {
            next.set_scheme(scheme).map_err(|()| wrong("to where `blob_url_scheme` cannot be used"))?;
        }
        if let Some(host) = &self.0.blob_redirected_host {
            let other = base_url(next.scheme(), host)?;
            next.set_host(other.host_str()).map_err(|_| wrong("to where `blob_redirected_host` cannot be used"))?;
            next.set_port(other.port()).map_err(|()| wrong("to where `blob_redirected_host` cannot be used"))?;
        }
        Ok(next)
    }
}

#[doc(hidden)]
pub fn is_redirect(status: StatusCode) -> bool {
    matches!(status.as_u16(), 301 | 302 | 303 | 307 | 308)
}
