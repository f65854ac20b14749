//! Where the store's bytes come from: a [`Route`], or in tests a backend whose faults are known.

use std::ops::Range;

use nydus_rafs::BlobId;
use nydus_registry::registry::Progress;
use nydus_registry::{Avoid, Priority, Route, Served, SourceError, Urgency};

/// A place that serves blobs.
#[derive(Debug, Clone)]
pub(super) enum Source {
    Route(Route),
    #[cfg(test)]
    Fake(std::sync::Arc<super::tests::fake::Fake>),
}

impl From<Route> for Source {
    fn from(route: Route) -> Self {
        Self::Route(route)
    }
}

impl Source {
    /// Returns what all repositories of one registry have in common.
    pub(super) fn host(&self) -> String {
        match self {
            Self::Route(route) => route.host().map_or_else(|| route.place(), str::to_owned),
            #[cfg(test)]
            Self::Fake(_) => String::new(),
        }
    }

    pub(super) fn fetches_whole_pieces(&self) -> bool {
        match self {
            Self::Route(route) => route.fetches_whole_pieces(),
            #[cfg(test)]
            Self::Fake(fake) => fake.whole_pieces,
        }
    }

    /// Returns the bytes `stored` of `blob`.
    pub(super) async fn read(
        &self,
        blob: &BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &Priority,
        avoid: Avoid,
        progress: Progress<'_>,
    ) -> Result<Served, SourceError> {
        match self {
            Self::Route(route) => route.read_with_priority(blob, stored, urgency, priority, avoid, progress).await,
            #[cfg(test)]
            Self::Fake(fake) => fake.read(blob, stored, urgency, priority, avoid, progress).await,
        }
    }
}
