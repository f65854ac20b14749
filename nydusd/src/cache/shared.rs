//! The part of a cache directory that its blobs use. It lets a blob work without knowing the directory or its eviction.

use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;

use nydus_host::space::{Disk, Meter, Space};

use super::history::History;
use super::memory::MemoryFallback;
use super::room::Room;
use super::unread::Unread;

/// What the blobs of a directory have in common.
#[derive(Debug, Default)]
pub(super) struct Shared {
    /// `None`: caching is off, and only the memory fallback holds chunks.
    pub(super) path: Option<PathBuf>,
    /// That of `path`.
    pub(super) meter: Option<Meter>,
    pub(super) verify: bool,
    pub(super) memory: MemoryFallback,
    pub(super) unread: Unread,
    /// The running writes that bypass the page cache.
    pub(super) bulk_writes: AtomicUsize,
    pub(super) room: Room,
    pub(super) history: History,
}

impl Shared {
    /// Measures the directory's file system. No share applies if that fails. Blocks briefly.
    pub(super) fn measure(&self) -> Space {
        let unlimited = Disk {
            size: 0,
            available: u64::MAX,
        };
        let measured = self.meter.as_ref().and_then(|meter| meter.measure().ok());
        measured.unwrap_or(Space {
            disk: unlimited,
            ..Space::default()
        })
    }
}
