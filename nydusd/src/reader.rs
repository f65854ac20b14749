//! One blob as one image sees it, and the verb that the whole data path is made of: [`Blob::ensure`].
//!
//! ```text
//!   ensure / read_at -- all ready? -------------------------------> cache file (atomics and one pread)
//!        | no
//!        +-- claim what is missing, join what others fetch -------> fill.rs
//!        +-- tell ahead.rs, which may have the next chunks fetched
//! ```

use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::{Duration, Instant};

use nydus_rafs::{BlobId, BlobInfo, Digest};
use nydus_registry::Urgency;
use tokio::sync::OnceCell;

use super::ahead::Windows;
use super::bound::CachedBlob;
use super::claim::{ChunkState, Event};
use super::counters::Counters;
use super::error::ReadError;
use super::fill::ChunkBytes;
use super::link::{FetchPriority, FetchQueue};
use super::source::Source;
use super::{Forecast, Inner, Options, Recorder, Store, Table, cache_file};
use crate::trace::TRACE;

/// How often a read begins again when the cache file fails under it; the second time it is served from memory.
const TRIES: usize = 4;

/// Stored bytes of one request to a source that sends all that comes before as well.
const WHOLE: u64 = 64 << 20;

/// A reader that has read so many stored bytes in order waits for its own read-ahead, which is therefore not held back for it.
const LONG_READ: u64 = 8 << 20;

/// Until then read-ahead reaches as far as the reader has come, and at least so far: two adjacent page faults in a library are no
/// sequential read.
const SHORT_REACH: u64 = 2 << 20;

/// Stored bytes that are read ahead beyond the end of a file while [related files](super::related) are fetched.
const BEYOND_FILE: u64 = 128 << 10;

/// One blob, as one image sees it.
#[derive(Debug)]
pub struct Blob {
    /// For fetches that outlive the read that began them.
    me: Weak<Self>,
    info: BlobInfo,
    store: Arc<Inner>,
    options: Options,
    counters: Arc<Counters>,
    reads: Arc<Recorder>,
    forecast: Arc<Forecast>,
    link: Arc<FetchQueue>,
    source: Source,
    table: Table,
    cached: OnceCell<CachedBlob>,
    ahead: Mutex<Windows>,
    /// All of it is being fetched, because parts cost as much as the whole.
    whole: AtomicBool,
}

impl Blob {
    pub(super) fn new(
        info: &BlobInfo,
        table: Table,
        cached: Option<CachedBlob>,
        source: Source,
        store: &Store,
    ) -> Arc<Self> {
        let Store { inner, options, counters, reads, forecast } = store.clone();
        let ahead = Mutex::new(Windows::new(options.readahead, options.amplify));
        Arc::new_cyclic(|me| Self {
            me: me.clone(),
            info: info.clone(),
            ahead,
            link: inner.link(&source),
            forecast,
            store: inner,
            options,
            counters,
            reads,
            source,
            table,
            cached: OnceCell::new_with(cached),
            whole: AtomicBool::new(false),
        })
    }

    /// Returns its name.
    pub fn id(&self) -> &BlobId {
        &self.info.id
    }

    /// Returns what the image says of it.
    pub fn info(&self) -> &BlobInfo {
        &self.info
    }

    /// Returns the counters that its reads are counted in.
    pub fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    pub(super) fn store(&self) -> &Inner {
        &self.store
    }

    pub(super) fn options(&self) -> &Options {
        &self.options
    }

    pub(super) fn link(&self) -> &Arc<FetchQueue> {
        &self.link
    }

    pub(super) fn source(&self) -> &Source {
        &self.source
    }

    /// Returns whether `plain` can be read without asking anybody. Never blocks.
    pub fn ready(&self, plain: Range<u64>) -> bool {
        self.cached.get().is_some_and(|cached| {
            let ready = |at: usize| cached.layout.slot(at).state() == ChunkState::Ready;
            cached.layout.covering(&plain).all(ready) && cached.layout.outside(&plain).is_none()
        })
    }

    /// Returns whether `plain` is on this disk, verified or still to be checked. Never blocks.
    pub(crate) fn is_local(&self, plain: &Range<u64>) -> bool {
        self.cached.get().is_some_and(|CachedBlob { layout, .. }| {
            layout
                .covering(plain)
                .all(|at| matches!(layout.slot(at).state(), ChunkState::Ready | ChunkState::Unverified))
        })
    }

    /// Returns how many chunks the image has in this blob and how many of them are ready; `None` before the table
    /// is known.
    pub fn progress(&self) -> Option<(usize, usize)> {
        let slots = self.cached.get()?.layout.slots();
        Some((slots.len(), slots.iter().filter(|slot| slot.state() == ChunkState::Ready).count()))
    }

    /// Makes `plain` readable from [`Blob::file`]; returns at once if it already is.
    ///
    /// For threads outside the runtime: they wait here until the bytes came, failed, or the deadline passed.
    pub fn ensure(&self, plain: Range<u64>) -> Result<(), ReadError> {
        if self.cached.get().is_some_and(|cached| cached.layout.ready(&plain)) {
            self.counters.reads.add(1);
            self.counters.whole_hits.add(1);
            return Ok(());
        }
        self.store.runtime().block_on(self.fill(plain, Urgency::Demand))
    }

    /// Fills `buf` with the plain bytes from `offset` on if all of them are here; returns whether it did. Waits for
    /// nobody.
    pub fn serve(&self, buf: &mut [u8], offset: u64) -> bool {
        let Ok(plain) = self.range(offset, buf.len()) else { return false };
        let served = self.cached.get().is_some_and(|cached| cached.serve(buf, &plain));
        if served {
            self.counters.reads.add(1);
            self.counters.whole_hits.add(1);
            self.note_read(&plain);
        }
        served
    }

    /// Fills `buf` with the plain bytes from `offset` on; the same waiting as [`Blob::ensure`], but served also
    /// when the cache file cannot be written. Returns `buf.len()`.
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, ReadError> {
        if self.serve(buf, offset) { Ok(buf.len()) } else { self.store.runtime().block_on(self.read(buf, offset)) }
    }

    /// Like [`Blob::read_at`], for async callers and for readers that can be interrupted: dropping the future
    /// gives back what it claimed. It decodes on the thread that polls it.
    pub async fn read(&self, buf: &mut [u8], offset: u64) -> Result<usize, ReadError> {
        let plain = self.range(offset, buf.len())?;
        let read = async {
            let cached = self.cached(&plain).await?;
            self.note_read(&plain);
            let wanted = cached.layout.covering(&plain);
            // Verified for this reader: whatever becomes of the file meanwhile.
            let mut fetched = ChunkBytes::new();
            for _ in 0..TRIES {
                let invalidations = cached.cache.invalidations();
                fetched.extend(self.demand(cached, wanted.clone()).await?);
                match cached.copy(buf, &plain, wanted.clone(), &fetched) {
                    Ok(()) if fetched.len() == wanted.len() => return Ok(()),
                    Ok(()) if cached.is_valid(invalidations) => {
                        let zeroed_chunks = cached.zeroed_chunks(buf, &plain, wanted.clone(), &fetched);
                        if zeroed_chunks.is_empty() {
                            return Ok(());
                        }
                        let zeros = io::Error::other("a cached chunk was zeroed");
                        zeroed_chunks
                            .into_iter()
                            .for_each(|at| cached.cache.mark_unreadable(cached.layout.slot(at), &zeros));
                    }
                    Ok(()) => {}
                    Err((at, error)) => cached.cache.mark_unreadable(cached.layout.slot(at), &error),
                }
            }
            Err(ReadError::Uncached { blob: self.id().clone(), plain: plain.clone() })
        };
        self.within_deadline(plain.clone(), read).await.map(|()| buf.len())
    }

    /// Makes `plain` readable from the cache file. With [`Urgency::Prefetch`], chunks that somebody else fetches are
    /// left to them.
    pub async fn fill(&self, plain: Range<u64>, urgency: Urgency) -> Result<(), ReadError> {
        if urgency == Urgency::Prefetch {
            let cached = self.cached(&plain).await?;
            let wanted = cached.layout.covering(&plain);
            return self.ahead(cached, wanted, self.options.amplify, FetchPriority::Bulk).await;
        }
        let read = async {
            let cached = self.cached(&plain).await?;
            let wanted = cached.layout.covering(&plain);
            self.demand(cached, wanted.clone()).await?;
            match wanted.into_iter().all(|at| cached.layout.slot(at).state() == ChunkState::Ready) {
                true => Ok(()),
                false => Err(ReadError::Uncached { blob: self.id().clone(), plain: plain.clone() }),
            }
        };
        self.within_deadline(plain.clone(), read).await
    }

    /// Returns the cache file: the blob's plain address space, sparse. `None` while its chunk table is still to
    /// be fetched, and where the cache directory does not take it.
    pub fn file(&self) -> Option<BorrowedFd<'_>> {
        Some(self.cached.get()?.cache.file()?.data().as_fd())
    }

    /// Returns the names of its files in the cache directory.
    pub fn file_names(&self) -> Vec<String> {
        let path = self.cached.get().and_then(|cached| cached.cache.file()).map(|file| file.path().to_owned());
        let path = path.unwrap_or_else(|| cache_file::data_path(self.store.dir(), self.id(), 0));
        let name = |path: &std::path::Path| path.file_name().map(|name| name.to_string_lossy().into_owned());
        [name(&path), name(&cache_file::map_path(&path))].into_iter().flatten().collect()
    }

    /// Records a read for metrics and for the profile of the start.
    fn note_read(&self, plain: &Range<u64>) {
        let Some(CachedBlob { layout, .. }) = self.cached.get() else { return };
        let at = layout.covering(plain);
        layout.slots()[at.clone()].iter().for_each(|slot| slot.note(Event::Read));
        if self.reads.is_on() {
            self.reads.note(layout.chunks()[at].iter());
        }
    }

    fn range(&self, offset: u64, len: usize) -> Result<Range<u64>, ReadError> {
        match offset.checked_add(len as u64) {
            Some(end) => Ok(offset..end),
            None => Err(ReadError::Outside { blob: self.id().clone(), plain: offset..u64::MAX }),
        }
    }

    /// Returns the chunks that are neither cached nor being fetched, each with its digest; none without a cache file. What an
    /// earlier process left is not among them: it is checked when it is read.
    pub(crate) fn missing(&self) -> impl Iterator<Item = (usize, Digest)> {
        let kept = self.cached.get().filter(|cached| cached.cache.file().is_some());
        kept.into_iter().flat_map(|cached| {
            let chunks = cached.layout.chunks().iter().enumerate();
            chunks
                .filter(|(at, _)| cached.layout.slot(*at).state() == ChunkState::Absent)
                .filter_map(|(at, chunk)| Some((at, chunk.digest?)))
        })
    }

    /// Returns the stored bytes of the chunk at a position.
    pub(crate) fn stored_len(&self, at: usize) -> u64 {
        self.cached.get().map_or(0, |cached| {
            let stored = &cached.layout.chunk(at).stored;
            stored.end - stored.start
        })
    }

    /// Returns the image's chunks if they are known.
    pub(super) fn try_cached(&self) -> Option<&CachedBlob> {
        self.cached.get()
    }

    /// Returns the image's chunks, which the first read may have to fetch, and checks that `plain` is among them.
    pub(super) async fn cached(&self, plain: &Range<u64>) -> Result<&CachedBlob, ReadError> {
        let bind = async || {
            let fetched;
            let table = match &self.table {
                Table::Known(table) => table,
                Table::Lazy(fetch) => {
                    fetched = fetch().await?;
                    &fetched
                }
            };
            self.store.bind(&self.info, table).map_err(ReadError::Table)
        };
        let cached = self.cached.get_or_try_init(bind).await?;
        match cached.layout.outside(plain) {
            Some(plain) => Err(ReadError::Outside { blob: self.id().clone(), plain }),
            None => Ok(cached),
        }
    }

    /// Brings chunks for a reader, counts what the reader found, and looks ahead.
    async fn demand(&self, cached: &CachedBlob, wanted: Range<usize>) -> Result<ChunkBytes, ReadError> {
        let slots = &cached.layout.slots()[wanted.clone()];
        let missed = slots.iter().filter(|slot| slot.state() != ChunkState::Ready).count();
        let marked = slots.iter().filter(|slot| slot.unmark()).count() > 0;
        match missed {
            0 => self.counters.whole_hits.add(1),
            some if some < slots.len() => self.counters.partial_hits.add(1),
            _ => {}
        }
        if missed == 0 && !marked {
            return Ok(ChunkBytes::new());
        }
        let origin = self.ahead.lock().unwrap_or_else(PoisonError::into_inner).origin(&wanted);
        let so_far = cached.span([origin, wanted.start].into_iter());
        let so_far = so_far.end - so_far.start;
        let is_long = so_far >= LONG_READ;
        let is_expected = self.forecast.missed(&cached.layout.chunks()[wanted.clone()]);
        let mut class = if self.forecast.is_poor() { FetchPriority::Unexpected } else { FetchPriority::ReadAhead };
        let mut reach = if is_long { u64::MAX } else { so_far.max(SHORT_REACH).max(self.options.amplify) };
        let follows_files = self.forecast.follows_files() && !is_long;
        if follows_files {
            let rest = cached.rest_of_file(wanted.end - 1, reach);
            reach = reach.min(rest.saturating_add(BEYOND_FILE)).max(so_far);
            if rest > 0 {
                class = FetchPriority::Unexpected;
            }
        }
        let waiting = (missed > 0 && !is_long).then(|| self.link.wait());
        // The rest of a file is likely enough to share the reader's round trip. Mere neighbours must not compete with its bytes.
        if !is_expected && follows_files {
            self.look_ahead(cached, wanted.clone(), reach, class);
        }
        let mut fetched = Ok(ChunkBytes::new());
        if missed > 0 {
            let began = Instant::now();
            fetched = self.fetch_missing(cached, wanted.clone()).await;
            TRACE.waited(self.id(), wanted.clone(), began);
        }
        drop(waiting);
        if fetched.is_ok() && !is_expected && !follows_files {
            self.look_ahead(cached, wanted, reach, class);
        }
        fetched
    }

    /// Fetches what follows `read`, at most `reach` stored bytes ahead of it.
    fn look_ahead(&self, cached: &CachedBlob, read: Range<usize>, reach: u64, class: FetchPriority) {
        let end = cached.span(read.clone()).end.saturating_add(reach);
        let stored = |at: usize| {
            let stored = &cached.layout.chunks().get(at)?.stored;
            (stored.end <= end).then_some(stored.end - stored.start)
        };
        let window = self.ahead.lock().unwrap_or_else(PoisonError::into_inner).after(read, stored);
        let (Some(window), Some(me)) = (window, self.me.upgrade()) else { return };
        if window.mark {
            cached.layout.slot(window.chunks.start).mark();
        }
        let cached = cached.clone();
        self.store.runtime().spawn(async move {
            if let Err(error) = me.ahead(&cached, window.chunks, me.options.amplify, class).await {
                // The reader who comes there asks again, and hears of it then.
                tracing::debug!(blob = %me.id(), %error, "read-ahead failed");
            }
        });
    }

    pub(super) fn is_fetched_whole(&self) -> bool {
        self.whole.load(Ordering::Relaxed)
    }

    /// The source sends the blob from its first byte on, whatever part is asked for: has all of it fetched, once,
    /// in as few requests as memory allows.
    pub(super) fn fetch_whole(&self, cached: &CachedBlob) {
        let Some(me) = self.me.upgrade() else { return };
        if self.whole.swap(true, Ordering::Relaxed) {
            return;
        }
        tracing::warn!(blob = %self.id(), "source ignores range requests; fetching the whole blob");
        let cached = cached.clone();
        self.store.runtime().spawn(async move {
            for group in cached.missing_groups(0..cached.layout.chunks().len(), WHOLE) {
                if let Err(error) = me.request_ahead(&cached, group, None).await {
                    tracing::debug!(blob = %me.id(), %error, "cannot fetch the whole blob");
                    me.whole.store(false, Ordering::Relaxed);
                    return;
                }
            }
        });
    }

    async fn within_deadline<T>(
        &self,
        plain: Range<u64>,
        read: impl Future<Output = Result<T, ReadError>>,
    ) -> Result<T, ReadError> {
        self.counters.reads.add(1);
        let deadline = self.options.deadline;
        // The route has the same deadline, and its error says who was asked and what to do: it gets the last word.
        let grace = (deadline / 50).min(Duration::from_millis(500));
        let done = match tokio::time::timeout(deadline + grace, read).await {
            Ok(done) => done,
            Err(_) => Err(ReadError::Deadline { blob: self.id().clone(), plain, after: deadline }),
        };
        if done.is_err() {
            self.counters.failed_reads.add(1);
        }
        done
    }
}

impl Drop for Blob {
    fn drop(&mut self) {
        // An image leaves: what it brought is made fast, beside whoever is dropping it.
        if let Some(cached) = self.cached.take() {
            self.store.runtime().spawn_blocking(move || cached.cache.seal());
        }
    }
}
