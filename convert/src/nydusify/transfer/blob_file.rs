//! A blob as a local file: complete, or filled from its location where it is read.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, ensure};
use nydus_host::sync::lock;
use tokio::runtime::Handle;

use super::store::Blobs;
use crate::oci::Descriptor;

/// The unit of downloads, in bytes. The files that a start reads are neighbours, so one request brings several.
const WINDOW: u64 = 512 << 10;
/// The limit of windows in one request, which is held in memory.
const MAX_WINDOWS: usize = 32;

/// An unnamed file with the bytes of a blob. Reads block, so they need a blocking thread.
#[derive(Debug, Clone)]
pub(crate) struct BlobFile {
    pub(crate) file: Arc<File>,
    pub(crate) size: u64,
    remote: Option<Arc<Remote>>,
}

#[derive(Debug)]
struct Remote {
    location: Blobs,
    digest: String,
    runtime: Handle,
    /// The numbers of the windows that the file has.
    present: Mutex<HashSet<u64>>,
}

impl BlobFile {
    pub(crate) fn complete(file: Arc<File>, size: u64) -> Self {
        Self {
            file,
            size,
            remote: None,
        }
    }

    /// Returns an empty, sparse file for a blob of `location`.
    pub(crate) fn remote(location: &Blobs, blob: &Descriptor, work_dir: &Path) -> anyhow::Result<Self> {
        let file = tempfile::tempfile_in(work_dir);
        let file = file.with_context(|| format!("writing to the work directory {}", work_dir.display()))?;
        let remote = Remote {
            location: location.clone(),
            digest: blob.digest.clone(),
            runtime: Handle::current(),
            present: Mutex::default(),
        };
        Ok(Self {
            file: Arc::new(file),
            size: blob.size,
            remote: Some(Arc::new(remote)),
        })
    }

    /// Downloads what the file lacks of `range`.
    pub(crate) fn fill(&self, range: Range<u64>) -> anyhow::Result<()> {
        ensure!(
            range.start <= range.end && range.end <= self.size,
            "bytes {range:?} are outside the blob"
        );
        let Some(remote) = &self.remote else {
            return Ok(());
        };
        let Remote { location, digest, .. } = &**remote;
        // The blob is fetched in fixed windows, and adjacent missing ones share a request.
        let mut present = lock(&remote.present);
        let missing: Vec<u64> = (range.start / WINDOW..range.end.div_ceil(WINDOW))
            .filter(|it| !present.contains(it))
            .collect();
        for windows in missing
            .chunk_by(|one, next| one + 1 == *next)
            .flat_map(|run| run.chunks(MAX_WINDOWS))
        {
            let start = windows[0] * WINDOW;
            let len = (windows.len() as u64 * WINDOW).min(self.size - start);
            let bytes = remote.runtime.block_on(location.read(digest, start..start + len))?;
            ensure!(
                bytes.len() as u64 == len,
                "size mismatch: blob {digest} of {location} ends early"
            );
            self.file
                .write_all_at(&bytes, start)
                .context("writing to the work directory")?;
            present.extend(windows);
        }
        Ok(())
    }

    pub(crate) fn read(&self, range: Range<u64>) -> anyhow::Result<Vec<u8>> {
        self.fill(range.clone())?;
        let mut bytes = vec![0; usize::try_from(range.end - range.start)?];
        self.file
            .read_exact_at(&mut bytes, range.start)
            .context("reading a blob in the work directory")?;
        Ok(bytes)
    }

    /// Reads the layer's own bootstrap at the end of the blob.
    pub(crate) fn bootstrap(&self) -> anyhow::Result<Vec<u8>> {
        Ok(nydus_rafs::blob::section::read_bootstrap(&mut Cursor {
            blob: self,
            at: 0,
        })?)
    }
}

/// A position of its own: an upload may read the same file.
struct Cursor<'b> {
    blob: &'b BlobFile,
    at: u64,
}

impl Read for Cursor<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let end = self.at.saturating_add(into.len() as u64).min(self.blob.size);
        let bytes = self.blob.read(self.at.min(end)..end).map_err(io::Error::other)?;
        into[..bytes.len()].copy_from_slice(&bytes);
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }
}

impl Seek for Cursor<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(at) => Some(at),
            SeekFrom::End(by) => self.blob.size.checked_add_signed(by),
            SeekFrom::Current(by) => self.at.checked_add_signed(by),
        };
        self.at = at.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at)
    }
}
