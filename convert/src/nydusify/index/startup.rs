//! Lists the files that an indexed image reads at its start. Its layers were only streamed, so the prediction reads the
//! registry.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::Context as _;
use bytes::Bytes;
use nydus_rafs::{BlobInfo, Digest};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

use crate::image::index::{Merged, Source};
use crate::nydusify::transfer::store::Blobs;
use crate::prefetch::predict::{Command, Notes};

/// Bytes of a request. A start reads hundreds of small files that lie close together.
pub(super) const BLOCK: u64 = 2 << 20;

/// Returns a range of a blob, of at most [`BLOCK`] bytes. Blocks.
pub(super) type ReadBlob<'r> = &'r mut dyn FnMut(Digest, Range<u64>) -> anyhow::Result<Bytes>;

/// Runs `work` on a blocking thread, and serves its reads of `blobs`.
pub(super) async fn with_blobs<T: Send + 'static>(
    blobs: &HashMap<Digest, Blobs>,
    work: impl FnOnce(ReadBlob<'_>) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let (requests, mut requested) = mpsc::channel(1);
    let (sender, mut blocks) = mpsc::channel(1);
    let working = tokio::task::spawn_blocking(move || {
        work(&mut |blob, range| {
            requests.blocking_send((blob, range)).context("stopped")?;
            blocks.blocking_recv().context("stopped")
        })
    });
    // The reads happen here, so that they end when the command is interrupted.
    while let Some((blob, range)) = requested.recv().await {
        let holder = blobs.get(&blob).context("an index names a blob of another image")?;
        let block = holder
            .read(&format!("sha256:{blob}"), range)
            .await
            .context("predicting the startup files")?;
        sender.send(block).await.context("the merging task failed")?;
    }
    working.await.context("the merging task failed")?
}

/// What a prediction starts from.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Question {
    pub(super) command: Command,
    /// The [`Notes`] of another version; empty if there is none.
    pub(super) notes: Vec<u8>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Prediction {
    /// The paths that the command reads at startup, one a line.
    pub(super) list: Vec<u8>,
    pub(super) notes: Vec<u8>,
}

/// Writes the bootstrap of layers into `scratch`, and answers the `question`.
pub(super) fn merge_and_predict(
    sources: &[Source],
    question: Option<&Question>,
    scratch: &Path,
    read: ReadBlob<'_>,
) -> anyhow::Result<Prediction> {
    let merged = Merged::of(sources, 0, scratch)?;
    merged.write(&[], scratch)?;
    let Some(Question { command, notes }) = question else {
        return Ok(Prediction::default());
    };

    let mut notes = Notes::decode(notes);
    let mut cache = BlockCache {
        read,
        file: tempfile::tempfile_in(scratch).context("writing to the work directory")?,
        offsets: HashMap::new(),
    };
    let files = merged.into_startup_files(command, scratch, &mut notes, |blob, range| cache.read(blob, range))?;
    let paths = files
        .iter()
        .map(|path| path.as_os_str().as_bytes())
        .filter(|path| !path.contains(&b'\n'));
    Ok(Prediction {
        list: paths.flat_map(|path| [path, b"\n"].concat()).collect(),
        notes: notes.encode()?,
    })
}

/// Downloads each block of a blob at most once.
struct BlockCache<'r> {
    read: ReadBlob<'r>,
    file: File,
    /// Where `file` has a block, by its blob and start.
    offsets: HashMap<(Digest, u64), u64>,
}

impl BlockCache<'_> {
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
        let digest = blob.id.digest().context("a blob's name is no digest")?;
        if let Some(offset) = self.offsets.get(&(digest, start)) {
            return Ok(*offset);
        }
        let block = (self.read)(digest, start..blob.stored_size.min(start + BLOCK))?;
        let offset = self.offsets.len() as u64 * BLOCK;
        self.file
            .write_all_at(&block, offset)
            .context("writing to the work directory")?;
        self.offsets.insert((digest, start), offset);
        Ok(offset)
    }
}
