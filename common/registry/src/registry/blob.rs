//! Blob sizes, and streams of exactly the requested range.
//!
//! Registries often redirect a blob request to an object store, with a URL that is valid for some minutes. The target
//! is cached per blob and requested directly until it expires or fails. It was issued for one credential, so one
//! caller's target is never used for another.
//!
//! A host may ignore `Range` and send the whole blob with 200. The stream then skips to the range and stops after it:
//! nothing is buffered, but all earlier bytes are downloaded. [`BlobStream::ignores_ranges`] reports this, so that a
//! caller with many ranges can read the blob once instead.

use std::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::header::{ACCEPT_ENCODING, RANGE};
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode};
use nydus_host::buffer::Buffer;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::Algorithm;
use reqwest::Response;
use tokio::sync::watch;

use super::head::{self, BodyError};
use super::redirect::Hop;
use super::{AuthIdentity, Call, Client, MAX_CACHED, RegistryError};
use crate::http::{Body, Bulk, HttpError, Timeouts, loggable};

/// Called whenever bytes of a response arrive, with all bytes so far.
pub type Progress<'p> = &'p (dyn Fn(&[u8]) + Sync);

/// A request for a blob.
#[derive(Debug, Clone, Default)]
pub struct BlobRequest {
    /// The range, which must not be empty; `None` is the whole blob.
    pub range: Option<Range<u64>>,
    /// Additional headers, also sent to redirect targets.
    pub headers: HeaderMap,
    /// The caller's `Authorization`. If set, it replaces the client's credential, and a 401 is final.
    pub authorization: Option<HeaderValue>,
}

impl BlobRequest {
    /// Requests `range` with the client's credential.
    pub fn range(range: Range<u64>) -> Self {
        Self {
            range: Some(range),
            ..Self::default()
        }
    }
}

/// The blob's path, and a hash of the caller's `Authorization` for a relayed request.
type TargetKey = (String, Option<[u8; 32]>, bool);

/// The cached redirect targets of blobs.
#[derive(Default)]
pub(super) struct Targets(Mutex<Lru<TargetKey, Hop, MAX_CACHED>>);

impl Targets {
    pub(super) fn clear(&self) {
        lock(&self.0).clear();
    }

    fn get(&self, key: &TargetKey) -> Option<Hop> {
        lock(&self.0).get(key).cloned()
    }

    fn keep(&self, key: TargetKey, target: Hop) {
        lock(&self.0).insert(key, target);
    }

    /// Removes a target, unless it was replaced meanwhile.
    fn drop_if(&self, key: &TargetKey, target: &Hop) {
        let mut all = lock(&self.0);
        if all.get(key) == Some(target) {
            all.remove(key);
        }
    }
}

/// A stream of a blob's bytes.
#[derive(Debug)]
pub struct BlobStream {
    body: Body,
    url: String,
    /// Bytes before the range that are yet to be discarded.
    skip: u64,
    /// Remaining bytes, if known.
    left: Option<u64>,
    want: Option<u64>,
    total: Option<u64>,
    ignores_ranges: bool,
    /// For a prefetch that a mirror may hold back, whether a reader waits for it.
    awaited: Option<watch::Receiver<bool>>,
    /// The response has [`head::EXACT_RANGES`].
    pub(crate) exact_ranges: bool,
}

impl BlobStream {
    /// Returns the size of the whole blob, if the response states it.
    pub fn total(&self) -> Option<u64> {
        self.total
    }

    /// Returns how many bytes the stream yields, if known.
    #[expect(clippy::len_without_is_empty, reason = "the length may be unknown")]
    pub fn len(&self) -> Option<u64> {
        self.want
    }

    /// Returns whether the host sent the whole blob instead of the range.
    pub fn ignores_ranges(&self) -> bool {
        self.ignores_ranges
    }

    /// Sets the stall timeout.
    pub(crate) fn allow_pause(&mut self, limit: Duration) {
        self.body.stall = limit;
    }

    /// Sets the stall timeout until `awaited` is true. A reader waits only as long as for any mirror.
    pub(crate) fn allow_pause_until(&mut self, limit: Duration, awaited: watch::Receiver<bool>) {
        self.allow_pause(limit);
        self.awaited = Some(awaited);
    }

    async fn next_piece(&mut self) -> Result<Option<Bytes>, HttpError> {
        if let Some(awaited) = &mut self.awaited {
            tokio::select! {
                piece = self.body.next() => return piece,
                true = async { awaited.wait_for(|is| *is).await.is_ok() } => {}
            }
            self.awaited = None;
            self.allow_pause(Timeouts::MIRROR.stall);
        }
        self.body.next().await
    }

    /// Returns the next bytes, or `None` after exactly the requested range. Cancel-safe. A body that ends early is
    /// [`RegistryError::Short`].
    pub async fn next(&mut self) -> Result<Option<Bytes>, RegistryError> {
        while self.left != Some(0) {
            let Some(mut piece) = self.next_piece().await? else {
                return match (self.left, self.want) {
                    (Some(left), Some(want)) => {
                        let have = want - left;
                        Err(RegistryError::Short {
                            url: self.url.clone(),
                            want,
                            have,
                        })
                    }
                    _ => {
                        self.left = Some(0);
                        Ok(None)
                    }
                };
            };
            // The response may begin before the requested range, as it does if the server ignores ranges.
            let skipped = self.skip.min(piece.len() as u64);
            self.skip -= skipped;
            drop(piece.split_to(usize::try_from(skipped).expect("not longer than a piece in memory")));
            if let Some(left) = &mut self.left {
                // Bytes after the range are dropped.
                piece.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
                *left -= piece.len() as u64;
            }
            if !piece.is_empty() {
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }

    /// Reads the stream to its end; fails with [`RegistryError::TooLarge`] if it has more than `limit` bytes.
    pub async fn read(self, limit: u64) -> Result<Bytes, RegistryError> {
        self.read_with_progress(limit, &|_| {}).await
    }

    pub(crate) async fn read_with_progress(self, limit: u64, progress: Progress<'_>) -> Result<Bytes, RegistryError> {
        // The declared length is untrusted, so the initial allocation is capped.
        let expected = self.want.unwrap_or(0).min(4 << 20) as usize;
        if Bulk::current().is_some() {
            self.read_into(
                Buffer::with_capacity(expected),
                Buffer::extend_from_slice,
                limit,
                progress,
            )
            .await
            .map(Bytes::from_owner)
        } else {
            self.read_into(Vec::with_capacity(expected), Vec::extend_from_slice, limit, progress)
                .await
                .map(Bytes::from)
        }
    }

    async fn read_into<B: AsRef<[u8]>>(
        mut self,
        mut held: B,
        append: fn(&mut B, &[u8]),
        limit: u64,
        progress: Progress<'_>,
    ) -> Result<B, RegistryError> {
        let too_long = |url: &str| RegistryError::too_large(url, "this blob", limit);
        if self.want.is_some_and(|want| want > limit) {
            return Err(too_long(&self.url));
        }
        while let Some(piece) = self.next().await? {
            append(&mut held, &piece);
            if held.as_ref().len() as u64 > limit {
                return Err(too_long(&self.url));
            }
            progress(held.as_ref());
        }
        Ok(held)
    }
}

impl Client {
    /// Returns the size of a blob: from HEAD, or from a GET of the first byte if HEAD is refused, misses the blob or
    /// has no length.
    pub async fn blob_size(&self, repository: &str, digest: &str) -> Result<u64, RegistryError> {
        match self.try_head(repository, digest).await {
            Ok(Some(size)) => return Ok(size),
            Ok(None) => {}
            Err(error) if is_head_unsupported(&error) => {}
            // Harbor's proxy cache asks its upstream only for a GET.
            Err(error) if error.status() == Some(StatusCode::NOT_FOUND) && self.objects().is_none() => {}
            Err(error) => return Err(error),
        }
        let stream = match self.blob(repository, digest, &BlobRequest::range(0..1)).await {
            Err(error) if error.status() == Some(StatusCode::RANGE_NOT_SATISFIABLE) => return Ok(0),
            stream => stream?,
        };
        let reason = if stream.ignores_ranges() {
            "without telling the size of the blob, and ignores ranges, as a proxy cache does until it \
             has stored the blob"
        } else {
            "without telling the size of the blob"
        };
        stream.total().ok_or_else(|| RegistryError::form(&stream.url, reason))
    }

    /// Returns whether the registry stores a blob, so that a push may skip it: from HEAD, or from a GET of the first
    /// byte if HEAD is refused.
    pub async fn has_blob(&self, repository: &str, digest: &str) -> Result<bool, RegistryError> {
        let mut asked = self.try_head(repository, digest).await.map(drop);
        if asked.as_ref().is_err_and(is_head_unsupported) {
            asked = self.blob(repository, digest, &BlobRequest::range(0..1)).await.map(drop);
        }
        match asked {
            Ok(()) => Ok(true),
            Err(error) => match error.status() {
                Some(StatusCode::NOT_FOUND) => Ok(false),
                // The blob exists, and is empty.
                Some(StatusCode::RANGE_NOT_SATISFIABLE) => Ok(true),
                _ => Err(error),
            },
        }
    }

    /// The same for a caller that goes on with GET if HEAD [is unsupported](is_head_unsupported).
    async fn try_head(&self, repository: &str, digest: &str) -> Result<Option<u64>, RegistryError> {
        let call = self
            .blob_call(Method::HEAD, repository, digest, &BlobRequest::default())
            .await?;
        self.stated_size(&Call {
            is_tentative: true,
            ..call
        })
        .await
    }

    async fn stated_size(&self, call: &Call<'_>) -> Result<Option<u64>, RegistryError> {
        let response = self.call_and_follow(call).await?;
        let response = self.expect(&call.method, response, &[StatusCode::OK]).await?;
        if head::is_page(response.headers()) {
            let url = loggable(response.url());
            return Err(RegistryError::form(url, "with a web page where a blob was asked for"));
        }
        Ok(head::length(response.headers()))
    }

    /// Sends HEAD with the request's range, and follows no redirect.
    pub(crate) async fn head_range(
        &self,
        repository: &str,
        digest: &str,
        request: &BlobRequest,
    ) -> Result<(), RegistryError> {
        let call = self.blob_call(Method::HEAD, repository, digest, request).await?;
        let response = self.call(&call).await?;
        self.expect(&call.method, response, &[StatusCode::OK]).await.map(drop)
    }

    /// Sends HEAD with the header `question`, and returns the mirror's header of the same name.
    pub(crate) async fn ask_mirror(
        &self,
        repository: &str,
        digest: &str,
        question: HeaderName,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        self.ask_mirror_about(repository, digest, question, HeaderValue::from_static("?"))
            .await
    }

    /// The same with a value in that header.
    pub(crate) async fn ask_mirror_about(
        &self,
        repository: &str,
        digest: &str,
        question: HeaderName,
        value: HeaderValue,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        let mut call = self
            .blob_call(Method::HEAD, repository, digest, &BlobRequest::default())
            .await?;
        call.own_headers.insert(&question, value.clone());
        let response = self.call(&call).await?;
        let response = self.expect(&call.method, response, &[StatusCode::OK]).await?;
        Ok(response
            .headers()
            .get(question)
            .filter(|answer| **answer != value)
            .cloned())
    }

    /// Checks that the registry has a blob and accepts the credential, without a cached redirect target.
    ///
    /// It reads a byte, because a registry that has collected a blob may still answer HEAD from its cache of sizes.
    pub(crate) async fn revalidate_blob(&self, repository: &str, digest: &str) -> Result<(), RegistryError> {
        let request = BlobRequest::range(0..1);
        let call = Call {
            revalidate: true,
            ..self.blob_call(Method::GET, repository, digest, &request).await?
        };
        self.stream(self.fetch(&call).await?, &request)?.next().await.map(drop)
    }

    pub(crate) async fn uses_tls(&self) -> Result<bool, RegistryError> {
        Ok(self.url("v2/").await?.scheme() == "https")
    }

    /// Opens a blob or a range of it. The stream yields exactly the requested bytes, or fails.
    pub async fn blob(
        &self,
        repository: &str,
        digest: &str,
        request: &BlobRequest,
    ) -> Result<BlobStream, RegistryError> {
        let call = self.blob_call(Method::GET, repository, digest, request).await?;
        let response = self.fetch(&call).await?;
        self.stream(response, request)
    }

    /// Sends `call` to its cached redirect target, else to the registry, and returns a 200 or 206.
    pub async fn fetch(&self, call: &Call<'_>) -> Result<Response, RegistryError> {
        let key = target_key(call);
        if let Some(target) = self.0.targets.get(&key).filter(|_| !call.revalidate) {
            match self.call_at(call, &target).await {
                Ok(response) if is_as_asked(call, &response) => return Ok(response),
                // The target is still valid.
                Ok(response) if response.status() == StatusCode::TOO_MANY_REQUESTS => {
                    return Err(self.refusal(&call.method, response).await);
                }
                Ok(response) => {
                    tracing::debug!(
                        target = %loggable(&target.to),
                        status = %response.status(),
                        "asking the registry where the blob is now"
                    );
                }
                Err(error) => {
                    tracing::debug!(target = %loggable(&target.to), %error, "asking the registry where the blob is now");
                }
            }

            // The target may be a signed URL that has expired, so it is forgotten and the registry is asked again.
            self.0.targets.drop_if(&key, &target);
        }

        let first = self.call(call).await?;
        let (response, target) = self.follow_to_target(call, first).await?;
        if let Some(target) = target.filter(|_| is_as_asked(call, &response)) {
            self.0.targets.keep(key, target);
        }
        self.expect(&call.method, response, &[StatusCode::OK, StatusCode::PARTIAL_CONTENT])
            .await
    }

    /// Reads the bytes `range` of a blob.
    pub async fn blob_range(&self, repository: &str, digest: &str, range: Range<u64>) -> Result<Bytes, RegistryError> {
        let length = range.end.saturating_sub(range.start);
        if length == 0 {
            return Ok(Bytes::new());
        }
        self.blob(repository, digest, &BlobRequest::range(range))
            .await?
            .read(length)
            .await
    }

    /// Requests the bytes `range` with another first-byte timeout.
    pub(crate) async fn open_range_within(
        &self,
        repository: &str,
        digest: &str,
        range: Range<u64>,
        limit: Duration,
    ) -> Result<BlobStream, RegistryError> {
        let request = BlobRequest::range(range);
        let call = Call {
            patience: Some(limit),
            ..self.blob_call(Method::GET, repository, digest, &request).await?
        };
        let mut stream = self.stream(self.fetch(&call).await?, &request)?;
        stream.allow_pause(limit);
        Ok(stream)
    }

    /// Reads the bytes `range` from a host that sends at most `step` bytes for a request.
    pub(crate) async fn blob_range_in_steps(
        &self,
        repository: &str,
        digest: &str,
        range: Range<u64>,
        step: u64,
    ) -> Result<Bytes, RegistryError> {
        let mut bytes = BytesMut::new();
        for start in range.clone().step_by(usize::try_from(step).unwrap_or(usize::MAX)) {
            bytes.extend_from_slice(
                &self
                    .blob_range(repository, digest, start..range.end.min(start + step))
                    .await?,
            );
        }
        Ok(bytes.freeze())
    }

    /// Builds the request for a blob or a range of it, at a registry or an object store.
    async fn blob_call<'c>(
        &self,
        method: Method,
        repository: &'c str,
        digest: &str,
        request: &BlobRequest,
    ) -> Result<Call<'c>, RegistryError> {
        let url = match self.objects() {
            Some(objects) => objects.url(digest.strip_prefix("sha256:").unwrap_or(digest)),
            None => self.url_of(repository, "blobs", digest).await?,
        };
        let mut call = Call::new(method, url, repository, self.access());
        // Some registries fetch or scan a whole blob before they answer, so its first byte may take longer.
        if request.range.is_none() && call.method == Method::GET {
            call.patience = Some(Duration::from_secs(self.0.whole_blob_timeout.load(Ordering::Relaxed)));
        }
        call.headers = request.headers.clone();
        call.headers
            .insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        if let Some(given) = &request.authorization {
            call.who = AuthIdentity::Caller(Some(given.clone()));
        }
        if let Some(range) = &request.range {
            // An HTTP range includes its last byte, and so cannot be empty.
            let last = range.end.checked_sub(1).filter(|last| *last >= range.start);
            let last = last.ok_or_else(|| RegistryError::Name(format!("bytes {range:?}")))?;
            let value = HeaderValue::try_from(format!("bytes={}-{last}", range.start));
            call.headers
                .insert(RANGE, value.expect("digits and signs are a header"));
        }
        Ok(call)
    }

    /// Checks a response's headers against the request, and wraps its body in a stream of exactly the requested bytes.
    fn stream(&self, response: Response, request: &BlobRequest) -> Result<BlobStream, RegistryError> {
        let url = loggable(response.url());
        let body = head::plan_body(
            response.status(),
            response.headers(),
            response.content_length(),
            request.range.as_ref(),
        );
        let plan = match body {
            Ok(plan) => plan,
            Err(BodyError::Form(reason)) => return Err(RegistryError::Form { url, reason }),
            Err(BodyError::Short { want, have }) => return Err(RegistryError::Short { url, want, have }),
        };
        Ok(BlobStream {
            // With this header a mirror says that it sends a small range without waiting for the rest of its piece.
            // nydusd then charges a startup prefetch request only for its own bytes in the fetch queue.
            exact_ranges: response.headers().contains_key(head::EXACT_RANGES),
            body: self.0.http.body(response),
            url,
            skip: plan.skip,
            left: plan.left,
            want: plan.left,
            total: plan.total,
            ignores_ranges: plan.ignores_ranges,
            awaited: None,
        })
    }
}

/// Returns whether an error may only mean that HEAD is unsupported: object stores refuse it with a signature for GET,
/// and other hosts lack it.
fn is_head_unsupported(error: &RegistryError) -> bool {
    matches!(error, RegistryError::Refused(_)) && matches!(error.code(), Some(400 | 401 | 403 | 405 | 406 | 501))
}

/// Whether a response looks like the blob or its range, and not like an error page that a redirect has led to.
fn is_as_asked(call: &Call<'_>, response: &Response) -> bool {
    let status = if call.headers.contains_key(RANGE) {
        StatusCode::PARTIAL_CONTENT
    } else {
        StatusCode::OK
    };
    response.status() == status && head::no_blob(response.headers()).is_none()
}

fn target_key(call: &Call<'_>) -> TargetKey {
    let mark = |given: &Option<HeaderValue>| {
        let proof = given.as_ref().map_or(&[][..], HeaderValue::as_bytes);
        Algorithm::Sha256.digest(proof).0
    };
    let caller = match &call.who {
        AuthIdentity::Ours => None,
        AuthIdentity::Caller(given) => Some(mark(given)),
    };
    (call.url.path().to_owned(), caller, call.obeys_policy)
}
