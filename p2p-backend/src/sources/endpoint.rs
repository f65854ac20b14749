//! Serves a file whose document has authorized the caller: from pieces, and verified if the response runs to the file's
//! end. What cannot be cached is passed on.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use crate::sources::{files, hub, packages};
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::stream;
use http::header::{
    ACCEPT_RANGES, CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_RANGE, LAST_MODIFIED, RANGE, WARNING,
};
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::cache::hash::WholeHash;
use nydus_backend_core::cache::store::{Pin, Store};
use nydus_backend_core::counters::{Metrics, NameLabel};
use nydus_backend_core::names::{MIN_SIZE, Names};
use nydus_backend_core::origin::Credential;
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::serve::conditional::{Precondition, has_directive};
use nydus_backend_core::serve::range::{Wanted, is_open_ended, mark_partial};
use nydus_backend_core::serve::{body, prefetch};
use nydus_backend_core::services::Services;
use nydus_backend_core::settings::source::Kind;
use nydus_backend_core::transfer::context::FetchContext;
use nydus_backend_core::transfer::range_reader::RangeReader;
use nydus_backend_core::transfer::readers::PieceSubscriptions;
use nydus_backend_core::transfer::verification::Verification;
use nydus_backend_core::transfer::{Driver, leftovers};
use nydus_backend_core::upstream::Upstreams;
use nydus_registry::http::BULK;
use nydus_registry::registry::head::length;
use nydus_scheduler::grid::{MAX_PIECES, PIECE};
use nydus_scheduler::{Access, AuthKeys, Object};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::OwnedSemaphorePermit;

use super::failure::Failure;
use super::request::Request;
use super::resume::{ResumeVerifier, SentPrefixes};
use super::samples::{self, CachedCopy};
use super::slow_resume::{SlowResume, Trickle};
use super::uncached::Reason;
use crate::sources::hub::deliveries;
use crate::sources::source::client::{KEPT_HEADERS, Outgoing};
use crate::sources::source::question::{Validation, successful};
use crate::sources::source::{Source, file_name, path};

/// Begins the name of the files of an index.
pub(crate) const PACKAGES: &str = "packages of source ";
const REQUEST_HEADERS: [HeaderName; 6] = [
    header::ACCEPT,
    RANGE,
    IF_RANGE,
    header::IF_MATCH,
    header::IF_NONE_MATCH,
    header::IF_MODIFIED_SINCE,
];
/// Besides those that documents keep.
const RESPONSE_HEADERS: [HeaderName; 5] = [
    CONTENT_LENGTH,
    CONTENT_RANGE,
    CONTENT_ENCODING,
    ACCEPT_RANGES,
    header::CACHE_CONTROL,
];

/// A file that a caller may read.
pub(super) struct File {
    pub(super) document: Document,
    pub(super) locator: String,
    /// With which it is read.
    pub(super) credential: Credential,
}

/// The reader of a response, and the bytes that it has read already.
struct Opened {
    range: Range<u64>,
    reader: RangeReader,
    first: Option<Bytes>,
    /// Set while the reader is still before the range.
    trickle: Option<Box<Trickle>>,
}

impl Opened {
    fn new(range: Range<u64>, reader: RangeReader) -> Self {
        Self {
            range,
            reader,
            first: None,
            trickle: None,
        }
    }
}

/// Whether the request has no `If-Range`, or one that names a validator of `answer`.
fn if_range_holds(request: &Request, answer: &Response) -> bool {
    let validators = [ETAG, LAST_MODIFIED].map(|name| answer.headers().get(name).cloned());
    request
        .headers
        .get(IF_RANGE)
        .is_none_or(|theirs| validators.iter().flatten().any(|own| own == theirs))
}

/// Serves the files of one source.
#[derive(Debug)]
pub(crate) struct Endpoint {
    driver: Arc<Driver>,
    store: Arc<Store>,
    upstreams: Arc<Upstreams>,
    names: Arc<Names>,
    pub(super) metrics: Arc<Metrics>,
    keys: AuthKeys,
    pub(super) source: Arc<Source>,
    sent: Arc<SentPrefixes>,
    /// The key `prefetch`.
    prefetch: bool,
}

impl Endpoint {
    pub(super) fn new(
        services: &Services,
        source: &Arc<Source>,
        sent: &Arc<SentPrefixes>,
        prefetch: bool,
    ) -> Arc<Self> {
        Reason::start_at_zero(&services.metrics, &source.client.name);
        Arc::new(Self {
            driver: services.driver.clone(),
            store: services.store.clone(),
            upstreams: services.upstreams.clone(),
            names: services.names.clone(),
            metrics: services.metrics.clone(),
            keys: services.keys,
            source: source.clone(),
            sent: sent.clone(),
            prefetch,
        })
    }

    /// Answers GET or HEAD for a file that the caller may read. It starts over if the file has changed at the source.
    pub(super) async fn download(
        &self,
        request: &Request,
        mut file: File,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        let mut is_last_try = false;
        loop {
            let mut answer = respond(&file.document);
            *answer.body_mut() = no_body();
            match Precondition::of(&request.headers, answer.headers().get(ETAG)) {
                Precondition::Holds => {}
                Precondition::Failed => return Err(Failure::Precondition),
                Precondition::NotModified => {
                    *answer.status_mut() = StatusCode::NOT_MODIFIED;
                    return Ok(answer);
                }
            }

            let size = file.document.head.size;
            answer
                .headers_mut()
                .extend(size.map(|size| (CONTENT_LENGTH, size.into())));
            // Only a file with a size and a content ID can be cached in pieces. Any other is passed through.
            let shared = self.shared(&file);
            if shared.is_some() {
                answer
                    .headers_mut()
                    .insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
            }
            if request.method == Method::HEAD || size == Some(0) {
                return Ok(answer);
            }
            let Some((access, size)) = shared else {
                return self.pass_through(request, &file, answer, permit).await;
            };

            let asked = request.header(RANGE).filter(|_| if_range_holds(request, &answer));
            // A caller that verifies has named the content, and cannot be misled.
            let mut unfinished = None;
            let runs_to_end = is_open_ended(asked) || matches!(Wanted::of(asked, size), Wanted::Whole);
            if !request.headers.contains_key(prefetch::VERIFIES)
                && let Some(pin) = Box::pin(self.pin_weakly_named(&file, runs_to_end)).await
            {
                let is_old = Box::pin(self.drop_if_old(&file, &pin, asked)).await?;
                if is_old || has_directive(&request.headers, "no-cache") {
                    return Box::pin(self.fetch_anew(request, &file, pin, permit)).await;
                }
                if runs_to_end && pin.pieces() > 1 && pin.stored() < size {
                    unfinished = Some(CachedCopy::of(&self.driver, &pin));
                }
            }
            match self
                .open_range(&file, access.clone(), size, asked, request.headers.contains_key(BULK))
                .await
            {
                Ok((opened, is_partial)) => {
                    // A hub's tree may list a file that the repository does not have. That check follows the first
                    // bytes: if a node has read them from this repository, the hub need not be asked.
                    if let Some(changed) = self.find_change(request, &file, size).await? {
                        file = changed;
                        continue;
                    }
                    if is_partial {
                        if prefetch::is_wanted(&request.headers, self.prefetch) {
                            opened.reader.prefetch_rest();
                        }
                        mark_partial(&mut answer, &opened.range, size);
                    }
                    let range = opened.range.clone();
                    self.attach_body(&mut answer, opened, permit);
                    if let Some(copy) = unfinished {
                        let context = self.context(&file, access, size)?;
                        let limit = self.source.timeouts.headers;
                        answer = answer.map(|body| copy.confirm(body, range, self.upstreams.clone(), context, limit));
                    }
                    return Ok(answer);
                }
                // The file or the rights to it may have changed since its document.
                Err(Failure::Upstream(error)) if !is_last_try && is_about_file(&error) => {
                    file = self.describe_again(file, error).await?;
                    is_last_try = true;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Returns the cache's entry for a file that only a weak `ETag` names. For a read that `runs_to_end`, it first drops
    /// what earlier reads have left unfinished.
    async fn pin_weakly_named(&self, file: &File, runs_to_end: bool) -> Option<Pin> {
        // With a warning, the source is down and the operator wants the last known file.
        let is_checked = samples::is_weakly_named(&file.document) && file.document.header(WARNING.as_str()).is_none();
        let (access, size) = self.shared(file).filter(|(_, size)| is_checked && *size > 0)?;
        self.driver.wake(access.object.0).await;
        let is_complete = |pin: Pin| pin.stored() == size;
        if runs_to_end && size > PIECE && !self.store.pin_if_awake(&access.object.0).is_some_and(is_complete) {
            leftovers::drop_everywhere(&self.driver, access.object, size).await;
        }
        self.store.pin(access.object.0, size)
    }

    /// Drops the cluster's copy of a file if a sample of the range `asked` differs from the source's. Returns whether it
    /// does.
    async fn drop_if_old(&self, file: &File, pin: &Pin, asked: Option<&str>) -> Result<bool, Failure> {
        let (access, size) = self.shared(file).ok_or(Failure::Unshared)?;
        let range = match Wanted::of(asked, size) {
            Wanted::Whole => 0..size,
            Wanted::Part(range) => range,
            Wanted::Unsatisfiable => return Ok(false),
        };
        let copy = CachedCopy::of(&self.driver, pin);
        let context = Arc::new(self.context(file, access, size)?);
        let differs = samples::differs(&self.driver, &self.upstreams, pin, &context, range);
        // The source has just confirmed the ETag, and the read reports any error that lasts.
        let is_old = matches!(
            tokio::time::timeout(self.source.timeouts.headers, differs).await,
            Ok(Ok(true))
        );
        if is_old {
            copy.drop_everywhere(&file.locator).await;
        }
        Ok(is_old)
    }

    /// Passes a file on from its source, because a peer may still offer old pieces. A cached copy that differs from it is
    /// dropped.
    async fn fetch_anew(
        &self,
        request: &Request,
        file: &File,
        pin: Pin,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        let url = self.source.resolve(&file.locator, &file.credential).await?.url;
        let response = self
            .source
            .client
            .send(forwarded(request, url), &file.credential)
            .await?;
        let answer = self.relay(response, None, permit);
        Ok(match answer.status() {
            StatusCode::OK => answer.map(|body| CachedCopy::of(&self.driver, &pin).compare(body, &file.locator)),
            _ => answer,
        })
    }

    /// Asks the hub about a file whose delivery is in doubt. Returns the file as it is now if its hash or size differs.
    async fn find_change(&self, request: &Request, file: &File, size: u64) -> Result<Option<File>, Failure> {
        if deliveries::in_doubt(&file.document).is_none() {
            return Ok(None);
        }
        let known = Some(file.document.clone());
        let (document, credential) = hub::front::describe(
            &self.source,
            &file.locator,
            &request.credential,
            Validation::Recent,
            known,
        )
        .await?;
        let document = successful(document)?;
        if (document.object(), document.head.size) == (file.document.object(), Some(size)) {
            return Ok(None);
        }
        Ok(Some(File {
            document,
            locator: file.locator.clone(),
            credential,
        }))
    }

    /// Renews the document of a file whose read has failed with `error`. Fails with that if the source gives no answer.
    async fn describe_again(&self, mut file: File, error: Arc<UpstreamError>) -> Result<File, Failure> {
        let question = self.source.about_file(&file.locator, &file.credential);
        let before = Some(file.document);
        let key = self.source.key(&file_name(&file.locator), &file.credential);
        let answer = self
            .source
            .flight(key, question, before)
            .await
            .map_err(|_| Failure::Upstream(error))?;
        file.document = successful(answer)?;
        Ok(file)
    }

    fn attach_body(&self, answer: &mut Response, opened: Opened, permit: OwnedSemaphorePermit) {
        let length = opened.range.end - opened.range.start;
        answer.headers_mut().insert(CONTENT_LENGTH, length.into());
        let stall = self.source.timeouts.stall;
        let served = self.served();
        *answer.body_mut() = match opened.trickle {
            Some(trickle) => SlowResume {
                reader: opened.reader,
                trickle,
                stall,
                served,
                permit,
            }
            .into_body(),
            None => body::stream(opened.first, opened.reader, stall, served, 0, permit),
        };
    }

    /// Returns the access and the size of a file that can be read in pieces.
    pub(super) fn shared(&self, file: &File) -> Option<(Access, u64)> {
        let size = file
            .document
            .head
            .size
            .filter(|size| *size <= u64::from(MAX_PIECES) * PIECE)?;
        Some((
            self.source
                .access(&file.locator, &file.document)?
                .by(self.source.caller(&file.credential)),
            size,
        ))
    }

    /// Begins to read what the header `asked` names, or all of the file if it cannot be resumed. Also returns whether
    /// it is a part.
    async fn open_range(
        &self,
        file: &File,
        access: Access,
        size: u64,
        asked: Option<&str>,
        is_bulk: bool,
    ) -> Result<(Opened, bool), Failure> {
        let (range, is_partial) = match Wanted::of(asked, size) {
            Wanted::Whole => (0..size, false),
            Wanted::Part(range) => (range, true),
            Wanted::Unsatisfiable => return Err(Failure::Range { size }),
        };

        let begun = Instant::now();
        let Object(digest) = access.object;

        // A cached copy is loaded first, because a verified one refutes any other size that the source states.
        self.driver.wake(digest).await;
        self.driver
            .agreed_size(access.object, size, &self.source.client.label())?;
        let pin = self.store.pin(digest, size);
        let pin = pin.ok_or_else(|| {
            self.source
                .client
                .invalid("states another size for a file that is being read; try again")
        })?;

        // A file that keeps failing its hash is refused for a while, because a client would retry for ever.
        if !pin.proved() && self.sent.of(&digest).is_some_and(|record| record.is_hopeless()) {
            return Err(Failure::Corrupt);
        }
        // The file may be cached under another name than its digest, which is therefore recorded.
        pin.note_stated(nydus_backend_core::scope::stated(&access.origin, access.object));

        // An open-ended range resumes a download, so it is verified like the whole file.
        let whole = range == (0..size) || is_open_ended(asked);
        // `self.context` also tells the scheduler that this caller may read the file.
        let context = Arc::new(FetchContext {
            whole,
            is_bulk,
            ..self.context(file, access, size)?
        });
        let (mut opened, is_partial) = match self.resume(&pin, &context, range).await? {
            Some(opened) => (opened, is_partial),
            // The client may hold a wrong beginning, so it gets the whole file, which is hashed as it is sent.
            None => (self.verified(&pin, &context, 0..size), false),
        };

        // The headers wait for the first bytes, because until then an error can still become a status.
        if opened.first.is_none() && opened.trickle.is_none() {
            let limit = self.source.timeouts.headers.saturating_sub(begun.elapsed());
            opened.first = body::first_bytes(&mut opened.reader, limit)
                .await
                .map_err(Failure::Upstream)?;
        }
        Ok((opened, is_partial))
    }

    fn reader(&self, pin: &Pin, context: &Arc<FetchContext>, range: Range<u64>) -> RangeReader {
        RangeReader::new(
            self.driver.clone(),
            pin.clone(),
            context.clone(),
            range,
            PieceSubscriptions::new(),
        )
    }

    /// Opens the end `range` of a file. Its reader begins at the first byte if the file has to be hashed.
    fn verified(&self, pin: &Pin, context: &Arc<FetchContext>, range: Range<u64>) -> Opened {
        let is_doubted = range.start > 0 && self.sent.of(&pin.digest()).is_some();
        let hashed = || ResumeVerifier::new(&self.sent, pin.digest(), range.clone());
        let reader = match Verification::of_proved(pin).filter(|_| !is_doubted) {
            Some(sums) => self.reader(pin, context, range.clone()).with(sums),
            None => match hashed() {
                Some(verifier) => self
                    .reader(pin, context, 0..range.end)
                    .with(Verification::Stream(Box::new(verifier))),
                None => self.reader(pin, context, range.clone()),
            },
        };
        Opened::new(range, reader)
    }

    /// Opens a range; none if it continues a download whose beginning is wrong.
    async fn resume(
        &self,
        pin: &Pin,
        context: &Arc<FetchContext>,
        range: Range<u64>,
    ) -> Result<Option<Opened>, Failure> {
        // A bounded range is no resumed download, and is not compared with the file's hash.
        if !context.whole {
            return Ok(Some(Opened::new(range.clone(), self.reader(pin, context, range))));
        }

        let is_wrong = || range.start > 0 && self.sent.of(&pin.digest()).is_some_and(|record| record.is_wrong);
        if is_wrong() {
            return Ok(None);
        }

        // To hash the file, the reader may begin at its first byte. The `early` bytes before the range are discarded.
        let mut opened = self.verified(pin, context, range.clone());
        let wanted = range.end - range.start;
        let end = tokio::time::Instant::now() + self.source.timeouts.headers;
        while let early @ 1.. = opened.reader.left().saturating_sub(wanted) {
            // The client would time out, so it gets single bytes of its range while the hash catches up.
            if tokio::time::Instant::now() >= end {
                let reader = |part| self.reader(pin, context, part);
                opened.trickle = Some(Trickle::new(&self.sent, pin.digest(), range, reader).into());
                break;
            }
            // Cached bytes are ready at once, so without a yield this loop would starve other tasks.
            tokio::task::yield_now().await;
            match tokio::time::timeout_at(end, opened.reader.next()).await {
                Ok(Ok(Some(bytes))) => {
                    opened.first = (bytes.len() as u64 > early).then(|| bytes.slice(early as usize..));
                }
                Ok(Err(error)) if !is_wrong() => return Err(Failure::Upstream(error)),
                Ok(_) => return Ok(None),
                Err(_) => {}
            }
        }
        Ok(Some(opened))
    }

    /// Returns the counters of bytes that are sent to callers.
    pub(super) fn served(&self) -> Vec<Counter> {
        let metrics = &self.metrics;
        vec![
            metrics.served.clone(),
            metrics
                .served_by_source
                .get_or_create(&NameLabel::new(&self.source.client.name))
                .clone(),
        ]
    }

    /// Returns a response of the source as it is, but for its headers. With a `hash` its end is held back unless it
    /// matches.
    pub(super) fn relay(
        &self,
        response: reqwest::Response,
        hash: Option<WholeHash>,
        permit: OwnedSemaphorePermit,
    ) -> Response {
        let mut answer = Response::new(no_body());
        *answer.status_mut() = response.status();
        for name in KEPT_HEADERS
            .map(HeaderName::from_static)
            .into_iter()
            .chain(RESPONSE_HEADERS)
        {
            for value in response.headers().get_all(&name).iter() {
                answer.headers_mut().append(&name, value.clone());
            }
        }
        let counters = [self.served(), vec![self.source.client.received.clone()]].concat();
        let state = (self.source.client.client.http().body(response), hash, counters, permit);
        *answer.body_mut() = Body::from_stream(stream::try_unfold(state, async |mut state| {
            let (body, hash, counters, _) = &mut state;
            let Some(bytes) = body.next().await.map_err(std::io::Error::other)? else {
                return Ok(None);
            };
            if hash.as_mut().is_some_and(|hash| !hash.update(&bytes)) {
                tracing::warn!(
                    ?hash,
                    "digest mismatch in a file that is passed through: its end is held back"
                );
                return Err(std::io::Error::other("digest mismatch"));
            }
            for counter in counters.iter() {
                counter.inc_by(bytes.len() as u64);
            }
            Ok(Some((bytes, state)))
        }));
        answer
    }

    /// Answers GET for a file that is not read in pieces. `head` is the answer to HEAD.
    pub(super) async fn pass_through(
        &self,
        request: &Request,
        file: &File,
        head: Response,
        permit: OwnedSemaphorePermit,
    ) -> Result<Response, Failure> {
        let resolved = self.source.resolve(&file.locator, &file.credential).await?;
        let url = resolved.url;
        let document = successful(resolved.document)?;

        // The operator is told why the file is not cached.
        Reason::of(self.source.kind, &document).report(self, request);

        let hash = document
            .object()
            .zip(document.head.size)
            .and_then(|(object, size)| WholeHash::new(object.0, size));
        let asked = request.header(RANGE);
        let size = document.head.size.unwrap_or_default();
        let is_bounded =
            matches!(Wanted::of(asked, size), Wanted::Part(part) if part != (0..size)) && !is_open_ended(asked);

        // With no hash to verify, the request goes to the source as it is.
        if hash.is_none() {
            let response = self
                .source
                .client
                .send(forwarded(request, url), &file.credential)
                .await?;
            return Ok(self.relay(response, None, permit));
        }

        // A resumed download gets the whole file, because the beginning that the client has cannot be checked.
        let range = request.headers.get(RANGE).cloned().filter(|_| is_bounded);
        let response = self
            .source
            .client
            .send(Outgoing::new(Method::GET, url).with(RANGE, range), &file.credential)
            .await?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT if is_bounded => Ok(self.relay(response, None, permit)),
            StatusCode::OK if length(response.headers()).is_none_or(|length| length == size) => Ok(
                Response::from_parts(head.into_parts().0, self.relay(response, hash, permit).into_body()),
            ),
            status => Err(self
                .source
                .client
                .invalid(format!("answers GET with {status}, or with another size than HEAD"))
                .into()),
        }
    }

    /// Returns the context and the size of a file that the caller may read.
    pub(super) async fn admit(
        &self,
        locator: &str,
        credential: &Credential,
        validation: Validation,
    ) -> Result<(FetchContext, u64), Failure> {
        if path::canonical(locator).as_deref() != Some(locator) {
            return Err(Failure::Path);
        }
        let (document, credential) = match self.source.kind {
            Kind::HuggingFace => hub::front::describe(&self.source, locator, credential, validation, None).await?,
            Kind::PyPi => (
                packages::describe_file(&self.source, locator, credential, validation).await?,
                credential.clone(),
            ),
            Kind::Files => (
                files::describe(&self.source, locator, credential, validation).await?,
                credential.clone(),
            ),
        };
        let mut file = File {
            document: successful(document)?,
            locator: locator.to_owned(),
            credential,
        };

        // An empty file may have no hash or ETag, and gets a placeholder ID so that it is not refused as uncacheable.
        if file.document.head.size == Some(0) {
            file.document.head.object.get_or_insert(Object::unchecked(&[]).0.0);
        }
        let (access, size) = self.shared(&file).ok_or(Failure::Unshared)?;
        if matches!(validation, Validation::Name(_))
            && let Some(pin) = Box::pin(self.pin_weakly_named(&file, true)).await
        {
            Box::pin(self.drop_if_old(&file, &pin, None)).await?;
        }

        // A cached copy is loaded first, because a verified one refutes any other size that the source states.
        self.driver.wake(access.object.0).await;
        self.driver
            .agreed_size(access.object, size, &self.source.client.label())?;
        // `context` also tells the scheduler that this caller may read the file.
        Ok((self.context(&file, access, size)?, size))
    }

    /// Tells the scheduler that a file may be read, and returns how.
    fn context(&self, file: &File, access: Access, size: u64) -> Result<FetchContext, Failure> {
        if file.credential.is_reserve {
            self.driver.admit(&access.by(None), size);
        }
        self.driver.admit(&access, size);
        self.note_name(&file.locator, access.object, size, file.document.head.is_public);
        let mut credential = file.credential.clone();
        // The origin may have only the hash of the locator.
        credential.spelling.get_or_insert_with(|| file.locator.as_str().into());
        Ok(FetchContext {
            key: self.keys.key(&access),
            credential,
            ..FetchContext::new(access).ok_or(Failure::Path)?
        })
    }

    /// Records what the operator calls a file: its model, its URL, or its group.
    pub(super) fn note_name(&self, locator: &str, object: Object, size: u64, is_public: bool) {
        let name = match (self.source.kind, hub::front::split(locator)) {
            (Kind::HuggingFace, Some([repository, revision, _])) => (
                format!(
                    "hf://{repository}@{}",
                    revision.get(..7).filter(|_| revision.len() == 40).unwrap_or(&revision)
                ),
                false,
            ),
            (Kind::PyPi, _) => (format!("{PACKAGES}{}", self.source.client.name), false),
            _ if size < MIN_SIZE => (format!("small files of source {}", self.source.client.name), false),
            _ => (format!("{}{}", self.source.client.url, path::decode(locator)), true),
        };
        self.names.note_file(name, object, size, is_public);
    }
}

/// Returns a caller's read as a request for `url`.
pub(super) fn forwarded(request: &Request, url: url::Url) -> Outgoing {
    let with = |outgoing: Outgoing, name: HeaderName| outgoing.with(name.clone(), request.headers.get(name).cloned());
    REQUEST_HEADERS
        .into_iter()
        .fold(Outgoing::new(request.method.clone(), url), with)
}

/// Returns a body of which nothing is known, so that no length is stated for it.
pub(super) fn no_body() -> Body {
    Body::from_stream(stream::empty::<std::io::Result<Bytes>>())
}

fn is_about_file(error: &UpstreamError) -> bool {
    error.is_refusal() || error.is_invalid()
}

/// Returns the response with a document.
pub(super) fn respond(document: &Document) -> Response {
    let mut answer = Response::new(Body::from(document.body.clone()));
    *answer.status_mut() = document.status();
    // A peer's copy may name any header.
    for name in KEPT_HEADERS
        .map(HeaderName::from_static)
        .into_iter()
        .chain([WARNING, CONTENT_ENCODING])
    {
        let values = document.head.headers.iter().filter(|(own, _)| *own == name.as_str());
        for value in values.filter_map(|(_, value)| HeaderValue::try_from(value).ok()) {
            answer.headers_mut().append(&name, value);
        }
    }
    answer
}
