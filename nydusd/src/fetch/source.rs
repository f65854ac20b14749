//! The interface to a backend.

use std::fmt::Debug;
use std::ops::Range;
use std::time::Duration;

use futures::future::BoxFuture;
use nydus_rafs::BlobId;
use nydus_registry::registry::Progress;
use nydus_registry::route::{EquivalentSource, is_damaged};
use nydus_registry::{Avoid, Priority, Route, Served, SourceError, Urgency};
use tokio::time::Instant;

use crate::cache::Scope;

/// For the snapshotter to name an image's other repositories, and their credentials.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the stored bytes of blobs.
pub(crate) trait ChunkSource: Debug + Send + Sync {
    /// Sources with the same host share a fetch queue.
    fn host(&self) -> String;

    /// Sources with the same scope share cached data that no digest covers.
    fn scope(&self) -> Scope;

    /// Returns whether a mirror fetches a whole piece for any byte of it.
    fn fetches_whole_pieces(&self) -> bool;

    /// Returns whether reads go to a mirror first.
    fn uses_mirror(&self) -> bool {
        false
    }

    /// Returns the known layers that may have the chunks of `blob`.
    fn equivalents(&self, _blob: &BlobId) -> Vec<EquivalentSource> {
        Vec::new()
    }

    /// Returns whether a host of the registry denies or lacks `blob`, and none confirms it; or whether the blob is
    /// damaged at the byte `at`.
    fn has_lost<'r>(&'r self, _blob: &'r BlobId, _at: u64) -> BoxFuture<'r, bool> {
        Box::pin(async { false })
    }

    /// Returns whether the image's own repository has served `blob`, or does so now.
    fn serves<'r>(&'r self, blob: &'r BlobId) -> BoxFuture<'r, bool>;

    /// Returns the other places from which the node has pulled `blob` as a part of this image.
    fn others<'r>(&'r self, _blob: &'r BlobId) -> BoxFuture<'r, Vec<Route>> {
        Box::pin(async { Vec::new() })
    }

    fn read<'r>(
        &'r self,
        blob: &'r BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &'r Priority,
        avoid: Avoid,
        progress: Progress<'r>,
    ) -> BoxFuture<'r, Result<Served, SourceError>>;

    /// Repeats a read that gave corrupt data. A source with several locations looks for one whose bytes are valid.
    fn read_again<'r>(
        &'r self,
        blob: &'r BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &'r Priority,
        _is_valid: &'r (dyn Fn(&[u8]) -> bool + Sync),
    ) -> BoxFuture<'r, Result<Served, SourceError>> {
        self.read(blob, stored, urgency, priority, Avoid::Mirrors, &|_| {})
    }
}

impl ChunkSource for Route {
    fn host(&self) -> String {
        self.host().map_or_else(|| self.place(), str::to_owned)
    }

    fn scope(&self) -> Scope {
        Scope::of(&self.place())
    }

    fn fetches_whole_pieces(&self) -> bool {
        self.fetches_whole_pieces()
    }

    fn uses_mirror(&self) -> bool {
        self.uses_mirror()
    }

    fn equivalents(&self, blob: &BlobId) -> Vec<EquivalentSource> {
        self.equivalents(blob)
    }

    fn has_lost<'r>(&'r self, blob: &'r BlobId, at: u64) -> BoxFuture<'r, bool> {
        Box::pin(async move {
            let is_refused = self
                .confirm(blob)
                .await
                .is_err_and(|error| error.is_missing() || error.is_denied());
            is_refused || is_damaged(self, blob, at).await
        })
    }

    fn serves<'r>(&'r self, blob: &'r BlobId) -> BoxFuture<'r, bool> {
        Box::pin(self.serves(blob))
    }

    fn others<'r>(&'r self, blob: &'r BlobId) -> BoxFuture<'r, Vec<Route>> {
        Box::pin(self.other_routes(blob, Instant::now() + LOOKUP_TIMEOUT))
    }

    fn read<'r>(
        &'r self,
        blob: &'r BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &'r Priority,
        avoid: Avoid,
        progress: Progress<'r>,
    ) -> BoxFuture<'r, Result<Served, SourceError>> {
        Box::pin(self.read_with_priority(blob, stored, urgency, priority, avoid, progress))
    }

    fn read_again<'r>(
        &'r self,
        blob: &'r BlobId,
        stored: Range<u64>,
        urgency: Urgency,
        priority: &'r Priority,
        is_valid: &'r (dyn Fn(&[u8]) -> bool + Sync),
    ) -> BoxFuture<'r, Result<Served, SourceError>> {
        Box::pin(self.read_again(blob, stored, urgency, priority, is_valid))
    }
}
