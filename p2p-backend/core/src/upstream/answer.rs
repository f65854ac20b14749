//! The response of an upstream.

use std::ops::Range;
use std::sync::Arc;

use http::header::{CONTENT_LENGTH, CONTENT_RANGE};
use http::{HeaderMap, HeaderValue, StatusCode};
use nydus_registry::http::Body;
use nydus_registry::registry::head::{length, no_blob};
use nydus_scheduler::port::Upstream;

use super::Call;
use super::spool::Spool;
use super::stream::Part;
use crate::origin::error::UpstreamError;

/// A successful answer; [`Upstreams::next`](super::Upstreams::next) gives its body.
#[derive(Debug)]
pub struct Answer {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub(super) via: Upstream,
    pub registry: String,
    pub path: String,
    pub(crate) body: Payload,
}

/// The source of a response's bytes.
#[derive(Debug)]
pub(crate) enum Payload {
    /// Streamed from the upstream.
    Wire(Body),
    /// From the spool, if the upstream ignored the range.
    Spooled { whole: Arc<Spool>, left: Range<u64> },
    /// The same without room for a spool.
    Streamed(Box<Part>),
}

impl Answer {
    /// Whether the response has more than the requested `range`.
    pub(crate) fn ignores_range(&self, range: &Range<u64>) -> bool {
        self.status == StatusCode::OK
            && no_blob(&self.headers).is_none()
            && length(&self.headers).is_none_or(|length| range.start > 0 || length > range.end)
    }

    /// Whether the upstream sends just this range.
    pub(crate) fn is_ranged(&self) -> bool {
        self.status == StatusCode::PARTIAL_CONTENT && matches!(self.body, Payload::Wire(_))
    }

    /// Reports, to the first caller only, that the whole blob arrives instead of a range. It is not downloaded again.
    pub(crate) fn brings_all(&self) -> bool {
        match &self.body {
            Payload::Wire(_) => false,
            Payload::Spooled { whole, .. } => whole.take(),
            Payload::Streamed(part) => part.is_first,
        }
    }
}

/// Returns the answer that a registry with ranges would give for the bytes `left` of a blob of `size` bytes.
pub(super) fn partial(size: u64, left: Range<u64>, body: Payload, call: &Call<'_>) -> Result<Answer, UpstreamError> {
    if left.is_empty() {
        return Err(UpstreamError::refused(call.registry, StatusCode::RANGE_NOT_SATISFIABLE));
    }
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_LENGTH, (left.end - left.start).into());
    headers.insert(CONTENT_RANGE, content_range_of(&left, size));
    Ok(Answer {
        status: StatusCode::PARTIAL_CONTENT,
        headers,
        via: Upstream::Registry,
        registry: call.registry.to_owned(),
        path: call.path.to_owned(),
        body,
    })
}

/// Returns the `Content-Range` of a part that is not empty.
pub(crate) fn content_range_of(part: &Range<u64>, size: u64) -> HeaderValue {
    let text = format!("bytes {}-{}/{size}", part.start, part.end - 1);
    HeaderValue::try_from(text).expect("numbers are visible ASCII")
}
