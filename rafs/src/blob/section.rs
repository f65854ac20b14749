//! The sections of a blob and their trailing tar headers.
//!
//! Each section is followed, without padding, by a 512-byte GNU tar header. Tar programs cannot read this, but a
//! builder need not know a section's size in advance. A reader walks backwards from the end.

use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

pub use super::toc::Section;
use super::toc::{self, Toc};
use crate::bootstrap::{self, HEAD_SIZE};
use crate::chunk::Codec;
use crate::codec;
use crate::error::{DecodeError, FormatError, invalid};

/// Size of a tar header.
pub(crate) const HEADER_SIZE: u64 = 512;

/// Returns the tar header that follows `size` bytes of `section`.
pub(crate) fn tar_header(section: Section, size: u64) -> [u8; 512] {
    let mut header = [0; 512];
    let name = section.name().as_bytes();
    header[..name.len()].copy_from_slice(name);
    if size < 1 << 33 {
        header[124..135].copy_from_slice(format!("{size:011o}").as_bytes());
    } else {
        // Eleven octal digits end at 8 GiB. Above that, GNU tar uses base 256, marked by the top bit.
        header[124] = 0x80;
        header[128..136].copy_from_slice(&size.to_be_bytes());
    }
    header[136..147].copy_from_slice(b"00000000000");
    header[156] = b'0';
    header[257..265].copy_from_slice(b"ustar  \0");
    let sum: u32 = header.iter().map(|&byte| u32::from(byte)).sum::<u32>() + 8 * u32::from(b' ');
    header[148..155].copy_from_slice(format!("{sum:07o}").as_bytes());
    header
}

/// Reads a tar header: the section's name and size.
fn parse_header(header: &[u8; 512]) -> Option<(String, u64)> {
    let magic = &header[257..263];
    if magic != b"ustar " && magic != b"ustar\0" {
        return None;
    }
    let name = header[..100].split(|&byte| byte == 0).next()?;
    let size = if header[124] & 0x80 != 0 {
        u64::from_be_bytes(header[128..136].try_into().ok()?)
    } else {
        let digits = std::str::from_utf8(&header[124..136]).ok()?.trim_matches(['\0', ' ']);
        u64::from_str_radix(digits, 8).ok()?
    };
    Some((std::str::from_utf8(name).ok()?.to_owned(), size))
}

/// An error in reading a section.
#[derive(Debug, thiserror::Error)]
pub enum SectionError {
    /// The blob cannot be read.
    #[error("the blob cannot be read")]
    Io(#[from] io::Error),
    /// The blob is malformed.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// The section does not decompress.
    #[error("section {} cannot be decoded", section.name())]
    Decode {
        /// The section.
        section: Section,
        /// The cause.
        #[source]
        source: DecodeError,
    },
    /// The section does not match the digest in the table of contents.
    #[error("section {} does not match its digest", .0.name())]
    Mismatch(Section),
    /// There is no such section.
    #[error("the blob has no section {}", .0.name())]
    Missing(Section),
}

/// Locates the sections of a blob by their tar headers, last section first.
///
/// A blob without tar headers has none.
pub fn locate(blob: &mut (impl Read + Seek)) -> Result<Vec<(Section, Range<u64>)>, SectionError> {
    let mut end = blob.seek(SeekFrom::End(0))?;
    let mut sections = Vec::new();
    while end >= HEADER_SIZE && sections.len() < Section::ALL.len() {
        let mut header = [0; 512];
        blob.seek(SeekFrom::Start(end - HEADER_SIZE))?;
        blob.read_exact(&mut header)?;
        let Some((name, size)) = parse_header(&header) else {
            break;
        };
        let at = end - HEADER_SIZE;
        let Some(section) = Section::from_name(&name) else {
            break;
        };
        let Some(start) = at.checked_sub(size) else {
            return Err(invalid("tar header", at, format!("section {name} of {size} bytes does not fit")).into());
        };
        sections.push((section, start..at));
        end = start;
    }
    Ok(sections)
}

/// Reads the table of contents at the end of a blob, if there is one.
pub fn read_toc(blob: &mut (impl Read + Seek)) -> Result<Option<Toc>, SectionError> {
    match locate(blob)?.first() {
        Some((Section::Toc, range)) => {
            if range.end - range.start > toc::MAX_SIZE {
                return Err(invalid("table of contents", range.start, "is too large").into());
            }
            Ok(Some(Toc::parse(&read_range(blob, range)?)?))
        }
        _ => Ok(None),
    }
}

/// Reads the bootstrap inlined in a blob, using the table of contents if there is one, and otherwise its tar header.
pub fn read_bootstrap(blob: &mut (impl Read + Seek)) -> Result<Vec<u8>, SectionError> {
    if let Some(toc) = read_toc(blob)? {
        let entry = toc
            .get(Section::Bootstrap)
            .ok_or(SectionError::Missing(Section::Bootstrap))?;
        let size = blob.seek(SeekFrom::End(0))?;
        if entry.stored.end > size {
            return Err(invalid("table of contents", entry.stored.start, "the bootstrap does not fit").into());
        }
        check_bootstrap(blob, &entry.stored, entry.codec, entry.plain_size)?;
        let stored = read_range(blob, &entry.stored)?;
        // The declared size is untrusted and must not cause a large allocation.
        if entry.plain_size > stored.len() as u64 * 4096 {
            let why = "the bootstrap's compression ratio is implausible";
            return Err(invalid("table of contents", entry.stored.start, why).into());
        }
        let plain =
            codec::decode(entry.codec, &stored, entry.plain_size as usize).map_err(|source| SectionError::Decode {
                section: Section::Bootstrap,
                source,
            })?;
        if crate::Algorithm::Sha256.digest(&plain) != entry.digest {
            return Err(SectionError::Mismatch(Section::Bootstrap));
        }
        return Ok(plain);
    }

    match locate(blob)?.first() {
        Some((Section::Bootstrap, range)) => {
            check_bootstrap(blob, range, Codec::Plain, range.end - range.start)?;
            Ok(read_range(blob, range)?)
        }
        _ => Err(SectionError::Missing(Section::Bootstrap)),
    }
}

/// Checks the size and head of a stored bootstrap before allocating memory for all of it.
fn check_bootstrap(
    blob: &mut (impl Read + Seek),
    stored: &Range<u64>,
    codec: Codec,
    plain_size: u64,
) -> Result<(), SectionError> {
    let stored_size = stored.end - stored.start;
    let size = plain_size.max(stored_size);
    bootstrap::check_size(size)?;
    if size <= HEAD_SIZE {
        return Ok(());
    }
    blob.seek(SeekFrom::Start(stored.start))?;
    let stored = blob.take(stored_size);
    let mut head = Vec::new();
    match codec {
        Codec::Plain => stored.take(HEAD_SIZE).read_to_end(&mut head)?,
        Codec::Zstd => zstd::Decoder::new(stored)?.take(HEAD_SIZE).read_to_end(&mut head)?,
        // An LZ4 block is decoded only as a whole.
        _ => return Ok(()),
    };
    Ok(bootstrap::check_head(&head)?)
}

/// Reads a range that is known to be inside the blob.
fn read_range(blob: &mut (impl Read + Seek), range: &Range<u64>) -> io::Result<Vec<u8>> {
    blob.seek(SeekFrom::Start(range.start))?;
    let len = range.end - range.start;
    let mut bytes = Vec::new();
    blob.by_ref().take(len).read_to_end(&mut bytes)?;
    if bytes.len() as u64 != len {
        Err(io::ErrorKind::UnexpectedEof.into())
    } else {
        Ok(bytes)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use super::*;

    #[test]
    fn headers_round_trip_sizes_above_8_gib() {
        for size in [0, 1, 511, (1 << 33) - 1, 1 << 33, u64::MAX] {
            let header = tar_header(Section::Table, size);
            assert_eq!(parse_header(&header), Some(("blob.meta".to_owned(), size)));
            let sum: u32 = header
                .iter()
                .enumerate()
                .map(|(at, &byte)| if (148..156).contains(&at) { 32 } else { u32::from(byte) })
                .sum();
            assert_eq!(format!("{sum:07o}\0").as_bytes(), &header[148..156]);
        }
        assert_eq!(parse_header(&[0; 512]), None);
    }

    #[test]
    fn oversized_section_is_rejected() {
        let mut blob = b"short".to_vec();
        blob.extend_from_slice(&tar_header(Section::Bootstrap, 6));
        assert!(matches!(
            read_bootstrap(&mut Cursor::new(blob)),
            Err(SectionError::Format(_))
        ));
    }

    #[test]
    fn zero_bootstrap_is_rejected_early() {
        let mut zeros = io::repeat(0).take(bootstrap::MAX_SIZE);
        let error = bootstrap::read(&mut zeros, bootstrap::MAX_SIZE).expect_err("no magic");
        assert!(error.to_string().contains("neither RAFS v5 nor RAFS v6"), "{error}");
        assert_eq!(zeros.limit(), bootstrap::MAX_SIZE - HEAD_SIZE);
        let error = bootstrap::read(io::empty(), bootstrap::MAX_SIZE + 1).expect_err("too large");
        assert!(error.to_string().contains("limit"), "{error}");

        let plain = vec![0; 2 << 20];
        for (codec, stored) in [
            (Codec::Zstd, zstd::bulk::compress(&plain, 1).expect("encoded")),
            (Codec::Plain, plain),
        ] {
            let range = 0..stored.len() as u64;
            let checked = check_bootstrap(&mut Cursor::new(stored), &range, codec, 2 << 20);
            assert!(matches!(checked, Err(SectionError::Format(_))), "{checked:?}");
        }
    }

    #[test]
    fn blob_without_headers_has_no_sections() {
        assert!(locate(&mut Cursor::new(vec![7; 5000])).expect("readable").is_empty());
        assert!(matches!(
            read_bootstrap(&mut Cursor::new(vec![7; 100])),
            Err(SectionError::Missing(_))
        ));
    }
}
