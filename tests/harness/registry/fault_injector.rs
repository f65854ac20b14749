//! Fault injection for blob responses.
//!
//! A change also affects responses in flight: a slow or hanging one continues at full speed when the fault is cleared,
//! as with a server that was overloaded or stopped.

use std::convert::Infallible;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_LENGTH, CONTENT_RANGE, RETRY_AFTER, USER_AGENT};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use tokio::sync::watch;

use crate::registry::response_quirk::ResponseQuirk;

/// A fault that is applied to every response.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ResponseFault {
    /// No fault.
    #[default]
    None,
    /// This status instead of the response.
    Status(StatusCode),
    /// 429 with this many seconds in `Retry-After`.
    RetryAfter(u64),
    /// The body fails after this many bytes.
    Truncated(usize),
    /// A 200 without a length, whose body ends properly after this many bytes.
    EndsEarly(usize),
    /// The body is limited to this many bytes per second.
    Slow(u64),
    /// No response.
    Hang,
    /// A well-formed response that is one byte too short.
    Short,
    /// Flipped bits in the body.
    Flipped(Audience),
    /// 429 with a date in `Retry-After`.
    RetryAfterDate,
    /// A response with a quirk.
    Quirk(ResponseQuirk),
}

impl ResponseFault {
    /// Returns a 429 whose `Retry-After` is the date two seconds from now.
    pub(crate) fn retry_after_date() -> Response {
        let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(2));
        (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, date)]).into_response()
    }
}

/// The clients that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// All clients.
    All,
    /// Only mirrors, which pass the bytes on to their clients.
    Mirrors,
}

/// The fault injector of one server.
#[derive(Debug, Default)]
pub struct FaultInjector {
    current: watch::Sender<ResponseFault>,
    hits: AtomicU64,
    mirror_hits: AtomicU64,
}

impl FaultInjector {
    /// Sets the fault.
    pub fn set(&self, fault: ResponseFault) {
        self.current.send_replace(fault);
    }

    /// Returns the current fault.
    pub fn current(&self) -> ResponseFault {
        *self.current.borrow()
    }

    /// Returns how many responses to mirrors had a fault.
    pub fn mirror_hits(&self) -> u64 {
        self.mirror_hits.load(Ordering::Relaxed)
    }

    /// Returns how many responses had a fault.
    pub fn hits(&self) -> u64 {
        self.hits.load(Ordering::Relaxed)
    }

    /// Applies the current fault to a response. `headers` are those of the request.
    pub async fn apply(
        &self,
        method: &Method,
        headers: &HeaderMap,
        response: impl Future<Output = Response>,
    ) -> Response {
        let fault = *self.current.borrow();
        let exempt = match fault {
            ResponseFault::None => true,
            ResponseFault::Flipped(Audience::Mirrors) => !is_mirror(headers),
            ResponseFault::Quirk(quirk) if quirk.affects_head_only() => method != Method::HEAD,
            _ => false,
        };
        if exempt {
            return response.await;
        }
        self.hits.fetch_add(1, Ordering::Relaxed);
        self.mirror_hits
            .fetch_add(u64::from(is_mirror(headers)), Ordering::Relaxed);
        match fault {
            ResponseFault::Status(status) => status.into_response(),
            ResponseFault::RetryAfter(seconds) => {
                (StatusCode::TOO_MANY_REQUESTS, [(RETRY_AFTER, seconds)]).into_response()
            }
            ResponseFault::Hang => {
                let mut current = self.current.subscribe();
                // Fails only if the injector was dropped, and then no client is waiting.
                drop(current.wait_for(|current| *current != ResponseFault::Hang).await);
                response.await
            }
            ResponseFault::None => response.await,
            ResponseFault::Truncated(after) => with_body(response.await, |body| truncate(body, after)),
            ResponseFault::EndsEarly(after) => end_early(response.await, after),
            ResponseFault::Flipped(_) => with_body(response.await, |body| body.map_ok(flip)),
            ResponseFault::Slow(rate) => {
                let current = self.current.subscribe();
                with_body(response.await, |body| slow(body, rate, current))
            }
            ResponseFault::RetryAfterDate => ResponseFault::retry_after_date(),
            ResponseFault::Quirk(quirk) => quirk.apply(response.await),
            ResponseFault::Short => shorten(response.await).await,
        }
    }
}

/// Whether the request comes from a mirror.
pub(crate) fn is_mirror(headers: &HeaderMap) -> bool {
    headers
        .get(USER_AGENT)
        .is_some_and(|agent| agent.as_bytes().starts_with(b"nydus-p2p/"))
}

fn with_body<S>(response: Response, change: impl FnOnce(axum::body::BodyDataStream) -> S) -> Response
where
    S: Stream<Item = Result<Bytes, axum::Error>> + Send + 'static,
{
    let (head, body) = response.into_parts();
    Response::from_parts(head, Body::from_stream(change(body.into_data_stream())))
}

fn truncate(
    body: impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static,
    after: usize,
) -> impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static {
    let mut left = after;
    body.map(move |part| {
        let part = part?;
        if left == 0 {
            return Err(axum::Error::new(std::io::Error::from(
                std::io::ErrorKind::ConnectionReset,
            )));
        }
        let part = part.slice(..part.len().min(left));
        left -= part.len();
        Ok(part)
    })
}

/// Answers as a gateway does whose backend has died.
fn end_early(mut response: Response, after: usize) -> Response {
    if !response.status().is_success() {
        return response;
    }
    *response.status_mut() = StatusCode::OK;
    response.headers_mut().remove(CONTENT_LENGTH);
    response.headers_mut().remove(CONTENT_RANGE);
    with_body(response, |body| {
        truncate(body, after).take_while(|part| std::future::ready(part.is_ok()))
    })
}

fn flip(part: Bytes) -> Bytes {
    let mut part = part.to_vec();
    let middle = part.len() / 2;
    if let Some(byte) = part.get_mut(middle) {
        *byte ^= 0x20;
    }
    part.into()
}

fn slow(
    body: impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static,
    rate: u64,
    current: watch::Receiver<ResponseFault>,
) -> impl Stream<Item = Result<Bytes, axum::Error>> + Send + 'static {
    body.then(move |part| {
        let mut current = current.clone();
        async move {
            let bytes = part.as_ref().map_or(0, |part| part.len() as u64);
            let pause = Duration::from_millis(bytes * 1000 / rate.max(1));
            let cleared = current.wait_for(|current| !matches!(current, ResponseFault::Slow(_)));
            drop(tokio::time::timeout(pause, cleared).await);
            part
        }
    })
}

/// Removes the last byte and adjusts only `Content-Length`.
async fn shorten(response: Response) -> Response {
    let (mut head, body) = response.into_parts();
    let Ok(bytes) = axum::body::to_bytes(body, 256 << 20).await else {
        return StatusCode::BAD_GATEWAY.into_response();
    };
    let bytes = bytes.slice(..bytes.len().saturating_sub(1));
    head.headers.insert(CONTENT_LENGTH, HeaderValue::from(bytes.len()));
    let body = stream::iter([Ok::<_, Infallible>(bytes)]);
    Response::from_parts(head, Body::from_stream(body))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn apply(injector: &FaultInjector, agent: &'static str) -> (StatusCode, Option<Vec<u8>>) {
        let headers = HeaderMap::from_iter([(USER_AGENT, HeaderValue::from_static(agent))]);
        let response = injector
            .apply(&Method::GET, &headers, async { "0123456789".into_response() })
            .await;
        let status = response.status();
        let body = axum::body::to_bytes(response.into_body(), 1 << 10).await;
        (status, body.ok().map(|bytes| bytes.to_vec()))
    }

    #[tokio::test]
    async fn faults_are_applied_and_counted() {
        let injector = FaultInjector::default();
        let table = [
            (ResponseFault::None, 200, Some(&b"0123456789"[..])),
            (ResponseFault::Status(StatusCode::BAD_GATEWAY), 502, Some(b"")),
            (ResponseFault::RetryAfter(3), 429, Some(b"")),
            (ResponseFault::Short, 200, Some(b"012345678")),
            (ResponseFault::Flipped(Audience::All), 200, Some(b"01234\x156789")),
            (ResponseFault::Flipped(Audience::Mirrors), 200, Some(b"0123456789")),
            (ResponseFault::Truncated(0), 200, None),
            (ResponseFault::RetryAfterDate, 429, Some(b"")),
            (
                ResponseFault::Quirk(ResponseQuirk::Html),
                200,
                Some(b"<html>please log in</html>"),
            ),
            (ResponseFault::Slow(1_000), 200, Some(b"0123456789")),
            (ResponseFault::Quirk(ResponseQuirk::NoHead), 200, Some(b"0123456789")),
        ];
        for (fault, status, body) in table {
            injector.set(fault);
            assert_eq!(
                apply(&injector, "reader").await,
                (StatusCode::from_u16(status).unwrap(), body.map(<[u8]>::to_vec))
            );
        }
        assert_eq!(injector.hits(), 8);
        injector.set(ResponseFault::Flipped(Audience::Mirrors));
        assert_ne!(apply(&injector, "nydus-p2p/0").await.1.unwrap(), b"0123456789");
    }

    #[tokio::test]
    async fn hanging_response_resumes_when_cleared() {
        let injector = FaultInjector::default();
        injector.set(ResponseFault::Hang);
        let waiting = apply(&injector, "reader");
        tokio::pin!(waiting);
        assert!(
            tokio::time::timeout(Duration::from_millis(50), &mut waiting)
                .await
                .is_err()
        );
        injector.set(ResponseFault::None);
        assert_eq!(waiting.await.1.unwrap(), b"0123456789");
    }
}
