//! Spools blobs from registries that ignore `Range`.
//!
//! Some of them do not send a length either. The response is read once, to its end, into an unlinked file, which serves
//! all ranges for callers that the registry has authorized. The file is closed after an idle period; by then the pieces
//! are in the cache. It counts against the limits of the cache, where the blob must fit twice; `stream` serves the
//! others.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use nydus_host::private;
use nydus_host::sync::lock;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cache::accounting::Allocation;
use crate::cache::store::Store;
use crate::origin::error::UpstreamError;

/// How long an idle file is kept.
const IDLE: Duration = Duration::from_secs(60);
/// Bytes per read.
const PART: u64 = 256 << 10;

/// Current and recent spools.
#[derive(Debug)]
pub(super) struct Spools {
    store: Option<Arc<Store>>,
    all: Mutex<HashMap<String, Arc<Spool>>>,
    next: AtomicU64,
}

/// A spooled blob.
#[derive(Debug)]
pub(crate) struct Spool {
    /// None once there was no room. The rest of a blob of unknown size is then only counted.
    file: Mutex<Option<Arc<SpoolFile>>>,
    flow: watch::Sender<Flow>,
    /// The paths and Authorization values that the registry accepted.
    callers: Mutex<Vec<(String, Option<HeaderValue>)>>,
    used: Mutex<Instant>,
    /// Copying into the cache has started.
    taken: AtomicBool,
    /// No caller is behind its present readers.
    is_given_up: AtomicBool,
    /// Ends the download.
    pub abandoned: CancellationToken,
}

#[derive(Debug)]
struct SpoolFile {
    file: File,
    store: Arc<Store>,
    allocation: Allocation,
}

/// Download progress.
#[derive(Debug, Clone, Default)]
struct Flow {
    got: u64,
    /// The blob's size, once known.
    size: Option<u64>,
    /// Set when the download ends, with the reason if it failed.
    end: Option<Option<String>>,
}

impl Spools {
    /// Files are made in the store's directory, where a stray one is removed at the next start.
    pub(crate) fn new(store: Option<Arc<Store>>) -> Self {
        Self {
            store,
            all: Mutex::default(),
            next: AtomicU64::new(0),
        }
    }

    /// Returns the spool for `name`.
    pub(crate) fn find(&self, name: &str) -> Option<Arc<Spool>> {
        let whole = lock(&self.all).get(name).filter(|whole| whole.is_usable())?.clone();
        whole.touch();
        whole.is_given_up.store(false, Ordering::Relaxed);
        Some(whole)
    }

    /// Drops the spools whose name ends with `digest`: their bytes are wrong. Their present readers keep them.
    pub(super) fn discard(&self, digest: &str) {
        lock(&self.all).retain(|name, _| !name.ends_with(digest));
    }

    /// Drops a spool that has ended with another size than the blob has, as a body without a length can.
    pub(super) fn discard_unless_sized(&self, name: &str, size: u64) {
        let is_other = |flow: &Flow| flow.end.is_some() && flow.size.is_some_and(|own| own != size);
        lock(&self.all).retain(|own, whole| own != name || !is_other(&whole.flow.borrow()));
    }

    /// Marks the spools whose name ends with `digest`.
    pub(super) fn give_up(&self, digest: &str) {
        for (_, whole) in lock(&self.all).iter().filter(|(name, _)| name.ends_with(digest)) {
            whole.is_given_up.store(true, Ordering::Relaxed);
        }
    }

    /// Ends the downloads that have had no reader for `limit`, or have none and are given up.
    pub(super) fn end_abandoned(&self, limit: Duration) {
        lock(&self.all).retain(|name, whole| {
            let is_due = whole.is_given_up.load(Ordering::Relaxed) || lock(&whole.used).elapsed() >= limit;
            if whole.flow.receiver_count() > 0 {
                whole.touch();
            } else if is_due && whole.flow.borrow().end.is_none() {
                tracing::debug!(name, "spool without a caller given up");
                whole.abandoned.cancel();
            }
            !whole.abandoned.is_cancelled()
        });
    }

    /// Closes the idle spools; with `now`, all that nothing reads or writes.
    pub(crate) fn close_idle(&self, now: bool) {
        let is_idle = |whole: &Arc<Spool>| lock(&whole.used).elapsed() >= IDLE && whole.flow.borrow().end.is_some();
        let is_unused = |whole: &Arc<Spool>| Arc::strong_count(whole) == 1 && whole.file().is_some();
        let closed: Vec<_> = lock(&self.all)
            .extract_if(|_, whole| is_idle(whole) || (now && is_unused(whole)))
            .collect();
        drop(closed);
    }

    /// Returns the temporary file (spool) for a response with a whole blob that states `size`, and whether it is new.
    /// Without room it fails with the blob's size, if that is `expected` or an earlier spool has found it.
    pub(crate) fn begin(
        &self,
        name: &str,
        size: Option<u64>,
        expected: Option<u64>,
    ) -> Result<(Arc<Spool>, bool), u64> {
        let mut all = lock(&self.all);
        if let Some(whole) = all.get(name) {
            if whole.is_usable() {
                return Ok((whole.clone(), false));
            }
            if let Some(size) = expected.or(whole.flow.borrow().size).filter(|_| whole.file().is_none()) {
                return Err(size);
            }
        }

        // The blob must fit twice, because it is copied from the spool into the cache.
        let file = self
            .store
            .as_ref()
            .filter(|store| store.space().fits(expected.unwrap_or(0).saturating_mul(2)));
        let file = file.and_then(|store| {
            self.create(store)
                .inspect_err(|error| tracing::debug!(%error, "could not create a spool file"))
                .ok()
        });
        // For a blob of unknown size, a spool without a file still serves to count the bytes.
        if let Some(size) = expected.filter(|_| file.is_none()) {
            return Err(size);
        }

        let whole = Arc::new(Spool {
            file: Mutex::new(file.map(Arc::new)),
            flow: watch::Sender::new(Flow {
                size,
                ..Flow::default()
            }),
            callers: Mutex::default(),
            used: Mutex::new(Instant::now()),
            taken: AtomicBool::new(false),
            is_given_up: AtomicBool::new(false),
            abandoned: CancellationToken::new(),
        });
        all.insert(name.to_owned(), whole.clone());
        Ok((whole, true))
    }

    fn create(&self, store: &Arc<Store>) -> io::Result<SpoolFile> {
        let path = store
            .dir()
            .join(format!("whole-{}", self.next.fetch_add(1, Ordering::Relaxed)));
        let file = private::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        std::fs::remove_file(&path)?;
        Ok(SpoolFile {
            file,
            store: store.clone(),
            allocation: store.space().allocation(),
        })
    }
}

impl SpoolFile {
    /// Returns whether there was room.
    fn write(&self, bytes: &[u8], at: u64) -> bool {
        let end = at + bytes.len() as u64;
        let room = self
            .store
            .space()
            .fits(2 * end)
            .then(|| self.store.make_room(bytes.len() as u64))
            .flatten();
        let failed = |error: &io::Error| tracing::debug!(%error, "could not write a spool file");
        let is_written = room.is_some() && self.file.write_all_at(bytes, at).inspect_err(failed).is_ok();
        self.allocation.set(end);
        is_written
    }
}

impl Spool {
    /// Idle time begins with the last use or the last byte: a transfer may take much longer than [`IDLE`].
    fn touch(&self) {
        *lock(&self.used) = Instant::now();
    }

    fn file(&self) -> Option<Arc<SpoolFile>> {
        lock(&self.file).clone()
    }

    fn is_usable(&self) -> bool {
        match self.flow.borrow().end {
            None => true,
            Some(None) => lock(&self.used).elapsed() < IDLE && self.file().is_some(),
            Some(Some(_)) => false,
        }
    }

    /// Records that the registry authorized this caller for this path.
    pub(crate) fn authorize(&self, path: &str, caller: Option<&HeaderValue>) {
        if !self.is_authorized(path, caller) {
            lock(&self.callers).push((path.to_owned(), caller.cloned()));
        }
    }

    /// Whether the registry authorized this caller for exactly this path.
    pub(crate) fn is_authorized(&self, path: &str, caller: Option<&HeaderValue>) -> bool {
        lock(&self.callers)
            .iter()
            .any(|(place, known)| place == path && known.as_ref() == caller)
    }

    /// Returns true only to the first caller, which copies the blob into the cache.
    pub(crate) fn take(&self) -> bool {
        !self.taken.swap(true, Ordering::Relaxed)
    }

    /// Adds the next bytes, and returns whether more are of any use. Blocks.
    pub(crate) fn push(&self, bytes: &Bytes) -> bool {
        let at = self.flow.borrow().got;
        let is_written = self.file().is_some_and(|file| file.write(bytes, at));
        if !is_written {
            *lock(&self.file) = None;
        }
        self.flow.send_modify(|flow| flow.got = at + bytes.len() as u64);
        is_written || self.flow.borrow().size.is_none()
    }

    /// Ends the download, with the reason if it failed.
    pub(crate) fn end(&self, why: Option<String>) {
        self.touch();
        self.flow.send_modify(|flow| {
            let short = flow.size.filter(|size| *size != flow.got);
            let why = why.or_else(|| short.map(|size| format!("ended the body after {} of {size} bytes", flow.got)));
            flow.size = flow.size.or(Some(flow.got).filter(|_| why.is_none()));
            flow.end = Some(why);
        });
    }

    /// Waits for the blob's size: until the download ends, if the registry sent no length.
    pub(crate) async fn size(&self, by: &str) -> Result<u64, UpstreamError> {
        let mut flow = self.flow.subscribe();
        let known = flow.wait_for(|flow| flow.size.is_some() || flow.end.is_some()).await;
        let flow = known.map_err(|_| gone(by))?.clone();
        let reason = flow.end.flatten().unwrap_or_default();
        flow.size.ok_or_else(|| UpstreamError::invalid(by, reason))
    }

    /// Reads the next bytes of `within` from the spool file, and waits until the download has brought at least one.
    /// Returns `None` for an empty range. `by` names the upstream in errors.
    pub(crate) async fn next(self: &Arc<Self>, within: Range<u64>, by: &str) -> Result<Option<Bytes>, UpstreamError> {
        if within.is_empty() {
            return Ok(None);
        }
        let mut flow = self.flow.subscribe();
        let known = flow
            .wait_for(|flow| flow.got > within.start || flow.end.is_some())
            .await;
        let (got, end) = {
            let flow = known.map_err(|_| gone(by))?;
            (flow.got, flow.end.clone())
        };
        if got <= within.start {
            let reason = end.flatten().unwrap_or_else(|| "ended the body early".to_owned());
            return Err(UpstreamError::invalid(by, reason));
        }

        self.touch();
        let whole = self.clone();
        let length = (got.min(within.end) - within.start).min(PART);
        let reading = tokio::task::spawn_blocking(move || {
            let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            // The file is given up when the disk has no more room for it.
            whole
                .file()
                .ok_or(io::ErrorKind::StorageFull)?
                .file
                .read_exact_at(&mut bytes, within.start)?;
            io::Result::Ok(Bytes::from(bytes))
        });
        match reading.await {
            Ok(Ok(bytes)) => Ok(Some(bytes)),
            Ok(Err(error)) => Err(UpstreamError::invalid(
                by,
                format!("cannot read the spool file: {error}"),
            )),
            Err(_) => Err(gone(by)),
        }
    }
}

fn gone(by: &str) -> UpstreamError {
    UpstreamError::invalid(by, "this node is shutting down")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn open(dir: &std::path::Path) -> Spools {
        Spools::new(Some(
            Store::open(dir, nydus_host::space::Limits::NONE, Arc::default()).unwrap(),
        ))
    }

    #[tokio::test(start_paused = true)]
    async fn spool_expires_only_when_idle() {
        let dir = tempfile::tempdir().unwrap();
        let spools = open(dir.path());
        let spool = spools.begin("a", None, None).unwrap().0;
        assert!(spool.push(&Bytes::from_static(b"hello")));
        tokio::time::advance(2 * IDLE).await;
        spool.end(None);
        assert!(spools.find("a").is_some());
        tokio::time::advance(2 * IDLE).await;
        spool.next(0..5, "r").await.unwrap();
        assert!(spools.find("a").is_some());
        tokio::time::advance(IDLE).await;
        assert!(spools.find("a").is_none());
        let store = spools.store.clone().unwrap();
        let with_spool = store.space().used();
        drop(spool);
        spools.close_idle(false);
        assert_eq!(store.space().used(), with_spool - 5);
    }

    #[tokio::test]
    async fn spool_is_readable_during_and_after_download() {
        let dir = tempfile::tempdir().unwrap();
        let spools = open(dir.path());
        let whole = spools.begin("a", None, None).unwrap().0;
        assert_eq!(
            std::fs::read_dir(dir.path().join("blobs")).unwrap().count(),
            0,
            "the file has no name"
        );
        assert!(whole.push(&Bytes::from_static(b"hello")));
        assert_eq!(whole.next(1..100, "r").await.unwrap().unwrap(), "ello");
        let reader = whole.clone();
        let rest = whole.clone();
        let reading = tokio::spawn(async move { reader.next(5..100, "r").await.unwrap() });
        let sized = tokio::spawn(async move { rest.size("r").await.unwrap() });
        assert!(whole.push(&Bytes::from_static(b" you")));
        assert_eq!(reading.await.unwrap().unwrap(), " you");
        whole.end(None);
        assert_eq!(sized.await.unwrap(), 9);
        assert_eq!(whole.next(9..9, "r").await.unwrap(), None);
        assert!(spools.find("a").is_some() && spools.find("b").is_none());
        assert!(
            !spools.begin("a", None, None).unwrap().1,
            "a second answer joins the first"
        );
        assert!(whole.take() && !whole.take());
    }

    #[tokio::test]
    async fn truncated_spool_fails_and_is_not_reused() {
        let dir = tempfile::tempdir().unwrap();
        let spools = open(dir.path());
        let whole = spools.begin("a", Some(10), Some(10)).unwrap().0;
        assert!(whole.push(&Bytes::from_static(b"hello")));
        assert_eq!(whole.size("r").await.unwrap(), 10);
        whole.end(None);
        assert!(
            whole
                .next(5..10, "r")
                .await
                .unwrap_err()
                .to_string()
                .contains("5 of 10 bytes")
        );
        assert!(spools.find("a").is_none());
    }

    #[test]
    fn spool_serves_only_authorized_callers() {
        let dir = tempfile::tempdir().unwrap();
        let whole = open(dir.path()).begin("a", None, None).unwrap().0;
        let one = HeaderValue::from_static("Bearer one");
        let other = HeaderValue::from_static("Bearer other");
        whole.authorize("/a", Some(&one));
        assert!(
            whole.is_authorized("/a", Some(&one))
                && !whole.is_authorized("/a", Some(&other))
                && !whole.is_authorized("/a", None)
        );
        assert!(
            !whole.is_authorized("/b", Some(&one)),
            "another repository needs its own authorization"
        );
    }
}
