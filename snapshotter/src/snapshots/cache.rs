//! Deletes unused blobs from nydusd's cache.
//!
//! A blob is in use while a mounted image or a recorded data layer refers to it. In a directory below the root, all
//! other blobs are deleted. A directory elsewhere may be shared with other programs, so there only blobs that this
//! snapshotter once used are deleted. File names and locks are left to [`cache_files`].

use std::collections::{HashMap, HashSet};
use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant, SystemTime};

use nydus_host::sync::lock;
use nydus_node::jobs;
use nydusd_api::cache_files::{self, DirectoryError};
use tokio::task::AbortHandle;

use crate::blocking;
use crate::meta::Meta;
use crate::status::SnapshotError;
use crate::usage::Usage;

/// How long calls wait in total for nydusd to close an unused blob, which is then deleted in the background.
const RECLAIM_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause doubles from 10 ms, which adds up to five minutes. After that the next cleanup tries again.
const RECLAIM_RETRIES: u32 = 15;
/// How long the blobs of a removed layer wait for containerd's cleanup, which deletes those of all layers at once.
const CLEANUP_DELAY: Duration = Duration::from_secs(1);
/// How long a listing is reused. A directory's modification time misses a second change within one clock tick.
const LISTING_LIFETIME: Duration = Duration::from_secs(1);

/// A directory of cached blobs.
#[derive(Debug)]
pub(crate) struct Cache {
    directory: PathBuf,
    exclusive: bool,
    deleted: AtomicU64,
    failed: AtomicU64,
    /// The unused blobs that a nydusd has open, and when that was first seen.
    open: Mutex<HashMap<String, (cache_files::Usage, Instant)>>,
    /// The task that deletes blobs later. Each covers all blobs, so it replaces the one before.
    retries: Mutex<Option<AbortHandle>>,
    listing: Mutex<Option<Listing>>,
}

/// If unused blobs are still open, has the time at which the latest of them was first found so.
type Attempt = Result<Option<Instant>, SnapshotError>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deletion {
    Done,
    /// A nydusd still has the blob open.
    Open,
    /// It is in use again, or the deletion has failed.
    Kept,
}

/// The files of each blob. containerd asks for the usage of all layers in a row.
#[derive(Debug)]
struct Listing {
    taken: Instant,
    /// The directory's modification time.
    modified: Option<SystemTime>,
    files: HashMap<String, Vec<PathBuf>>,
}

impl Cache {
    /// Manages `directory`, which is `exclusive` if no other program writes to it.
    pub(crate) fn new(directory: PathBuf, exclusive: bool) -> Self {
        let (deleted, failed, open, retries, listing) = Default::default();
        Self {
            directory,
            exclusive,
            deleted,
            failed,
            open,
            retries,
            listing,
        }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the numbers of deleted files and of failed deletions since the start.
    pub(crate) fn counts(&self) -> (u64, u64) {
        (
            self.deleted.load(Ordering::Relaxed),
            self.failed.load(Ordering::Relaxed),
        )
    }

    /// Returns the disk usage of one blob's files.
    pub(crate) fn usage(&self, blob: &str) -> Usage {
        // containerd asks for all layers in a row, so the directory's listing is reused briefly.
        let mut listing = lock(&self.listing);
        let modified = self.directory.metadata().and_then(|found| found.modified()).ok();
        listing.take_if(|listing| listing.modified != modified || listing.taken.elapsed() > LISTING_LIFETIME);
        let listing = listing.get_or_insert_with(|| {
            let blobs = self.blobs(cache_files::list).into_iter();
            let files = blobs.map(|files| (files.blob, files.files)).collect();
            Listing {
                taken: Instant::now(),
                modified,
                files,
            }
        });
        let mut usage = Usage::default();
        // A file may have been deleted since it was listed.
        let files = listing.files.get(blob).into_iter().flatten();
        for found in files.filter_map(|path| path.symlink_metadata().ok()) {
            usage += Usage {
                size: found.blocks() * 512,
                inodes: 1,
            };
        }
        usage
    }

    /// Returns the disk usage of all blobs, in bytes.
    pub(crate) fn total(&self) -> u64 {
        self.blobs(cache_files::usage).iter().map(|files| files.bytes).sum()
    }

    /// Like [`Self::reclaim`], and retries open blobs: after an unmount, nydusd first ends its fetches and syncs the
    /// files.
    pub(super) async fn reclaim_and_retry(self: &Arc<Self>, meta: &Arc<Meta>) -> Result<(), SnapshotError> {
        self.replace_retries(None);
        let meta = Arc::downgrade(meta);
        let open_since = self.attempt(&meta, Self::reclaim).await;
        let Ok(Some(open_since)) = open_since else {
            return open_since.map(drop);
        };
        let retries = jobs::spawn(self.clone().retry(meta));
        self.replace_retries(Some(retries.abort_handle()));
        if tokio::time::timeout_at((open_since + RECLAIM_TIMEOUT).into(), retries)
            .await
            .is_err()
        {
            tracing::debug!("unused blobs are still open; deleting them in the background");
        }
        Ok(())
    }

    /// Reclaims in the background, unless a cleanup does so first.
    pub(super) fn reclaim_soon(self: &Arc<Self>, meta: &Arc<Meta>) {
        let cache = self.clone();
        let meta = Arc::downgrade(meta);
        let task = jobs::spawn(async move {
            tokio::time::sleep(CLEANUP_DELAY).await;
            match cache.attempt(&meta, Self::reclaim).await {
                Ok(Some(_)) => cache.retry(meta).await,
                Ok(None) => {}
                Err(error) => tracing::warn!(error = error.full_text(), "cannot delete unused cached blobs"),
            }
        });
        self.replace_retries(Some(task.abort_handle()));
    }

    fn replace_retries(&self, task: Option<AbortHandle>) {
        let earlier = std::mem::replace(&mut *lock(&self.retries), task);
        if let Some(earlier) = earlier {
            earlier.abort();
        }
    }

    async fn retry(self: Arc<Self>, meta: Weak<Meta>) {
        for retry in 0..RECLAIM_RETRIES {
            tokio::time::sleep(Duration::from_millis(10 << retry)).await;
            match self.attempt(&meta, Self::try_open_blobs).await {
                Ok(Some(_)) => {}
                Ok(None) => return,
                Err(error) => return tracing::warn!(error = error.full_text(), "cannot delete unused cached blobs"),
            }
        }
    }

    /// Runs `work` on a blocking thread. Retries must not keep the database open.
    async fn attempt(self: &Arc<Self>, meta: &Weak<Meta>, work: fn(&Self, &Meta) -> Attempt) -> Attempt {
        let meta = meta.upgrade();
        blocking::on(self, move |cache| meta.map_or(Ok(None), |meta| work(cache, &meta))).await
    }

    /// Deletes the files of unused blobs, except those that a nydusd has open. A failed deletion is retried by the next
    /// call.
    fn reclaim(&self, meta: &Meta) -> Attempt {
        let mut open = lock(&self.open);
        let earlier = std::mem::take(&mut *open);
        let garbage = meta.garbage()?;
        let Some(used) = meta.used_blobs()? else {
            tracing::warn!("cache cleanup skipped: cannot list the blobs of a mounted image");
            return Ok(None);
        };
        if !self.exclusive && garbage.is_empty() {
            return Ok(None);
        }

        let mut gone: HashSet<String> = garbage.difference(&used).cloned().collect();
        for files in self.blobs(cache_files::list) {
            // In a directory that others use too, only the blobs that are recorded as garbage may go.
            let is_ours = self.exclusive || garbage.contains(&files.blob);
            if used.contains(&files.blob) || !files.is_named_by_digest() || !is_ours {
                continue;
            }
            let deletion = self.delete(meta, &files)?;
            if deletion != Deletion::Done {
                gone.remove(&files.blob);
            }
            if deletion == Deletion::Open {
                let since = earlier.get(&files.blob).map_or_else(Instant::now, |(_, since)| *since);
                open.insert(files.blob.clone(), (files, since));
            }
        }
        if !garbage.is_empty() {
            meta.forget_garbage(&gone)?;
        }
        Ok(open.values().map(|(_, since)| *since).max())
    }

    /// Tries the blobs that were open. The directory is listed again only after the last of them, for the files that
    /// nydusd has added meanwhile.
    fn try_open_blobs(&self, meta: &Meta) -> Attempt {
        let mut open = lock(&self.open);
        for (blob, (files, since)) in std::mem::take(&mut *open) {
            if self.delete(meta, &files)? == Deletion::Open {
                open.insert(blob, (files, since));
            }
        }
        let latest = open.values().map(|(_, since)| *since).max();
        drop(open);
        latest.map_or_else(|| self.reclaim(meta), |latest| Ok(Some(latest)))
    }

    fn delete(&self, meta: &Meta, files: &cache_files::Usage) -> Result<Deletion, SnapshotError> {
        let blob = files.blob.as_str();
        Ok(match meta.unless_used(blob, || files.remove())? {
            None => Deletion::Kept,
            Some(Ok(false)) => Deletion::Open,
            Some(Ok(true)) => {
                self.deleted.fetch_add(files.files.len() as u64, Ordering::Relaxed);
                tracing::debug!(blob, "unused cache files deleted");
                Deletion::Done
            }
            Some(Err(error)) => {
                self.failed.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(blob, %error, "cannot delete unused cache file");
                Deletion::Kept
            }
        })
    }

    fn blobs(&self, list: fn(&Path) -> Result<Vec<cache_files::Usage>, DirectoryError>) -> Vec<cache_files::Usage> {
        list(&self.directory).unwrap_or_else(|error| {
            // nydusd creates the directory at its first mount.
            if error.source.kind() != ErrorKind::NotFound {
                tracing::warn!(%error, "cannot list the cache");
            }
            Vec::new()
        })
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::meta::{Instance, Kind, Stage};
    use nydus_node::labels::{self, Labels};

    fn id(letter: char) -> String {
        letter.to_string().repeat(64)
    }

    fn touch(directory: &Path, names: &[String]) {
        for name in names {
            fs::write(directory.join(name), "x").expect("written");
        }
    }

    fn names(directory: &Path) -> Vec<String> {
        let mut names: Vec<String> = fs::read_dir(directory)
            .expect("read")
            .map(|e| e.expect("entry").file_name().into_string().expect("text"))
            .collect();
        names.sort();
        names
    }

    fn data(letter: char) -> Labels {
        [
            (labels::NYDUS_BLOB.to_owned(), "true".to_owned()),
            (labels::LAYER_DIGEST.to_owned(), format!("sha256:{}", id(letter))),
        ]
        .into()
    }

    #[test]
    fn only_unused_blobs_are_deleted() {
        let root = tempfile::tempdir().expect("a directory");
        let meta = Meta::open(&root.path().join("m.redb")).expect("opened");
        let dir = root.path().join("cache");
        fs::create_dir(&dir).expect("made");
        meta.supply("sha256:a", "k", "", &data('a'), |_| Ok(()))
            .expect("supplied");
        let boot = meta
            .create("b", "", Kind::Active, &Labels::new(), |_| Ok(()))
            .expect("created");
        let instance = Instance {
            id: boot.id,
            daemon: "shared".into(),
            image: None,
            blobs: Some(vec![id('b')]),
            stage: Stage::Intended,
        };
        meta.set_instance(&instance).expect("recorded");
        let kept = [
            format!("{}.blob.data", id('a')),
            format!("{}.blob.meta", id('b')),
            "other".to_owned(),
            format!("{}x", id('c')),
        ];
        touch(&dir, &kept);
        touch(
            &dir,
            &[
                format!("{}.blob.data", id('c')),
                format!("{}.blob.data.chunk_map", id('c')),
                id('d'),
            ],
        );

        let foreign = Cache::new(dir.clone(), false);
        foreign.reclaim(&meta).expect("reclaimed");
        assert_eq!(names(&dir).len(), 7, "foreign files stay");

        let exclusive = Cache::new(dir.clone(), true);
        exclusive.reclaim(&meta).expect("reclaimed");
        let mut expected = kept.to_vec();
        expected.sort();
        assert_eq!(names(&dir), expected);
        assert_eq!(exclusive.counts(), (3, 0));
    }

    #[test]
    fn shared_directory_keeps_foreign_blobs() {
        let root = tempfile::tempdir().expect("a directory");
        let meta = Meta::open(&root.path().join("m.redb")).expect("opened");
        let dir = root.path().join("cache");
        fs::create_dir(&dir).expect("made");
        touch(
            &dir,
            &[format!("{}.blob.data", id('a')), format!("{}.blob.data", id('b'))],
        );
        meta.supply("sha256:a", "k", "", &data('a'), |_| Ok(()))
            .expect("supplied");
        let cache = Cache::new(dir.clone(), false);
        assert_eq!(cache.usage(&id('a')).inodes, 1);
        meta.remove("sha256:a").expect("removed");
        let lock = fs::File::open(dir.join(format!("{}.blob.data", id('a')))).expect("opened");
        lock.lock().expect("locked");
        let [first, again] = [(); 2].map(|()| cache.reclaim(&meta).expect("tried"));
        assert!(
            first.is_some() && first == again,
            "an open blob delays only the first cleanup"
        );
        lock.unlock().expect("unlocked");
        assert_eq!(cache.reclaim(&meta).expect("reclaimed"), None);
        assert_eq!(names(&dir), [format!("{}.blob.data", id('b'))]);
    }

    #[tokio::test(start_paused = true)]
    async fn removals_wait_for_one_cleanup() {
        let root = tempfile::tempdir().expect("a directory");
        let meta = Arc::new(Meta::open(&root.path().join("m.redb")).expect("opened"));
        let dir = root.path().join("cache");
        fs::create_dir(&dir).expect("made");
        let cache = Arc::new(Cache::new(dir.clone(), true));
        let remove = async |letter: char| {
            touch(&dir, &[format!("{}.blob.data", id(letter))]);
            cache.reclaim_soon(&meta);
            tokio::time::sleep(CLEANUP_DELAY / 2).await;
        };
        for letter in 'a'..='e' {
            remove(letter).await;
        }
        assert_eq!(names(&dir).len(), 5, "the directory was listed for a single layer");
        cache.reclaim_and_retry(&meta).await.expect("reclaimed");
        assert_eq!(names(&dir).len(), 0);

        remove('f').await;
        tokio::time::sleep(CLEANUP_DELAY).await;
        assert_eq!(names(&dir).len(), 0, "some clients ask for no cleanup");
    }

    #[test]
    fn usage_lists_unchanged_directory_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let [a, b] = ['a', 'b'].map(|letter| format!("{}.blob.data", id(letter)));
        touch(dir.path(), std::slice::from_ref(&a));
        let cache = Cache::new(dir.path().to_owned(), true);
        let small = cache.usage(&id('a'));
        let stop_clock = |listing: &mut Listing| listing.taken += Duration::from_secs(3600);
        lock(&cache.listing).iter_mut().for_each(stop_clock);

        let directory = fs::File::open(dir.path()).expect("opened");
        let modified = dir.path().metadata().expect("there");
        fs::write(dir.path().join(a), vec![1; 100_000]).expect("written");
        touch(dir.path(), &[b]);
        directory
            .set_modified(modified.modified().expect("a time"))
            .expect("set");
        assert!(cache.usage(&id('a')).size > small.size, "sizes are current");
        assert_eq!(cache.usage(&id('b')).inodes, 0, "it was listed again");
        directory.set_modified(SystemTime::UNIX_EPOCH).expect("set");
        assert_eq!(cache.usage(&id('b')).inodes, 1);
    }

    #[test]
    fn unknown_blobs_prevent_cleanup() {
        let root = tempfile::tempdir().expect("a directory");
        let meta = Meta::open(&root.path().join("m.redb")).expect("opened");
        touch(root.path(), &[id('c')]);
        let boot = meta
            .create("b", "", Kind::Active, &Labels::new(), |_| Ok(()))
            .expect("created");
        let instance = Instance {
            id: boot.id,
            daemon: "shared".into(),
            image: None,
            blobs: None,
            stage: Stage::Live,
        };
        meta.set_instance(&instance).expect("recorded");
        Cache::new(root.path().to_path_buf(), true)
            .reclaim(&meta)
            .expect("reclaimed");
        assert!(root.path().join(id('c')).exists());
    }
}
