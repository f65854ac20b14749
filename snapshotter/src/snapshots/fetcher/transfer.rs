//! Copies one blob from a route, and checks its digest.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, TryStreamExt as _};
use nydus_rafs::{BlobId, Sha256};
use nydus_registry::{Avoid, Route, SourceError, Urgency};
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tokio::process::ChildStdin;
use tokio::time::Instant;

use crate::status::SnapshotError;

const CONCURRENT_READS: usize = 2;
const READ: u64 = 4 << 20;
const WRITE: usize = 1 << 20;

/// How much of the link a download may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) urgency: Urgency,
    /// In bytes per second; 0 is unlimited.
    pub(crate) rate: u64,
}

impl Pace {
    /// For a download that a request waits for.
    pub(crate) const AWAITED: Self = Self {
        urgency: Urgency::Demand,
        rate: 0,
    };

    /// For a download that leaves the link to reads.
    pub(crate) fn background(rate: u64) -> Self {
        Self {
            urgency: Urgency::Prefetch,
            rate,
        }
    }

    /// Waits until a download that `began` then may go on after so many `bytes`.
    async fn keep(self, began: Instant, bytes: u64) {
        if self.rate > 0 {
            tokio::time::sleep_until(began + Duration::from_secs_f64(bytes as f64 / self.rate as f64)).await;
        }
    }
}

/// A blob, and the route on which it is read.
#[derive(Clone)]
pub(crate) struct Transfer {
    pub(crate) route: Route,
    pub(crate) blob: BlobId,
    pub(crate) size: u64,
    pub(crate) pace: Pace,
}

impl Transfer {
    /// Prepares a transfer that a request waits for.
    pub(crate) fn awaited(route: &Route, blob: BlobId, size: u64) -> Self {
        Self {
            route: route.clone(),
            blob,
            size,
            pace: Pace::AWAITED,
        }
    }

    /// Writes the blob to `path`. If it arrives damaged, it is read once more, past the mirrors.
    pub(crate) async fn to_file(&self, path: &Path) -> Result<()> {
        let Self { route, blob, .. } = self;
        let is_intact = self.copy(Avoid::Nothing, path).await? || self.copy(Avoid::Mirrors, path).await?;
        ensure!(is_intact, "{} has sent a damaged copy of blob {blob}", route.place());
        Ok(())
    }

    /// Writes the blob to the input of `nydus-image`, which checks the digest itself.
    pub(crate) async fn to_builder(&self, input: &mut ChildStdin) -> Result<()> {
        let mut parts = self.ranges(0, Avoid::Nothing);
        while let Some(bytes) = parts.try_next().await? {
            // The child has ended, and says why.
            if input.write_all(&bytes).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    fn ranges(&self, start: u64, avoid: Avoid) -> impl Stream<Item = Result<Bytes, SourceError>> {
        let read = move |start: u64| {
            let range = start..self.size.min(start.saturating_add(READ));
            self.route.read_from(&self.blob, range, self.pace.urgency, avoid)
        };
        futures::stream::iter((start..self.size).step_by(READ as usize))
            .map(read)
            .buffered(CONCURRENT_READS)
            .map_ok(|part| part.bytes)
    }

    /// Returns whether the file has the blob's digest.
    async fn copy(&self, avoid: Avoid, path: &Path) -> Result<bool> {
        let Self { route, blob, pace, .. } = self;
        let failed = |error| SnapshotError::io("writing", path)(error);
        let file = File::create(path).map_err(SnapshotError::io("creating", path))?;
        let mut file = BufWriter::with_capacity(WRITE, tokio::fs::File::from_std(file));
        let mut hasher = Sha256::default();
        let began = Instant::now();
        let mut copied = 0;

        // A small blob is read as a range, because a mirror would first ask for one piece to learn its size.
        if avoid == Avoid::Nothing && self.size > READ {
            // One request, as containerd makes, outlasts a password that ends meanwhile.
            let mut stream = route.stream(blob, pace.urgency).await?;
            let note = |error: &SourceError| tracing::info!(%blob, %error, "a broken download goes on in ranges");
            while copied < self.size
                && let Ok(Some(bytes)) = stream.next().await.inspect_err(note)
            {
                copied += bytes.len() as u64;
                hasher.update(&bytes);
                file.write_all(&bytes).await.map_err(failed)?;
                pace.keep(began, copied).await;
            }
        }

        let mut parts = self.ranges(copied, avoid);
        while let Some(bytes) = parts.try_next().await? {
            copied += bytes.len() as u64;
            hasher.update(&bytes);
            file.write_all(&bytes).await.map_err(failed)?;
            pace.keep(began, copied).await;
        }

        file.flush().await.map_err(failed)?;
        file.get_ref().sync_all().await.map_err(failed)?;
        Ok(Some(hasher.finish()) == blob.digest())
    }
}
