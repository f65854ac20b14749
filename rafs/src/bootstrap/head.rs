//! The blobs of a bootstrap, read without its files.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use zerocopy::FromBytes as _;

use super::{BlobInfo, Bootstrap, FormatError, HEAD_SIZE, check_size};
use crate::flags::Flags;
use crate::record::ChunkRecord;
use crate::view::View;
use crate::{v5, v6};

/// How many chunk records are read at once.
const BATCH: u64 = 4096;
const RECORD_SIZE: u64 = size_of::<ChunkRecord>() as u64;

/// What a bootstrap says about its blobs. It takes little memory, however many files the image has.
#[derive(Debug)]
pub struct Head {
    flags: Flags,
    blobs: Vec<BlobInfo>,
    /// `None` for version 5, whose chunks all have digests.
    chunk_table: Option<Range<u64>>,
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
            Bootstrap::open(bytes)?;
        }
        let (flags, blobs, chunk_table) = if bytes.starts_with(b"SFAR") {
            let (flags, blobs) = v5::read::V5Layout::blobs(View(bytes))?;
            (flags, blobs, None)
        } else {
            let (flags, blobs, chunk_table) = v6::read::V6Layout::blobs(View(bytes), size)?;
            (flags, blobs, Some(chunk_table))
        };
        Ok(Self {
            flags,
            blobs,
            chunk_table,
        })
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
    /// Those of `file`.
    pub fn have_digests(&self, file: &File) -> io::Result<Vec<bool>> {
        let mut found = vec![self.chunk_table.is_none(); self.blobs.len()];
        let mut left = self.chunk_table.clone().unwrap_or_default();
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
