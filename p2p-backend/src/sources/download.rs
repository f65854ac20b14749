//! Serves a file whose document has authorized the caller: from pieces, and verified if the response runs to the file's end.

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use http::header::{ACCEPT_RANGES, CONTENT_LENGTH, CONTENT_RANGE, ETAG, IF_RANGE, LAST_MODIFIED, RANGE};
use http::{HeaderValue, Method, StatusCode};
use nydus_scheduler::grid::{MAX_PIECES, PIECE};
use nydus_scheduler::{Access, Object};
use tokio::sync::OwnedSemaphorePermit;

use super::failure::Failure;
use super::lookup::respond;
use super::request::Request;
use super::resume::ResumeVerifier;
use super::source::Source;
use crate::cache::document::Document;
use crate::cache::store::Pin;
use crate::origin::Credential;
use crate::origin::error::UpstreamError;
use crate::serve::conditional::Precondition;
use crate::serve::range::{Wanted, is_open_ended};
use crate::serve::{body, prefetch};
use crate::transfer::blob_reader::BlobReader;
use crate::transfer::context::FetchContext;
use crate::transfer::readers::Held;
use crate::transfer::verification::Verification;

/// A file that a caller may read.
pub(super) struct File {
    pub(super) document: Document,
    pub(super) locator: String,
    /// With which the source gave the document.
    pub(super) credential: Credential,
}

/// The reader of a response, and the bytes that it has read already.
struct Opened {
    range: Range<u64>,
    reader: BlobReader,
    first: Option<Bytes>,
}

/// Returns a body of which nothing is known, so that no length is stated for it.
pub(super) fn no_body() -> Body {
    Body::from_stream(futures::stream::empty::<std::io::Result<Bytes>>())
}

impl Source {
    /// Answers GET or HEAD.
    pub(super) async fn download(
        self: &Arc<Self>,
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
            answer.headers_mut().extend(size.map(|size| (CONTENT_LENGTH, size.into())));
            let shared = self.shared(&file);
            if shared.is_some() {
                answer.headers_mut().insert(ACCEPT_RANGES, HeaderValue::from_static("bytes"));
            }
            if request.method == Method::HEAD || size == Some(0) {
                return Ok(answer);
            }
            let Some((access, size)) = shared else { return self.pass_through(request, &file, answer, permit).await };
            let validators = [ETAG, LAST_MODIFIED].map(|name| answer.headers().get(name).cloned());
            let is_same =
                request.headers.get(IF_RANGE).is_none_or(|theirs| validators.iter().flatten().any(|own| own == theirs));
            match self.open_range(&file, access, size, request.header(RANGE).filter(|_| is_same)).await {
                Ok((Opened { range, reader, first }, is_partial)) => {
                    if is_partial && prefetch::is_wanted(&request.headers, self.prefetch) {
                        reader.prefetch_rest();
                    }
                    if is_partial {
                        let value = format!("bytes {}-{}/{size}", range.start, range.end - 1).parse().ok();
                        answer.headers_mut().extend(value.map(|value| (CONTENT_RANGE, value)));
                        *answer.status_mut() = StatusCode::PARTIAL_CONTENT;
                    }
                    answer.headers_mut().insert(CONTENT_LENGTH, (range.end - range.start).into());
                    *answer.body_mut() = body::stream(first, reader, self.timeouts.stall, self.served(), permit);
                    return Ok(answer);
                }
                // The file or the rights to it may have changed since its document.
                Err(Failure::Upstream(error)) if !is_last_try && is_about_file(&error) => {
                    let (question, before) = (self.about_file(&file.locator, &file.credential), Some(file.document));
                    let key = self.key(&super::source::file_name(&file.locator), &file.credential);
                    let answer = self.flight(key, question, before).await.map_err(|_| Failure::Upstream(error))?;
                    (file.document, is_last_try) = (super::lookup::successful(answer)?, true);
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    /// Returns the access and the size of a file that can be read in pieces.
    pub(super) fn shared(&self, file: &File) -> Option<(Access, u64)> {
        let size = file.document.head.size.filter(|size| *size <= u64::from(MAX_PIECES) * PIECE)?;
        Some((self.access(&file.locator, &file.document)?.by(self.caller(&file.credential)), size))
    }

    /// Begins to read what the header `asked` names, or all of the file if it cannot be resumed. Also returns whether it is a part.
    async fn open_range(
        &self,
        file: &File,
        access: Access,
        size: u64,
        asked: Option<&str>,
    ) -> Result<(Opened, bool), Failure> {
        let (range, is_partial) = match Wanted::of(asked, size) {
            Wanted::Whole => (0..size, false),
            Wanted::Part(range) => (range, true),
            Wanted::Unsatisfiable => return Err(Failure::Range { size }),
        };
        let (begun, Object(digest)) = (Instant::now(), access.object);
        self.driver.wake(digest).await;
        self.driver.agreed_size(access.object, size, &self.client.label())?;
        let pin = self.driver.store.pin(digest, size);
        let pin =
            pin.ok_or_else(|| self.client.invalid("states another size for a file that is being read; try again"))?;
        if !pin.proved() && self.sent.of(&digest).is_some_and(|record| record.is_hopeless()) {
            return Err(Failure::Corrupt);
        }
        self.driver.admit(&access, size);
        pin.note_stated(crate::scope::stated(&access.origin, access.object));
        self.note_name(&file.locator, access.object, size, access.caller.is_none());
        let (key, credential) = (self.keys.key(&access), file.credential.clone());
        let whole = range == (0..size) || is_open_ended(asked);
        let context =
            Arc::new(FetchContext { key, credential, whole, ..FetchContext::new(access).ok_or(Failure::Path)? });
        let (mut opened, is_partial) = match self.resume(&pin, &context, range).await? {
            Some(opened) => (opened, is_partial),
            None => (self.verified(&pin, &context, 0..size), false),
        };
        if opened.first.is_none() {
            let limit = self.timeouts.headers.saturating_sub(begun.elapsed());
            opened.first = body::first_bytes(&mut opened.reader, limit).await.map_err(Failure::Upstream)?;
        }
        Ok((opened, is_partial))
    }

    fn reader(&self, pin: &Pin, context: &Arc<FetchContext>, range: Range<u64>) -> BlobReader {
        BlobReader::new(self.driver.clone(), pin.clone(), context.clone(), range, Held::new())
    }

    /// Opens the end `range` of a file. Its reader begins at the first byte if the file has to be hashed.
    fn verified(&self, pin: &Pin, context: &Arc<FetchContext>, range: Range<u64>) -> Opened {
        let is_doubted = range.start > 0 && self.sent.of(&pin.digest()).is_some();
        let hashed = || ResumeVerifier::new(&self.sent, pin.digest(), range.clone());
        let reader = match Verification::of_proved(pin).filter(|_| !is_doubted) {
            Some(sums) => self.reader(pin, context, range.clone()).with(sums),
            None => match hashed() {
                Some(verifier) => {
                    self.reader(pin, context, 0..range.end).with(Verification::Stream(Box::new(verifier)))
                }
                None => self.reader(pin, context, range.clone()),
            },
        };
        Opened { range, reader, first: None }
    }

    /// Opens a range; none if it continues a download whose beginning is wrong, or cannot be hashed before the caller gives up.
    async fn resume(
        &self,
        pin: &Pin,
        context: &Arc<FetchContext>,
        range: Range<u64>,
    ) -> Result<Option<Opened>, Failure> {
        if !context.whole {
            return Ok(Some(Opened { reader: self.reader(pin, context, range.clone()), range, first: None }));
        }
        let is_wrong = || range.start > 0 && self.sent.of(&pin.digest()).is_some_and(|record| record.is_wrong);
        if is_wrong() {
            return Ok(None);
        }
        let (mut opened, wanted) = (self.verified(pin, context, range.clone()), range.end - range.start);
        let end = tokio::time::Instant::now() + self.timeouts.headers;
        while let early @ 1.. = opened.reader.left().saturating_sub(wanted) {
            // Cached bytes are ready at once, so the timeout alone would never be polled.
            tokio::task::yield_now().await;
            match tokio::time::timeout_at(end, opened.reader.next()).await {
                Ok(Ok(Some(bytes))) if tokio::time::Instant::now() < end => {
                    opened.first = (bytes.len() as u64 > early).then(|| bytes.slice(early as usize..));
                }
                Ok(Err(error)) if !is_wrong() => return Err(Failure::Upstream(error)),
                _ => return Ok(None),
            }
        }
        Ok(Some(opened))
    }
}

fn is_about_file(error: &UpstreamError) -> bool {
    matches!(error, UpstreamError::Refused { .. } | UpstreamError::Invalid { .. })
}
