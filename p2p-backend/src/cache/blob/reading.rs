//! Reads pieces from memory, the disk or nydusd's cache.
//!
//! The first pass over a large blob bypasses the page cache, because its caller keeps the bytes. A piece that is read again is in
//! demand, and stays there.

use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use nydus_registry::uncached;

use super::Blob;
use crate::cache::buffers;
use crate::cache::files::{Stamp, lacks_descriptors};

/// A piece is in demand if it is read twice without a pause of this length.
const DEMAND_WINDOW: Stamp = 60_000_000;

/// How the disk is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Buffered,
    /// The whole piece, past the page cache.
    Bulk,
    /// The same, and it is compared with its sum even if it has matched before.
    Check,
}

impl Blob {
    /// Records a read of a piece from `offset` on, which `is_long` if the caller wants much; returns how it is to be done.
    pub(in crate::cache) fn begin_read(&self, piece: u64, offset: u64, is_long: bool) -> Access {
        let Some(usage) = self.usage.get(piece as usize) else { return Access::Buffered };
        let is_recent = usage.read_at.load(Ordering::Relaxed) + DEMAND_WINDOW > self.files.dir.now();
        let before = if is_recent { usage.passes.load(Ordering::Relaxed) } else { 0 };
        let passes = before.saturating_add((offset == self.extent(piece).start).into());
        usage.passes.store(passes, Ordering::Relaxed);
        self.touch(piece);
        if is_long && passes < 2 && self.is_large() { Access::Bulk } else { Access::Buffered }
    }

    /// Like [`Blob::read`], but only from memory; never blocks. None does not imply that the piece is absent.
    pub(crate) fn read_cached(&self, piece: u64, within: &Range<u64>, access: Access) -> Option<Bytes> {
        let punches = self.punches.load(Ordering::SeqCst);
        let (sum, checked) = self.ready(piece)?;
        if let Some(whole) = self.is_large().then(|| self.files.dir.recent.get(&sum)).flatten() {
            return Some(part(&whole, self.extent(piece).start, within));
        }
        let files =
            self.files.if_open().filter(|_| checked && access == Access::Buffered && !self.is_offloaded(piece))?;
        let read = |bytes: &mut [u8]| uncached::read_cached(&files.data, bytes, within.start).then_some(()).ok_or(());
        let bytes = buffers::filled(usize::try_from(within.end - within.start).ok()?, read).ok();
        bytes.filter(|_| self.punches.load(Ordering::SeqCst) == punches)
    }

    /// Reads `within` (offsets in the blob, inside `piece`); blocks.
    ///
    /// None if the piece is absent, unreadable or corrupt. It is absent afterwards, unless only descriptors were lacking.
    pub(crate) fn read(&self, piece: u64, within: Range<u64>, access: Access) -> Option<Bytes> {
        match self.read_checked(piece, &within, access)? {
            Ok(Some(bytes)) => return Some(bytes),
            Ok(None) => {
                tracing::warn!(blob = %self.digest, piece, "checksum mismatch in a cached piece; it is fetched again");
            }
            Err(error) if lacks_descriptors(&error) => {
                tracing::warn!(blob = %self.digest, %error, "could not open a cached blob; raise the limit of open files");
                return None;
            }
            Err(error) if self.is_offloaded(piece) => {
                tracing::debug!(blob = %self.digest, piece, %error, "nydusd did not supply a piece; it is fetched again");
            }
            // The store reports deleted files, all at once.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                tracing::warn!(blob = %self.digest, piece, %error, "could not read a cached piece; it is fetched again");
            }
        }
        self.drop_piece(piece);
        None
    }

    /// Returns whether a piece can be read and matches its sum; none if it is not on this cache's disk. Blocks.
    pub(in crate::cache) fn is_sound(&self, piece: u64) -> io::Result<Option<bool>> {
        match (!self.is_offloaded(piece))
            .then(|| self.read_checked(piece, &self.extent(piece), Access::Check))
            .flatten()
        {
            Some(Err(error)) if lacks_descriptors(&error) => Err(error),
            read => Ok(read.map(|read| matches!(read, Ok(Some(_))))),
        }
    }

    /// None if the piece is absent, and no bytes if it does not match its sum.
    fn read_checked(&self, piece: u64, within: &Range<u64>, access: Access) -> Option<io::Result<Option<Bytes>>> {
        loop {
            let punches = self.punches.load(Ordering::SeqCst);
            let ((sum, checked), is_offloaded) = (self.ready(piece)?, self.is_offloaded(piece));
            let checked = checked && access != Access::Check && !is_offloaded;
            let range = if checked && access == Access::Buffered { within.clone() } else { self.extent(piece) };
            let read = if is_offloaded { self.read_offloaded(piece, sum) } else { self.read_file(&range, access) };
            if self.punches.load(Ordering::SeqCst) != punches {
                continue;
            }
            return Some(read.map(|bytes| {
                if !checked {
                    (*blake3::hash(&bytes).as_bytes() == sum).then(|| self.checked(piece, &sum))?;
                }
                if range == *within {
                    return Some(bytes);
                }
                if is_offloaded || access == Access::Bulk {
                    self.files.dir.recent.put(sum, bytes.clone(), self.files.dir.now());
                }
                Some(part(&bytes, range.start, within))
            }));
        }
    }

    fn read_file(&self, range: &Range<u64>, access: Access) -> io::Result<Bytes> {
        let files = self.files.open(false)?;
        buffers::filled((range.end - range.start) as usize, |bytes| match access {
            Access::Buffered => files.data.read_exact_at(bytes, range.start),
            Access::Bulk | Access::Check => uncached::read(&files.data, bytes, range.start),
        })
    }
}

/// Copies from `bytes`, which begin at `start`: a slow caller would keep all of them in memory.
fn part(bytes: &[u8], start: u64, within: &Range<u64>) -> Bytes {
    Bytes::copy_from_slice(&bytes[(within.start - start) as usize..(within.end - start) as usize])
}
