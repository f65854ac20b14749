//! Reads ranges of a source's files, for callers and peers.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_MATCH, RANGE};
use http::{HeaderValue, Method, StatusCode};
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::origin::{Credential, SHORTENED};
use nydus_backend_core::settings::source::Kind;
use nydus_backend_core::upstream::{Call, OtherOrigin, Remote, Snapshot};
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_rafs::Digest;
use nydus_registry::http::authority;
use nydus_registry::registry::head::{content_range, length};
use nydus_scheduler::Object;
use reqwest::Response;
use url::Url;

use super::client::Outgoing;
use super::question::SourceError;
use super::{Source, file_name, path};
use crate::sources::hub::shortcut;

/// The number of targets that are remembered. A forgotten one costs a request to the source.
const MAX_TARGETS: usize = 16_384;
/// Requests after which a file counts as changed: servers behind one address may each have an ETag of their own for it.
const REPLICA_TRIES: u32 = 10;

/// Where an object is read.
#[derive(Clone)]
pub(in crate::sources) struct Target {
    pub(super) object: Object,
    pub(in crate::sources) url: Url,
    /// Each response must have it, if the object has no check.
    pub(super) etag: Option<HeaderValue>,
}

/// By the key of the file's document. They may be signed, and so stay in memory.
#[derive(Default)]
pub(super) struct Targets(Mutex<Lru<Digest, Target, MAX_TARGETS>>);

impl Targets {
    pub(super) fn set(&self, key: Digest, target: Option<Target>) {
        let mut targets = lock(&self.0);
        match target {
            Some(target) => targets.insert(key, target),
            None => targets.remove(&key),
        };
    }
}

/// A file of a source that is being read.
#[derive(Clone, Copy)]
pub(in crate::sources) struct FileRead<'r> {
    pub(in crate::sources) source: &'r Arc<Source>,
    pub(in crate::sources) object: Object,
    /// A peer may have named it, so it may be malformed, or that of another object.
    pub(in crate::sources) locator: &'r str,
    pub(in crate::sources) credential: &'r Credential,
}

impl FileRead<'_> {
    fn key(&self) -> Digest {
        self.source.key(&file_name(self.locator), self.credential)
    }

    pub(in crate::sources) fn target(&self) -> Option<Target> {
        lock(&self.source.targets.0)
            .get(&self.key())
            .filter(|target| target.object == self.object)
            .cloned()
    }

    pub(in crate::sources) fn refused(&self, status: StatusCode) -> UpstreamError {
        UpstreamError::refused(self.source.client.label(), status)
    }

    /// Requests a range of the file at its remembered URL, or at one that is found without asking the hub, whose rate
    /// limit would count that. If there is none or it is refused, the source is asked where the file is.
    async fn open(self, range: &Range<u64>, size: Option<u64>) -> Result<Response, UpstreamError> {
        if let Some(target) = self.target() {
            let outcome = self.read_at(&target, range).await;
            // The URL may be that of a dead host or of an error page, so the next read asks for another.
            let has_size = |response: &Response| {
                let headers = response.headers();
                let stated = content_range(headers).map_or_else(|| length(headers), |(_, total)| total);
                stated.zip(size).is_none_or(|(stated, size)| stated == size)
            };
            if !outcome.as_ref().map_or_else(UpstreamError::is_rate_limit, has_size) {
                self.source.targets.set(self.key(), None);
            }
            // After a refusal this read does, because the URL's signature may have expired.
            if !outcome.as_ref().is_err_and(UpstreamError::is_refusal) {
                return outcome;
            }
        } else if let Some(url) = Box::pin(shortcut::find(self, size)).await? {
            let target = Target {
                object: self.object,
                url,
                etag: None,
            };
            match self.read_at(&target, range).await {
                Err(error) if error.is_refusal() || error.is_invalid() => {}
                Err(error) => return Err(error),
                Ok(response) => {
                    // The response may show that the repository really has this object, which the cluster records.
                    Box::pin(shortcut::note_answer(self, &target.url, response.headers())).await;
                    self.source.targets.set(self.key(), Some(target));
                    return Ok(response);
                }
            }
        }

        self.read_at(&self.locate().await?, range).await
    }

    /// Asks the source where the object is. A file that has another object by now counts as missing.
    pub(in crate::sources) async fn locate(&self) -> Result<Target, UpstreamError> {
        let source = self.source;
        let answer = match source.shared.documents.get(self.key()).await {
            // A fresh refusal is reused, because peers ask again for each group of pieces of a private file.
            Some(refusal) if refusal.head.is_refusal && source.is_fresh(&refusal) => Ok(refusal),
            before => {
                source
                    .flight(self.key(), source.about_file(self.locator, self.credential), before)
                    .await
            }
        };

        let by = source.client.label();
        match answer {
            Ok(document) if document.head.is_refusal => Err(self.refused(document.status())),
            Ok(_) => self.target().ok_or_else(|| self.refused(StatusCode::NOT_FOUND)),
            Err(SourceError::Answer(document)) => Err(match document.status() {
                StatusCode::TOO_MANY_REQUESTS => {
                    let seconds = document
                        .header("retry-after")
                        .and_then(|seconds| seconds.parse::<u16>().ok());
                    let retry_after = seconds.map(|seconds| Duration::from_secs(seconds.into()));
                    UpstreamError::Busy {
                        by,
                        retry_after,
                        body: document.body,
                    }
                }
                status => UpstreamError::Broken {
                    by,
                    status,
                    body: document.body,
                },
            }),
            Err(SourceError::Upstream(error)) => Err(UpstreamError::clone(&error)),
            Err(_) => Err(self.refused(StatusCode::NOT_FOUND)),
        }
    }

    /// Requests a range of the file at a known URL. A file whose ETag has changed counts as missing.
    async fn read_at(&self, target: &Target, range: &Range<u64>) -> Result<Response, UpstreamError> {
        let client = &self.source.client;
        let range = format!("bytes={}-{}", range.start, range.end.saturating_sub(1))
            .parse()
            .ok();
        let request = Outgoing::new(Method::GET, target.url.clone())
            .with(RANGE, range)
            .with(IF_MATCH, target.etag.clone());

        // Servers behind one address may each have their own ETag for the file, so a mismatch is tried again.
        let mut tries = 1..REPLICA_TRIES;
        let mut response = loop {
            let response = client.send(request.clone(), self.credential).await?;
            // A server may ignore If-Match.
            let is_other = target
                .etag
                .as_ref()
                .is_some_and(|etag| response.headers().get(ETAG) != Some(etag));
            if !(response.status() == StatusCode::PRECONDITION_FAILED || (response.status().is_success() && is_other)) {
                break response;
            }
            tries.next().ok_or_else(|| self.refused(StatusCode::NOT_FOUND))?;
        };
        if !response.status().is_success() {
            return Err(UpstreamError::of(
                &client.label(),
                client.client.refusal(&Method::GET, response).await,
            ));
        }

        // Unlike a blob, a file may be a web page, or stored with an encoding. Its hash or ETag vouches for it.
        response.headers_mut().remove(CONTENT_TYPE);
        response.headers_mut().remove(CONTENT_ENCODING);
        Ok(response)
    }
}

/// A source as the mirror's core sees it.
#[derive(Debug, derive_more::Deref)]
pub(crate) struct AsOrigin(pub(crate) Arc<Source>);

impl OtherOrigin for AsOrigin {
    fn name(&self) -> &str {
        &self.client.name
    }

    fn hub_host(&self) -> Option<String> {
        (self.kind == Kind::HuggingFace).then(|| authority(&self.client.url))
    }

    fn catch_up<'a>(&'a self, snapshot: &'a Snapshot, takes_peers: bool) -> BoxFuture<'a, Result<(), String>> {
        let asking = crate::sources::hub::front::catch_up(snapshot, self, takes_peers);
        async { asking.await.map_err(|failure| failure.to_string()) }.boxed()
    }
}

impl Remote for AsOrigin {
    /// A file of a source is admitted by its document.
    fn authorizes_by_reads(&self) -> bool {
        false
    }

    /// Requests the range of a source's file that `call` names.
    fn open<'a>(&'a self, call: &'a Call<'a>) -> BoxFuture<'a, Result<Response, UpstreamError>> {
        async move {
            let Some((digest, range)) = call.blob.zip(call.range.as_ref()) else {
                return Err(self.link.invalid("is read only in ranges"));
            };
            let anonymous = &Credential::default();
            let credential = call.credential.unwrap_or(anonymous);
            // A long locator is replaced by its hash in the origin, and is recovered from the path that the caller
            // wrote.
            let long = credential
                .spelling
                .as_deref()
                .filter(|_| call.path.starts_with(SHORTENED))
                .and_then(path::canonical);
            let locator = long.as_deref().unwrap_or(call.path);
            let read = FileRead {
                source: self,
                object: Object(digest),
                locator,
                credential,
            };

            // The file is public, so the account is used only if an anonymous read is limited or refused.
            if credential.is_reserve {
                match Box::pin(
                    FileRead {
                        credential: anonymous,
                        ..read
                    }
                    .open(range, call.size),
                )
                .await
                {
                    Err(error) if error.concerns_credential() || matches!(error, UpstreamError::Busy { .. }) => {}
                    outcome => return outcome,
                }
            }
            read.open(range, call.size).await
        }
        .boxed()
    }
}
