//! One source, and how its files are read for callers and peers.

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, ETAG, IF_MATCH, RANGE};
use http::{HeaderValue, Method, StatusCode};
use nydus_rafs::Digest;
use nydus_registry::registry::head::is_page_type;
use nydus_scheduler::port::Caller;
use nydus_scheduler::wire::MAX_ORIGIN;
use nydus_scheduler::{Access, AuthKeys, Object};
use url::Url;

use super::client::{Outgoing, SourceClient};
use super::failure::Failure;
use super::lookup::{Flights, Question};
use super::resume::SentPrefixes;
use super::{files, hub, index, path};
use crate::cache::document::{Document, LOCATOR};
use crate::cache::lock;
use crate::counters::NameLabel;
use crate::origin::error::UpstreamError;
use crate::origin::{Credential, Origin};
use crate::settings::source::{Kind, SourceConfig};
use crate::settings::{AuthTtl, PrepareError, Settings, TimeLimits};
use crate::status::names::MIN_SIZE;
use crate::transfer::Driver;
use crate::transfer::upstream::source::{FileRead, FileReader};

/// Beyond this many targets all are dropped, which costs a request for each file that is being read.
const MAX_TARGETS: usize = 16_384;
/// Requests after which a file counts as changed: servers behind one address may each have an ETag of their own for it.
const REPLICA_TRIES: u32 = 10;
/// Begins the name of the files of an index.
pub(super) const PACKAGES: &str = "packages of source ";

pub(super) struct Source {
    pub(super) kind: Kind,
    pub(super) client: SourceClient,
    pub(super) driver: Arc<Driver>,
    pub(super) keys: AuthKeys,
    pub(super) timeouts: TimeLimits,
    pub(super) rights: AuthTtl,
    pub(super) offline: Duration,
    /// The key `prefetch`.
    pub(super) prefetch: bool,
    pub(super) flights: Flights,
    pub(super) sent: Arc<SentPrefixes>,
    /// By the key of the file's document. They may be signed, and so stay in memory.
    targets: Mutex<HashMap<Digest, Target>>,
}

/// What a source says about a locator.
pub(super) struct Resolved {
    /// The file's headers, object and size, or the refusal.
    pub(super) document: Document,
    /// Where its bytes are read.
    pub(super) url: Url,
    /// Another locator of the file, whose content never changes.
    pub(super) permanent: Option<String>,
}

#[derive(Clone)]
struct Target {
    object: Object,
    url: Url,
    /// Each response must have it, if the object has no check.
    etag: Option<HeaderValue>,
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source").field("name", &self.client.name).finish_non_exhaustive()
    }
}

pub(super) fn file_name(locator: &str) -> String {
    format!("file {locator}")
}

impl Source {
    /// Blocks briefly.
    pub(super) fn new(
        entry: &SourceConfig,
        settings: &Settings,
        driver: &Arc<Driver>,
        keys: AuthKeys,
        sent: &Arc<SentPrefixes>,
    ) -> Result<Arc<Self>, PrepareError> {
        let client = driver.upstreams.source_client(&entry.name).expect("the upstreams have every source").clone();
        let received = driver.metrics.fetched.get_or_create(&NameLabel::new(&entry.name)).clone();
        let url = entry.url().expect("it was checked when the configuration was loaded");
        let source = Arc::new(Self {
            kind: entry.kind,
            client: SourceClient::new(entry, url, client, received)?,
            driver: driver.clone(),
            keys,
            timeouts: settings.timeouts.clone(),
            rights: settings.rights,
            offline: entry.offline,
            prefetch: settings.prefetch,
            flights: Flights::default(),
            sent: sent.clone(),
            targets: Mutex::default(),
        });
        driver.upstreams.set_file_reader(&entry.name, Arc::<Self>::downgrade(&source));
        Ok(source)
    }

    /// Returns the URL of a canonical path.
    pub(super) fn url(&self, path: &str, query: Option<&str>) -> Url {
        let mut url = path::below(&self.client.url, path);
        url.set_query(query);
        url
    }

    /// Hashes a credential; none if it is anonymous. The lent account is a caller like any other, so nothing that it opens is public.
    pub(super) fn caller(&self, credential: &Credential) -> Caller {
        let Credential { authorization, query, is_lent, .. } = credential;
        let (header, query) = (authorization.as_ref().map(HeaderValue::as_bytes), query.as_deref().map(str::as_bytes));
        // A header has no line break.
        let parts = [header.unwrap_or_default(), query.unwrap_or_default(), &[u8::from(*is_lent)]];
        (header.is_some() || query.is_some() || *is_lent).then(|| self.keys.caller(&parts.join(&b'\n')))
    }

    /// Returns the anonymous access to the file that a document describes; none if it is not read in pieces.
    pub(super) fn access(&self, locator: &str, document: &Document) -> Option<Access> {
        // The hash of a package is from the index, and its host may have shown a login page.
        let is_page = self.kind == Kind::PyPi && document.header(CONTENT_TYPE.as_str()).is_some_and(is_page_type);
        let origin = Origin::Source { name: &self.client.name, locator }.to_string();
        let stated = document.object().filter(|_| !is_page && origin.len() <= MAX_ORIGIN)?;
        Some(self.driver.scopes().access(&origin, stated))
    }

    /// Records what the operator calls a file: its model, its URL, or its group.
    pub(super) fn note_name(&self, locator: &str, object: Object, size: u64, is_public: bool) {
        let name = match (self.kind, hub::split(locator)) {
            (Kind::HuggingFace, Some([repository, revision, _])) => (
                format!(
                    "hf://{repository}@{}",
                    revision.get(..7).filter(|_| revision.len() == 40).unwrap_or(&revision)
                ),
                false,
            ),
            (Kind::PyPi, _) => (format!("{PACKAGES}{}", self.client.name), false),
            _ if size < MIN_SIZE => (format!("small files of source {}", self.client.name), false),
            _ => (format!("{}{}", self.client.url, path::decode(locator)), true),
        };
        self.driver.names.note_file(name, object, size, is_public);
    }

    /// Names a file that has no hash by its strong ETag, if it has one. `identity` is what selects it at the source.
    pub(super) fn name_by_etag(&self, document: &mut Document, identity: &str) {
        let etag = document.header(ETAG.as_str()).filter(|etag| !etag.is_empty() && !etag.starts_with("W/"));
        let describe = |(etag, size)| format!("{}\n{}\n{identity}\n{etag}\n{size}", self.client.name, self.client.url);
        document.head.object =
            etag.zip(document.head.size).map(|both| Object::unchecked(describe(both).as_bytes()).0.0);
    }

    /// Asks the source about a locator, which may be a peer's.
    pub(super) async fn resolve(self: &Arc<Self>, locator: &str, credential: &Credential) -> Result<Resolved, Failure> {
        match self.kind {
            _ if path::canonical(locator).as_deref() != Some(locator) => Err(Failure::Path),
            Kind::HuggingFace => hub::resolve(self, locator, credential).await,
            Kind::PyPi => index::resolve(self, locator, credential).await,
            Kind::Files => files::resolve(self, locator, credential).await,
        }
    }

    /// Returns the question about the file at a locator, whose answer also notes where the file is read.
    pub(super) fn about_file(self: &Arc<Self>, locator: &str, credential: &Credential) -> Question {
        let (own, asked, theirs) = (self.clone(), locator.to_owned(), credential.clone());
        Question::new(file_name(locator), credential, move |_| async move {
            let Resolved { mut document, url, permanent } = own.resolve(&asked, &theirs).await?;
            document.set_header(LOCATOR, Some(permanent.clone().unwrap_or_else(|| asked.clone())));
            let permanent = permanent.filter(|permanent| *permanent != asked && !document.is_failure());
            let etag = |object: Object| document.header_value(ETAG.as_str()).filter(|_| !object.has_hash());
            let access = own.access(permanent.as_ref().unwrap_or(&asked), &document);
            let target = access.map(|Access { object, .. }| Target { object, url, etag: etag(object) });
            for locator in permanent.iter().chain([&asked]) {
                own.set_target(own.key(&file_name(locator), &theirs), target.clone());
            }
            if let Some(locator) = permanent {
                let (key, mut copy) = (own.key(&file_name(&locator), &theirs), document.clone());
                copy.head.is_immutable = true;
                own.keep(key, &theirs, copy, own.driver.document(key).await.as_ref()).await;
            }
            Ok(document)
        })
    }

    fn set_target(&self, key: Digest, target: Option<Target>) {
        let mut targets = lock(&self.targets);
        targets.remove(&key);
        if targets.len() >= MAX_TARGETS {
            targets.clear();
        }
        targets.extend(target.map(|target| (key, target)));
    }

    fn target(&self, key: &Digest, object: Object) -> Option<Target> {
        lock(&self.targets).get(key).filter(|target| target.object == object).cloned()
    }

    fn refused(&self, status: StatusCode) -> UpstreamError {
        UpstreamError::Refused { by: self.client.label(), status, challenges: Vec::new(), body: Bytes::new() }
    }

    /// Asks the source where the object is. A file that has another object by now counts as missing.
    async fn locate(self: &Arc<Self>, key: Digest, read: &FileRead) -> Result<Target, UpstreamError> {
        let before = self.driver.document(key).await;
        let answer = match before {
            // Peers ask for each group of a private file.
            Some(refusal) if refusal.head.is_refusal && self.is_fresh(&refusal) => Ok(refusal),
            before => self.flight(key, self.about_file(&read.locator, &read.credential), before).await,
        };
        let by = self.client.label();
        match answer {
            Ok(document) if document.head.is_refusal => Err(self.refused(document.status())),
            Ok(_) => self.target(&key, read.object).ok_or_else(|| self.refused(StatusCode::NOT_FOUND)),
            Err(Failure::Answer(document)) => Err(match document.status() {
                StatusCode::TOO_MANY_REQUESTS => {
                    let seconds = document.header("retry-after").and_then(|seconds| seconds.parse::<u16>().ok());
                    let retry_after = seconds.map(|seconds| Duration::from_secs(seconds.into()));
                    UpstreamError::Busy { by, retry_after, body: document.body }
                }
                status => UpstreamError::Broken { by, status, body: document.body },
            }),
            Err(Failure::Upstream(error)) => Err(UpstreamError::clone(&error)),
            Err(_) => Err(self.refused(StatusCode::NOT_FOUND)),
        }
    }

    async fn read_at(&self, target: Target, read: &FileRead) -> Result<reqwest::Response, UpstreamError> {
        let range = format!("bytes={}-{}", read.range.start, read.range.end.saturating_sub(1)).parse().ok();
        let request = Outgoing::new(Method::GET, target.url).with(RANGE, range).with(IF_MATCH, target.etag.clone());
        let mut tries = 1..REPLICA_TRIES;
        let mut response = loop {
            let response = self.client.send(request.clone(), &read.credential).await?;
            // A server may ignore If-Match.
            let is_other = target.etag.as_ref().is_some_and(|etag| response.headers().get(ETAG) != Some(etag));
            if !(response.status() == StatusCode::PRECONDITION_FAILED || (response.status().is_success() && is_other)) {
                break response;
            }
            tries.next().ok_or_else(|| self.refused(StatusCode::NOT_FOUND))?;
        };
        let status = response.status();
        if !status.is_success() {
            return Err(UpstreamError::of(
                &self.client.label(),
                self.client.client.refusal(&Method::GET, response).await,
            ));
        }
        // Unlike a blob, a file may be a web page, or stored with an encoding. Its hash or ETag vouches for it.
        response.headers_mut().remove(CONTENT_TYPE);
        response.headers_mut().remove(CONTENT_ENCODING);
        Ok(response)
    }
}

impl FileReader for Source {
    fn open(self: Arc<Self>, read: FileRead) -> BoxFuture<'static, Result<reqwest::Response, UpstreamError>> {
        async move {
            let key = self.key(&file_name(&read.locator), &read.credential);
            if let Some(target) = self.target(&key, read.object) {
                match self.read_at(target, &read).await {
                    // Its signature may have expired.
                    Err(error) if error.is_refusal() => {}
                    outcome => return outcome,
                }
            }
            self.read_at(self.locate(key, &read).await?, &read).await
        }
        .boxed()
    }
}
