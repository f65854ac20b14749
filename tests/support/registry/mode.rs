//! The faults and habits of the mock registry.

use std::time::Duration;

/// How the registry treats requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Mode {
    /// As the spec says.
    #[default]
    Plain,
    /// Requests are accepted and never answered.
    Silent,
    /// Requests for blobs wait for another mode.
    Stall,
    /// HEAD requests wait for another mode.
    StallHead,
    /// Bodies of blobs stop after 64 KiB until the gate opens.
    Gated,
    /// Bodies pause this long after each 64 KiB.
    Throttled(Duration),
    /// Each GET of a blob waits this long for its headers.
    Late(Duration),
    /// Each body pauses this long, once, after its first part.
    Pausing(Duration),
    /// The connection closes after this many bytes of a body.
    CutAfter(usize),
    /// 503 for everything.
    Down,
    /// This status for everything, with `Retry-After: 7`.
    Status(u16),
    /// 429 for everything, with so many seconds in `Retry-After`.
    RateLimited(u64),
    /// This status and body for everything.
    StatusWithBody(u16, &'static str),
    /// This status for GET of blobs.
    GetStatus(u16),
    /// 405 for HEAD.
    NoHead,
    /// A web page with 200 for everything.
    Html,
    /// Redirects authorized requests for blobs to their path below this URL.
    Redirect(String),
    /// 200 and the whole blob for any range.
    NoRanges,
    /// The same without a length: a body ends with its connection.
    NoLength,
    /// The same in chunks. HEAD finds only blobs that were read, and states a length of 0.
    PullThrough,
    /// `Content-Range` is one byte off.
    WrongRange,
    /// Blobs state a `Content-Encoding`.
    Encoded,
    /// The lowest bit of every byte is flipped.
    Corrupt,
}
