//! Finds a document: a fresh copy, else the source's answer, else during an outage an older copy or a peer's.
//!
//! Each node asks the source itself, so that no peer chooses what a name means. A private document belongs to one caller on one node.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::response::Response;
use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, WeakShared};
use http::header::{CONTENT_ENCODING, WARNING};
use http::{HeaderName, HeaderValue};
use nydus_rafs::Digest;
use nydus_registry::listener::Share;

use super::client::KEPT_HEADERS;
use super::failure::Failure;
use super::source::Source;
use crate::cache::document::{Document, seconds_since_1970};
use crate::cache::lock;
use crate::counters::DocumentLabels;
use crate::origin::Credential;
use crate::origin::error::UpstreamError;
use crate::settings::source::Kind;

/// How long a document that may change is fresh.
const FRESH: Duration = Duration::from_secs(30);
/// For this long after a source was too slow, copies are used at once while it is asked in the background.
const SILENCE: Duration = Duration::from_secs(15);
/// Requests to such a source that may hang at once, for documents of which there is a copy.
const MAX_PROBES: usize = 32;
/// Beyond so many running requests, a new one ends with its last caller. No listener counts the descriptors of callers that have left.
const OUTLIVING: Share = Share { one_in: 32, most: 256 };

type Outcome = Result<Document, Failure>;
type Flight = Shared<BoxFuture<'static, Outcome>>;

/// The running requests of a source.
#[derive(Default)]
pub(super) struct Flights {
    by_key: Mutex<HashMap<Digest, WeakShared<BoxFuture<'static, Outcome>>>>,
    silent_until: Mutex<Option<Instant>>,
}

/// A document that is looked for.
pub(super) struct Question {
    /// Tells it from the source's other documents.
    name: String,
    credential: Credential,
    /// Asks the source, given the last answer.
    ask: Box<dyn FnOnce(Option<Document>) -> BoxFuture<'static, Outcome> + Send + Sync>,
    /// A copy that may have changed is not fresh.
    revalidates: bool,
    /// During an outage a peer's copy will do.
    takes_peers: bool,
}

impl Question {
    pub(super) fn new<F: Future<Output = Outcome> + Send + 'static>(
        name: String,
        credential: &Credential,
        ask: impl FnOnce(Option<Document>) -> F + Send + Sync + 'static,
    ) -> Self {
        let ask = Box::new(|before| ask(before).boxed());
        Self { name, credential: credential.clone(), ask, revalidates: false, takes_peers: true }
    }

    pub(super) fn revalidated(self, revalidates: bool) -> Self {
        Self { revalidates, ..self }
    }

    pub(super) fn without_peers(self) -> Self {
        Self { takes_peers: false, ..self }
    }
}

/// Returns the response with a document.
pub(super) fn respond(document: &Document) -> Response {
    let mut answer = Response::new(Body::from(document.body.clone()));
    *answer.status_mut() = document.status();
    // A peer's copy may name any header.
    for name in KEPT_HEADERS.map(HeaderName::from_static).into_iter().chain([WARNING, CONTENT_ENCODING]) {
        let values = document.head.headers.iter().filter(|(own, _)| *own == name.as_str());
        for value in values.filter_map(|(_, value)| HeaderValue::try_from(value).ok()) {
            answer.headers_mut().append(&name, value);
        }
    }
    answer
}

/// Turns an answer other than a success into the failure that relays it.
pub(super) fn successful(document: Document) -> Outcome {
    if document.status().is_success() { Ok(document) } else { Err(Failure::Answer(document.into())) }
}

impl Source {
    /// The key of a public document is the same on all nodes.
    pub(super) fn key(&self, name: &str, credential: &Credential) -> Digest {
        let text = format!("{}\n{}\n{name}", self.client.name, self.client.url);
        Digest(blake3::keyed_hash(&self.caller(credential).unwrap_or_default(), text.as_bytes()).into())
    }

    /// How long the source's word about a caller's rights holds.
    fn grant(&self, document: &Document) -> Duration {
        if document.head.is_public { self.rights.public } else { self.rights.grant }
    }

    pub(super) fn is_fresh(&self, document: &Document) -> bool {
        let lasts = if document.head.is_immutable && !document.head.is_refusal { Duration::MAX } else { FRESH };
        self.is_consent(document) && document.age().is_some_and(|age| age < lasts.min(self.grant(document)))
    }

    /// A hub's word about a file outlasts its request only with a commit. An earlier release has also stored other redirects, and login pages.
    fn is_consent(&self, document: &Document) -> bool {
        self.kind != Kind::HuggingFace
            || document.head.object.is_none()
            || document.header(super::hub::COMMIT).is_some()
    }

    fn serves_outage(&self, document: &Document) -> bool {
        let lasts = if document.head.is_public { self.offline } else { self.rights.grant + self.rights.grace };
        self.is_consent(document) && !document.head.is_refusal && document.age().unwrap_or_default() < lasts
    }

    /// Returns a document or the source's refusal. The source's failure is an error.
    pub(super) async fn document(self: &Arc<Self>, question: Question) -> Outcome {
        self.document_or(question, async { None }).await
    }

    /// The same, with a last resort for an outage.
    pub(super) async fn document_or(
        self: &Arc<Self>,
        question: Question,
        derived: impl Future<Output = Option<Document>>,
    ) -> Outcome {
        let key = self.key(&question.name, &question.credential);
        let own = self.driver.document(key).await;
        let is_lasting = |own: &Document| own.head.is_immutable && !own.head.is_refusal;
        if let Some(own) = own.as_ref().filter(|own| self.is_fresh(own) && (is_lasting(own) || !question.revalidates)) {
            self.count("cache");
            return Ok(own.clone());
        }
        let takes_peers = question.takes_peers && self.caller(&question.credential).is_none();
        let is_silent = lock(&self.flights.silent_until).is_some_and(|until| Instant::now() < until);
        let asks_at_once = !is_silent || lock(&self.flights.by_key).len() < MAX_PROBES;
        let (before, mut question) = (own.clone(), Some(question));
        let flight = question.take_if(|_| asks_at_once).map(|question| self.flight(key, question, before.clone()));
        if let Some(flight) = flight.clone().filter(|_| !is_silent) {
            match tokio::time::timeout(self.timeouts.headers, flight).await {
                Ok(Ok(document)) => return Ok(document),
                Ok(Err(_)) => {}
                Err(_) => *lock(&self.flights.silent_until) = Some(Instant::now() + SILENCE),
            }
        }
        let is_refused = own.as_ref().is_some_and(|own| own.head.is_refusal);
        let copy = match self.copy_among(key, own, takes_peers).await {
            None if !is_refused => derived.await,
            copy => copy,
        };
        let is_answered = flight.as_ref().and_then(Shared::peek).is_some_and(Result::is_ok);
        if let Some(mut copy) = copy.filter(|_| !is_answered) {
            let warning = "110 - \"the source is unavailable; this is an earlier answer\"";
            copy.set_header(WARNING.as_str(), Some(warning.into()));
            return Ok(copy);
        }
        let flight = flight.or_else(|| Some(self.flight(key, question?, before)));
        flight.expect("the question was either asked or kept").await
    }

    /// Returns what the source has last answered this node, however old.
    pub(super) async fn own_copy(&self, question: &Question) -> Option<Document> {
        self.driver.document(self.key(&question.name, &question.credential)).await
    }

    /// Returns the copy that serves during an outage, without asking the source.
    pub(super) async fn copy(self: &Arc<Self>, name: &str, credential: &Credential) -> Option<Document> {
        let key = self.key(name, credential);
        self.copy_among(key, self.driver.document(key).await, self.caller(credential).is_none()).await
    }

    async fn copy_among(&self, key: Digest, own: Option<Document>, takes_peers: bool) -> Option<Document> {
        let (copy, from) = match own {
            Some(own) if own.head.is_refusal || self.serves_outage(&own) || !takes_peers => (own, "stale"),
            _ if takes_peers => (self.driver.document_of_peers(key).await?, "peer"),
            _ => return None,
        };
        self.serves_outage(&copy).then(|| self.count(from)).map(|()| copy)
    }

    /// Asks the source, or joins the running request. That goes on for a while when its callers leave, so that their next try finds the answer.
    pub(super) fn flight(self: &Arc<Self>, key: Digest, question: Question, before: Option<Document>) -> Flight {
        let mut flights = lock(&self.flights.by_key);
        if let Some(flight) = flights.get(&key).and_then(WeakShared::upgrade) {
            return flight;
        }
        flights.retain(|_, flight| flight.upgrade().is_some());
        let asked = question.name.clone();
        let (own, Question { name, credential, ask, .. }) = (self.clone(), question);
        let flight = async move {
            let outcome = match ask(before.clone()).await {
                Ok(document) if document.is_failure() => Err(Failure::Answer(document.into())),
                Ok(document) => Ok(own.keep(key, &credential, document, before.as_ref()).await),
                Err(failure) => Err(failure),
            };
            own.note(&name, outcome.as_ref().err());
            lock(&own.flights.by_key).remove(&key);
            outcome
        };
        let flight = flight.boxed().shared();
        flights.extend(flight.downgrade().map(|weak| (key, weak)));
        if flights.len() <= OUTLIVING.count() as usize {
            self.driver.spawn(self.clone().outlive_callers(asked, flight.clone()));
        }
        flight
    }

    async fn outlive_callers(self: Arc<Self>, name: String, flight: Flight) {
        /// `flight`, and the clone that is polled.
        const OWN_HANDLES: usize = 2;
        let has_caller = || flight.strong_count().is_some_and(|handles| handles > OWN_HANDLES);
        tokio::select! {
            _ = flight.clone() => {}
            () = self.driver.abandoned(has_caller) => {
                let limit = self.driver.upstreams.abandon_after;
                self.note(&name, Some(&UpstreamError::Silent { by: self.client.label(), limit }.into()));
            }
        }
    }

    /// Stores the source's answer.
    pub(super) async fn keep(
        &self,
        key: Digest,
        credential: &Credential,
        mut document: Document,
        before: Option<&Document>,
    ) -> Document {
        let head = &mut document.head;
        (head.fetched, head.source) = (seconds_since_1970(), self.client.name.clone());
        head.is_public = self.caller(credential).is_none();
        // They describe one moment.
        head.headers.retain(|(name, _)| !name.starts_with("ratelimit"));
        self.driver.keep_document(key, &document, before).await;
        document
    }

    fn note(&self, name: &str, failure: Option<&Failure>) {
        self.count(if failure.is_some() { "failed" } else { "source" });
        let is_silent = matches!(failure, Some(Failure::Upstream(error)) if error.is_timeout());
        *lock(&self.flights.silent_until) = is_silent.then(|| Instant::now() + SILENCE);
        let log = |error| self.driver.upstreams.note_source_failure(&self.client.name, name, error);
        match failure {
            Some(Failure::Upstream(error)) => log(error),
            Some(Failure::Answer(document)) => log(&self.client.invalid(format!("returned {}", document.status()))),
            _ => {}
        }
    }

    fn count(&self, from: &'static str) {
        self.driver.metrics.documents.get_or_create(&DocumentLabels { name: self.client.name.clone(), from }).inc();
    }
}
