//! Blob and manifest uploads.
//!
//! An upload is a session: POST opens it, its URL comes in `Location` (absolute or relative, with a query that must be
//! kept, and new after every step), PATCH adds bytes, and PUT with the digest closes it.
//!
//! After a broken connection, a GET of that URL returns how many bytes arrived ([`Upload::resume`]), and the upload
//! continues from there. Not every registry supports that: CNCF distribution 2.8 drops a session whose size differs
//! from the one in its URL, and a restart loses all sessions. The upload then starts over. Either way the caller
//! retries, since it owns the data; [`RegistryError::is_transient`] says whether to.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::{TryStream, TryStreamExt as _};
use http::header::{CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, LOCATION, RANGE};
use http::{HeaderValue, Method, StatusCode};
use nydus_rafs::Algorithm;
use reqwest::{Request, Response, Url};
use tower::BoxError;

use super::login::is_denial;
use super::{Access, Call, Client, RegistryError, name};
use crate::http::{Http, loggable};

/// After the last byte the registry may still hash and store the blob.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The statuses with which registries close an upload.
const CLOSED: [StatusCode; 4] = [
    StatusCode::CREATED,
    StatusCode::NO_CONTENT,
    StatusCode::ACCEPTED,
    StatusCode::OK,
];

/// The result of a cross-repository blob mount.
#[derive(Debug)]
pub enum Mounted {
    /// The blob was mounted.
    Done,
    /// The registry declined, and opened an upload instead.
    Upload(Upload),
}

/// An open upload of one blob.
#[derive(Debug)]
pub struct Upload {
    client: Client,
    repository: String,
    /// The access that opened the session: its token is cached, while one for a narrower scope may not be.
    access: Access,
    location: Url,
    sent: u64,
    /// The registry's minimum size for every part but the last.
    min_part: u64,
}

/// A stream of bytes to upload.
pub trait Payload: TryStream<Ok = Bytes, Error: Into<BoxError> + Send> + Send + 'static {}

impl<S: TryStream<Ok = Bytes, Error: Into<BoxError> + Send> + Send + 'static> Payload for S {}

impl Client {
    /// Mounts a blob of the repository `from` into `repository`. If the registry declines, returns [`Mounted::Upload`].
    pub async fn mount_blob(&self, repository: &str, digest: &str, from: &str) -> Result<Mounted, RegistryError> {
        let mut url = self.uploads(repository).await?;
        url.query_pairs_mut()
            .append_pair("mount", digest)
            .append_pair("from", name(from)?);
        let access = Access::Mount(from.to_owned());
        match self.open(url, repository, access.clone()).await {
            Ok(response) if response.status() == StatusCode::CREATED => Ok(Mounted::Done),
            Ok(response) => Ok(Mounted::Upload(self.session(repository, access, &response)?)),
            // No access to `from`, or mounts are unsupported; an upload may still work.
            Err(error) if matches!(error.code(), Some(400 | 401 | 403 | 404 | 405)) => {
                Ok(Mounted::Upload(self.start_upload(repository).await?))
            }
            Err(error) => Err(error),
        }
    }

    /// Opens an upload.
    pub async fn start_upload(&self, repository: &str) -> Result<Upload, RegistryError> {
        let url = self.uploads(repository).await?;
        let response = self.open(url, repository, Access::Push).await?;
        self.session(repository, Access::Push, &response)
    }

    /// Uploads a blob from memory, unless it exists. Restarts a lost session once, and uses PATCH if a PUT may have no
    /// body.
    pub async fn push_blob(&self, repository: &str, digest: &str, bytes: Bytes) -> Result<(), RegistryError> {
        if self.has_blob(repository, digest).await? {
            return Ok(());
        }
        for last in [false, true] {
            match self.upload_bytes(repository, digest, bytes.clone()).await {
                Err(error) if !last && is_lost_session(&error) => {
                    tracing::debug!(repository, digest, %error, "starting the upload again");
                }
                outcome => return outcome,
            }
        }
        unreachable!("the last attempt returns")
    }

    async fn upload_bytes(&self, repository: &str, digest: &str, bytes: Bytes) -> Result<(), RegistryError> {
        // A wrong digest also gets 400.
        let is_intact = || digest == format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
        let whole = self.start_upload(repository).await?;
        match whole.finish(digest, bytes.clone()).await {
            Err(error) if !bytes.is_empty() && may_refuse_body(&error) && is_intact() => {
                tracing::debug!(repository, digest, %error, "uploading the blob with PATCH");
            }
            outcome => return outcome,
        }
        // The session may have kept some of the bytes.
        whole.cancel().await;
        let mut upload = self.start_upload(repository).await?;
        let length = bytes.len() as u64;
        upload
            .stream(Some(length), futures::stream::iter([std::io::Result::Ok(bytes)]))
            .await?;
        upload.finish(digest, Bytes::new()).await
    }

    /// Writes a manifest under a tag or its digest; returns the digest of the bytes.
    pub async fn put_manifest(
        &self,
        repository: &str,
        target: &str,
        media_type: &str,
        bytes: Bytes,
    ) -> Result<String, RegistryError> {
        let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
        self.put(repository, target, media_type, bytes).await?;
        Ok(digest)
    }

    /// Pushes a manifest with a subject by digest; returns whether the registry lists it among the subject's referrers.
    /// If not, the caller has to add it to a list ([`Client::referrers`]).
    pub async fn put_referrer(
        &self,
        repository: &str,
        digest: &str,
        media_type: &str,
        bytes: Bytes,
    ) -> Result<bool, RegistryError> {
        Ok(self
            .put(repository, digest, media_type, bytes)
            .await?
            .headers()
            .contains_key("oci-subject"))
    }

    async fn put(
        &self,
        repository: &str,
        target: &str,
        media_type: &str,
        bytes: Bytes,
    ) -> Result<Response, RegistryError> {
        let url = self.url_of(repository, "manifests", target).await?;
        let mut call = Call::new(Method::PUT, url, repository, Access::Push);
        let kind = HeaderValue::try_from(media_type).map_err(|_| RegistryError::Name(media_type.to_owned()))?;
        call.headers.insert(CONTENT_TYPE, kind);
        call.body = Some(bytes);
        self.exchange(&call, &[StatusCode::CREATED, StatusCode::OK, StatusCode::ACCEPTED])
            .await
    }

    /// Sends a request that can be repeated, and returns its final response if that has one of the `wanted` statuses.
    async fn exchange(&self, call: &Call<'_>, wanted: &[StatusCode]) -> Result<Response, RegistryError> {
        let response = Box::pin(self.call(call)).await?;
        self.conclude(call, response, wanted).await
    }

    async fn conclude(
        &self,
        call: &Call<'_>,
        first: Response,
        wanted: &[StatusCode],
    ) -> Result<Response, RegistryError> {
        let response = self.follow(call, first).await?;
        // A login page answers 200, and has stored nothing.
        if call.method == Method::PUT && response.status() == StatusCode::OK && *response.url() != call.url {
            let reason = "an upload to a page that does not confirm it: is a login page in between?";
            return Err(RegistryError::redirect(&call.url, reason));
        }
        self.expect(&call.method, response, wanted).await
    }

    async fn uploads(&self, repository: &str) -> Result<Url, RegistryError> {
        self.url(&format!("v2/{}/blobs/uploads/", name(repository)?)).await
    }

    async fn open(&self, url: Url, repository: &str, access: Access) -> Result<Response, RegistryError> {
        let mut call = Call::new(Method::POST, url, repository, access);
        call.headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        call.body = Some(Bytes::new());
        self.exchange(&call, &[StatusCode::ACCEPTED, StatusCode::CREATED]).await
    }

    fn session(&self, repository: &str, access: Access, response: &Response) -> Result<Upload, RegistryError> {
        let location = next_location(response)?;
        let min_part = response.headers().get("oci-chunk-min-length");
        let min_part = min_part
            .and_then(|min_part| min_part.to_str().ok()?.trim().parse().ok())
            .unwrap_or(0);
        Ok(Upload {
            client: self.clone(),
            repository: repository.to_owned(),
            access,
            location,
            sent: 0,
            min_part,
        })
    }
}

/// Returns whether the PUT that failed with `error` may succeed without a body.
fn may_refuse_body(error: &RegistryError) -> bool {
    matches!(error.code(), Some(400 | 405 | 413 | 415 | 416 | 501))
}

/// Returns whether a new session may succeed after `error`.
pub(crate) fn is_lost_session(error: &RegistryError) -> bool {
    error.is_transient() || matches!(error.code(), Some(401 | 404 | 410 | 416))
}

impl Upload {
    /// Returns how many bytes the registry has confirmed.
    pub fn sent(&self) -> u64 {
        self.sent
    }

    /// Returns the minimum size of every part but the last; 0 if the registry states none.
    pub fn least_part(&self) -> u64 {
        self.min_part
    }

    /// Queries how many bytes arrived before an interruption, so that the rest can be sent as a [`Self::part`]. After
    /// an error that is not transient, the session is lost.
    pub async fn resume(&mut self) -> Result<u64, RegistryError> {
        let call = self.call(Method::GET);
        let known = [StatusCode::NO_CONTENT, StatusCode::OK, StatusCode::ACCEPTED];
        let response = self.client.exchange(&call, &known).await?;
        let range = response
            .headers()
            .get(RANGE)
            .and_then(|range| range.to_str().ok())
            .and_then(received_bytes);
        let reason = "an upload status request without a valid `Range`";
        let received_bytes = range.ok_or_else(|| RegistryError::form(loggable(response.url()), reason))?;
        if response.headers().contains_key(LOCATION) {
            self.location = next_location(&response)?;
        }
        self.sent = received_bytes;
        Ok(received_bytes)
    }

    /// Returns whether an upload that failed with `error` may be restarted from the beginning.
    pub fn may_restart(error: &RegistryError) -> bool {
        is_lost_session(error)
    }

    /// Returns whether a step that was `begun` then was denied, and there is a newer credential to continue with.
    pub async fn renew(&self, error: &RegistryError, begun: Instant) -> bool {
        is_denial(error) && self.client.renew(&self.client.login_at(&self.location), begun).await
    }

    /// Sends a stream of bytes; only a stall times out, not a long transfer.
    ///
    /// `length` is sent as `Content-Length` if known; otherwise the body is chunked. After an error, [`Self::resume`]
    /// returns how much arrived.
    pub async fn stream(&mut self, length: Option<u64>, bytes: impl Payload) -> Result<(), RegistryError> {
        self.patch(length, None, bytes).await
    }

    /// Sends the next `length` bytes as one part, for registries that do not accept a whole blob at once.
    pub async fn part(&mut self, length: u64, bytes: impl Payload) -> Result<(), RegistryError> {
        let last = (self.sent + length).saturating_sub(1);
        let range = HeaderValue::try_from(format!("{}-{last}", self.sent)).expect("digits and a sign are a header");
        self.patch(Some(length), Some(range), bytes).await
    }

    async fn patch(
        &mut self,
        length: Option<u64>,
        range: Option<HeaderValue>,
        bytes: impl Payload,
    ) -> Result<(), RegistryError> {
        let mut call = self.step(Method::PATCH, length);
        call.headers.extend(range.map(|range| (CONTENT_RANGE, range)));
        let (response, sent) = self.send(&call, bytes).await?;
        let accepted = [StatusCode::ACCEPTED, StatusCode::NO_CONTENT, StatusCode::CREATED];
        let response = self.client.expect(&Method::PATCH, response, &accepted).await?;
        self.sent += sent;
        if response.headers().contains_key(LOCATION) {
            self.location = next_location(&response)?;
        }
        Ok(())
    }

    /// Sends `rest` and closes the upload; the blob must match `digest`.
    pub async fn finish(&self, digest: &str, rest: Bytes) -> Result<(), RegistryError> {
        /// A large body goes in slices, so that it reports progress.
        const SLICE: usize = 256 << 10;
        let call = Call {
            body: Some(rest.clone()),
            ..self.last_step(digest, rest.len() as u64)
        };
        if rest.len() <= SLICE {
            return self.client.exchange(&call, &CLOSED).await.map(drop);
        }
        let slices: Vec<std::io::Result<Bytes>> = rest.chunks(SLICE).map(|slice| Ok(rest.slice_ref(slice))).collect();
        let (response, _) = self.send(&call, futures::stream::iter(slices)).await?;
        self.client.conclude(&call, response, &CLOSED).await.map(drop)
    }

    /// Like [`Self::finish`], with a stream of `length` bytes. As the only step, it is the protocol's monolithic
    /// upload.
    pub async fn finish_with(&self, digest: &str, length: u64, bytes: impl Payload) -> Result<(), RegistryError> {
        let (response, _) = self.send(&self.last_step(digest, length), bytes).await?;
        self.client.expect(&Method::PUT, response, &CLOSED).await.map(drop)
    }

    /// Cancels the upload, so that the registry can free it at once.
    pub async fn cancel(self) {
        let call = self.call(Method::DELETE);
        if let Err(error) = self.client.exchange(&call, &CLOSED).await {
            tracing::debug!(%error, "an upload could not be cancelled; the registry will time it out");
        }
    }

    fn call(&self, method: Method) -> Call<'_> {
        Call::new(method, self.location.clone(), &self.repository, self.access.clone())
    }

    fn step(&self, method: Method, length: Option<u64>) -> Call<'_> {
        let mut call = self.call(method);
        call.headers
            .insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
        call.headers
            .extend(length.map(|length| (CONTENT_LENGTH, HeaderValue::from(length))));
        call
    }

    fn last_step(&self, digest: &str, length: u64) -> Call<'_> {
        let mut call = self.step(Method::PUT, Some(length));
        call.url.query_pairs_mut().append_pair("digest", digest);
        call.patience = Some(STALL_TIMEOUT);
        call
    }

    /// Sends `call` once, with `bytes` as its body. Also returns their number.
    async fn send(&self, call: &Call<'_>, bytes: impl Payload) -> Result<(Response, u64), RegistryError> {
        // The bytes that the connection has taken.
        let moved = Arc::new(AtomicU64::new(0));
        let watched = moved.clone();
        // The client reports an error of the stream as a connection error, so it is recorded separately.
        let failed = Arc::new(OnceLock::new());
        let failing = Arc::clone(&failed);
        let bytes = bytes
            .inspect_ok(move |piece| _ = watched.fetch_add(piece.len() as u64, Relaxed))
            .map_err(move |error| {
                let error: BoxError = error.into();
                failing.get_or_init(|| error.to_string());
                error
            });
        let client = &self.client;
        let mut request = client.request(call, client.authorization(call).await?.as_ref());
        *request.body_mut() = Some(reqwest::Body::wrap_stream(bytes));
        client.0.traffic.count_request();
        match (send_until_stalled(&client.0.http, request, &moved).await, failed.get()) {
            (Err(_), Some(reason)) => Err(RegistryError::Source(reason.clone())),
            (response, _) => Ok((response?, moved.load(Relaxed))),
        }
    }
}

/// Sends a request with a long body, and fails when it makes no progress.
async fn send_until_stalled(http: &Http, request: Request, moved: &AtomicU64) -> Result<Response, RegistryError> {
    let host = crate::http::authority(request.url());
    let sending = http.send_within(request, Duration::from_secs(86_400));
    tokio::pin!(sending);
    let mut before = moved.load(Relaxed);
    loop {
        tokio::select! {
            outcome = &mut sending => return Ok(outcome?),
            () = tokio::time::sleep(STALL_TIMEOUT) => {
                let now = moved.load(Relaxed);
                if now == before {
                    return Err(crate::http::HttpError::Stalled { host, limit: STALL_TIMEOUT }.into());
                }
                before = now;
            }
        }
    }
}

/// Parses the `Range` of an upload status, `0-N` with an optional `bytes=`, into the number of bytes received.
fn received_bytes(range: &str) -> Option<u64> {
    let range = range.trim().trim_start_matches("bytes").trim_start_matches(['=', ' ']);
    let (first, last) = range.split_once('-')?;
    match (first.parse::<u64>().ok()?, last.parse::<u64>().ok()?) {
        // This also stands for zero bytes. Starting over is safe in both cases.
        (0, 0) => Some(0),
        (0, last) => last.checked_add(1),
        _ => None,
    }
}

fn next_location(response: &Response) -> Result<Url, RegistryError> {
    let wrong = |reason| RegistryError::redirect(response.url(), reason);
    let location = response
        .headers()
        .get(LOCATION)
        .ok_or_else(|| wrong("an upload without a `Location`"))?;
    let location = location.to_str().map_err(|_| wrong("an upload to an invalid URL"))?;
    response
        .url()
        .join(location)
        .map_err(|_| wrong("an upload to an invalid URL"))
}

#[cfg(test)]
mod tests {
    use super::received_bytes;

    #[test]
    fn upload_range_variants_parse() {
        for (range, expected) in [
            ("0-0", Some(0)),
            ("0-1023", Some(1024)),
            ("bytes=0-9", Some(10)),
            ("bytes 0-9", Some(10)),
            ("5-9", None),
            ("0-", None),
            ("", None),
            ("0-18446744073709551615", None),
        ] {
            assert_eq!(received_bytes(range), expected, "{range}");
        }
    }
}
