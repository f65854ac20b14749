//! Spools blobs from registries that ignore `Range`.
//!
//! Some of them do not send a length either. The response is read once, to its end, into an unlinked file, which serves
//! all ranges for callers that the registry has authorized. The file is closed after an idle period; by then the pieces
//! are in the cache.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use nydus_registry::private;
use tokio::sync::watch;
use tokio::time::Instant;

use super::UpstreamError;

/// How long an idle file is kept.
const IDLE: Duration = Duration::from_secs(60);
/// Bytes per read.
const PART: u64 = 256 << 10;

/// Current and recent spools.
#[derive(Debug)]
pub(super) struct Spools {
    dir: PathBuf,
    all: Mutex<HashMap<String, Arc<Spool>>>,
    next: AtomicU64,
}

/// A spooled blob.
#[derive(Debug)]
pub(super) struct Spool {
    file: File,
    flow: watch::Sender<Flow>,
    /// The paths and Authorization values that the registry accepted.
    callers: Mutex<Vec<(String, Option<HeaderValue>)>>,
    used: Mutex<Instant>,
    /// Copying into the cache has started.
    taken: AtomicBool,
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Spools {
    /// Files are made in `dir`, where a stray one is removed at the next start.
    pub(super) fn new(dir: PathBuf) -> Self {
        Self { dir, all: Mutex::default(), next: AtomicU64::new(0) }
    }

    /// Returns the spool for `name`.
    pub(super) fn find(&self, name: &str) -> Option<Arc<Spool>> {
        let mut all = lock(&self.all);
        all.retain(|_, whole| whole.is_usable());
        let whole = all.get(name)?.clone();
        whole.touch();
        Some(whole)
    }

    /// Creates the file for a blob, of `size` bytes if known.
    pub(super) fn begin(&self, name: &str, size: Option<u64>) -> io::Result<(Arc<Spool>, bool)> {
        let mut all = lock(&self.all);
        if let Some(whole) = all.get(name).filter(|whole| whole.is_usable()) {
            return Ok((whole.clone(), false));
        }
        let path = self.dir.join(format!("whole-{}", self.next.fetch_add(1, Ordering::Relaxed)));
        let file = private::options().read(true).write(true).create(true).truncate(true).open(&path)?;
        std::fs::remove_file(&path)?;
        let whole = Arc::new(Spool {
            file,
            flow: watch::Sender::new(Flow { size, ..Flow::default() }),
            callers: Mutex::default(),
            used: Mutex::new(Instant::now()),
            taken: AtomicBool::new(false),
        });
        all.insert(name.to_owned(), whole.clone());
        Ok((whole, true))
    }
}

impl Spool {
    /// Idle time begins with the last use or the last byte: a transfer may take much longer than [`IDLE`].
    fn touch(&self) {
        *lock(&self.used) = Instant::now();
    }

    fn is_usable(&self) -> bool {
        match self.flow.borrow().end {
            None => true,
            Some(None) => lock(&self.used).elapsed() < IDLE,
            Some(Some(_)) => false,
        }
    }

    /// Records that the registry authorized this caller for this path.
    pub(super) fn authorize(&self, path: &str, caller: Option<&HeaderValue>) {
        if !self.is_authorized(path, caller) {
            lock(&self.callers).push((path.to_owned(), caller.cloned()));
        }
    }

    /// Whether the registry authorized this caller for exactly this path.
    pub(super) fn is_authorized(&self, path: &str, caller: Option<&HeaderValue>) -> bool {
        lock(&self.callers).iter().any(|(place, known)| place == path && known.as_ref() == caller)
    }

    /// Returns true only to the first caller, which copies the blob into the cache.
    pub(super) fn take(&self) -> bool {
        !self.taken.swap(true, Ordering::Relaxed)
    }

    /// Adds the next bytes. Blocks.
    pub(super) fn push(&self, bytes: &Bytes) -> io::Result<()> {
        let at = self.flow.borrow().got;
        self.file.write_all_at(bytes, at)?;
        self.flow.send_modify(|flow| flow.got = at + bytes.len() as u64);
        Ok(())
    }

    /// Ends the download, with the reason if it failed.
    pub(super) fn end(&self, why: Option<String>) {
        self.touch();
        self.flow.send_modify(|flow| {
            let short = flow.size.filter(|size| *size != flow.got);
            let why = why.or_else(|| short.map(|size| format!("ended the body after {} of {size} bytes", flow.got)));
            flow.size = flow.size.or(Some(flow.got).filter(|_| why.is_none()));
            flow.end = Some(why);
        });
    }

    /// Waits for the blob's size: until the download ends, if the registry sent no length.
    pub(super) async fn size(&self, by: &str) -> Result<u64, UpstreamError> {
        let mut flow = self.flow.subscribe();
        let known = flow.wait_for(|flow| flow.size.is_some() || flow.end.is_some()).await;
        let flow = known.map_err(|_| gone(by))?.clone();
        flow.size
            .ok_or_else(|| UpstreamError::Invalid { by: by.to_owned(), reason: flow.end.flatten().unwrap_or_default() })
    }

    /// Returns the first bytes of `within` that are there, waiting for one at least; none at its end.
    pub(super) async fn next(self: &Arc<Self>, within: Range<u64>, by: &str) -> Result<Option<Bytes>, UpstreamError> {
        if within.is_empty() {
            return Ok(None);
        }
        let mut flow = self.flow.subscribe();
        let known = flow.wait_for(|flow| flow.got > within.start || flow.end.is_some()).await;
        let (got, end) = {
            let flow = known.map_err(|_| gone(by))?;
            (flow.got, flow.end.clone())
        };
        if got <= within.start {
            let reason = end.flatten().unwrap_or_else(|| "ended the body early".to_owned());
            return Err(UpstreamError::Invalid { by: by.to_owned(), reason });
        }
        self.touch();
        let (whole, length) = (self.clone(), (got.min(within.end) - within.start).min(PART));
        let reading = tokio::task::spawn_blocking(move || {
            let mut bytes = vec![0; usize::try_from(length).map_err(io::Error::other)?];
            whole.file.read_exact_at(&mut bytes, within.start)?;
            io::Result::Ok(Bytes::from(bytes))
        });
        match reading.await {
            Ok(Ok(bytes)) => Ok(Some(bytes)),
            Ok(Err(error)) => Err(UpstreamError::Invalid {
                by: by.to_owned(),
                reason: format!("cannot read the spool file: {error}"),
            }),
            Err(_) => Err(gone(by)),
        }
    }
}

fn gone(by: &str) -> UpstreamError {
    UpstreamError::Invalid { by: by.to_owned(), reason: "this node is shutting down".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn spool_expires_only_when_idle() {
        let dir = tempfile::tempdir().unwrap();
        let spools = Spools::new(dir.path().to_owned());
        let spool = spools.begin("a", None).unwrap().0;
        spool.push(&Bytes::from_static(b"hello")).unwrap();
        tokio::time::advance(2 * IDLE).await;
        spool.end(None);
        assert!(spools.find("a").is_some());
        tokio::time::advance(2 * IDLE).await;
        spool.next(0..5, "r").await.unwrap();
        assert!(spools.find("a").is_some());
        tokio::time::advance(IDLE).await;
        assert!(spools.find("a").is_none());
    }

    #[tokio::test]
    async fn spool_is_readable_during_and_after_download() {
        let dir = tempfile::tempdir().unwrap();
        let spools = Spools::new(dir.path().to_owned());
        let whole = spools.begin("a", None).unwrap().0;
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the file has no name");
        whole.push(&Bytes::from_static(b"hello")).unwrap();
        assert_eq!(whole.next(1..100, "r").await.unwrap().unwrap(), "ello");
        let (reader, rest) = (whole.clone(), whole.clone());
        let reading = tokio::spawn(async move { reader.next(5..100, "r").await.unwrap() });
        let sized = tokio::spawn(async move { rest.size("r").await.unwrap() });
        whole.push(&Bytes::from_static(b" you")).unwrap();
        assert_eq!(reading.await.unwrap().unwrap(), " you");
        whole.end(None);
        assert_eq!(sized.await.unwrap(), 9);
        assert_eq!(whole.next(9..9, "r").await.unwrap(), None);
        assert!(spools.find("a").is_some() && spools.find("b").is_none());
        assert!(!spools.begin("a", None).unwrap().1, "a second answer joins the first");
        assert!(whole.take() && !whole.take());
    }

    #[tokio::test]
    async fn truncated_spool_fails_and_is_not_reused() {
        let dir = tempfile::tempdir().unwrap();
        let spools = Spools::new(dir.path().to_owned());
        let whole = spools.begin("a", Some(10)).unwrap().0;
        whole.push(&Bytes::from_static(b"hello")).unwrap();
        assert_eq!(whole.size("r").await.unwrap(), 10);
        whole.end(None);
        assert!(whole.next(5..10, "r").await.unwrap_err().to_string().contains("5 of 10 bytes"));
        assert!(spools.find("a").is_none());
    }

    #[test]
    fn spool_serves_only_authorized_callers() {
        let dir = tempfile::tempdir().unwrap();
        let whole = Spools::new(dir.path().to_owned()).begin("a", None).unwrap().0;
        let (one, other) = (HeaderValue::from_static("Bearer one"), HeaderValue::from_static("Bearer other"));
        whole.authorize("/a", Some(&one));
        assert!(
            whole.is_authorized("/a", Some(&one))
                && !whole.is_authorized("/a", Some(&other))
                && !whole.is_authorized("/a", None)
        );
        assert!(!whole.is_authorized("/b", Some(&one)), "another repository needs its own authorization");
    }
}
