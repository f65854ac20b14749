//! Downloads a whole blob into a file, and checks its digest.

use std::fs::File;
use std::path::Path;

use anyhow::ensure;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_rafs::{BlobId, Sha256};
use nydus_registry::{Avoid, Route, SourceError, Urgency};
use tokio::io::{AsyncWriteExt as _, BufWriter};

use crate::status::SnapshotError;

const CONCURRENT_READS: usize = 2;
const READ: u64 = 4 << 20;
const WRITE: usize = 1 << 20;

/// As [`fetch_sized`], for a blob whose size is not known.
pub(super) async fn fetch(route: &Route, blob: &BlobId, path: &Path) -> anyhow::Result<()> {
    fetch_sized(route, blob, route.size(blob).await?, path).await
}

/// Writes a blob to `path`, and fails unless it has its digest.
pub(super) async fn fetch_sized(route: &Route, blob: &BlobId, size: u64, path: &Path) -> anyhow::Result<()> {
    let is_intact =
        copy(route, blob, size, Avoid::Nothing, path).await? || copy(route, blob, size, Avoid::Mirrors, path).await?;
    ensure!(is_intact, "{} has sent a damaged copy of blob {blob}", route.place());
    Ok(())
}

/// Writes a blob to `path`, and returns whether it has its digest. `avoid` names the sources that are not to be used.
async fn copy(route: &Route, blob: &BlobId, size: u64, avoid: Avoid, path: &Path) -> anyhow::Result<bool> {
    let failed = |error| SnapshotError::io("writing", path)(error);
    let file = File::create(path).map_err(SnapshotError::io("creating", path))?;
    let mut file = BufWriter::with_capacity(WRITE, tokio::fs::File::from_std(file));
    let mut hasher = Sha256::default();
    let mut streamed = 0;
    // A mirror would ask for the first piece alone, to learn the size. A range tells it.
    if avoid == Avoid::Nothing && size > READ {
        // One request, as containerd makes, outlasts a password that ends meanwhile.
        let mut stream = route.stream(blob, Urgency::Demand).await?;
        let note = |error: &SourceError| tracing::info!(%blob, %error, "a broken download goes on in ranges");
        while streamed < size
            && let Ok(Some(bytes)) = stream.next().await.inspect_err(note)
        {
            streamed += bytes.len() as u64;
            hasher.update(&bytes);
            file.write_all(&bytes).await.map_err(failed)?;
        }
    }

    // Whatever the stream has not delivered is read in ranges.
    let read = |start: u64| {
        let range = start..size.min(start.saturating_add(READ));
        route.read_from(blob, range, Urgency::Demand, avoid)
    };
    let mut parts = futures::stream::iter((streamed..size).step_by(READ as usize))
        .map(read)
        .buffered(CONCURRENT_READS);
    while let Some(part) = parts.try_next().await? {
        hasher.update(&part.bytes);
        file.write_all(&part.bytes).await.map_err(failed)?;
    }

    file.flush().await.map_err(failed)?;
    file.get_ref().sync_all().await.map_err(failed)?;
    Ok(Some(hasher.finish()) == blob.digest())
}
