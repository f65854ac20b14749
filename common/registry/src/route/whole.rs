//! The result of `Route::stream`.

use bytes::Bytes;
use nydus_rafs::BlobId;

use super::{Route, SourceError, Urgency};
use crate::error;
use crate::registry::BlobStream;

/// The size of a read from a local backend.
const READ_SIZE: u64 = 1 << 20;

/// Streams a whole blob from one source.
#[derive(derive_more::Debug)]
#[debug("WholeBlob(blob: {blob:?})")]
pub struct WholeBlob {
    route: Route,
    blob: BlobId,
    from_mirror: bool,
    from: From,
}

enum From {
    Stream(Box<BlobStream>),
    Pieces { at: u64, size: u64, urgency: Urgency },
}

impl WholeBlob {
    pub(super) fn from_registry(route: Route, blob: BlobId, stream: Box<BlobStream>, from_mirror: bool) -> Self {
        Self {
            route,
            blob,
            from_mirror,
            from: From::Stream(stream),
        }
    }

    pub(super) fn in_pieces(route: Route, blob: BlobId, size: u64, urgency: Urgency) -> Self {
        Self {
            route,
            blob,
            from_mirror: false,
            from: From::Pieces { at: 0, size, urgency },
        }
    }

    /// Returns the size of the blob, if the source sent it.
    pub fn size(&self) -> Option<u64> {
        match &self.from {
            From::Stream(stream) => stream.total(),
            From::Pieces { size, .. } => Some(*size),
        }
    }

    /// Returns the next bytes, or `None` at the end. Safe to cancel.
    ///
    /// # Errors
    ///
    /// [`SourceError`] if the source breaks, stalls, or ends early.
    pub async fn next(&mut self) -> Result<Option<Bytes>, SourceError> {
        match &mut self.from {
            From::Stream(stream) => match stream.next().await {
                Ok(piece) => {
                    let length = piece.as_ref().map_or(0, |piece| piece.len() as u64);
                    self.route.counters().arrived(length, self.from_mirror);
                    Ok(piece)
                }
                Err(source) => Err(SourceError::Unavailable {
                    place: self.route.place(),
                    blob: self.blob.clone(),
                    advice: error::advice(&source),
                    source: Box::new(source),
                }),
            },
            From::Pieces { at, size, .. } if *at >= *size => Ok(None),
            From::Pieces { at, size, urgency } => {
                let end = (*size).min(*at + READ_SIZE);
                let piece = self.route.read(&self.blob, *at..end, *urgency).await?;
                *at = end;
                Ok(Some(piece))
            }
        }
    }
}
