//! File reads.
//!
//! The thread that took the request copies cached bytes into the reply, and fetches missing ones if it is allowed to
//! wait. A fetch completes even if its reader is gone.

use std::ops::Range;
use std::time::{Duration, Instant};

use nydus_rafs::Ino;

use super::{Filesystem, load};
use crate::fuse::errno::FsError;
use crate::fuse::namespace::Node;
use crate::fuse::waiting::Read;
use crate::instance::{Instance, Loaded};
use crate::metrics::Op;
use crate::reader::BlobReader;

/// A contiguous range of one blob, which can be fetched together.
type Run<'a> = (&'a BlobReader, Range<u64>);

impl Filesystem {
    /// Fills `buffer` and returns the number of bytes. Before it blocks, it calls `may_wait` with the image's deadline
    /// and whether all bytes are on the local disk, and returns `None` if that is denied.
    pub(in crate::fuse) fn read_into(
        &self,
        read: &Read,
        buffer: &mut [u8],
        may_wait: impl FnOnce(Duration, bool) -> bool,
    ) -> Option<Result<usize, FsError>> {
        let table = self.namespace.table();
        let began = Instant::now();
        let Some(Node::Image(_, instance, ino)) = table.node(read.node) else {
            return Some(Err(if table.is_lost(read.node) {
                FsError::lost()
            } else {
                FsError::Unmounted
            }));
        };
        let result = self.copy(&instance, ino, read.range(), buffer, may_wait).transpose()?;
        instance.counters().call(Op::Read, ino, result.is_ok(), began.elapsed());
        match &result {
            Ok(0) => {}
            Ok(bytes) => instance.counters().read(ino, *bytes as u64, began.elapsed()),
            Err(error) => report_failure(&instance, ino, read, error),
        }
        Some(result)
    }

    /// Returns whether a read can complete, or fail, without the backend. Never blocks.
    pub(in crate::fuse) fn is_local(&self, read: &Read) -> bool {
        let table = self.namespace.table();
        let Some(Node::Image(_, instance, ino)) = table.node(read.node) else {
            return true;
        };
        instance
            .loaded()
            .is_some_and(|loaded| runs(&loaded, ino, read.range()).map_or(true, |runs| are_local(&runs)))
    }

    /// Returns when the recovery of a lost blob that a read needs last advanced. Never blocks.
    pub(in crate::fuse) fn recovery_progress(&self, read: &Read) -> Option<Instant> {
        let table = self.namespace.table();
        let Some(Node::Image(_, instance, ino)) = table.node(read.node) else {
            return None;
        };
        let loaded = instance.loaded()?;
        // The read itself reports a failure.
        let runs = runs(&loaded, ino, read.range()).ok()?;
        runs.iter()
            .filter_map(|(blob, _)| blob.fetcher.recovery_progress())
            .max()
    }

    /// Copies a range of a file into `buffer`. Asks `may_wait` at the first miss, and returns `None` if it refuses.
    fn copy(
        &self,
        instance: &Instance,
        ino: Ino,
        range: Range<u64>,
        buffer: &mut [u8],
        may_wait: impl FnOnce(Duration, bool) -> bool,
    ) -> Result<Option<usize>, FsError> {
        let loaded = load(instance)?;
        // The prefetcher takes a read of the first byte for the opening of the file.
        if range.start == 0 {
            loaded.prefetcher.on_open(ino);
        }
        let runs = runs(&loaded, ino, range.clone())?;
        let mut may_wait = Some(may_wait);
        let mut filled = 0_usize;
        for (blob, plain) in &runs {
            let end = filled.saturating_add(usize::try_from(plain.end - plain.start).unwrap_or(usize::MAX));
            let part = buffer.get_mut(filled..end).ok_or(FsError::Range)?;
            if !blob.try_read(part, plain.start) {
                let deadline = instance.description().config.request_deadline();
                if let Some(may_wait) = may_wait.take()
                    && !may_wait(deadline, are_local(&runs))
                {
                    return Ok(None);
                }
                if !blob.is_local(plain) {
                    // The prefetcher may fetch the whole file after several misses at scattered offsets.
                    loaded.prefetcher.record_file_miss(ino, range.start + filled as u64);
                }
                self.runtime.block_on(blob.read(part, plain.start))?;
            }
            filled = end;
        }
        Ok(Some(filled))
    }
}

/// Adds a failed read to the events, and logs it.
fn report_failure(instance: &Instance, ino: Ino, read: &Read, error: &FsError) {
    let mountpoint = instance.mountpoint();
    let offset = read.offset;
    let size = read.size;
    instance
        .events()
        .push_failure(mountpoint, error.cause(), error.to_string());
    if error.is_logged() {
        tracing::debug!(mountpoint, ino = ino.0, offset, size, %error, "read failed");
    } else {
        tracing::error!(mountpoint, ino = ino.0, offset, size, %error, "read failed");
    }
}

fn are_local(runs: &[Run<'_>]) -> bool {
    runs.iter().all(|(blob, plain)| blob.is_local(plain))
}

/// Maps a range of a file, clipped to its size, to ranges of blobs.
fn runs(loaded: &Loaded, ino: Ino, range: Range<u64>) -> Result<Vec<Run<'_>>, FsError> {
    let end = range.end.min(loaded.bootstrap.attr(ino)?.size);
    let mut runs = Vec::<Run<'_>>::new();
    let mut at = range.start;
    if at >= end {
        return Ok(runs);
    }
    for extent in loaded.bootstrap.extents(ino, at..end)? {
        let extent = extent?;
        let blob = loaded
            .blobs
            .get(usize::from(extent.blob))
            .filter(|_| extent.file.start == at);
        let blob: &BlobReader = blob.ok_or(FsError::Gap { ino: ino.0, from: at })?;
        at = extent.file.end;
        match runs.last_mut() {
            Some((last, plain)) if std::ptr::eq(*last, blob) && plain.end == extent.plain.start => {
                plain.end = extent.plain.end;
            }
            _ => runs.push((blob, extent.plain)),
        }
    }
    if at < end {
        Err(FsError::Gap { ino: ino.0, from: at })
    } else {
        Ok(runs)
    }
}
