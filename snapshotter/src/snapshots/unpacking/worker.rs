//! Runs `nydus-image extract` for one layer, into a staging folder.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_control::unpacking::Extracted;
use nydus_host::sync::lock;
use nydus_node::estargz::error_summary;
use nydus_node::jobs;
use nydus_node::scratch::Scratch;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::process::{Child, Command};
use tokio::sync::Semaphore;
use tokio_util::task::AbortOnDropHandle;

use super::download;
use crate::blocking;
use crate::snapshots::directories::make_directory;

/// The first and the longest pause between two looks for a download. containerd runs three at a time, so that of an
/// upper layer may begin much later.
const PAUSES: (Duration, Duration) = (Duration::from_millis(2), Duration::from_millis(100));
/// The workers that may run before their Apply. One takes up to two cores and about 15 MiB.
const MIN_WORKERS: usize = 3;
const MAX_WORKERS: usize = 8;
/// The bytes that are read of each output of the process.
const MAX_OUTPUT: u64 = 64 << 20;

/// A layer to unpack. The lowest of an image gets other files from the same blob, because it keeps no whiteouts.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Job {
    /// In hex.
    pub(super) blob: String,
    pub(super) size: u64,
    pub(super) is_lowest: bool,
}

/// An unpacked layer, which is deleted on drop unless it was moved.
#[derive(Debug)]
pub(super) struct Staged {
    pub(super) extracted: Extracted,
    folder: Folder,
}

impl Staged {
    pub(super) fn files(&self) -> &Path {
        &self.folder.files
    }
}

/// A staging folder, and the process that fills it.
#[derive(Debug)]
struct Folder {
    files: PathBuf,
    scratch: Option<Scratch>,
    child: Option<Child>,
}

impl Drop for Folder {
    fn drop(&mut self) {
        let scratch = self.scratch.take();
        let child = self.child.take();
        jobs::spawn(async move {
            // The process must have ended, or it would add files to those that are being deleted.
            if let Some(mut child) = child
                && let Err(error) = child.kill().await
            {
                tracing::warn!(%error, "cannot end nydus-image");
            }
            blocking::spawn(move || drop(scratch)).await
        });
    }
}

/// Waits for a layer's download, and unpacks it. It ends when it is dropped.
#[derive(Debug)]
pub(super) struct Worker {
    /// The inode of the file that it reads, once it has begun.
    inode: Arc<OnceLock<u64>>,
    task: Mutex<Option<AbortOnDropHandle<Result<Staged>>>>,
}

impl Worker {
    /// Returns its task if it reads this inode, and otherwise ends it.
    pub(super) fn take_if_following(&self, inode: u64) -> Option<AbortOnDropHandle<Result<Staged>>> {
        lock(&self.task).take().filter(|_| self.inode.get() == Some(&inode))
    }
}

#[derive(Debug)]
pub(super) struct Extractor {
    program: PathBuf,
    scratch: PathBuf,
    workers: Semaphore,
}

impl Extractor {
    pub(super) fn new(program: PathBuf, scratch: PathBuf) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let workers = Semaphore::new(cores.clamp(MIN_WORKERS, MAX_WORKERS));
        Self {
            program,
            scratch,
            workers,
        }
    }

    /// Starts the worker for a blob that will be among containerd's `blobs`.
    pub(super) fn start(self: &Arc<Self>, job: Job, blobs: &Path) -> Arc<Worker> {
        let this = self.clone();
        let blobs = blobs.to_owned();
        let inode = Arc::new(OnceLock::new());
        let followed = inode.clone();
        let task = jobs::spawn(async move {
            let download = wait_for_download(&blobs, &job.blob).await?;
            let _turn = this.workers.acquire().await?;
            let inode = download.metadata()?.ino();
            followed.get_or_init(|| inode);
            this.extract(&job, download).await
        });
        let task = Mutex::new(Some(AbortOnDropHandle::new(task)));
        Arc::new(Worker { inode, task })
    }

    /// Unpacks a blob, or a download while it grows.
    pub(super) async fn extract(&self, job: &Job, download: File) -> Result<Staged> {
        let scratch = Scratch::new(&self.scratch)?;
        let mut folder = Folder {
            files: scratch.path().join("fs"),
            scratch: Some(scratch),
            child: None,
        };
        make_directory(&folder.files, 0o755)?;

        let mut command = Command::new(&self.program);
        command
            .args(["extract", "--size", &job.size.to_string(), "--output"])
            .arg(&folder.files);
        command.args(job.is_lowest.then_some("--lowest"));
        command
            .env_clear()
            .stdin(download)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let child = folder.child.insert(command.spawn().context("starting nydus-image")?);
        let (printed, complaint) = tokio::try_join!(read(child.stdout.take()), read(child.stderr.take()))?;
        let status = child.wait().await?;
        folder.child = None;

        ensure!(status.code().is_some(), "nydus-image has ended with {status}");
        ensure!(status.success(), "{}", error_summary(&complaint));
        let extracted = serde_json::from_slice(&printed)?;
        Ok(Staged { extracted, folder })
    }
}

async fn wait_for_download(blobs: &Path, blob: &str) -> Result<File> {
    let mut pause = PAUSES.0;
    loop {
        let blobs = blobs.to_owned();
        let blob = blob.to_owned();
        if let Some(file) = blocking::run(move || Ok(download::open(&blobs, &blob)?)).await? {
            return Ok(file);
        }
        jobs::idle(tokio::time::sleep(pause)).await;
        pause = PAUSES.1.min(pause.mul_f32(1.2));
    }
}

async fn read(pipe: Option<impl AsyncRead + Unpin>) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    pipe.context("nydus-image has no pipe")?
        .take(MAX_OUTPUT)
        .read_to_end(&mut bytes)
        .await?;
    Ok(bytes)
}
