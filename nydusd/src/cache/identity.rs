//! What an image must present to use a cached chunk. A blob's id is not enough, because any image can name any id.

use nydus_rafs::{Algorithm, Chunk, Digest};
pub(crate) use nydusd_api::cache_files::Scope;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Identity {
    Digest(Algorithm, Digest),
    /// The digest of a pack covers the lengths of its members, so it cannot be computed from the bytes alone.
    Pack(Digest),
    /// Nothing proves the bytes of a chunk without a digest, so they serve only the images of the place that sent them.
    Scope(Scope),
}

impl Identity {
    pub(super) fn of(chunk: &Chunk, scope: Scope) -> Self {
        match (chunk.digest, chunk.pack()) {
            (None, _) => Self::Scope(scope),
            (Some(digest), None) => Self::Digest(chunk.algorithm, digest),
            (Some(digest), Some(_)) => Self::Pack(digest),
        }
    }
}
