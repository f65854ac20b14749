//! Reads the contents of a layer's files, from its first byte on. The layer is untrusted, so nothing of it is kept but
//! one chunk.

use std::io::{self, BufRead, Read};

use tar::{EntryType, Header, PaxExtensions};

const BLOCK: u64 = 512;
/// The limit of Go's reader, and so of containerd.
const MAX_PAX_HEADER: u64 = 1 << 20;

/// Cuts each file of a layer into chunks.
pub(super) struct LayerChunks<'r> {
    tar: io::Take<Box<dyn Read + 'r>>,
    chunk_size: u64,
    /// Unread bytes of the current file.
    left: u64,
    /// Bytes between those and the next header.
    skipped: u64,
}

impl<'r> LayerChunks<'r> {
    /// `stored` is a tar, bare or in gzip or zstd, of which at most `limit` bytes are read.
    pub(super) fn new(mut stored: impl BufRead + 'r, chunk_size: u64, limit: u64) -> io::Result<Self> {
        let tar: Box<dyn Read> = match stored.fill_buf()? {
            [0x1f, 0x8b, 0x08, ..] => Box::new(flate2::bufread::MultiGzDecoder::new(stored)),
            // A frame, or a skippable one.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                Box::new(nydus_rafs::codec::zstd_layer(stored)?)
            }
            _ => Box::new(stored),
        };
        Ok(Self {
            tar: tar.take(limit),
            chunk_size,
            left: 0,
            skipped: 0,
        })
    }

    /// Returns the next chunk of file content, or `None` at the end of the tar. No chunk spans two files.
    pub(super) fn next_chunk(&mut self) -> io::Result<Option<Vec<u8>>> {
        let mut pax_size = None;
        // Headers are read until a file has content. `skipped` counts the padding and metadata before the next one.
        while self.left == 0 {
            io::copy(&mut self.tar.by_ref().take(self.skipped), &mut io::sink())?;
            let block = self.read_up_to(BLOCK)?;
            if (block.len() as u64) < BLOCK || block.iter().all(|byte| *byte == 0) {
                return Ok(None);
            }
            let header = Header::from_byte_slice(&block);
            self.skipped = match header.entry_type() {
                EntryType::XHeader => {
                    let records = self.read_up_to(header.entry_size()?.min(MAX_PAX_HEADER))?;
                    pax_size = size_in(&records);
                    padding(records.len() as u64)
                }
                EntryType::XGlobalHeader | EntryType::GNULongName | EntryType::GNULongLink => {
                    let size = header.entry_size()?;
                    size.saturating_add(padding(size))
                }
                // As in Go, these have no content, whatever their size says.
                EntryType::Link
                | EntryType::Symlink
                | EntryType::Char
                | EntryType::Block
                | EntryType::Directory
                | EntryType::Fifo => {
                    pax_size = None;
                    0
                }
                _ => {
                    self.left = pax_size.take().map_or_else(|| header.entry_size(), Ok)?;
                    padding(self.left)
                }
            };
        }
        let chunk = self.read_up_to(self.left.min(self.chunk_size))?;
        self.left -= chunk.len() as u64;
        Ok((!chunk.is_empty()).then_some(chunk))
    }

    fn read_up_to(&mut self, length: u64) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::with_capacity(length as usize);
        self.tar.by_ref().take(length).read_to_end(&mut bytes)?;
        Ok(bytes)
    }
}

fn padding(size: u64) -> u64 {
    size.wrapping_neg() % BLOCK
}

fn size_in(records: &[u8]) -> Option<u64> {
    let record = PaxExtensions::new(records)
        .flatten()
        .filter(|record| record.key_bytes() == b"size")
        .last()?;
    record.value().ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tar() -> Vec<u8> {
        let mut tar = tar::Builder::new(Vec::new());
        for (kind, size, content) in [
            (EntryType::GNULongName, 4, "name"),
            (EntryType::Regular, 6, "abcdef"),
            (EntryType::Link, 6, ""),
            (EntryType::Regular, 0, ""),
            (EntryType::XHeader, 9, "9 size=3\n"),
            (EntryType::Regular, 0, "xyz"),
        ] {
            let mut header = Header::new_gnu();
            header.set_entry_type(kind);
            header.set_size(size);
            tar.append(&header, content.as_bytes()).unwrap();
        }
        tar.into_inner().unwrap()
    }

    fn chunks(stored: &[u8], limit: u64) -> io::Result<Vec<Vec<u8>>> {
        let mut layer = LayerChunks::new(stored, 4, limit)?;
        std::iter::from_fn(|| layer.next_chunk().transpose()).collect()
    }

    #[test]
    fn files_are_cut_in_every_compression() {
        let mut gzip = Vec::new();
        for member in tar().chunks(1000) {
            flate2::read::GzEncoder::new(member, flate2::Compression::fast())
                .read_to_end(&mut gzip)
                .unwrap();
        }
        for stored in [tar(), gzip, zstd::encode_all(&tar()[..], 1).unwrap()] {
            assert_eq!(
                chunks(&stored, u64::MAX).unwrap(),
                ["abcd", "ef", "xyz"].map(str::as_bytes)
            );
            assert_eq!(chunks(&stored, 3 * BLOCK + 2).unwrap(), [b"ab"]);
        }
    }
}
