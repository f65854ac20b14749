//! Predicts from files that exist only as the stored chunks of blobs.

use std::ops::Range;
use std::path::PathBuf;

use nydus_rafs::tree::ChunkRef;
use nydus_rafs::verified::Decoder;
use nydus_rafs::{NodeId, NodeKind, Tree};

use super::{Command, Contents, predict};
use crate::bootstrap::Blob;

/// Reads a range of the blob with this number, or returns `None` if that blob is not at hand.
type ReadBlob<'r> = dyn FnMut(usize, Range<u64>) -> anyhow::Result<Option<Vec<u8>>> + 'r;

/// Predicts the startup files like [`predict`], reading their contents from blobs. A failed read is an error, because
/// it would silently shorten the prediction.
pub(crate) fn from_blobs<'m>(
    tree: &'m Tree,
    blobs: &'m [Blob<'m>],
    chunk_size: u32,
    command: &Command,
    read: &'m mut ReadBlob<'m>,
) -> anyhow::Result<Vec<PathBuf>> {
    let chunk_size = u64::from(chunk_size);
    let decoder = (0, Decoder::default());
    let mut contents = StoredContents {
        tree,
        blobs,
        read,
        chunk_size,
        last: None,
        decoder,
        error: None,
    };
    let predicted = predict(tree, command, &mut contents);
    if let Some(error) = contents.error {
        return Err(error.context("predicting the startup files"));
    }
    tracing::debug!(files = predicted.len(), "startup files predicted");
    Ok(predicted)
}

struct StoredContents<'m> {
    tree: &'m Tree,
    blobs: &'m [Blob<'m>],
    read: &'m mut ReadBlob<'m>,
    chunk_size: u64,
    /// The last chunk that was read: headers are read in small parts.
    last: Option<(ChunkRef, Vec<u8>)>,
    /// A blob number and its decoder.
    decoder: (u16, Decoder),
    /// The read that has failed. No other follows it.
    error: Option<anyhow::Error>,
}

impl StoredContents<'_> {
    fn chunk(&mut self, reference: ChunkRef) -> Option<&[u8]> {
        if self.last.as_ref().is_none_or(|(last, _)| *last != reference) {
            let number = usize::from(reference.blob);
            let chunk = self
                .blobs
                .get(number)?
                .chunks
                .get(usize::try_from(reference.chunk.0).ok()?)?;
            if chunk.index != reference.chunk || self.error.is_some() {
                return None;
            }
            let stored = (self.read)(number, chunk.stored.clone())
                .map_err(|error| self.error = Some(error))
                .ok()??;
            if self.decoder.0 != reference.blob {
                self.decoder = (reference.blob, Decoder::default());
            }
            self.last = Some((reference, self.decoder.1.decode(chunk, &stored).ok()?.into_bytes()));
        }
        self.last.as_ref().map(|(_, plain)| plain.as_slice())
    }
}

impl Contents for StoredContents<'_> {
    fn read(&mut self, file: NodeId, range: Range<u64>) -> Option<Vec<u8>> {
        let NodeKind::Regular { size, chunks } = &self.tree.node(file).kind else {
            return None;
        };
        let range = range.start..range.end.min(*size);
        let mut bytes = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let number = usize::try_from(at / self.chunk_size).ok()?;
            let chunk_size = self.chunk_size;
            let plain = self.chunk(*chunks.get(number)?)?;
            let from = usize::try_from(at % chunk_size).ok()?;
            let to = usize::try_from(range.end - number as u64 * chunk_size)
                .ok()?
                .min(plain.len());
            bytes.extend_from_slice(plain.get(from..to).filter(|part| !part.is_empty())?);
            at = range.start + bytes.len() as u64;
        }
        Some(bytes)
    }
}
