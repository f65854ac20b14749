//! Passes on what is not cached.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use futures::stream;
use http::header::{CONTENT_LENGTH, RANGE};
use http::{HeaderName, Method, StatusCode, header};
use nydus_registry::registry::head::length;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::OwnedSemaphorePermit;

use super::client::{KEPT_HEADERS, Outgoing};
use super::download::{File, no_body};
use super::failure::Failure;
use super::lookup::successful;
use super::request::Request;
use super::source::Source;
use crate::cache::hash::WholeHash;
use crate::counters::NameLabel;
use crate::origin::Credential;
use crate::serve::range::{Wanted, is_open_ended};

const REQUEST_HEADERS: [HeaderName; 6] =
    [header::ACCEPT, RANGE, header::IF_RANGE, header::IF_MATCH, header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE];
/// Besides those that documents keep.
const RESPONSE_HEADERS: [HeaderName; 5] =
    [CONTENT_LENGTH, header::CONTENT_RANGE, header::CONTENT_ENCODING, header::ACCEPT_RANGES, header::CACHE_CONTROL];

impl Source {
    /// Returns the counters of bytes that are sent to callers.
    pub(super) fn served(&self) -> Vec<Counter> {
        let metrics = &self.driver.metrics;
        vec![metrics.served.clone(), metrics.served_by_source.get_or_create(&NameLabel::new(&self.client.name)).clone()]
    }

    /// Sends a caller's read to `url`.
    pub(super) async fn forward(
        &self,
        request: &Request,
        url: url::Url,
        credential: &Credential,
    ) -> Result<reqwest::Response, Failure> {
        let with =
            |outgoing: Outgoing, name: HeaderName| outgoing.with(name.clone(), request.headers.get(name).cloned());
        let outgoing = REQUEST_HEADERS.into_iter().fold(Outgoing::new(request.method.clone(), url), with);
        Ok(self.client.send(outgoing, credential).await?)
    }

    /// Returns a response of the source as it is, but for its headers. With a `hash` its end is held back unless it matches.
    pub(super) fn relay(
        &self,
        response: reqwest::Response,
        hash: Option<WholeHash>,
        permit: OwnedSemaphorePermit,
    ) -> Response {
        let mut answer = Response::new(no_body());
        *answer.status_mut() = response.status();
        for name in KEPT_HEADERS.map(HeaderName::from_static).into_iter().chain(RESPONSE_HEADERS) {
            response
                .headers()
                .get_all(&name)
                .iter()
                .for_each(|value| _ = answer.headers_mut().append(&name, value.clone()));
        }
        let counters = [self.served(), vec![self.client.received.clone()]].concat();
        let state = (self.client.client.http().body(response), hash, counters, permit);
        *answer.body_mut() = Body::from_stream(stream::try_unfold(state, async |mut state| {
            let (body, hash, counters, _) = &mut state;
            let Some(bytes) = body.next().await.map_err(std::io::Error::other)? else { return Ok(None) };
            if hash.as_mut().is_some_and(|hash| !hash.update(&bytes)) {
                tracing::warn!(?hash, "digest mismatch in a file that is passed through: its end is held back");
                return Err(std::io::Error::other("digest mismatch"));
            }
            counters.iter().for_each(|counter| _ = counter.inc_by(bytes.len() as u64));
            Ok(Some((bytes, state)))
        }));
        answer
    }

    /// Answers GET for a file that is not read in pieces. `head` is the answer to HEAD.
    pub(super) async fn pass_through(
        self: &Arc<Self>,
        request: &Request,
        file: &File,
        head: Response,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        let resolved = self.resolve(&file.locator, &file.credential).await?;
        let (url, document) = (resolved.url, successful(resolved.document)?);
        let hash = document.object().zip(document.head.size).and_then(|(object, size)| WholeHash::new(object.0, size));
        let (asked, size) = (request.header(RANGE), document.head.size.unwrap_or_default());
        let is_bounded =
            matches!(Wanted::of(asked, size), Wanted::Part(part) if part != (0..size)) && !is_open_ended(asked);
        if hash.is_none() {
            return Ok(self.relay(self.forward(request, url, &file.credential).await?, None, permit));
        }
        // A resume gets the whole, because its beginning cannot be checked.
        let range = request.headers.get(RANGE).cloned().filter(|_| is_bounded);
        let response = self.client.send(Outgoing::new(Method::GET, url).with(RANGE, range), &file.credential).await?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT if is_bounded => Ok(self.relay(response, None, permit)),
            StatusCode::OK if length(response.headers()).is_none_or(|length| length == size) => {
                Ok(Response::from_parts(head.into_parts().0, self.relay(response, hash, permit).into_body()))
            }
            status => {
                Err(self.client.invalid(format!("answers GET with {status}, or with another size than HEAD")).into())
            }
        }
    }
}
