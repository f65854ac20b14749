//! Data blobs in an object store. The manifest of such an image lists only the bootstrap layer.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use nydus_rafs::{Digest, Sha256};
use nydus_registry::store::Bucket;

use super::download::{self, DownloadSender};
use super::location::Location;
use super::mirror::{ThroughMirror, pass_by};
use super::progress::{LayerBar, Progress};
use super::retry::with_retry;
use crate::hashing::Hashing;
use crate::oci::Descriptor;

/// An object store that receives blobs.
#[derive(Debug, Clone)]
pub struct Store {
    /// The store.
    pub bucket: Bucket,
    /// Uploads the blobs that it has already, too.
    pub force: bool,
}

impl Store {
    /// Returns whether the upload of a blob can be skipped.
    pub(crate) async fn has(&self, digest: &str, size: u64) -> anyhow::Result<bool> {
        Ok(!self.force && self.bucket.size(name_of(digest)).await? == Some(size))
    }

    /// Uploads a file, which needs no name.
    pub(crate) async fn put(&self, digest: &str, file: &File) -> anyhow::Result<()> {
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        Ok(self.bucket.put(name_of(digest), Path::new(&path), &|_| ()).await?)
    }

    /// Ensures that the store has the blobs `ids`. Those that are files of `dir` are uploaded and read back.
    ///
    /// # Errors
    ///
    /// If a blob is in neither place, an upload fails, or an object differs from its file.
    pub async fn publish(&self, dir: &Path, ids: &[String], progress: &Progress) -> anyhow::Result<()> {
        for id in ids {
            let path = dir.join(id);
            if path.is_file() {
                self.publish_file(id, &path, progress).await?;
            } else {
                let place = self.bucket.place();
                let dir = dir.display();
                ensure!(
                    self.bucket.size(id).await?.is_some(),
                    "the image needs blob {id}, which is neither in {place} nor in {dir}"
                );
            }
        }
        Ok(())
    }

    /// Uploads a file as the object `name`, and reads that back.
    pub(crate) async fn publish_file(&self, name: &str, path: &Path, progress: &Progress) -> anyhow::Result<()> {
        let context = || format!("reading {}", path.display());
        let mut file = Hashing::new(File::open(path).with_context(context)?);
        let hashing = move || io::copy(&mut file, &mut io::sink()).map(|size| (size, file.finish()));
        let (size, (file, digest)) = tokio::task::spawn_blocking(hashing).await?.with_context(context)?;
        let bar = progress.layer(name, size);
        let is_there = self.has(name, size).await?;
        if !is_there {
            bar.set_status("pushing");
            self.put(name, &file).await?;
        }
        bar.set_status("reading back");
        // Without a reader, the bytes are only hashed.
        let (download, _) = download::channel();
        let found = stream(&self.bucket, name, size, &download, &bar).await?;
        let url = self.bucket.url(name);
        ensure!(
            found == digest,
            "verification failed: {url} differs from {}; delete the object and try again",
            path.display()
        );
        bar.end(if is_there { "was there" } else { "pushed" });
        Ok(())
    }
}

/// The place of an image's data blobs.
#[derive(Debug, Clone, derive_more::Display)]
pub(crate) enum Blobs {
    /// With its manifest.
    Beside(Location),
    /// The same, through this node's mirror.
    #[display("{_1}")]
    Mirrored(ThroughMirror, Location),
    #[display("{}", _0.place())]
    Store(Bucket),
}

impl Blobs {
    pub(crate) fn of(location: &Location, store: Option<&Bucket>) -> Self {
        store.map_or_else(|| Self::Beside(location.clone()), |bucket| Self::Store(bucket.clone()))
    }

    pub(crate) fn through(mirror: Option<&ThroughMirror>, location: &Location) -> Self {
        match mirror {
            Some(mirror) => Self::Mirrored(mirror.clone(), location.clone()),
            None => Self::Beside(location.clone()),
        }
    }

    /// Returns the size of a blob, which must exist.
    pub(crate) async fn size(&self, digest: &str) -> anyhow::Result<u64> {
        let what = format!("looking for blob {digest} in {self}");
        match self {
            Self::Beside(location) | Self::Mirrored(_, location) => {
                with_retry(&what, async || location.size(digest).await).await
            }
            Self::Store(bucket) => bucket
                .size(name_of(digest))
                .await?
                .context("it is missing")
                .context(what),
        }
    }

    /// Reads a range of a blob.
    pub(crate) async fn read(&self, digest: &str, range: Range<u64>) -> anyhow::Result<Bytes> {
        if let Self::Mirrored(mirror, location) = self {
            match mirror.read(location, digest, range.clone()).await {
                Ok(bytes) => return Ok(bytes),
                Err(error) => pass_by(digest, &error),
            }
        }
        match self {
            Self::Beside(location) | Self::Mirrored(_, location) => {
                let read = async || {
                    location
                        .blob(digest, Some(range.clone()))
                        .await?
                        .read(range.end - range.start)
                        .await
                };
                with_retry(&format!("reading blob {digest}"), read).await
            }
            Self::Store(bucket) => Ok(bucket.read(name_of(digest), range).await?),
        }
    }

    /// Streams a blob into `download`, and checks its digest.
    pub(crate) async fn fetch(self, blob: Descriptor, download: DownloadSender, bar: LayerBar) -> anyhow::Result<()> {
        let bucket = match self {
            Self::Beside(location) => return download::fetch(location, blob, download, bar).await,
            Self::Mirrored(mirror, location) => {
                return download::fetch_through(Some(mirror), location, blob, download, bar).await;
            }
            Self::Store(bucket) => bucket,
        };
        let name = name_of(&blob.digest);
        let found = stream(&bucket, name, blob.size, &download, &bar).await?;
        let url = bucket.url(name);
        ensure!(
            found.to_string() == name,
            "digest mismatch: {url} is corrupt; convert again with --backend-force-push"
        );
        Ok(())
    }
}

/// Downloads a blob into an unnamed file.
pub(crate) async fn download_to_temp_file(
    location: &Blobs,
    blob: &Descriptor,
    work_dir: &Path,
) -> anyhow::Result<Arc<File>> {
    let file = tempfile::tempfile_in(work_dir);
    let file = file.with_context(|| format!("writing to the work directory {}", work_dir.display()))?;
    download_to_file(location, blob, (file, work_dir), LayerBar::hidden()).await
}

/// Downloads a blob into a file of the work directory.
pub(crate) async fn download_to_file(
    location: &Blobs,
    blob: &Descriptor,
    (mut file, work_dir): (File, &Path),
    bar: LayerBar,
) -> anyhow::Result<Arc<File>> {
    let error_context = || format!("writing to the work directory {}", work_dir.display());
    let (download, mut input) = download::channel();
    let fetching = tokio::spawn(location.clone().fetch(blob.clone(), download, bar));
    let writing = tokio::task::spawn_blocking(move || io::copy(&mut input, &mut file).map(|_| file));
    let (fetched, written) = tokio::join!(fetching, writing);
    fetched
        .context("the download task failed")?
        .with_context(|| format!("reading blob {}", blob.digest))?;
    Ok(Arc::new(
        written
            .context("the download task failed")?
            .with_context(error_context)?,
    ))
}

/// Sends an object to `download` for as long as that has a reader, and returns the digest of all of it.
async fn stream(
    bucket: &Bucket,
    name: &str,
    size: u64,
    download: &DownloadSender,
    bar: &LayerBar,
) -> anyhow::Result<Digest> {
    let mut pieces = pin!(bucket.pieces(name, size));
    let mut hash = Sha256::default();
    let mut has_reader = true;
    while let Some(bytes) = pieces.try_next().await? {
        hash.update(&bytes);
        bar.add(bytes.len() as u64);
        has_reader = has_reader && download.send(bytes).await;
    }
    Ok(hash.finish())
}

fn name_of(digest: &str) -> &str {
    digest.trim_start_matches("sha256:")
}
