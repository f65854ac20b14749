//! Unusual blob responses, both valid and invalid.

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode, Version};
use axum::response::{IntoResponse as _, Response};
use futures::stream;

/// A modification of a blob response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Oddity {
    /// An HTML page with status 200.
    Html,
    /// `Content-Encoding: gzip` on an unchanged body.
    Encoded,
    /// No `Content-Range`.
    NoContentRange,
    /// A `Content-Range` of other bytes.
    OtherContentRange,
    /// A chunked body without `Content-Length`.
    Chunked,
    /// A body without a length that ends when the connection closes.
    UntilClose,
    /// A body that never ends.
    Endless,
    /// The whole blob, ignoring `Range`. The proxy implements this one.
    Whole,
    /// A wrong `Docker-Content-Digest`.
    OtherDigest,
    /// No `Docker-Content-Digest`.
    NoDigest,
    /// Status 405 for HEAD.
    NoHead,
    /// No `Content-Length` for HEAD.
    NoLength,
}

const DIGEST: &str = "docker-content-digest";

impl Oddity {
    /// Applies the quirk to a correct response.
    pub(crate) fn of(self, mut answer: Response) -> Response {
        match self {
            Self::Html => return ([(CONTENT_TYPE, "text/html")], "<html>please log in</html>").into_response(),
            Self::Encoded => drop(answer.headers_mut().insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"))),
            Self::NoContentRange => drop(answer.headers_mut().remove(CONTENT_RANGE)),
            Self::OtherContentRange => {
                let other = HeaderValue::from_static("bytes 4096-8191/1000000");
                answer.headers_mut().insert(CONTENT_RANGE, other);
            }
            Self::Chunked => drop(answer.headers_mut().remove(CONTENT_LENGTH)),
            Self::UntilClose => {
                answer.headers_mut().remove(CONTENT_LENGTH);
                // HTTP/1.0 has no chunked encoding.
                *answer.version_mut() = Version::HTTP_10;
            }
            Self::Endless => {
                answer.headers_mut().remove(CONTENT_LENGTH);
                let piece = Bytes::from_static(&[0x5a; 4096]);
                *answer.body_mut() =
                    Body::from_stream(stream::repeat_with(move || Ok::<_, axum::Error>(piece.clone())));
            }
            Self::OtherDigest => {
                let other = format!("sha256:{}", "5a".repeat(32));
                answer
                    .headers_mut()
                    .insert(DIGEST, HeaderValue::try_from(other).expect("a digest is a header's value"));
            }
            Self::NoDigest => drop(answer.headers_mut().remove(DIGEST)),
            Self::Whole => {}
            Self::NoHead => return StatusCode::METHOD_NOT_ALLOWED.into_response(),
            Self::NoLength => drop(answer.headers_mut().remove(CONTENT_LENGTH)),
        }
        answer
    }

    /// Whether it affects only HEAD requests.
    pub(crate) fn is_of_heads(self) -> bool {
        matches!(self, Self::NoHead | Self::NoLength)
    }
}
