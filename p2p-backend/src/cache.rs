//! The mirror's cache: pieces on disk and in flight, within their limits.
//!
//! Nothing is trusted for being cached: a complete blob is compared with its digest, and a piece from an earlier
//! process with its stored hash before its first use.

pub(crate) mod accounting;
pub(crate) mod attestations;
pub(crate) mod auth_file;
mod awaited;
pub(crate) mod blob;
mod buffers;
pub(crate) mod data_dir;
pub(crate) mod document;
pub(crate) mod documents;
mod eviction;
mod files;
pub(crate) mod hash;
pub(crate) mod holds;
mod index;
pub(crate) mod inflight;
mod map;
pub(crate) mod pieces;
pub(crate) mod quota;
pub(crate) mod recent;
pub(crate) mod store;
mod unpacking;

use nydus_scheduler::grid::MAX_PIECES;

/// The locks of the piece table; `tests/interleavings.rs` replaces them.
mod sync {
    pub(super) use std::sync::{Mutex, MutexGuard, atomic};
}

/// Converts a piece index to the scheduler's type; none beyond the largest blob.
pub(crate) fn narrow(piece: u64) -> Option<u32> {
    u32::try_from(piece).ok().filter(|piece| *piece <= MAX_PIECES)
}
