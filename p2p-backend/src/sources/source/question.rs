//! What is asked of a source, and how that fails.

use std::sync::Arc;
use std::time::Instant;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use http::StatusCode;
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::origin::Credential;
use nydus_backend_core::origin::error::UpstreamError;

pub(crate) type Outcome = Result<Document, SourceError>;
pub(super) type Accepts = Arc<dyn Fn(&Document) -> bool + Send + Sync>;

/// Why a source has given no document.
#[derive(Debug, Clone)]
pub(crate) enum SourceError {
    /// The locator names nothing at this kind of source.
    Route,
    /// The locator is not canonical.
    Path,
    Upstream(Arc<UpstreamError>),
    /// The source's own refusal or failure.
    Answer(Box<Document>),
}

impl From<UpstreamError> for SourceError {
    fn from(error: UpstreamError) -> Self {
        Self::Upstream(error.into())
    }
}

impl SourceError {
    pub(super) fn is_rate_limit(&self) -> bool {
        match self {
            Self::Upstream(error) => error.is_rate_limit(),
            Self::Answer(document) => document.status() == StatusCode::TOO_MANY_REQUESTS,
            Self::Route | Self::Path => false,
        }
    }
}

/// How new an answer must be. Each time is when the caller arrived: only a request that began later will do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Validation {
    /// The caller has named the content itself, by a commit or a hash, and a recent grant will do.
    Recent,
    /// The same, but the source is asked for the caller's right again.
    Right(Instant),
    /// The source is asked what a name means. An earlier answer serves an outage only if the operator wants that.
    Name(Instant),
}

impl Validation {
    pub(super) fn since(self) -> Option<Instant> {
        match self {
            Self::Recent => None,
            Self::Right(arrived) | Self::Name(arrived) => Some(arrived),
        }
    }
}

/// A document that is looked for.
pub(crate) struct Question {
    /// Tells it from the source's other documents.
    pub(crate) name: String,
    pub(super) credential: Credential,
    /// Asks the source, given the last answer.
    pub(super) ask: Box<dyn FnOnce(Option<Document>) -> BoxFuture<'static, Outcome> + Send + Sync>,
    pub(super) validation: Validation,
    /// During an outage a peer's copy will do.
    pub(super) takes_peers: bool,
    /// False for a copy that a later answer has outdated.
    pub(super) accepts: Accepts,
}

impl Question {
    pub(crate) fn new<F: Future<Output = Outcome> + Send + 'static>(
        name: String,
        credential: &Credential,
        ask: impl FnOnce(Option<Document>) -> F + Send + Sync + 'static,
    ) -> Self {
        let ask = Box::new(|before| ask(before).boxed());
        Self {
            name,
            credential: credential.clone(),
            ask,
            validation: Validation::Recent,
            takes_peers: true,
            accepts: Arc::new(|_| true),
        }
    }

    pub(crate) fn validated(self, validation: Validation) -> Self {
        Self { validation, ..self }
    }

    /// Adds a condition for copies.
    pub(crate) fn accepting(self, accepts: impl Fn(&Document) -> bool + Send + Sync + 'static) -> Self {
        let earlier = self.accepts;
        Self {
            accepts: Arc::new(move |copy| earlier(copy) && accepts(copy)),
            ..self
        }
    }

    pub(crate) fn accepts(&self, copy: &Document) -> bool {
        (self.accepts)(copy)
    }

    pub(crate) fn without_peers(self) -> Self {
        Self {
            takes_peers: false,
            ..self
        }
    }
}

/// Turns an answer other than a success into the failure that relays it.
pub(crate) fn successful(document: Document) -> Outcome {
    if document.status().is_success() {
        Ok(document)
    } else {
        Err(SourceError::Answer(document.into()))
    }
}
