//! Tells the operator of a file that is passed through: each node then fetches it anew, and none has it during an
//! outage.

use http::Method;
use nydus_backend_core::cache::document::Document;
use nydus_backend_core::counters::{Metrics, ReasonLabels};
use nydus_backend_core::settings::source::Kind;
use nydus_scheduler::grid::{MAX_PIECES, PIECE};

use super::endpoint::Endpoint;
use super::request::Request;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Reason {
    NoEtag,
    NoLength,
    TooLarge,
    Unverifiable,
    Rule,
    Route,
}

impl Reason {
    const ALL: [Self; 6] = [
        Self::NoEtag,
        Self::NoLength,
        Self::TooLarge,
        Self::Unverifiable,
        Self::Rule,
        Self::Route,
    ];

    /// Returns why the file of a document is not read in pieces.
    pub(super) fn of(kind: Kind, document: &Document) -> Self {
        match document.head.size {
            None => Self::NoLength,
            Some(size) if size > u64::from(MAX_PIECES) * PIECE => Self::TooLarge,
            Some(_) if kind == Kind::PyPi => Self::Unverifiable,
            Some(_) => Self::NoEtag,
        }
    }

    /// Returns its label and its explanation.
    fn describe(self) -> (&'static str, &'static str) {
        match self {
            Self::NoEtag => ("no_etag", "its server states no strong ETag"),
            Self::NoLength => ("no_length", "its server states no length"),
            Self::TooLarge => ("too_large", "it is larger than 1 TiB"),
            Self::Unverifiable => (
                "unverifiable",
                "it has no hash or strong ETag, or comes encoded or as a web page",
            ),
            Self::Rule => ("rule", "no proxy rule shares its URL"),
            Self::Route => ("route", "only the files below /resolve/ of a repository are shared"),
        }
    }

    fn labels(self, source: &str) -> ReasonLabels {
        ReasonLabels {
            name: source.to_owned(),
            reason: self.describe().0,
        }
    }

    /// Prometheus sees no increase in the first sample of a series.
    pub(super) fn start_at_zero(metrics: &Metrics, source: &str) {
        for reason in Self::ALL.iter() {
            drop(metrics.uncached_downloads.get_or_create(&reason.labels(source)));
        }
    }

    pub(super) fn report(self, endpoint: &Endpoint, request: &Request) {
        if request.method == Method::GET {
            let source = &endpoint.source.client.name;
            let (reason, why) = self.describe();
            endpoint
                .metrics
                .uncached_downloads
                .get_or_create(&self.labels(source))
                .inc();
            tracing::info!(
                source,
                path = request.path,
                reason,
                "file passed through uncached: {why}"
            );
        }
    }
}
