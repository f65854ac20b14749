//! Lists the files that an indexed image reads at its start. Its layers were only streamed, so the prediction reads the
//! registry.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use anyhow::Context as _;
use bytes::Bytes;
use nydus_rafs::{BlobId, BlobInfo};
use tokio::sync::mpsc;

use crate::image::index::Merged;
use crate::nydusify::transfer::store::Blobs;
use crate::prefetch::predict::Command;

/// Bytes of a request. A start reads hundreds of small files that lie close together.
const BLOCK: u64 = 2 << 20;

/// Predicts the files that `command` reads at startup, and returns their paths, one a line. `scratch` has the chunk
/// tables of `merged`.
pub(super) async fn list(merged: Merged, command: Command, blobs: &Blobs, scratch: PathBuf) -> anyhow::Result<Vec<u8>> {
    let file = tempfile::tempfile_in(&scratch).context("writing to the work directory")?;
    // The prediction runs on a blocking thread, and asks for ranges of blobs over these channels.
    let (requests, mut requested) = mpsc::channel(1);
    let (sender, blocks) = mpsc::channel(1);
    let mut cache = BlockCache {
        requests,
        blocks,
        file,
        offsets: HashMap::new(),
    };
    let predicting = tokio::task::spawn_blocking(move || {
        merged.into_startup_files(&command, &scratch, |blob, range| cache.read(blob, range))
    });
    // The reads happen here, so that they end when the command is interrupted.
    while let Some((blob, range)) = requested.recv().await {
        let block = blobs
            .read(&format!("sha256:{blob}"), range)
            .await
            .context("predicting the startup files")?;
        sender.send(block).await.context("the predicting task failed")?;
    }

    let files = predicting.await.context("the predicting task failed")??;
    let paths = files
        .iter()
        .map(|path| path.as_os_str().as_bytes())
        .filter(|path| !path.contains(&b'\n'));
    Ok(paths.flat_map(|path| [path, b"\n"].concat()).collect())
}

/// Downloads each block of a blob at most once.
struct BlockCache {
    requests: mpsc::Sender<(BlobId, Range<u64>)>,
    blocks: mpsc::Receiver<Bytes>,
    file: File,
    /// Where `file` has a block, by its blob and start.
    offsets: HashMap<(BlobId, u64), u64>,
}

impl BlockCache {
    fn read(&mut self, blob: &BlobInfo, range: Range<u64>) -> anyhow::Result<Vec<u8>> {
        let mut bytes = vec![0; usize::try_from(range.end - range.start)?];
        let mut at = range.start;
        while at < range.end {
            let start = at - at % BLOCK;
            let end = range.end.min(start + BLOCK);
            let offset = self.offset(blob, start)? + at % BLOCK;
            let part = &mut bytes[(at - range.start) as usize..(end - range.start) as usize];
            self.file
                .read_exact_at(part, offset)
                .context("reading the work directory")?;
            at = end;
        }
        Ok(bytes)
    }

    fn offset(&mut self, blob: &BlobInfo, start: u64) -> anyhow::Result<u64> {
        let key = (blob.id.clone(), start);
        if let Some(offset) = self.offsets.get(&key) {
            return Ok(*offset);
        }
        let range = start..blob.stored_size.min(start + BLOCK);
        self.requests
            .blocking_send((blob.id.clone(), range))
            .context("stopped")?;
        let block = self.blocks.blocking_recv().context("stopped")?;
        let offset = self.offsets.len() as u64 * BLOCK;
        self.file
            .write_all_at(&block, offset)
            .context("writing to the work directory")?;
        self.offsets.insert(key, offset);
        Ok(offset)
    }
}
