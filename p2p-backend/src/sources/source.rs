//! One source: a hub, an index or a file server. It finds documents; [`reading`] reads its files.
//!
//! A document is the source's answer, or a recent copy if the [question](Validation) allows that. During an outage an
//! older copy or a peer's serves for what a commit or a hash names, and for other names only if the operator wants
//! that. A private document belongs to one caller on one node.

pub(crate) mod client;
mod flights;
pub(crate) mod path;
pub(crate) mod question;
pub(crate) mod reading;
mod s3;

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::FutureExt as _;
use futures::future::Shared;
use http::HeaderValue;
use http::header::{CONTENT_TYPE, ETAG, WARNING};
use nydus_backend_core::cache::document::{Document, LOCATOR, seconds_since_1970};
use nydus_backend_core::counters::{DocumentLabels, NameLabel};
use nydus_backend_core::origin::error::UpstreamError;
use nydus_backend_core::origin::{Credential, Origin};
use nydus_backend_core::services::Facilities;
use nydus_backend_core::settings::source::{Kind, SourceConfig};
use nydus_backend_core::settings::{AuthTtl, PrepareError, Settings, Timeouts};
use nydus_backend_core::tasks::abandoned;
use nydus_backend_core::upstream::link::Link;
use nydus_backend_core::upstream::links::Links;
use nydus_control::listener::Share;
use nydus_rafs::Digest;
use nydus_registry::registry::head::is_page_type;
use nydus_scheduler::port::{Caller, Upstream};
use nydus_scheduler::{Access, Object};
use url::Url;

use crate::sources::files;
use crate::sources::hub;
use crate::sources::hub::consent::CallerStatus;
use crate::sources::packages;
use client::SourceClient;
use flights::{Flight, Flights};
use question::{Accepts, Outcome, Question, SourceError, Validation};
use reading::{Target, Targets};

/// How long a document that may change counts as [recent](Validation::Recent).
pub(crate) const FRESH: Duration = Duration::from_secs(30);
/// The same for a refusal, which may have been a mistake.
const REFUSED: Duration = Duration::from_secs(3);
/// How long public content serves an outage if a commit or a hash names it, or `offline` if that is longer.
const PUBLIC_GRACE: Duration = Duration::from_secs(30 * 86_400);
/// Requests that may hang at a source at once, for documents of which there is a copy.
const MAX_PROBES: usize = 32;
/// Beyond so many running requests, a new one ends with its last caller. No listener counts the descriptors of callers
/// that have left.
const OUTLIVING: Share = Share { one_in: 32, most: 256 };

#[derive(derive_more::Debug)]
#[debug("Source(name: {:?})", self.client.name)]
pub(crate) struct Source {
    pub(crate) kind: Kind,
    pub(crate) client: SourceClient,
    pub(crate) timeouts: Timeouts,
    link: Arc<Link>,
    pub(crate) shared: Facilities,
    rights: AuthTtl,
    offline: Duration,
    abandon_after: Duration,
    flights: Flights,
    targets: Targets,
    pub(crate) hub: hub::Memory,
}

/// What a source says about a locator.
pub(crate) struct Resolved {
    /// The file's headers, object and size, or the refusal.
    pub(crate) document: Document,
    /// Where its bytes are read.
    pub(crate) url: Url,
    /// Another locator of the file, whose content never changes.
    pub(crate) permanent: Option<String>,
}

pub(crate) fn file_name(locator: &str) -> String {
    format!("file {locator}")
}

impl Source {
    /// Sets up a configured hub, package index or file server. It blocks briefly to read the password of a lent
    /// account.
    pub(crate) fn new(
        entry: &SourceConfig,
        settings: &Settings,
        links: &Links,
        shared: &Facilities,
    ) -> Result<Arc<Self>, PrepareError> {
        let link = links
            .get(Upstream::Registry, &Origin::upstream_of(&entry.name))
            .expect("every source has a link");
        shared.metrics.add_source(&entry.name);
        let received = shared
            .metrics
            .fetched
            .get_or_create(&NameLabel::new(&entry.name))
            .clone();
        let url = entry.url().expect("it was checked when the configuration was loaded");
        Ok(Arc::new(Self {
            kind: entry.kind,
            client: SourceClient::new(entry, url, link.client.clone(), received)?,
            timeouts: settings.timeouts.clone(),
            link,
            shared: shared.clone(),
            rights: settings.rights,
            offline: entry.offline,
            abandon_after: settings.abandon_after,
            flights: Flights::default(),
            targets: Targets::default(),
            hub: hub::Memory::default(),
        }))
    }

    /// Returns the URL of a path that has passed [`path::canonical`].
    pub(crate) fn url(&self, path: &str, query: Option<&str>) -> Url {
        let mut url = path::below(&self.client.url, path);
        url.set_query(query);
        url
    }

    /// Returns the origin of a file, as text.
    pub(crate) fn origin(&self, locator: &str) -> String {
        let name = &self.client.name;
        Origin::Source { name, locator }.to_string()
    }

    /// Hashes a credential; none if it is anonymous. The lent account is a caller like any other, so nothing that it
    /// opens is public.
    pub(crate) fn caller(&self, credential: &Credential) -> Caller {
        let header = credential.authorization.as_ref().map(HeaderValue::as_bytes);
        let query = credential.query.as_deref().map(str::as_bytes);
        let is_lent = credential.is_lent;
        // A header has no line break.
        let parts = [
            header.unwrap_or_default(),
            query.unwrap_or_default(),
            &[u8::from(is_lent)],
        ];
        (header.is_some() || query.is_some() || is_lent).then(|| self.shared.keys.caller(&parts.join(&b'\n')))
    }

    /// Returns the anonymous access to the file that a document describes; none if it is not read in pieces.
    pub(crate) fn access(&self, locator: &str, document: &Document) -> Option<Access> {
        // The hash of a package is from the index, and its host may have shown a login page.
        let is_page = self.kind == Kind::PyPi && document.header(CONTENT_TYPE.as_str()).is_some_and(is_page_type);
        let origin = self.origin(locator);
        let stated = document.object().filter(|_| !is_page)?;
        Some(self.shared.scopes.access(&origin, stated))
    }

    /// Names a file that has no hash by its strong ETag, if it has one. `identity` is what selects it at the source.
    pub(crate) fn name_by_etag(&self, document: &mut Document, identity: &str) {
        let etag = document
            .header(ETAG.as_str())
            .filter(|etag| !etag.is_empty() && !etag.starts_with("W/"));
        let describe = |(etag, size)| format!("{}\n{}\n{identity}\n{etag}\n{size}", self.client.name, self.client.url);
        document.head.object = etag
            .zip(document.head.size)
            .map(|both| Object::unchecked(describe(both).as_bytes()).0.0);
    }

    /// Asks the source about a locator, which may be a peer's.
    pub(crate) async fn resolve(
        self: &Arc<Self>,
        locator: &str,
        credential: &Credential,
    ) -> Result<Resolved, SourceError> {
        match self.kind {
            _ if path::canonical(locator).as_deref() != Some(locator) => Err(SourceError::Path),
            Kind::HuggingFace => hub::resolve(self, locator, credential).await,
            Kind::PyPi => packages::resolve(self, locator, credential).await,
            Kind::Files => files::resolve(self, locator, credential).await,
        }
    }

    /// Returns the request for the metadata of the file at `locator`. Running it also remembers the file's download
    /// URL.
    pub(crate) fn about_file(self: &Arc<Self>, locator: &str, credential: &Credential) -> Question {
        let own = self.clone();
        let asked = locator.to_owned();
        let theirs = credential.clone();
        Question::new(file_name(locator), credential, move |_| async move {
            let Resolved {
                mut document,
                url,
                permanent,
            } = own.resolve(&asked, &theirs).await?;
            // `permanent` names the same file by its commit, where the caller may have named a branch.
            document.set_header(LOCATOR, Some(permanent.clone().unwrap_or_else(|| asked.clone())));
            let permanent = permanent.filter(|permanent| *permanent != asked && !document.is_failure());

            // A file without a hash is identified by its ETag, which each read must then match.
            let etag = |object: Object| document.header_value(ETAG.as_str()).filter(|_| !object.has_hash());
            let access = own.access(permanent.as_ref().unwrap_or(&asked), &document);
            let target = access.map(|Access { object, .. }| Target {
                object,
                url,
                etag: etag(object),
            });
            for locator in permanent.iter().chain([&asked]) {
                own.targets.set(own.key(&file_name(locator), &theirs), target.clone());
            }

            // The answer is cached under the commit too, which saves a request for that name.
            if let Some(locator) = permanent {
                own.keep_lasting(&file_name(&locator), &theirs, document.clone()).await;
            }
            Ok(document)
        })
    }

    /// The key of a public document is the same on all nodes.
    pub(crate) fn key(&self, name: &str, credential: &Credential) -> Digest {
        let mut text = format!("{}\n{}\n{name}", self.client.name, self.client.url);
        // A server may tell two spellings apart, as S3 does `+` and `%2B`.
        let spelling = credential
            .spelling
            .as_deref()
            .filter(|it| path::canonical(it).as_deref() != Some(it));
        text.extend(spelling.into_iter().flat_map(|spelling| ["\n", spelling]));
        Digest(blake3::keyed_hash(&self.caller(credential).unwrap_or_default(), text.as_bytes()).into())
    }

    /// How long the source's word about a caller's rights holds.
    pub(crate) fn grant(&self, document: &Document) -> Duration {
        if document.head.is_public {
            self.rights.public.min(self.rights.grant)
        } else {
            self.rights.grant
        }
    }

    /// Whether that time has not passed.
    pub(crate) fn is_granted(&self, document: &Document) -> bool {
        document.age().is_some_and(|age| age < self.grant(document))
    }

    pub(crate) fn is_fresh(&self, document: &Document) -> bool {
        let lasts = match (document.head.is_refusal, document.head.is_immutable) {
            (true, _) => REFUSED,
            (false, true) => Duration::MAX,
            (false, false) => FRESH,
        };
        self.is_consent(document) && document.age().is_some_and(|age| age < lasts.min(self.grant(document)))
    }

    /// A hub's word about a file outlasts its request only with a commit. An earlier release has also stored other
    /// redirects, and login pages.
    fn is_consent(&self, document: &Document) -> bool {
        self.kind != Kind::HuggingFace || document.head.object.is_none() || document.header(hub::COMMIT).is_some()
    }

    /// Whether the right that a document shows lasts into an outage that is going on now.
    pub(crate) fn serves_outage(&self, document: &Document) -> bool {
        let lasts = if document.head.is_public {
            self.offline.max(PUBLIC_GRACE)
        } else {
            self.rights.grant + self.rights.grace
        };
        self.is_consent(document) && !document.head.is_refusal && document.age().unwrap_or_default() < lasts
    }

    /// Whether the operator wants a name to keep its meaning in an outage, by `offline` or by a pin. `record` is what
    /// is stored under `key`.
    pub(crate) fn keeps_name(&self, key: Digest, record: &Document) -> bool {
        let file = self.shared.scopes.object_of(record).map(|object| object.0);
        let is_pinned = file
            .into_iter()
            .chain([key])
            .any(|it| self.shared.documents.disk().is_pinned(&it));
        is_pinned || record.age().unwrap_or_default() < self.offline
    }

    /// Returns a document or the source's refusal. The source's failure is an error.
    pub(crate) async fn document(self: &Arc<Self>, question: Question) -> Outcome {
        self.document_or(question, async { None }).await
    }

    /// Returns a recent copy or the source's answer, and never an earlier one.
    pub(crate) async fn current(self: &Arc<Self>, question: Question) -> Option<Document> {
        let key = self.key(&question.name, &question.credential);
        let own = self.shared.documents.get(key).await;
        let patience = self.flights.patience(key, question.validation, self.timeouts.headers);
        match self.reuse(&question, own.as_ref()) {
            None if patience != Some(Duration::ZERO) => {
                self.wait(self.flight(key, question, own), patience).await?.ok()
            }
            recent => recent,
        }
    }

    /// Returns this node's copy if the source need not be asked.
    pub(crate) fn reuse(&self, question: &Question, own: Option<&Document>) -> Option<Document> {
        let own = own.filter(|own| question.validation == Validation::Recent && self.is_fresh(own))?;
        question.accepts(own).then(|| self.count("cache")).map(|()| own.clone())
    }

    /// None if the source takes longer than `patience`.
    async fn wait(&self, flight: Flight, patience: Option<Duration>) -> Option<Outcome> {
        let Some(limit) = patience else {
            return Some(flight.await);
        };
        let outcome = tokio::time::timeout(limit, flight).await;
        outcome.inspect_err(|_| self.flights.note_slow()).ok()
    }

    /// Returns a recent copy of a document, or else the source's answer. In an outage it returns an earlier copy, a
    /// peer's, or as a last resort what `derived` yields.
    pub(crate) async fn document_or(
        self: &Arc<Self>,
        question: Question,
        derived: impl Future<Output = Option<Document>>,
    ) -> Outcome {
        let key = self.key(&question.name, &question.credential);
        let own = self.shared.documents.get(key).await;
        if let Some(recent) = self.reuse(&question, own.as_ref()) {
            return Ok(recent);
        }

        // Peers share only public documents.
        let takes_peers = question.takes_peers && self.caller(&question.credential).is_none();
        let accepts = question.accepts.clone();
        let validation = question.validation;
        // A source that has just timed out is asked only while few requests hang there.
        let patience = self.flights.patience(key, validation, self.timeouts.headers);
        let is_silent = patience.is_some_and(|limit| limit < self.timeouts.headers);
        let asks_at_once = !is_silent || self.flights.count() < MAX_PROBES;
        let before = own.clone();
        let mut question = Some(question);
        let flight = question
            .take_if(|_| asks_at_once)
            .map(|question| self.flight(key, question, before.clone()));
        if let Some(flight) = flight.clone().filter(|_| patience != Some(Duration::ZERO)) {
            // A pin keeps a name while its source is down, which a rate limit shows that it is not.
            let passes_on = |error: &SourceError| {
                matches!(validation, Validation::Name(_)) && self.offline.is_zero() && error.is_rate_limit()
            };
            match self.wait(flight, patience).await {
                Some(Ok(document)) => return Ok(document),
                Some(Err(error)) if passes_on(&error) => return Err(error),
                Some(Err(_)) | None => {}
            }
        }

        // No substitute may override the source's earlier refusal of this caller.
        let is_refused = own.as_ref().is_some_and(|own| own.head.is_refusal);
        let copy = match self.copy_among(key, own, takes_peers, Some(&accepts), validation).await {
            None if !is_refused => derived.await,
            copy => copy,
        };
        // The source may have answered during the search for a copy.
        let is_answered = flight.as_ref().and_then(Shared::peek).is_some_and(Result::is_ok);
        if let Some(mut copy) = copy.filter(|_| !is_answered) {
            let warning = "110 - \"the source is unavailable; this is an earlier answer\"";
            copy.set_header(WARNING.as_str(), Some(warning.into()));
            return Ok(copy);
        }

        // Without a copy, the caller waits for the source after all.
        let flight = flight.or_else(|| Some(self.flight(key, question?, before)));
        flight.expect("the question was either asked or kept").await
    }

    /// Returns what the source has last answered this node, however old.
    pub(crate) async fn stored(&self, name: &str, credential: &Credential) -> Option<Document> {
        self.shared.documents.get(self.key(name, credential)).await
    }

    /// Returns the copy that serves during an outage, without asking the source.
    pub(crate) async fn copy(&self, name: &str, credential: &Credential, validation: Validation) -> Option<Document> {
        let key = self.key(name, credential);
        let own = self.shared.documents.get(key).await;
        self.copy_among(key, own, self.caller(credential).is_none(), None, validation)
            .await
    }

    async fn copy_among(
        &self,
        key: Digest,
        own: Option<Document>,
        takes_peers: bool,
        accepts: Option<&Accepts>,
        validation: Validation,
    ) -> Option<Document> {
        let is_accepted = |copy: &Document| copy.head.is_refusal || accepts.is_none_or(|accepts| accepts(copy));
        let is_name = matches!(validation, Validation::Name(_));
        let serves = |copy: &Document| self.serves_outage(copy) && (!is_name || self.keeps_name(key, copy));
        let takes_peers = takes_peers && !(is_name && self.offline.is_zero());
        let (copy, from) = match own.filter(is_accepted) {
            Some(own) if own.head.is_refusal || serves(&own) || !takes_peers => (own, "stale"),
            _ if takes_peers => (self.shared.documents.of_peers(key).await.filter(is_accepted)?, "peer"),
            _ => return None,
        };
        serves(&copy).then(|| self.count(from)).map(|()| copy)
    }

    /// Asks the source, or joins a running request that is new enough. That goes on for a while when its callers leave,
    /// which shows whether the source is down.
    pub(crate) fn flight(self: &Arc<Self>, key: Digest, question: Question, before: Option<Document>) -> Flight {
        let name = question.name.clone();
        let since = question.validation.since();
        let begin = |began| self.clone().ask(key, question, before, began).boxed();
        let (flight, running) = self.flights.join_or_begin(key, since, begin);
        // Only so many requests may outlive their callers, because no listener counts their file descriptors.
        if running.is_some_and(|running| running <= OUTLIVING.count() as usize) {
            self.shared
                .tasks
                .spawn(self.clone().outlive_callers(key, name, flight.clone()));
        }
        flight
    }

    /// Runs the request that `began` then, and stores its answer in place of `before`.
    async fn ask(
        self: Arc<Self>,
        key: Digest,
        question: Question,
        before: Option<Document>,
        began: Instant,
    ) -> Outcome {
        let outcome = match (question.ask)(before.clone()).await {
            Ok(document) if document.is_failure() => Err(SourceError::Answer(document.into())),
            // The 403 of a firewall or a CDN is relayed, but must not replace the hub's cached answer.
            Ok(document) if self.kind == Kind::HuggingFace && CallerStatus::of(&document) == CallerStatus::Blocked => {
                Ok(document)
            }
            Ok(document) => {
                let document = self.stamped(&question.credential, document);
                if self.flights.is_newest(key, began) {
                    self.shared.documents.keep(key, &document, before.as_ref()).await;
                }
                Ok(document)
            }
            Err(failure) => Err(failure),
        };
        self.note(key, &question.name, outcome.as_ref().err());
        self.flights.end(key, began);
        outcome
    }

    async fn outlive_callers(self: Arc<Self>, key: Digest, name: String, flight: Flight) {
        /// `flight`, and the clone that is polled.
        const OWN_HANDLES: usize = 2;
        let has_caller = || flight.strong_count().is_some_and(|handles| handles > OWN_HANDLES);
        tokio::select! {
            _ = flight.clone() => {}
            () = abandoned(self.abandon_after, has_caller) => {
                let limit = self.abandon_after;
                self.note(key, &name, Some(&UpstreamError::Silent { by: self.client.label(), limit }.into()));
            }
        }
    }

    /// Stores what an answer says about a commit.
    pub(crate) async fn keep_lasting(&self, name: &str, credential: &Credential, mut document: Document) {
        document.head.is_immutable = true;
        let document = self.stamped(credential, document);
        let before = self.stored(name, credential).await;
        self.shared
            .documents
            .keep(self.key(name, credential), &document, before.as_ref())
            .await;
    }

    /// Adds to the source's answer when and to which kind of caller it was given.
    fn stamped(&self, credential: &Credential, mut document: Document) -> Document {
        let head = &mut document.head;
        head.fetched = seconds_since_1970();
        head.source = self.client.name.clone();
        head.is_public = self.caller(credential).is_none();
        // They describe one moment.
        head.headers.retain(|(name, _)| !name.starts_with("ratelimit"));
        document
    }

    fn note(&self, key: Digest, name: &str, failure: Option<&SourceError>) {
        self.count(if failure.is_some() { "failed" } else { "source" });
        let is_timeout = matches!(failure, Some(SourceError::Upstream(error)) if error.is_timeout());
        self.flights.note_outcome(key, is_timeout);
        let log = |error| self.link.note(error, name);
        match failure {
            Some(SourceError::Upstream(error)) => log(error),
            Some(SourceError::Answer(document)) => log(&self.client.invalid(format!("returned {}", document.status()))),
            _ => {}
        }
    }

    fn count(&self, from: &'static str) {
        self.shared
            .metrics
            .documents
            .get_or_create(&DocumentLabels {
                name: self.client.name.clone(),
                from,
            })
            .inc();
    }

    /// Gets a document that no caller waits for.
    pub(crate) fn look_up_later(self: &Arc<Self>, question: Question) {
        let own = self.clone();
        // This task would count as a caller for ever; the request outlives it.
        self.shared
            .tasks
            .spawn(async move { drop(tokio::time::timeout(own.timeouts.headers, own.document(question)).await) });
    }
}
