//! The public names of earlier releases.
#![expect(deprecated, reason = "this module defines the deprecated items")]

use std::sync::Arc;

use bytes::Bytes;
use nydus_rafs::BlobId;

use crate::route::{Avoid, Route, SourceError, Urgency};

/// Re-exported by `registry`.
pub(crate) mod registry_names {
    #[doc(hidden)]
    #[deprecated = "renamed to `AuthIdentity`"]
    pub use crate::registry::AuthIdentity as Who;
}

/// The first and the largest read of a [`WholeBlob`]. Reads grow while the source ignores ranges, since each one then
/// downloads all earlier bytes again.
const MIN_READ: u64 = 1 << 20;
const MAX_READ: u64 = 256 << 20;

/// Reads a blob from start to end.
#[deprecated = "use `Route::size` and `Route::read`, or `Client::blob` for a single request"]
#[derive(Debug)]
pub struct WholeBlob {
    route: Route,
    blob: BlobId,
    urgency: Urgency,
    source: Arc<str>,
    size: u64,
    offset: u64,
    read_size: u64,
}

impl Route {
    /// Reads all of `blob` in consecutive ranges.
    #[deprecated = "use `size` and `read`, or `Client::blob` for a single request"]
    pub async fn stream(&self, blob: &BlobId, urgency: Urgency) -> Result<WholeBlob, SourceError> {
        let (size, source) = self.size_and_source(blob, urgency).await?;
        Ok(WholeBlob { route: self.clone(), blob: blob.clone(), urgency, source, size, offset: 0, read_size: MIN_READ })
    }
}

impl WholeBlob {
    /// Returns the name of the latest source, for messages.
    pub fn source(&self) -> &Arc<str> {
        &self.source
    }

    /// Returns the size of the blob.
    pub fn size(&self) -> Option<u64> {
        Some(self.size)
    }

    /// Returns the next bytes, or `None` at the end. Cancel-safe.
    pub async fn next(&mut self) -> Result<Option<Bytes>, SourceError> {
        if self.offset == self.size {
            return Ok(None);
        }
        let end = self.size.min(self.offset + self.read_size);
        let served = self.route.read_from(&self.blob, self.offset..end, self.urgency, Avoid::Nothing).await?;
        if served.ignores_ranges {
            self.read_size = MAX_READ.min(self.read_size * 4);
        }
        (self.offset, self.source) = (end, served.source);
        Ok(Some(served.bytes))
    }
}
