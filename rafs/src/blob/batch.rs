//! Batches of small chunks that are compressed together.
//!
//! Each chunk keeps its own plain offset. In the decoded batch, the chunks are contiguous.

use std::sync::Arc;

use crate::chunk::{Batch, ChunkIndex, Codec, Compressor, Container};
use crate::cipher::Cipher;
use crate::codec;

/// The finished batches of a blob, and the open one.
#[derive(Debug)]
pub(super) struct Batches {
    /// The exclusive size limit of a batch, in plain bytes.
    limit: usize,
    plain: Vec<u8>,
    members: Vec<ChunkIndex>,
    written: Vec<Arc<Container>>,
}

/// A finished batch.
pub(super) struct FinishedBatch {
    pub(super) members: Vec<ChunkIndex>,
    pub(super) container: Arc<Container>,
    pub(super) stored: Vec<u8>,
}

impl Batches {
    pub(super) fn new(limit: u32) -> Self {
        Self {
            limit: limit as usize,
            plain: Vec::new(),
            members: Vec::new(),
            written: Vec::new(),
        }
    }

    /// Returns whether `plain` fits in the open batch.
    pub(super) fn has_room_for(&self, plain: &[u8]) -> bool {
        self.plain.len() + plain.len() < self.limit
    }

    /// Adds a chunk and returns its codec.
    pub(super) fn add(&mut self, index: ChunkIndex, plain: &[u8]) -> Codec {
        // Chunks have 16 MiB at most and a blob fewer than 2^24 of them.
        let codec = Codec::Batch {
            batch: self.written.len() as u32,
            offset: self.plain.len() as u32,
        };
        self.plain.extend_from_slice(plain);
        self.members.push(index);
        codec
    }

    /// Finishes the open batch, unless it is empty.
    pub(super) fn take(&mut self, compressor: Compressor, cipher: Option<&Cipher>) -> Option<FinishedBatch> {
        if self.members.is_empty() {
            return None;
        }
        let plain = std::mem::take(&mut self.plain);
        let (codec, stored) = match codec::compress(compressor, &plain) {
            // Readers detect an uncompressed batch by its size, which encryption changes below 16 bytes.
            Some(tiny) if cipher.is_some() && plain.len() < 16 => (compressor.codec(), tiny),
            Some(smaller) if smaller.len() < plain.len() => (compressor.codec(), smaller),
            _ => (Codec::Plain, plain.clone()),
        };
        let stored = match cipher {
            Some(cipher) => cipher.encrypt(&stored),
            None => stored,
        };
        let batch = Batch {
            stored_size: stored.len() as u32,
            plain_size: plain.len() as u32,
        };
        let container = Arc::new(Container::Batch {
            batch,
            codec,
            cipher: cipher.cloned(),
        });
        self.written.push(Arc::clone(&container));
        Some(FinishedBatch {
            members: std::mem::take(&mut self.members),
            container,
            stored,
        })
    }

    /// Returns the containers of all finished batches.
    pub(super) fn written(&self) -> &[Arc<Container>] {
        &self.written
    }
}
