//! Predicts from files that exist only as the stored chunks of blobs.

use std::ops::Range;
use std::path::PathBuf;

use nydus_host::lru::Lru;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::verified::Decoder;
use nydus_rafs::{Chunk, Digest, NodeId, NodeKind, Sha256, Tree};

use super::{Command, Contents, Notes, predict};
use crate::bootstrap::Blob;

/// The limits of the decoded chunks that are kept.
const MAX_DECODED_BYTES: usize = 64 << 20;
const MAX_DECODED_CHUNKS: usize = 32 << 10;

/// The numbers of a blob and of a chunk in it.
type ChunkKey = (u16, u32);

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
    notes: &mut Notes,
) -> anyhow::Result<Vec<PathBuf>> {
    let chunk_size = u64::from(chunk_size);
    let mut contents = StoredContents {
        tree,
        blobs,
        read,
        chunk_size,
        decoded: Lru::default(),
        decoded_bytes: 0,
        error: None,
    };
    let predicted = predict(tree, command, &mut contents, notes);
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
    decoded: Lru<ChunkKey, Vec<u8>, MAX_DECODED_CHUNKS>,
    decoded_bytes: usize,
    /// The read that has failed. No other follows it.
    error: Option<anyhow::Error>,
}

impl StoredContents<'_> {
    fn chunk(&mut self, reference: ChunkRef) -> Option<&[u8]> {
        let key = (reference.blob, reference.chunk.0);
        if !self.decoded.contains_key(&key) {
            self.decode_with_segment(reference)?;
        }
        self.decoded.get(&key).map(Vec::as_slice)
    }

    /// Decodes a chunk, and those that share its stored bytes: the modules of a package lie in a few segments of a gzip
    /// layer, and each would inflate its whole segment again.
    fn decode_with_segment(&mut self, reference: ChunkRef) -> Option<()> {
        let number = usize::from(reference.blob);
        let position = usize::try_from(reference.chunk.0).ok()?;
        let (before, after) = self.blobs.get(number)?.chunks.split_at_checked(position)?;
        let (chunk, after) = after.split_first()?;
        if chunk.index != reference.chunk || self.error.is_some() {
            return None;
        }
        let stored = (self.read)(number, chunk.stored.clone())
            .map_err(|error| self.error = Some(error))
            .ok()??;

        let is_member = |other: &&Chunk| other.stored == chunk.stored;
        let others = before.iter().rev().take_while(is_member);
        let others = others.chain(after.iter().take_while(is_member));
        let mut decoder = Decoder::default();
        let plain = decoder.decode(chunk, &stored).ok()?.into_bytes();
        for other in others {
            // A damaged one is left to its own read.
            if let Ok(verified) = decoder.decode(other, &stored) {
                self.keep((reference.blob, other.index.0), verified.into_bytes());
            }
        }
        self.keep((reference.blob, reference.chunk.0), plain);
        Some(())
    }

    fn keep(&mut self, key: ChunkKey, plain: Vec<u8>) {
        while self.decoded_bytes + plain.len() > MAX_DECODED_BYTES || self.decoded.len() == MAX_DECODED_CHUNKS {
            let Some((_, oldest)) = self.decoded.remove_lru() else {
                break;
            };
            self.decoded_bytes -= oldest.len();
        }
        self.decoded_bytes += plain.len();
        self.decoded_bytes -= self.decoded.insert(key, plain).map_or(0, |replaced| replaced.len());
    }
}

impl Contents for StoredContents<'_> {
    fn digest(&self, file: NodeId) -> Option<Digest> {
        let NodeKind::Regular { chunks, .. } = &self.tree.node(file).kind else {
            return None;
        };
        let mut hash = Sha256::default();
        for ChunkRef { blob, chunk } in chunks {
            let listed = self.blobs.get(usize::from(*blob))?.chunks.get(chunk.0 as usize);
            hash.update(&listed.filter(|listed| listed.index == *chunk)?.digest?.0);
        }
        Some(hash.finish())
    }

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
