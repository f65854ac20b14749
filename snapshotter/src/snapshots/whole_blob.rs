//! Downloads a whole blob into a file, and checks its digest.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_rafs::{BlobId, Sha256};
use nydus_registry::{Avoid, Route, SourceError, Urgency};
use tokio::io::{AsyncWriteExt as _, BufWriter};
use tokio::time::Instant;

use crate::status::SnapshotError;

const CONCURRENT_READS: usize = 2;
const READ: u64 = 4 << 20;
const WRITE: usize = 1 << 20;

/// How much of the link a download may take.
#[derive(Debug, Clone, Copy)]
pub(super) struct Pace {
    urgency: Urgency,
    /// In bytes per second; 0 is unlimited.
    rate: u64,
}

impl Pace {
    /// For a download that somebody waits for.
    pub(super) const AWAITED: Self = Self {
        urgency: Urgency::Demand,
        rate: 0,
    };

    pub(super) fn background(rate: u64) -> Self {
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

/// Writes a blob to `path`, and fails unless it has its digest.
pub(super) async fn fetch(route: &Route, blob: &BlobId, path: &Path, pace: Pace) -> anyhow::Result<()> {
    fetch_verified(route, blob, route.size(blob).await?, path, pace).await
}

/// The same for a blob whose size is known, and that somebody waits for.
pub(super) async fn fetch_sized(route: &Route, blob: &BlobId, size: u64, path: &Path) -> anyhow::Result<()> {
    fetch_verified(route, blob, size, path, Pace::AWAITED).await
}

async fn fetch_verified(route: &Route, blob: &BlobId, size: u64, path: &Path, pace: Pace) -> anyhow::Result<()> {
    let is_intact = copy(route, blob, size, Avoid::Nothing, path, pace).await?
        || copy(route, blob, size, Avoid::Mirrors, path, pace).await?;
    ensure!(is_intact, "{} has sent a damaged copy of blob {blob}", route.place());
    Ok(())
}

/// Writes a blob to `path`, and returns whether it has its digest. `avoid` names the sources that are not to be used.
async fn copy(route: &Route, blob: &BlobId, size: u64, avoid: Avoid, path: &Path, pace: Pace) -> anyhow::Result<bool> {
    let failed = |error| SnapshotError::io("writing", path)(error);
    let file = File::create(path).map_err(SnapshotError::io("creating", path))?;
    let mut file = BufWriter::with_capacity(WRITE, tokio::fs::File::from_std(file));
    let mut hasher = Sha256::default();
    let began = Instant::now();
    let mut streamed = 0;
    // A mirror would ask for the first piece alone, to learn the size. A range tells it.
    if avoid == Avoid::Nothing && size > READ {
        // One request, as containerd makes, outlasts a password that ends meanwhile.
        let mut stream = route.stream(blob, pace.urgency).await?;
        let note = |error: &SourceError| tracing::info!(%blob, %error, "a broken download goes on in ranges");
        while streamed < size
            && let Ok(Some(bytes)) = stream.next().await.inspect_err(note)
        {
            streamed += bytes.len() as u64;
            hasher.update(&bytes);
            file.write_all(&bytes).await.map_err(failed)?;
            pace.keep(began, streamed).await;
        }
    }

    // Whatever the stream has not delivered is read in ranges.
    let read = |start: u64| {
        let range = start..size.min(start.saturating_add(READ));
        route.read_from(blob, range, pace.urgency, avoid)
    };
    let mut parts = futures::stream::iter((streamed..size).step_by(READ as usize))
        .map(read)
        .buffered(CONCURRENT_READS);
    while let Some(part) = parts.try_next().await? {
        hasher.update(&part.bytes);
        file.write_all(&part.bytes).await.map_err(failed)?;
        streamed += part.bytes.len() as u64;
        pace.keep(began, streamed).await;
    }

    file.flush().await.map_err(failed)?;
    file.get_ref().sync_all().await.map_err(failed)?;
    Ok(Some(hasher.finish()) == blob.digest())
}
