//! The body of a response with bytes of an object.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use futures::stream;
use prometheus_client::metrics::counter::Counter;
use tokio::sync::OwnedSemaphorePermit;

use crate::origin::error::UpstreamError;
use crate::transfer::range_reader::RangeReader;

/// Waits for a reader's first bytes, at most for `limit`: an error before them can still become a status.
pub async fn first_bytes(reader: &mut RangeReader, limit: Duration) -> Result<Option<Bytes>, Arc<UpstreamError>> {
    tokio::time::timeout(limit, reader.next()).await.unwrap_or(Ok(None))
}

/// Streams `first` and the rest of `reader`, adds all but `repeated` of the bytes to the counters `served`, and holds
/// `permit` until the end.
/// It breaks off after `stall` without bytes, so that the caller tries another source.
pub fn stream(
    first: Option<Bytes>,
    reader: RangeReader,
    stall: Duration,
    served: Vec<Counter>,
    repeated: u64,
    permit: OwnedSemaphorePermit,
) -> Body {
    // Prefetch and long reads may be queued behind other pieces, and so get more time.
    let stall = reader.patience().map_or(stall, |patience| patience.max(stall));
    Body::from_stream(stream::try_unfold(
        (first, reader, served, repeated, permit),
        move |(first, mut reader, served, repeated, permit)| async move {
            let next = match first {
                Some(bytes) => Some(bytes),
                None => {
                    let next = tokio::time::timeout(stall, reader.next()).await;
                    let silent = || Err(Arc::new(UpstreamError::silent("every source", stall)));
                    next.unwrap_or_else(|_| silent()).map_err(|error| {
                        tracing::warn!(%error, path = reader.path(), missing = reader.left(), "response truncated");
                        std::io::Error::other(error.to_string())
                    })?
                }
            };
            Ok::<_, std::io::Error>(next.map(|bytes| {
                let length = bytes.len() as u64;
                for counter in served.iter() {
                    counter.inc_by(length.saturating_sub(repeated));
                }
                (bytes, (None, reader, served, repeated.saturating_sub(length), permit))
            }))
        },
    ))
}
