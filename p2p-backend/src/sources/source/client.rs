//! HTTP requests to one source. A credential goes only to the scheme, host and port of the source's URL.

use std::io::Read as _;
use std::sync::Arc;

use base64::Engine as _;
use bytes::Bytes;
use http::header::{
    ACCEPT_ENCODING, AUTHORIZATION, CACHE_CONTROL, CONTENT_ENCODING, LOCATION, RANGE, WWW_AUTHENTICATE,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use nydus_backend_core::cache::document::{Document, Head, MAX_BODY};
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::origin::{Credential, Listener, header_text};
use nydus_backend_core::settings::source::{Kind, Lend, SourceConfig};
use nydus_backend_core::settings::{PrepareError, password_in, read_secret};
use nydus_host::text;
use nydus_registry::registry::head::{content_range, length};
use nydus_registry::registry::{Client, is_redirect};
use nydus_registry::store::{AccessKey, Role};
use prometheus_client::metrics::counter::Counter;
use reqwest::Response;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use url::Url;

use super::s3::{S3Key, region_of};
use crate::sources::hub::limits::{Limits, Quota};

/// The headers of a source that its documents keep, and callers get.
pub(crate) const KEPT_HEADERS: [&str; 12] = [
    "content-type",
    "content-disposition",
    "etag",
    "last-modified",
    "www-authenticate",
    "retry-after",
    "ratelimit",
    "ratelimit-policy",
    "x-error-code",
    "x-error-message",
    "x-repo-commit",
    "x-pypi-last-serial",
];
/// Marks the request for a link or a redirect to another host. That may be a mirror, which would take it for one of its
/// own node.
pub(crate) const FOLLOWED: &str = "x-shoal-followed";
const MAX_REDIRECTS: usize = 10;
const MAX_ERROR_BODY: usize = 4096;
/// Large documents that are received at once.
const MAX_LARGE: usize = 4;
/// Bytes beyond which a document is large.
const LARGE: usize = 2 << 20;

/// Marks a caller's S3 key in place of `Basic`: it signs requests, and is not sent.
pub(crate) const S3_SCHEME: &str = "Shoal-S3 ";

/// A lent account.
pub(crate) enum Account {
    Header(HeaderValue),
    S3(S3Key),
    /// The mirror's own identity at S3.
    Role(Role),
}

impl Account {
    /// Loads the account that the operator lends to the callers of a source, if there is one. It blocks to read the
    /// password file.
    pub(crate) fn of(source: &SourceConfig) -> Result<Option<Self>, PrepareError> {
        let Some(Lend {
            username,
            password_file,
            s3_region,
            ..
        }) = &source.lend
        else {
            return Ok(None);
        };
        // A checked configuration lacks the file only if it lends the role.
        let Some(password_file) = password_file else {
            return Ok(s3_region.as_deref().map(|region| Self::Role(Role::of_process(region))));
        };

        let account = |line: &str| {
            let password = password_in(line)?;
            let header = match (username, s3_region) {
                (Some(id), Some(region)) => return Ok(Self::S3(S3Key::new(AccessKey::new(id, password, ""), region))),
                (Some(user), None) => {
                    format!(
                        "Basic {}",
                        base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"))
                    )
                }
                (None, _) => format!("Bearer {password}"),
            };
            let mut header = HeaderValue::try_from(header).map_err(std::io::Error::other)?;
            header.set_sensitive(true);
            Ok(Self::Header(header))
        };
        read_secret(&source.name, password_file, account).map(Some)
    }
}

pub(crate) struct SourceClient {
    pub(crate) name: String,
    /// It ends with a slash.
    pub(crate) url: Url,
    pub(crate) client: Client,
    /// Bytes of bodies.
    pub(crate) received: Counter,
    account: Option<Account>,
    lends_to_pods: bool,
    /// For callers' S3 keys.
    region: String,
    large: Arc<Semaphore>,
    /// Only for a hub.
    limits: Option<Limits>,
}

/// A request before its credential is added.
#[derive(Debug, Clone)]
pub(crate) struct Outgoing {
    pub(crate) method: Method,
    pub(crate) url: Url,
    pub(crate) headers: HeaderMap,
    pub(crate) body: Option<Bytes>,
}

impl Outgoing {
    pub(crate) fn new(method: Method, url: Url) -> Self {
        let headers = HeaderMap::from_iter([(ACCEPT_ENCODING, HeaderValue::from_static("identity"))]);
        Self {
            method,
            url,
            headers,
            body: None,
        }
    }

    pub(crate) fn with(mut self, name: http::HeaderName, value: Option<HeaderValue>) -> Self {
        value.map(|value| self.headers.insert(name, value));
        self
    }
}

/// A document as the source sent it.
pub(crate) struct Received {
    pub(crate) document: Document,
    pub(crate) headers: HeaderMap,
    /// After redirects.
    pub(crate) url: Url,
    _turn: Option<OwnedSemaphorePermit>,
}

/// Returns the status and the kept headers of a response.
pub(crate) fn describe(response: &Response) -> Document {
    let status = response.status().as_u16();
    let kept = KEPT_HEADERS.iter().flat_map(|name| {
        let values = response.headers().get_all(*name).iter();
        values.filter_map(|value| Some(((*name).to_owned(), value.to_str().ok()?.to_owned())))
    });
    Document::from(Head {
        status,
        is_refusal: status >= 400,
        headers: kept.collect(),
        ..Head::default()
    })
}

/// Returns where a response redirects to.
pub(crate) fn location(response: &Response) -> Option<Url> {
    let location = response
        .headers()
        .get(LOCATION)
        .filter(|_| is_redirect(response.status()))?;
    let url = response
        .url()
        .join(std::str::from_utf8(location.as_bytes()).ok()?)
        .ok()?;
    matches!(url.scheme(), "http" | "https").then_some(url)
}

impl SourceClient {
    /// Creates the client of a source. It blocks briefly to read the password of a lent account.
    pub(crate) fn new(
        config: &SourceConfig,
        url: Url,
        client: Client,
        received: Counter,
    ) -> Result<Self, PrepareError> {
        let region = config.lend.as_ref().and_then(|lend| lend.s3_region.clone());
        Ok(Self {
            name: config.name.clone(),
            region: region.unwrap_or_else(|| region_of(&url)),
            url,
            client,
            received,
            account: Account::of(config)?,
            lends_to_pods: config.lend.as_ref().is_some_and(|lend| lend.pods),
            // Documents are buffered in memory, so only a few large ones are received at once.
            large: Arc::new(Semaphore::new(MAX_LARGE)),
            // The client of a hub remembers which of its rate limits are used up, and until when.
            limits: (config.kind == Kind::HuggingFace).then(Limits::default),
        })
    }

    pub(crate) fn lends_s3(&self) -> bool {
        matches!(self.account, Some(Account::S3(_) | Account::Role(_)))
    }

    /// Whether the mirror signs a caller's requests for S3.
    pub(crate) fn signs(&self, credential: &Credential) -> bool {
        (credential.is_lent && self.lends_s3()) || credential.authorization.iter().any(|it| self.s3_key(it).is_some())
    }

    pub(crate) fn lends(&self, listener: Listener) -> bool {
        self.account.is_some() && (listener == Listener::Node || self.lends_to_pods)
    }

    /// Returns its name in messages.
    pub(crate) fn label(&self) -> String {
        format!("source {}", self.name)
    }

    pub(crate) fn invalid(&self, reason: impl Into<String>) -> UpstreamError {
        UpstreamError::invalid(self.label(), reason)
    }

    /// Sends a request and follows its redirects. An error status is no error here, but a hub's rate limit is.
    pub(crate) async fn send(&self, request: Outgoing, credential: &Credential) -> Result<Response, UpstreamError> {
        self.send_until(request, credential, |_| false).await
    }

    /// Sends a request and follows its redirects, but returns the first one that `suffices`. If the caller borrows the
    /// mirror's AWS role, a refused request is repeated once with a new key.
    pub(crate) async fn send_until(
        &self,
        request: Outgoing,
        credential: &Credential,
        mut suffices: impl FnMut(&Response) -> bool,
    ) -> Result<Response, UpstreamError> {
        let Some(Account::Role(role)) = self.account.as_ref().filter(|_| credential.is_lent) else {
            return self.follow(request, credential, None, suffices).await;
        };

        let failed = |error| {
            self.invalid(format!(
                "the mirror cannot get the key of its role: {}",
                text::report(&error)
            ))
        };
        let lacking = || self.invalid("it has lend.role, but the mirror has no AWS role or key; give it one");
        let key = Box::pin(role.key()).await.map_err(failed)?.ok_or_else(lacking)?;
        let response = Box::pin(self.follow(request.clone(), credential, Some(&key), &mut suffices)).await?;
        // S3 answers an expired token with 400, and a revoked key with 403.
        if matches!(response.status().as_u16(), 400 | 403)
            && let Some(key) = Box::pin(role.replace(&key)).await.map_err(failed)?
        {
            return Box::pin(self.follow(request, credential, Some(&key), suffices)).await;
        }
        Ok(response)
    }

    /// Sends a request and follows its redirects until one `suffices`. Each hop is authorized by itself, so that no
    /// credential reaches another host.
    async fn follow(
        &self,
        mut request: Outgoing,
        credential: &Credential,
        role_key: Option<&Arc<AccessKey>>,
        mut suffices: impl FnMut(&Response) -> bool,
    ) -> Result<Response, UpstreamError> {
        let http = self.client.http();
        let mut redirect = None;
        for _ in 0..=MAX_REDIRECTS {
            // A request to a hub fails at once while an earlier 429 for the same account and kind of request is in
            // force.
            let below = request
                .url
                .path()
                .strip_prefix(self.url.path())
                .filter(|_| self.is_own(&request.url));
            let counted = self.limits.as_ref().zip(below.map(|path| Quota::of(path, credential)));
            if let Some((limits, quota)) = counted {
                limits.check(quota, self.label())?;
            }

            let hop = Box::pin(http.send_for(
                Some(&self.url),
                self.authorize(&request, credential, role_key),
                http.timeouts().first_byte,
            ));
            let response = match redirect.take() {
                // This keeps a remote host from redirecting to this machine's loopback.
                Some(redirect) => Box::pin(http.after_redirect(redirect, &request.url, hop)).await,
                None => hop.await,
            };
            let mut response = response.map_err(|error| UpstreamError::of(&self.label(), error.into()))?;
            if let Some((limits, quota)) = counted.filter(|_| response.status() == StatusCode::TOO_MANY_REQUESTS) {
                limits.note(quota, response.headers(), self.label())?;
            }
            if !self.is_own(&request.url) {
                // A caller would take another host's challenge for the source's, and log in where it says.
                response.headers_mut().remove(WWW_AUTHENTICATE);
            }

            if !is_redirect(response.status()) {
                return Ok(response);
            }
            request.url = location(&response).ok_or_else(|| self.invalid("redirects without an HTTP address"))?;
            if suffices(&response) {
                return Ok(response);
            }
            redirect = Some(response);
        }
        Err(self.invalid("redirects in a loop, or too often"))
    }

    fn is_own(&self, url: &Url) -> bool {
        url.origin() == self.url.origin()
    }

    /// Builds the request with the account that the mirror lends, or else with the caller's credential. An S3 key signs
    /// the request and is not sent. Only the source's own host gets any of them.
    fn authorize(
        &self,
        request: &Outgoing,
        credential: &Credential,
        role_key: Option<&Arc<AccessKey>>,
    ) -> reqwest::Request {
        let mut sent = reqwest::Request::new(request.method.clone(), request.url.clone());
        *sent.headers_mut() = request.headers.clone();
        *sent.body_mut() = request.body.clone().map(Into::into);

        if self.is_own(&request.url) {
            let header = |value: &HeaderValue| HeaderMap::from_iter([(AUTHORIZATION, value.clone())]);
            sent.headers_mut()
                .extend(match self.account.as_ref().filter(|_| credential.is_lent) {
                    Some(Account::S3(key)) => key.sign(&request.method, &request.url),
                    Some(Account::Role(_)) => role_key
                        .map(|key| S3Key::new(key.clone(), &self.region).sign(&request.method, &request.url))
                        .unwrap_or_default(),
                    Some(Account::Header(value)) => header(value),
                    None => match credential
                        .authorization
                        .as_ref()
                        .map(|value| (value, self.s3_key(value)))
                    {
                        Some((_, Some(key))) => key.sign(&request.method, &request.url),
                        Some((value, None)) => header(value),
                        None => HeaderMap::new(),
                    },
                });
        } else {
            // The other host may be a mirror, which must not take this for a request from its own node.
            sent.headers_mut().insert(FOLLOWED, HeaderValue::from_static("1"));
        }
        sent
    }

    fn s3_key(&self, authorization: &HeaderValue) -> Option<S3Key> {
        let encoded = authorization.as_bytes().strip_prefix(S3_SCHEME.as_bytes())?;
        let account = String::from_utf8(base64::engine::general_purpose::STANDARD.decode(encoded).ok()?).ok()?;
        account
            .split_once(':')
            .map(|(id, secret)| S3Key::new(AccessKey::of_account(id, secret), &self.region))
    }

    /// Requests a document, and reads all of it.
    pub(crate) async fn receive(&self, request: Outgoing, credential: &Credential) -> Result<Received, UpstreamError> {
        let response = self
            .send(
                request.with(ACCEPT_ENCODING, Some(HeaderValue::from_static("gzip"))),
                credential,
            )
            .await?;
        let mut document = describe(&response);
        let headers = response.headers().clone();
        let url = response.url().clone();
        let too_long = || {
            self.invalid(format!(
                "its answer exceeds the limit of {} MiB for metadata; ask the source itself",
                MAX_BODY >> 20
            ))
        };
        if length(&headers).is_some_and(|length| length > MAX_BODY as u64) {
            return Err(too_long());
        }

        let is_packed = headers
            .get(CONTENT_ENCODING)
            .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"gzip"));
        let mut body = self.client.http().body(response);
        let mut all = Vec::new();
        let mut turn = None;
        while let Some(bytes) = body
            .next()
            .await
            .map_err(|error| UpstreamError::of(&self.label(), error.into()))?
        {
            self.received.inc_by(bytes.len() as u64);
            all.extend_from_slice(&bytes);
            if all.len() > MAX_BODY {
                return Err(too_long());
            }
            // Only a few large documents are buffered at once, which bounds the memory. gzip shrinks pages to a sixth.
            let large = if is_packed { LARGE / 6 } else { LARGE };
            if turn.is_none() && all.len() > large {
                turn = self.large.clone().acquire_owned().await.ok();
            }
        }

        if is_packed && !all.is_empty() {
            let packed = std::mem::take(&mut all);
            let limit = MAX_BODY as u64 + 1;
            let unpacked = flate2::read::MultiGzDecoder::new(&packed[..])
                .take(limit)
                .read_to_end(&mut all);
            if unpacked.map_err(|error| self.invalid(format!("its gzip encoding is broken: {error}")))? > MAX_BODY {
                return Err(too_long());
            }
        }
        if document.head.is_refusal {
            all.truncate(MAX_ERROR_BODY);
        }
        document.body = all.into();
        Ok(Received {
            document,
            headers,
            url,
            _turn: turn,
        })
    }

    /// Returns the headers and the size of a file. It asks with HEAD where that may work, and else for one byte.
    pub(crate) async fn probe(&self, url: &Url, credential: &Credential) -> Result<Document, UpstreamError> {
        // The query of a presigned URL is valid only for GET.
        if credential.query.is_none() {
            let response = self.send(Outgoing::new(Method::HEAD, url.clone()), credential).await?;
            let status = response.status();
            let size = length(response.headers()).filter(|length| *length > 0);
            // These statuses may refuse only the method, as the signed target of a redirect does.
            if !(matches!(status.as_u16(), 400 | 403 | 404 | 405 | 406 | 500 | 501)
                || (status.is_success() && size.is_none()))
            {
                return Ok(describe_file(&response, size));
            }
        }

        let first_byte =
            Outgoing::new(Method::GET, url.clone()).with(RANGE, Some(HeaderValue::from_static("bytes=0-0")));
        let response = self.send(first_byte, credential).await?;
        let mut document = match response.status() {
            StatusCode::PARTIAL_CONTENT => describe_file(
                &response,
                content_range(response.headers()).and_then(|(_, total)| total),
            ),
            // Only an empty file has no first byte.
            StatusCode::RANGE_NOT_SATISFIABLE => {
                return Ok(Document::from(Head {
                    status: 200,
                    size: Some(0),
                    ..Head::default()
                }));
            }
            _ => describe_file(&response, length(response.headers())),
        };

        // Reading the body lets the connection be reused, but that of a 200 is the whole file.
        if response.status() != StatusCode::OK {
            let body = self.client.http().body(response).beginning(MAX_ERROR_BODY).await.0;
            document.body = if document.head.is_refusal { body } else { Bytes::new() };
        }
        Ok(document)
    }
}

fn describe_file(response: &Response, size: Option<u64>) -> Document {
    let mut document = describe(response);
    if response.status().is_success() {
        document.head.status = 200;
        document.head.size = size;
        for name in [CONTENT_ENCODING, CACHE_CONTROL] {
            let value = header_text(response.headers(), &name);
            document.set_header(name.as_str(), value.map(str::to_owned));
        }
    }
    document
}
