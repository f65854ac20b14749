//! The blobs of a bootstrap, read without its files.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use zerocopy::FromBytes as _;

use super::{BlobInfo, Bootstrap, FormatError, HEAD_SIZE, ReadMeta, check_size};
use crate::flags::Flags;
use crate::record::ChunkRecord;
use crate::view::View;
use crate::{v5, v6, v7};

/// How many chunk records are read at once.
const BATCH: u64 = 4096;
const RECORD_SIZE: u64 = size_of::<ChunkRecord>() as u64;

/// What a bootstrap says about its blobs. It takes little memory, however many files the image has.
#[derive(Debug)]
pub struct Head {
    flags: Flags,
    blobs: Vec<BlobInfo>,
    digests: Digests,
}

/// Where the digests of the chunks are.
#[derive(Debug)]
enum Digests {
    /// In version 5 each chunk has one.
    Inodes,
    ChunkTable(Range<u64>),
    Metas,
}

impl Head {
    /// Reads a file of `size` bytes as far as its blob table. Only a small one is checked as by [`Bootstrap::open`].
    ///
    /// # Errors
    ///
    /// The outer one is that of `file`.
    pub fn read(file: &File, size: u64) -> io::Result<Result<Self, FormatError>> {
        if let Err(error) = check_size(size) {
            return Ok(Err(error));
        }
        let mut bytes = Vec::new();
        let mut end = size.min(HEAD_SIZE);
        loop {
            let start = bytes.len();
            bytes.try_reserve_exact(end as usize - start)?;
            bytes.resize(end as usize, 0);
            file.read_exact_at(&mut bytes[start..], start as u64)?;
            match Self::parse(&bytes, size) {
                Err(FormatError::Truncated { .. }) if end < size => end = size.min(2 * end),
                parsed => return Ok(parsed),
            }
        }
    }

    fn parse(bytes: &[u8], size: u64) -> Result<Self, FormatError> {
        if bytes.len() as u64 == size {
            Bootstrap::without_metas(bytes)?;
        }
        let head = View(bytes);
        let ((flags, blobs), digests) = if bytes.starts_with(b"SFAR") {
            (v5::read::V5Layout::blobs(head)?, Digests::Inodes)
        } else if v7::is_v7(head) {
            (v7::blobs(head)?, Digests::Metas)
        } else {
            let (flags, blobs, chunk_table) = v6::read::V6Layout::blobs(head, size)?;
            ((flags, blobs), Digests::ChunkTable(chunk_table))
        };
        Ok(Self { flags, blobs, digests })
    }

    /// Returns the flags of the image.
    pub fn flags(&self) -> Flags {
        self.flags
    }

    /// Returns the blob table.
    pub fn blobs(&self) -> &[BlobInfo] {
        &self.blobs
    }

    /// Returns for each blob whether the bootstrap in `file` has the digest of one of its chunks.
    ///
    /// # Errors
    ///
    /// Those of `file`, and the [`FormatError`] of a meta as [`io::ErrorKind::InvalidData`].
    pub fn have_digests(&self, file: &File, read: &mut ReadMeta<'_>) -> io::Result<Vec<bool>> {
        let refused = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let mut left = match &self.digests {
            Digests::Inodes => return Ok(vec![true; self.blobs.len()]),
            Digests::Metas => return v7::have_digests(&self.blobs, read).map_err(refused),
            Digests::ChunkTable(range) => range.clone(),
        };
        let mut found = vec![false; self.blobs.len()];
        while !left.is_empty() && found.contains(&false) {
            let mut bytes = vec![0; (left.end - left.start).min(BATCH * RECORD_SIZE) as usize];
            file.read_exact_at(&mut bytes, left.start)?;
            left.start += bytes.len() as u64;
            for record in <[ChunkRecord]>::ref_from_bytes(&bytes).unwrap_or_default() {
                if let Some(has_digest) = found.get_mut(record.blob_index.get() as usize) {
                    *has_digest |= record.digest != [0; 32];
                }
            }
        }
        Ok(found)
    }
}
