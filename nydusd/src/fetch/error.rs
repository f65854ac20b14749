//! Errors of a read.

use std::ops::Range;
use std::time::Duration;

use nydus_rafs::verified::ChunkError;
use nydus_rafs::{BlobId, ChunkIndex, FormatError};
use nydus_registry::SourceError;

use crate::cache::CacheError;

/// A failed read of a blob.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReadError {
    /// A fetched chunk failed verification twice.
    #[error("could not read blob {blob}: chunk {} (plain bytes {plain:?}) is corrupt: {source}", chunk.0)]
    Corrupt {
        /// The blob.
        blob: BlobId,
        /// The chunk.
        chunk: ChunkIndex,
        /// Its plain bytes.
        plain: Range<u64>,
        /// The cause.
        source: ChunkError,
    },
    /// All sources failed.
    #[error("could not read bytes {stored:?} of blob {blob}: {last}")]
    Unavailable {
        /// The blob.
        blob: BlobId,
        /// The requested range.
        stored: Range<u64>,
        /// The last source's error.
        #[source]
        last: Box<SourceError>,
    },
    /// The read timed out.
    #[error("could not read plain bytes {plain:?} of blob {blob} within {} s", after.as_secs_f32())]
    Deadline {
        /// The blob.
        blob: BlobId,
        /// The requested range.
        plain: Range<u64>,
        /// The timeout.
        after: Duration,
    },
    /// The image has no chunk that holds these bytes.
    #[error("could not read plain bytes {plain:?} of blob {blob}: no chunk of the image holds them")]
    Outside {
        /// The blob.
        blob: BlobId,
        /// The plain bytes that are in no chunk.
        plain: Range<u64>,
    },
    /// The chunk table of the blob could not be fetched.
    #[error("could not fetch the chunk table of blob {blob}: {source}")]
    TableSource {
        /// The blob.
        blob: BlobId,
        /// The last source's error.
        source: Box<SourceError>,
    },
    /// The fetched chunk table cannot be parsed.
    #[error("could not read the chunk table of blob {blob}: {source}")]
    TableFormat {
        /// The blob.
        blob: BlobId,
        /// The cause.
        source: FormatError,
    },
    /// The fetched chunk table is inconsistent.
    #[error(transparent)]
    Table(CacheError),
    /// The chunks were fetched, but the cache file cannot hold them.
    #[error("could not write plain bytes {plain:?} of blob {blob} to its cache file")]
    Uncached {
        /// The blob.
        blob: BlobId,
        /// The requested range.
        plain: Range<u64>,
    },
}
