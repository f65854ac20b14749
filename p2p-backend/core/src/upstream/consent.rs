//! Which answers of a registry show that a caller may read a blob or a manifest.
//!
//! Only a final answer does. A redirect does not: some registries redirect every request, and others redirect to a
//! login page.

use http::header::{CONTENT_TYPE, RANGE};
use http::{HeaderMap, StatusCode};
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::http::Body;
use nydus_registry::registry::head::{content_range, is_page, length, no_blob};
use nydus_registry::registry::{Call, Client, RegistryError};

use crate::origin::header_text;

const CONTENT_DIGEST: &str = "docker-content-digest";
/// A body up to this size may be a message in place of the content, and is compared with the digest.
pub const MAX_MESSAGE: usize = 64 << 10;

/// So many bytes tell text from binary data.
const SAMPLE: usize = 4096;

/// The caller may read the content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Consent {
    /// None if the registry states none.
    pub size: Option<u64>,
}

impl Consent {
    /// Reads the answer to a HEAD request for `path`; none if only a GET can tell.
    pub(super) fn of_head(path: &str, status: StatusCode, headers: &HeaderMap) -> Option<Self> {
        let names_content = headers.contains_key(CONTENT_DIGEST);
        if status != StatusCode::OK || may_be_message(headers) {
            return None;
        }
        match length(headers) {
            None | Some(0) if is_content(path, &[]) => Some(Self { size: Some(0) }),
            // Some registries report an unknown length as zero. A login page may have no length either.
            None | Some(0) => names_content.then_some(Self { size: None }),
            size => Some(Self { size }),
        }
    }

    /// Checks that the caller may read the content, and learns its size, with a GET of its first byte. Unlike HEAD,
    /// that works at the targets of redirects, which are signed for GET.
    pub(super) async fn of_first_byte(client: &Client, request: &Call<'_>) -> Result<Self, RegistryError> {
        let path = request.url.path();
        let answer = match Box::pin(client.fetch(request)).await {
            // The empty blob has no first byte.
            Err(error) if error.status() == Some(StatusCode::RANGE_NOT_SATISFIABLE) && is_content(path, &[]) => {
                return Ok(Self { size: Some(0) });
            }
            answer => answer?,
        };

        let malformed = |reason: &str| RegistryError::Form {
            url: path.to_owned(),
            reason: reason.into(),
        };
        let status = answer.status();
        let headers = answer.headers().clone();
        if let Some(reason) = no_blob(&headers) {
            return Err(malformed(&reason));
        }

        let mut body = client.http().body(answer);
        if is_whole(status, &headers) {
            return Self::of_whole(path, &headers, &mut body).await;
        }
        let (_, size) = content_range(&headers).ok_or_else(|| malformed("with 206 but without `Content-Range`"))?;
        // A body that was read leaves the connection open.
        body.peek(1).await?;

        // A short text may be an error page in place of the content, so all of it is compared with the digest.
        if is_message(&headers) && size.is_some_and(|size| size <= MAX_MESSAGE as u64) {
            let mut all = request.clone();
            all.headers.remove(RANGE);
            let answer = Box::pin(client.fetch(&all)).await?;
            return Self::of_whole(path, &answer.headers().clone(), &mut client.http().body(answer)).await;
        }
        Ok(Self { size })
    }

    /// Reads an answer that has all of the content. `body` keeps its bytes.
    pub(crate) async fn of_whole(path: &str, headers: &HeaderMap, body: &mut Body) -> Result<Self, RegistryError> {
        let size = length(headers);
        if size.is_some_and(|size| size > MAX_MESSAGE as u64) {
            return Ok(Self { size });
        }
        // The registry goes on sending while the body is read, so that of an archive is left at once.
        if size.is_none() && body.peek(SAMPLE).await?.is_none() && is_binary(&body.peeked()[..SAMPLE]) {
            return Ok(Self { size });
        }
        let is_markup = body.peeked().trim_ascii_start().starts_with(b"<");
        match body.peek(MAX_MESSAGE).await? {
            None if !is_markup => Ok(Self { size }),
            Some(bytes) if is_content(path, bytes) => Ok(Self {
                size: Some(bytes.len() as u64),
            }),
            _ => Err(RegistryError::Form {
                url: path.to_owned(),
                reason: "with bytes that do not match the digest: is a login page or proxy in between?".into(),
            }),
        }
    }
}

/// Whether the answer to a range is to be checked as a whole: it ignores the range, or is all of what may be a message.
pub fn is_whole(status: StatusCode, headers: &HeaderMap) -> bool {
    let has_all = content_range(headers).is_some_and(|(range, size)| range.start == 0 && size == Some(range.end));
    status == StatusCode::OK || (has_all && is_message(headers))
}

/// Whether only the body of a success can show that it is the content.
pub fn may_be_message(headers: &HeaderMap) -> bool {
    let is_bare = !headers.contains_key(CONTENT_TYPE) && length(headers).is_none();
    is_page(headers) || ((is_bare || is_message(headers)) && !headers.contains_key(CONTENT_DIGEST))
}

/// Text in an encoding of single bytes is no UTF-8 either, but has none of the first control characters.
fn is_binary(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_err() && bytes.iter().any(|byte| *byte < b'\t')
}

/// Whether `bytes` have the digest with which `path` ends.
fn is_content(path: &str, bytes: &[u8]) -> bool {
    let digest = path
        .rsplit_once("/sha256:")
        .and_then(|(_, hex)| hex.parse::<Digest>().ok());
    digest == Some(Algorithm::Sha256.digest(bytes))
}

/// Whether the body has a type in which servers write errors. The configuration of an image may have one too.
pub fn is_message(headers: &HeaderMap) -> bool {
    header_text(headers, CONTENT_TYPE).is_some_and(is_message_type)
}

pub fn is_message_type(kind: &str) -> bool {
    let kind = kind.to_ascii_lowercase();
    [
        "text/",
        "application/json",
        "application/problem",
        "application/xml",
        "application/xhtml",
    ]
    .iter()
    .any(|prefix| kind.starts_with(prefix))
}
