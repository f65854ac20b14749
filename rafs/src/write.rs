//! Writes bootstraps of either version.
//!
//! The output is deterministic: extended attributes are sorted, whereas upstream writes them in hash map order.

pub(crate) mod input;

use std::io::{Cursor, Read, Seek, Write};

use crate::chunk::Chunk;
use crate::metadata::BlobInfo;
use crate::tree::Tree;
use crate::write_cache::WriteCache;
use crate::{v5, v6};
use input::Chunks;
pub use input::{Options, Version, WriteError};

/// Like [`write_into`], but returns the bootstrap in memory.
pub fn write<C: AsRef<[Chunk]>>(
    tree: &Tree,
    blobs: &[BlobInfo],
    chunks: &[C],
    options: &Options,
) -> Result<Vec<u8>, WriteError> {
    let mut out = Cursor::new(Vec::new());
    write_into(tree, blobs, chunks, options, &mut out)?;
    Ok(out.into_inner())
}

/// Writes a tree to an empty file with little buffering, and returns its size. For each of `blobs`, `chunks` holds at
/// least the chunks that the tree refers to.
///
/// # Errors
///
/// If the format cannot hold the tree, a referenced chunk is missing, or the file cannot be written.
pub fn write_into<C: AsRef<[Chunk]>>(
    tree: &Tree,
    blobs: &[BlobInfo],
    chunks: &[C],
    options: &Options,
    out: &mut (impl Read + Write + Seek),
) -> Result<u64, WriteError> {
    let chunk_size = options.chunk_size;
    if !chunk_size.is_power_of_two() || !(4096..=16 << 20).contains(&chunk_size) {
        return Err(WriteError::ChunkSize(chunk_size));
    }
    let chunks = Chunks::new(chunks);
    let cache = WriteCache::new(out);
    match options.version {
        Version::V5 => v5::write::write(tree, blobs, &chunks, options, cache),
        Version::V6 => v6::write::write(tree, blobs, &chunks, options, cache),
    }
}
