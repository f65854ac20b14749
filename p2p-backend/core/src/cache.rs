//! The mirror's cache: pieces on disk and in flight, within their limits.
//!
//! Nothing is trusted for being cached: a complete blob is compared with its digest, and a piece from an earlier
//! process with its stored hash before its first use.

pub mod accounting;
pub(crate) mod attestations;
pub mod auth_file;
mod awaited;
pub mod blob;
mod buffers;
pub mod data_dir;
pub mod document;
pub mod documents;
mod eviction;
mod files;
pub mod hash;
pub mod holds;
mod index;
pub(crate) mod inflight;
mod map;
pub mod pieces;
pub mod quota;
pub mod recent;
pub mod store;
mod unpacking;

use nydus_scheduler::grid::MAX_PIECES;

/// The locks of the piece table; `tests/interleavings.rs` replaces them.
mod sync {
    pub(crate) use std::sync::{Mutex, MutexGuard, atomic};
}

/// Converts a piece index to the scheduler's type; none beyond the largest blob.
pub fn narrow(piece: u64) -> Option<u32> {
    u32::try_from(piece).ok().filter(|piece| *piece <= MAX_PIECES)
}
