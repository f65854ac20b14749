//! File reads.
//!
//! The thread that took the request copies cached bytes into the reply, and fetches missing ones if it is allowed to
//! wait. A fetch completes even if its reader is gone.
//!
//! The kernel does not say through which image a [shared file](crate::fuse::shared) is read, so any of them may serve
//! it. A failed read is tried through the others, and a slow one through those that have containers. An image that has
//! failed, or has lost such a race, is asked last from then on.

use std::cmp::Reverse;
use std::ops::Range;
use std::time::{Duration, Instant};

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use nydus_rafs::{Extent, Ino};

use super::{Filesystem, load};
use crate::fuse::errno::FsError;
use crate::fuse::namespace::{ImageRef, Table};
use crate::fuse::waiting::{Read, Sources};
use crate::instance::{Instance, Loaded};
use crate::metrics::Op;
use crate::reader::BlobReader;

/// A contiguous range of one blob, which can be fetched together.
struct Run<'a> {
    blob: &'a BlobReader,
    plain: Range<u64>,
    /// Where its bytes go in the reply.
    part: Range<usize>,
}

/// An image that has a file, and the file's inode there.
type Source<'t> = (ImageRef<'t>, Ino);

/// The time between the starts of two images that race against a slow read.
const STAGGER: Duration = Duration::from_millis(250);

/// How long a read may go on through further images after its deadline. The holder takes it for hung after 5 s.
const OVERTIME: Duration = Duration::from_secs(3);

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
        let images = sources(&table, read);
        let mut may_wait = Some(may_wait);
        let mut may_wait = |deadline, is_local| may_wait.take().is_none_or(|may_wait| may_wait(deadline, is_local));
        let mut failures = Vec::new();
        let mut until = None;
        for (position, (image, ino)) in images.iter().enumerate() {
            let others = &images[position + 1..];
            let result = self
                .copy(&images[position], others, read.range(), buffer, &mut may_wait, until)
                .transpose()?;
            match result {
                Ok(bytes) => {
                    count_success(image, *ino, bytes, began);
                    record_elsewhere(&images, image, read);
                    return Some(Ok(bytes));
                }
                Err(error) => failures.push((image, *ino, error)),
            }
            image.note_failed_read();
            let end = *until.get_or_insert(began + image.description().config.request_deadline() + OVERTIME);
            if Instant::now() >= end {
                break;
            }
        }

        for (image, ino, error) in &failures {
            image.counters().call(Op::Read, *ino, false, began.elapsed());
            report_failure(image, *ino, read, error);
        }
        Some(Err(match failures.pop() {
            Some((_, _, error)) => error,
            None if table.is_lost(read.node) => FsError::lost(),
            None => FsError::Unmounted,
        }))
    }

    /// Returns the images through which a read can be served. Never blocks.
    pub(in crate::fuse) fn sources_of(&self, read: &Read) -> Sources {
        let table = self.namespace.table();
        let mut sources = Sources::from_iter(table.images_with(read.node).map(|(image, _)| image.mount));
        sources.sort_unstable();
        sources
    }

    /// Returns whether a read can complete, or fail, without the backend. Never blocks.
    pub(in crate::fuse) fn is_local(&self, read: &Read) -> bool {
        let table = self.namespace.table();
        let first = sources(&table, read).into_iter().next();
        first.is_none_or(|(image, ino)| is_local(&image, ino, read))
    }

    /// Returns when the recovery of a lost blob that a read needs last advanced. Never blocks.
    pub(in crate::fuse) fn recovery_progress(&self, read: &Read) -> Option<Instant> {
        let table = self.namespace.table();
        let progress = |(image, ino): (ImageRef<'_>, Ino)| {
            let loaded = image.loaded()?;
            // The read itself reports a failure.
            let runs = runs(&loaded, ino, read.range()).ok()?;
            runs.iter().filter_map(|run| run.blob.fetcher.recovery_progress()).max()
        };
        table.images_with(read.node).filter_map(progress).max()
    }

    /// Copies a range of a file into `buffer`. Asks `may_wait` at each miss, and returns `None` if it refuses. Fails at
    /// `until`, or else at the image's deadline. The `others` race against a slow fetch.
    fn copy(
        &self,
        &(instance, ino): &Source<'_>,
        others: &[Source<'_>],
        range: Range<u64>,
        buffer: &mut [u8],
        mut may_wait: impl FnMut(Duration, bool) -> bool,
        until: Option<Instant>,
    ) -> Result<Option<usize>, FsError> {
        let loaded = load(&instance)?;
        // The prefetcher takes a read of the first byte for the opening of the file.
        if range.start == 0 {
            loaded.prefetcher.on_open(ino);
        }
        let runs = runs(&loaded, ino, range.clone())?;
        let buffer = buffer.get_mut(..length(&loaded, ino, &range)?).ok_or(FsError::Range)?;
        // The bytes between the runs are holes.
        let mut filled = 0;
        for Run { blob, plain, part } in &runs {
            buffer[filled..part.start].fill(0);
            filled = part.end;
            let missed = range.start + part.start as u64..range.start + part.end as u64;
            let part = &mut buffer[part.clone()];
            if !blob.try_read(part, plain.start) {
                let deadline = instance.description().config.request_deadline();
                if !may_wait(deadline, are_local(&runs)) {
                    return Ok(None);
                }
                if !blob.is_local(plain) {
                    // The prefetcher may fetch the whole file after several misses at scattered offsets.
                    loaded.prefetcher.record_file_miss(ino, missed.start);
                }
                let from_other = self.runtime.block_on(async {
                    tokio::select! {
                        biased;
                        read = blob.read_until(part, plain.start, until) => read.map(|_| None),
                        Some(bytes) = race(others, missed) => Ok(Some(bytes)),
                    }
                })?;
                if let Some(bytes) = from_other {
                    part.copy_from_slice(&bytes);
                    instance.note_failed_read();
                }
            }
        }
        buffer[filled..].fill(0);
        Ok(Some(buffer.len()))
    }
}

/// Returns a range of a file from the first of `others` that delivers it. The reader is a container of one of them, or
/// else of the image that is slow.
async fn race(others: &[Source<'_>], range: Range<u64>) -> Option<Vec<u8>> {
    let began = tokio::time::Instant::now();
    let mut attempts = FuturesUnordered::new();
    for (turn, (image, ino)) in (0..).zip(others.iter().filter(|(image, _)| image.is_in_use())) {
        let attempt = read_whole(image, *ino, range.clone());
        attempts.push(image.store().context.hedge.race(began + STAGGER * turn, attempt));
    }
    while let Some(outcome) = attempts.next().await {
        if outcome.is_some() {
            return outcome;
        }
    }
    None
}

/// Reads a range that lies within a file. A failure is reported if the slow read fails too, and this one is repeated.
async fn read_whole(image: &Instance, ino: Ino, range: Range<u64>) -> Option<Vec<u8>> {
    let loaded = image.loaded()?;
    let mut bytes = vec![0; length(&loaded, ino, &range).ok()?];
    for Run { blob, plain, part } in runs(&loaded, ino, range).ok()? {
        blob.read(&mut bytes[part], plain.start).await.ok()?;
    }
    Some(bytes)
}

/// Returns the images through which a file can be read, in the order in which they are tried.
fn sources<'t>(table: &'t Table, read: &Read) -> Vec<Source<'t>> {
    let mut images = Vec::from_iter(table.images_with(read.node));
    if images.len() > 1 {
        // The newest image is most likely the one that is starting, and whose prefetch should see the read.
        images.sort_by_cached_key(|(image, ino)| {
            let is_remote = !is_cached(image, *ino, read);
            let is_unused = image.containers().unwrap_or(0) == 0;
            (
                is_remote,
                image.failed_at(),
                is_unused,
                image.loaded().is_none(),
                Reverse(image.mounted_at()),
            )
        });
    }
    images
}

/// Returns whether an image has the bytes of a read on the disk.
fn is_cached(image: &Instance, ino: Ino, read: &Read) -> bool {
    image
        .loaded()
        .is_some_and(|loaded| runs(&loaded, ino, read.range()).is_ok_and(|runs| are_local(&runs)))
}

/// The same, or the read fails without the backend.
fn is_local(image: &Instance, ino: Ino, read: &Read) -> bool {
    image
        .loaded()
        .is_some_and(|loaded| runs(&loaded, ino, read.range()).map_or(true, |runs| are_local(&runs)))
}

fn count_success(image: &Instance, ino: Ino, bytes: usize, began: Instant) {
    image.counters().call(Op::Read, ino, true, began.elapsed());
    if bytes > 0 {
        image.counters().read(ino, bytes as u64, began.elapsed());
    }
}

/// Adds a read to the profiles of the images that have not served it, because their containers may be the readers.
fn record_elsewhere(images: &[Source<'_>], server: &Instance, read: &Read) {
    for (image, ino) in images.iter().filter(|(image, _)| !std::ptr::eq(&**image, server)) {
        let Some(loaded) = image.loaded().filter(|_| image.containers().unwrap_or(0) > 0) else {
            continue;
        };
        for run in runs(&loaded, *ino, read.range()).into_iter().flatten() {
            run.blob.record_read(&run.plain);
        }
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
    runs.iter().all(|run| run.blob.is_local(&run.plain))
}

/// Returns how many bytes of `range` a file has.
fn length(loaded: &Loaded, ino: Ino, range: &Range<u64>) -> Result<usize, FsError> {
    let end = range.end.min(loaded.bootstrap.attr(ino)?.size);
    usize::try_from(end.saturating_sub(range.start)).map_err(|_| FsError::Range)
}

/// Maps a range of a file, clipped to its size, to ranges of blobs. Holes are left out.
fn runs(loaded: &Loaded, ino: Ino, range: Range<u64>) -> Result<Vec<Run<'_>>, FsError> {
    let end = range.start + length(loaded, ino, &range)? as u64;
    let may_skip = |from: u64, to: u64| from == to || (from < to && loaded.bootstrap.has_holes());
    let mut runs = Vec::<Run<'_>>::new();
    let mut at = range.start;
    if at == end {
        return Ok(runs);
    }
    for extent in loaded.bootstrap.extents(ino, at..end)? {
        let Extent { blob, file, plain, .. } = extent?;
        let blob = loaded.blobs.get(usize::from(blob)).filter(|_| may_skip(at, file.start));
        let blob: &BlobReader = blob.ok_or(FsError::Gap { ino: ino.0, from: at })?;
        at = file.end;
        let part = (file.start - range.start) as usize..(file.end - range.start) as usize;
        match runs.last_mut() {
            Some(last)
                if std::ptr::eq(last.blob, blob) && (last.plain.end, last.part.end) == (plain.start, part.start) =>
            {
                last.plain.end = plain.end;
                last.part.end = part.end;
            }
            _ => runs.push(Run { blob, plain, part }),
        }
    }
    if may_skip(at, end) {
        Ok(runs)
    } else {
        Err(FsError::Gap { ino: ino.0, from: at })
    }
}
