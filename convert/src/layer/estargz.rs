//! Builds a layer from an eStargz table of contents, without reading the layer itself.
//!
//! The table gives each chunk's digest and the gzip member in which it starts. This works only if each chunk has its
//! own member and digest, and all chunks of a file but the last have the same size. Members that the table does not
//! mention hold tar headers.
//!
//! The table's times are whole seconds, and the table does not list itself.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Algorithm, BlobId, BlobInfo, Chunk, ChunkIndex, Codec, Compressor, Digest};
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};

use super::reference::{PAGE, RawLayer};
use super::{BodyId, LayerBuilder, LayerError, Rules};
use crate::tar::{Entry, EntryKind};

/// The valid chunk sizes of an image.
const CHUNK_SIZES: std::ops::RangeInclusive<u64> = 4096..=16 << 20;
/// The default chunk size of eStargz builders.
const DEFAULT_CHUNK_SIZE: u64 = 4 << 20;
/// More entries than any layer has.
const MAX_ENTRIES: usize = 1 << 20;
/// Chunks of one blob are numbered with 24 bits.
const MAX_CHUNKS: usize = 0xff_ffff;

/// An error in using a table of contents.
#[derive(Debug, thiserror::Error)]
pub enum EstargzError {
    /// The JSON is invalid.
    #[error("the table of contents is not valid")]
    Json(#[from] serde_json::Error),
    /// The version is unknown.
    #[error("the table of contents has version {0}, and only version 1 is known")]
    Version(i64),
    /// An entry is invalid.
    #[error("`{name}`, entry {number} of the table of contents, {why}")]
    Entry {
        /// Its name.
        name: String,
        /// Its number, from 0.
        number: usize,
        /// The cause.
        why: String,
    },
    /// An entry cannot be unpacked.
    #[error(transparent)]
    Layer(#[from] LayerError),
    /// The chunk size differs from the image's.
    #[error("its files are cut into chunks of {found} bytes, the image has {wanted}")]
    ChunkSize {
        /// The layer's.
        found: u64,
        /// The image's.
        wanted: u64,
    },
    /// The chunk size is not valid for RAFS.
    #[error("its files are cut into chunks of {0} bytes, not a power of two from 4,096 to 16,777,216")]
    Uneven(u64),
    /// There are too many chunks.
    #[error("it has more than 16,777,215 chunks")]
    TooMany,
}

#[derive(Debug, Deserialize)]
struct Document {
    version: i64,
    #[serde(deserialize_with = "bounded")]
    entries: Vec<TocEntry>,
}

/// Deserializes at most [`MAX_ENTRIES`] entries: an entry needs far more memory than JSON.
fn bounded<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<TocEntry>, D::Error> {
    struct Entries;
    impl<'de> Visitor<'de> for Entries {
        type Value = Vec<TocEntry>;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            write!(f, "at most {MAX_ENTRIES} entries")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<Self::Value, A::Error> {
            let mut entries = Vec::new();
            while let Some(entry) = from.next_element()? {
                if entries.len() == MAX_ENTRIES {
                    return Err(A::Error::invalid_length(MAX_ENTRIES + 1, &self));
                }
                entries.push(entry);
            }
            Ok(entries)
        }
    }
    from.deserialize_seq(Entries)
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct TocEntry {
    name: String,
    #[serde(rename = "type")]
    kind: String,
    size: u64,
    modtime: String,
    link_name: String,
    mode: i64,
    uid: i64,
    gid: i64,
    offset: u64,
    inner_offset: u64,
    dev_major: u32,
    dev_minor: u32,
    xattrs: HashMap<String, Option<String>>,
    chunk_offset: u64,
    chunk_size: u64,
    chunk_digest: String,
}

#[derive(Debug)]
struct TocChunk {
    at: u64,
    len: u64,
    digest: Digest,
}

#[derive(Debug)]
struct TocFile {
    entry: Entry,
    parts: Vec<TocChunk>,
}

/// A parsed table of contents.
#[derive(Debug)]
pub struct Toc {
    items: Vec<TocFile>,
    /// The chunk size of files with several chunks, if there are any.
    split_size: Option<u64>,
    /// The size of the largest single-chunk file.
    largest: u64,
}

impl Toc {
    /// Parses the JSON of a table of contents.
    ///
    /// # Errors
    ///
    /// If it is invalid, or the layer's chunks cannot be read individually.
    pub fn parse(json: &[u8]) -> Result<Self, EstargzError> {
        let document: Document = nydus_host::text::from_json(json)?;
        if document.version != 1 {
            return Err(EstargzError::Version(document.version));
        }

        let mut toc = Self {
            items: Vec::new(),
            split_size: None,
            largest: 0,
        };
        let mut entries = document.entries.into_iter().enumerate().peekable();
        while let Some((number, first)) = entries.next() {
            let name = first.name.clone();
            let entry_error = |why: String| EstargzError::Entry {
                name: name.clone(),
                number,
                why,
            };
            if format!("{name}{}", first.link_name).contains(char::REPLACEMENT_CHARACTER) {
                return Err(entry_error("has a name that is not UTF-8".to_owned()));
            }
            let size = first.size;
            let mut parts = Vec::new();
            let entry = first.entry(number).map_err(entry_error)?;
            // The entry of a file describes its first chunk, and `chunk` entries follow for the others.
            if entry.kind == EntryKind::Regular && size > 0 {
                parts.push(first.part(0, size).map_err(entry_error)?);
                let mut end = parts[0].len;
                while let Some((number, next)) = entries.next_if(|(_, next)| next.kind == "chunk") {
                    let entry_error = |why| EstargzError::Entry {
                        name: next.name.clone(),
                        number,
                        why,
                    };
                    if next.name != name {
                        return Err(entry_error(format!(
                            "is a chunk of another file than `{name}` before it"
                        )));
                    }
                    let part = next.part(end, size).map_err(entry_error)?;
                    end += part.len;
                    parts.push(part);
                }
                if end != size {
                    return Err(entry_error(format!("has {size} bytes and chunks of {end}")));
                }
            }
            toc.record_chunk_sizes(&parts).map_err(entry_error)?;
            toc.items.push(TocFile { entry, parts });
        }
        Ok(toc)
    }

    /// Records and checks the chunk sizes of a file. RAFS has one chunk size per image, so all files must be split at
    /// the same size.
    fn record_chunk_sizes(&mut self, parts: &[TocChunk]) -> Result<(), String> {
        // A file in one chunk only sets a lower bound for that size.
        if let [part] = parts {
            self.largest = self.largest.max(part.len);
            return Ok(());
        }

        let Some((last, before)) = parts.split_last() else {
            return Ok(());
        };
        for part in before {
            let split_size = *self.split_size.get_or_insert(part.len);
            if part.len != split_size {
                return Err(format!(
                    "has a chunk of {} bytes where others have {split_size}",
                    part.len
                ));
            }
        }
        match self.split_size {
            Some(split_size) if last.len > split_size => Err(format!(
                "ends in a chunk of {} bytes where others have {split_size}",
                last.len
            )),
            _ => Ok(()),
        }
    }

    /// Returns the chunk size for an image with this layer, in bytes. `wanted` is that of the lower layers.
    ///
    /// # Errors
    ///
    /// If the layer's chunks do not fit `wanted`, or any valid chunk size.
    pub fn chunk_size(&self, wanted: Option<u32>) -> Result<u32, EstargzError> {
        if let Some(split_size) = self
            .split_size
            .filter(|split_size| !split_size.is_power_of_two() || !CHUNK_SIZES.contains(split_size))
        {
            return Err(EstargzError::Uneven(split_size));
        }

        // If any file is split, that fixes the size. Otherwise it only has to hold the largest file.
        let least = self
            .split_size
            .unwrap_or(DEFAULT_CHUNK_SIZE)
            .max(self.largest.checked_next_power_of_two().unwrap_or(u64::MAX));
        let size = match (wanted, self.split_size) {
            (Some(wanted), Some(split_size)) if u64::from(wanted) != split_size => {
                return Err(EstargzError::ChunkSize {
                    found: split_size,
                    wanted: wanted.into(),
                });
            }
            (Some(wanted), _) => u64::from(wanted),
            (None, Some(split_size)) => split_size,
            (None, None) => least,
        };
        if self.largest > size {
            return Err(EstargzError::ChunkSize {
                found: self.largest,
                wanted: size,
            });
        }
        u32::try_from(size)
            .ok()
            .filter(|_| CHUNK_SIZES.contains(&size))
            .ok_or(EstargzError::Uneven(size))
    }

    /// Builds the layer for blob `id`, whose chunks end at offset `data_size`.
    ///
    /// # Errors
    ///
    /// If an entry cannot be unpacked or a chunk is out of range.
    pub fn layer(self, rules: Rules, id: BlobId, data_size: u64) -> Result<RawLayer, EstargzError> {
        // A member ends at the next offset in the table.
        let mut offsets: Vec<u64> = self
            .items
            .iter()
            .flat_map(|item| &item.parts)
            .map(|part| part.at)
            .collect();
        offsets.sort_unstable();
        let end = |at: u64| {
            offsets
                .get(offsets.partition_point(|&begin| begin <= at))
                .copied()
                .unwrap_or(data_size)
        };

        let mut builder = LayerBuilder::new(rules);
        let mut chunks = Vec::new();
        let mut bodies = 0;
        let mut plain_size = 0_u64;
        let mut by_digest: HashMap<Digest, ChunkIndex> = HashMap::new();
        for (number, TocFile { entry, parts }) in self.items.into_iter().enumerate() {
            let name = entry.name();
            let body = LayerBuilder::wants_body(&entry).then_some(BodyId(bodies));
            builder.add(entry, body)?;
            let Some(body) = body else { continue };
            bodies += 1;
            for part in parts {
                let stored = part.at..end(part.at);
                if stored.end > data_size || stored.is_empty() || stored.end - stored.start > 2 * CHUNK_SIZES.end() {
                    let why = format!("has a chunk at bytes {stored:?} of a layer with {data_size}");
                    return Err(EstargzError::Entry { name, number, why });
                }

                // Chunks with the same digest share one entry of the chunk table.
                let index = match by_digest.get(&part.digest) {
                    Some(&index) => index,
                    None if chunks.len() >= MAX_CHUNKS => return Err(EstargzError::TooMany),
                    None => {
                        let index = ChunkIndex(u32::try_from(chunks.len()).expect("less than 24 bits"));
                        let plain = plain_size..plain_size + part.len;
                        chunks.push(Chunk {
                            digest: Some(part.digest),
                            ..Chunk::new(index, plain, stored, Codec::Gzip, Algorithm::Sha256)
                        });
                        plain_size = (plain_size + part.len).next_multiple_of(PAGE);
                        by_digest.insert(part.digest, index);
                        index
                    }
                };
                let found = &chunks[usize::try_from(index.0).expect("an index")];
                if found.plain_len() != part.len {
                    let why = "has a chunk with the digest of a longer or shorter one".to_owned();
                    return Err(EstargzError::Entry { name, number, why });
                }
                builder.place_chunk((body, ChunkRef { blob: 0, chunk: index }));
            }
        }

        let layer = builder.finish()?;
        let info = (!chunks.is_empty()).then(|| BlobInfo {
            stored_size: data_size,
            plain_size,
            chunk_count: u32::try_from(chunks.len()).unwrap_or(u32::MAX),
            ..BlobInfo::new(id, Compressor::Gzip, Algorithm::Sha256)
        });
        Ok(RawLayer { layer, info, chunks })
    }
}

impl TocEntry {
    /// Converts the entry to a tar header.
    fn entry(&self, number: usize) -> Result<Entry, String> {
        let kind = match &*self.kind {
            "dir" => EntryKind::Directory,
            "reg" => EntryKind::Regular,
            "symlink" => EntryKind::Symlink,
            "hardlink" => EntryKind::HardLink,
            "char" => EntryKind::CharDevice,
            "block" => EntryKind::BlockDevice,
            "fifo" => EntryKind::Fifo,
            "chunk" => return Err("is a chunk of no file".to_owned()),
            other => return Err(format!("has the unknown type {other:?}")),
        };

        let mut xattrs = BTreeMap::new();
        for (name, value) in &self.xattrs {
            let value = value.as_deref().unwrap_or_default();
            let value = STANDARD
                .decode(value)
                .map_err(|_| format!("has the attribute {name:?} not in base64"))?;
            xattrs.insert(OsString::from_vec(name.clone().into_bytes()), value);
        }
        let (mtime, mtime_nsec) = match &*self.modtime {
            "" => (0, 0),
            text => {
                parse_rfc3339(text).ok_or_else(|| format!("has the time {text:?}, which is not in RFC 3339 format"))?
            }
        };

        Ok(Entry {
            path: self.name.clone().into_bytes(),
            kind,
            link: self.link_name.clone().into_bytes(),
            permissions: u16::try_from(self.mode & 0o7777).expect("12 bits"),
            uid: self.uid,
            gid: self.gid,
            mtime,
            mtime_nsec,
            device: (self.dev_major, self.dev_minor),
            size: if kind == EntryKind::Regular { self.size } else { 0 },
            xattrs,
            flag: b'0',
            at: number as u64,
        })
    }

    /// Converts the entry to a chunk at offset `begin` of a file of `size` bytes.
    fn part(&self, begin: u64, size: u64) -> Result<TocChunk, String> {
        let left = size
            .checked_sub(begin)
            .filter(|&left| left > 0)
            .ok_or("has a chunk after its end")?;
        if self.chunk_offset != begin {
            return Err(format!("has a chunk at byte {}, expected {begin}", self.chunk_offset));
        }

        // In eStargz, a chunk size of 0 means the rest of the file.
        let len = if self.chunk_size == 0 { left } else { self.chunk_size };
        if len > left || len > *CHUNK_SIZES.end() {
            return Err(format!(
                "has a chunk of {len} bytes; the limits are the file's remaining {left} bytes and 16 MiB"
            ));
        }
        if self.inner_offset != 0 {
            return Err("has a chunk in the middle of a gzip member, which cannot be read separately".into());
        }
        let digest = self
            .chunk_digest
            .strip_prefix("sha256:")
            .and_then(|hex| hex.parse().ok());
        let digest = digest.ok_or("has a chunk without a sha256 digest of its own")?;
        Ok(TocChunk {
            at: self.offset,
            len,
            digest,
        })
    }
}

/// Parses an RFC 3339 time into seconds since 1970 and nanoseconds.
fn parse_rfc3339(text: &str) -> Option<(i64, u32)> {
    let number = |from: usize, to: usize| -> Option<i64> {
        let digits = text
            .get(from..to)
            .filter(|digits| digits.bytes().all(|digit| digit.is_ascii_digit()))?;
        digits.parse().ok()
    };
    let marks = [(4, "-"), (7, "-"), (10, "T"), (13, ":"), (16, ":")];
    if marks.iter().any(|&(at, mark)| text.get(at..at + 1) != Some(mark)) {
        return None;
    }

    let year = number(0, 4)?;
    let month = number(5, 7)?;
    let day = number(8, 10)?;
    let hour = number(11, 13)?;
    let minute = number(14, 16)?;
    let second = number(17, 19)?;
    if !(1..=12).contains(&month) || !(1..=31).contains(&day) || hour > 23 || minute > 59 || second > 60 {
        return None;
    }

    let mut rest = text.get(19..)?;
    let mut nanoseconds = 0;
    if let Some(fraction) = rest.strip_prefix('.') {
        let digits = fraction.bytes().take_while(u8::is_ascii_digit).count();
        nanoseconds = format!("{:0<9}", &fraction[..digits.min(9)]).parse().ok()?;
        rest = &fraction[digits..];
    }

    let zone = match rest.as_bytes() {
        b"Z" => 0,
        [sign @ (b'+' | b'-'), hours @ ..] if hours.len() == 5 && hours[2] == b':' => {
            let from = text.len() - 5;
            let minutes = number(from, from + 2)? * 60 + number(from + 3, from + 5)?;
            if *sign == b'+' { minutes } else { -minutes }
        }
        _ => return None,
    };

    // Days since 1970, counted in years that begin in March, so that the leap day is the last.
    let (year, month) = if month > 2 {
        (year, month - 3)
    } else {
        (year - 1, month + 9)
    };
    let days =
        year * 365 + year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400) + (153 * month + 2) / 5 + day
            - 1
            - 719_468;
    Some((((days * 24 + hour) * 60 + minute - zone) * 60 + second, nanoseconds))
}

#[cfg(test)]
mod tests;
