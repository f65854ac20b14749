//! The table of contents at the end of a blob.

use std::ops::Range;

use zerocopy::IntoBytes;

use super::format;
use crate::chunk::Codec;
use crate::digest::Digest;
use crate::error::{FormatError, invalid};
use crate::view::View;

/// A table is at most this large: readers fetch no more than the last 4,096 bytes of a blob.
pub(crate) const MAX_SIZE: u64 = 4096;

/// Compression codes; only the table of contents uses these values.
const PLAIN: u32 = 1;
const ZSTD: u32 = 2;
const LZ4_BLOCK: u32 = 4;

/// A section of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Section {
    /// The chunks.
    Data,
    /// The chunk table. Its tar header also covers the table's header.
    Table,
    /// The header of the chunk table; in tables of contents only.
    TableHeader,
    /// Digests of the chunks.
    Digests,
    /// The bootstrap.
    Bootstrap,
    /// The table of contents.
    Toc,
}

impl Section {
    pub(super) const ALL: [Self; 6] = [
        Self::Data,
        Self::Table,
        Self::TableHeader,
        Self::Digests,
        Self::Bootstrap,
        Self::Toc,
    ];

    /// Returns the section's name in tar headers and tables of contents.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Data => "image.blob",
            Self::Table => "blob.meta",
            Self::TableHeader => "blob.meta.header",
            Self::Digests => "blob.digest",
            Self::Bootstrap => "image.boot",
            Self::Toc => "rafs.blob.toc",
        }
    }

    /// Returns the section of this name.
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|section| section.name() == name)
    }
}

/// One section.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TocEntry {
    /// The section.
    pub section: Section,
    /// Its compression; the data section counts as uncompressed.
    pub codec: Codec,
    /// SHA-256 of the plain section. For the data section: of the stored bytes and their tar header.
    pub digest: Digest,
    /// Its range in the blob.
    pub stored: Range<u64>,
    /// Its size once decompressed; for the chunks the size of the plain address space.
    pub plain_size: u64,
}

/// A table of contents.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Toc {
    /// Its entries, in the order of the sections.
    pub entries: Vec<TocEntry>,
}

impl Toc {
    /// Parses a table, skipping unknown sections.
    pub fn parse(bytes: &[u8]) -> Result<Self, FormatError> {
        let view = View(bytes);
        if !view.len().is_multiple_of(128) {
            let why = format!("size {} is not a multiple of 128", view.len());
            return Err(invalid("table of contents", 0, why));
        }
        let mut entries = Vec::new();
        for (index, entry) in view
            .array::<format::TocEntry>("table of contents", 0, view.len() / 128)?
            .iter()
            .enumerate()
        {
            let at = 128 * index as u64;
            let len = entry.name.iter().position(|&byte| byte == 0).unwrap_or(16);
            let Some(section) = std::str::from_utf8(&entry.name[..len])
                .ok()
                .and_then(Section::from_name)
            else {
                continue;
            };
            let codec = match entry.flags.get() & 0xf {
                PLAIN => Codec::Plain,
                ZSTD => Codec::Zstd,
                LZ4_BLOCK => Codec::Lz4Block,
                flags => {
                    let why = format!("compression {flags:#x} is unknown");
                    return Err(invalid("table of contents", at, why));
                }
            };
            let start = entry.stored_at.get();
            let end = start.checked_add(entry.stored_size.get());
            let end = end.ok_or_else(|| invalid("table of contents", at + 56, "section offset out of range"))?;
            let plain_size = entry.plain_size.get();
            entries.push(TocEntry {
                section,
                codec,
                digest: Digest(entry.digest),
                stored: start..end,
                plain_size,
            });
        }
        Ok(Self { entries })
    }

    /// Returns the entry of a section.
    pub fn get(&self, section: Section) -> Option<&TocEntry> {
        self.entries.iter().find(|entry| entry.section == section)
    }

    /// Writes the table, without the tar header that follows it.
    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(128 * self.entries.len());
        for entry in &self.entries {
            let mut name = [0; 16];
            name[..entry.section.name().len()].copy_from_slice(entry.section.name().as_bytes());
            let flags = match entry.codec {
                Codec::Zstd => ZSTD,
                Codec::Lz4Block => LZ4_BLOCK,
                // Sections never use the other codecs.
                Codec::Plain | Codec::Gzip | Codec::Zran { .. } | Codec::Batch { .. } => PLAIN,
            };
            let entry = format::TocEntry {
                flags: flags.into(),
                reserved: 0.into(),
                name,
                digest: entry.digest.0,
                stored_at: entry.stored.start.into(),
                stored_size: (entry.stored.end - entry.stored.start).into(),
                plain_size: entry.plain_size.into(),
                reserved2: [0; 48],
            };
            bytes.extend_from_slice(entry.as_bytes());
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn toc_round_trips(
            digest in any::<[u8; 32]>(),
            start in 0u64..1 << 50,
            len in 0u64..1 << 40,
            codec in prop_oneof![Just(Codec::Plain), Just(Codec::Zstd), Just(Codec::Lz4Block)],
        ) {
            let sections = [Section::Data, Section::Table, Section::TableHeader, Section::Digests, Section::Bootstrap];
            let entry = |section| TocEntry { section, codec, digest: Digest(digest), stored: start..start + len, plain_size: len };
            let toc = Toc { entries: sections.map(entry).to_vec() };
            prop_assert_eq!(Toc::parse(&toc.to_bytes()).expect("own bytes"), toc);
        }

        #[test]
        fn random_bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..600)) {
            let _ = Toc::parse(&bytes);
        }
    }
}
