//! A blob's table in a file of its own, `<blob id>.blob.meta`: plain, in whole blocks, the header last.
//!
//! Bootstrap layers bring it, so that nobody has to ask the blob for it, and the established daemon keeps it beside its cache.

use super::{BlobTable, View, invalid, unpack};
use crate::bootstrap::{BlobInfo, FormatError};
use crate::digest::BlobId;

/// The table is followed by zeros up to a multiple of this.
const BLOCK: u64 = 4096;

impl BlobTable {
    /// Returns the name of the file for a blob.
    pub fn file_name(blob: &BlobId) -> String {
        format!("{blob}.blob.meta")
    }

    /// Makes the file of the bytes that [`TableLocation::with_header`](crate::bootstrap::TableLocation::with_header) names.
    ///
    /// # Errors
    ///
    /// If they are not the table of the blob, as [`Self::read`] says.
    pub fn to_file(info: &BlobInfo, stored: &[u8]) -> Result<Vec<u8>, FormatError> {
        let Some(location) = &info.table else { return Ok(Vec::new()) };
        let (mut plain, header) = unpack(info, location, stored)?;
        plain.resize(plain.len().next_multiple_of(BLOCK as usize), 0);
        plain.extend_from_slice(&header);
        Ok(plain)
    }

    /// Reads the file.
    ///
    /// # Errors
    ///
    /// If it is not that of the blob.
    pub fn of_file(info: &BlobInfo, file: &[u8]) -> Result<Self, FormatError> {
        let Some(location) = &info.table else { return Ok(Self::default()) };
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
