//! What an image must present to use a cached chunk. A blob's id is not enough, because any image can name any id.

use nydus_rafs::{Algorithm, Chunk, Digest};

/// The hash of the repository, bucket or directory that an image is mounted from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
pub(crate) struct Scope(pub(super) Digest);

impl Scope {
    pub(crate) fn of(place: &str) -> Self {
        Self(Algorithm::Blake3.digest(place.as_bytes()))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Identity {
    Digest(Algorithm, Digest),
    /// Nothing proves the bytes of a chunk without a digest, so they serve only the images of the place that sent them.
    Scope(Scope),
}

impl Identity {
    pub(super) fn of(chunk: &Chunk, scope: Scope) -> Self {
        chunk
            .digest
            .map_or(Self::Scope(scope), |digest| Self::Digest(chunk.algorithm, digest))
    }
}
