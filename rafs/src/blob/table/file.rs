//! The file `<blob id>.blob.meta`: a blob's uncompressed table, padded to whole blocks, then its header.
//!
//! Bootstrap layers include it to save a request for the table, and upstream's nydusd keeps it beside its cache.

use super::{BlobTable, View, invalid, unpack};
use crate::digest::BlobId;
use crate::error::FormatError;
use crate::metadata::BlobInfo;

/// The table is followed by zeros up to a multiple of this.
const BLOCK: u64 = 4096;

impl BlobTable {
    /// Returns the name of the file for a blob.
    pub fn file_name(blob: &BlobId) -> String {
        format!("{blob}.blob.meta")
    }

    /// Builds the file from the bytes at [`TableLocation::with_header`](crate::bootstrap::TableLocation::with_header).
    ///
    /// # Errors
    ///
    /// If they are not a valid table of this blob.
    pub fn to_file(info: &BlobInfo, stored: &[u8]) -> Result<Vec<u8>, FormatError> {
        let Some(location) = &info.table else {
            return Ok(Vec::new());
        };
        let (mut plain, header) = unpack(info, location, stored)?;
        plain.resize(plain.len().next_multiple_of(BLOCK as usize), 0);
        plain.extend_from_slice(&header);
        Ok(plain)
    }

    /// Parses the file.
    ///
    /// # Errors
    ///
    /// If it is not a valid table of this blob.
    pub fn of_file(info: &BlobInfo, file: &[u8]) -> Result<Self, FormatError> {
        let Some(location) = &info.table else {
            return Ok(Self::default());
        };
        let view = View(file);
        let plain = view.bytes("chunk table", 0, location.plain_size)?;
        let at = location.plain_size.next_multiple_of(BLOCK);
        let header: &super::TableHeader = view.read("chunk table header", at)?;
        header.check(info, location, location.stored.end - location.stored.start)?;
        if view.len() != at + super::TABLE_HEADER_SIZE {
            return Err(invalid("chunk table header", at, "trailing bytes"));
        }
        let mut chunks = Vec::new();
        let containers = Self::parse(info, header, plain, &mut |chunk| chunks.push(chunk))?;
        Ok(Self { chunks, containers })
    }
}
