//! Unusual blob responses, both valid and invalid.

use axum::body::{Body, Bytes};
use axum::http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE};
use axum::http::{HeaderValue, StatusCode, Version};
use axum::response::{IntoResponse as _, Response};
use futures::stream;

/// A modification of a blob response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseQuirk {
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

impl ResponseQuirk {
    /// Applies the quirk to a correct response.
    pub(crate) fn apply(self, mut response: Response) -> Response {
        match self {
            Self::Html => return ([(CONTENT_TYPE, "text/html")], "<html>please log in</html>").into_response(),
            Self::Encoded => drop(
                response
                    .headers_mut()
                    .insert(CONTENT_ENCODING, HeaderValue::from_static("gzip")),
            ),
            Self::NoContentRange => drop(response.headers_mut().remove(CONTENT_RANGE)),
            Self::OtherContentRange => {
                let other = HeaderValue::from_static("bytes 4096-8191/1000000");
                response.headers_mut().insert(CONTENT_RANGE, other);
            }
            Self::Chunked => drop(response.headers_mut().remove(CONTENT_LENGTH)),
            Self::UntilClose => {
                response.headers_mut().remove(CONTENT_LENGTH);
                // HTTP/1.0 has no chunked encoding.
                *response.version_mut() = Version::HTTP_10;
            }
            Self::Endless => {
                response.headers_mut().remove(CONTENT_LENGTH);
                let part = Bytes::from_static(&[0x5a; 4096]);
                *response.body_mut() =
                    Body::from_stream(stream::repeat_with(move || Ok::<_, axum::Error>(part.clone())));
            }
            Self::OtherDigest => {
                let other = format!("sha256:{}", "5a".repeat(32));
                response.headers_mut().insert(
                    DIGEST,
                    HeaderValue::try_from(other).expect("a digest is a header's value"),
                );
            }
            Self::NoDigest => drop(response.headers_mut().remove(DIGEST)),
            Self::Whole => {}
            Self::NoHead => return StatusCode::METHOD_NOT_ALLOWED.into_response(),
            Self::NoLength => drop(response.headers_mut().remove(CONTENT_LENGTH)),
        }
        response
    }

    /// Whether it affects only HEAD requests.
    pub(crate) fn affects_head_only(self) -> bool {
        matches!(self, Self::NoHead | Self::NoLength)
    }
}
