//! Writes a blob sequentially, so that the output can be a pipe.
//!
//! [`BlobWriter`] appends chunks. [`BlobWriter::seal`] writes the chunk table and provides the blob's entry for the
//! bootstrap. [`Sealed::finish`] writes that bootstrap if it is inlined, and returns the blob's digest and size.
//! Nothing is read back.
//!
//! [`Sealed::reference`] writes only the table and the sections after it, for chunks that are in an existing object.

mod hashing;
mod sealed;

use std::io::{self, Write};
use std::sync::Arc;

use super::batch::Batches;
use super::format::features;
use super::section::{Section, tar_header};
use super::toc::{Toc, TocEntry};
use crate::chunk::{Chunk, ChunkIndex, Codec, Compressor, Container};
use crate::cipher::Cipher;
use crate::digest::{Algorithm, BlobId, Digest};
use crate::metadata::BlobInfo;
use crate::write::input::Version;
use hashing::Hashing;
use sealed::{write_tables, write_toc};

pub use sealed::{Finished, Reference, Sealed};

/// The alignment of plain offsets.
const PAGE: u64 = 4096;
/// Chunk indexes have 24 bits, and upstream does not use the highest value.
const MAX_CHUNKS: usize = 0xff_ffff;
/// Offsets of stored chunks have 40 bits.
const MAX_STORED: u64 = 1 << 40;
/// The chunk size limit for tables of version 2, whose 24-bit stored size cannot hold 16 MiB.
pub const MAX_CHUNK_V2: u32 = 8 << 20;

/// The set of sections in a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Form {
    /// Chunks and chunk table, without tar headers.
    Plain,
    /// Chunks, chunk table and digests with tar headers, and a table of contents. The bootstrap is a separate file.
    Toc,
    /// Chunks, chunk table and bootstrap with tar headers.
    Inline,
    /// All sections, as image converters write them.
    InlineToc,
}

impl Form {
    fn tar_headers(self) -> bool {
        self != Self::Plain
    }

    fn toc(self) -> bool {
        matches!(self, Self::Toc | Self::InlineToc)
    }

    /// Returns whether the bootstrap is inside the blob.
    pub fn inline(self) -> bool {
        matches!(self, Self::Inline | Self::InlineToc)
    }

    fn features(self) -> u32 {
        let beside_headers = match self {
            Self::Plain => return features::CAP_TAR_TOC,
            Self::Toc => features::HAS_TOC | features::INLINED_CHUNK_DIGEST,
            Self::Inline => features::INLINED_FS_META,
            Self::InlineToc => features::HAS_TOC | features::INLINED_CHUNK_DIGEST | features::INLINED_FS_META,
        };
        features::CAP_TAR_TOC | features::HAS_TAR_HEADER | beside_headers
    }
}

/// The settings of a blob.
#[derive(Debug, Clone)]
pub struct Options {
    /// The RAFS version. Blobs of version 5 have no chunk table.
    pub version: Version,
    /// Its sections.
    pub form: Form,
    /// The compressor of the chunks and the chunk table.
    pub compressor: Compressor,
    /// The digest algorithm of the chunks.
    pub algorithm: Algorithm,
    /// Aligns plain offsets to 4,096; version 6 always does.
    pub aligned: bool,
    /// The key, if the blob is to be encrypted. Version 6 only.
    pub cipher: Option<Cipher>,
    /// The size in bytes below which chunks are batched. Version 6 only.
    pub batch_size: Option<u32>,
}

impl Options {
    /// Returns the options of a blob of version 6 that is neither batched nor encrypted.
    pub fn new(form: Form, compressor: Compressor, algorithm: Algorithm) -> Self {
        Self {
            version: Version::V6,
            form,
            compressor,
            algorithm,
            aligned: true,
            cipher: None,
            batch_size: None,
        }
    }

    fn features(&self) -> u32 {
        let v6 = self.version == Version::V6;
        let mut bits = self.form.features();
        // Upstream does not set this flag for version 5.
        if v6 {
            bits |= features::ALIGNED;
        }
        if v6 && self.cipher.is_some() {
            bits |= features::CHUNK_INFO_V2 | features::ENCRYPTED;
        }
        if v6 && self.batch_size.is_some() {
            bits |= features::CHUNK_INFO_V2 | features::BATCH;
        }
        bits
    }
}

/// A compressed chunk, before encryption.
#[derive(Debug, Clone, Copy)]
pub struct StoredChunk<'a> {
    /// Digest of the plain bytes.
    pub digest: Digest,
    /// CRC-32C of the plain bytes, if the bootstrap is to have one.
    pub crc32: Option<u32>,
    /// Number of plain bytes (1 to 16 MiB).
    pub plain_len: u32,
    /// The codec of `bytes`; [`Codec::Plain`] if compression did not shrink them.
    pub codec: Codec,
    /// The bytes to store.
    pub bytes: &'a [u8],
}

/// Writes the chunks of a blob.
#[derive(Debug)]
pub struct BlobWriter<W> {
    out: Hashing<W>,
    options: Options,
    chunks: Vec<Chunk>,
    plain_size: u64,
    batches: Option<Batches>,
    encrypted: Option<Arc<Container>>,
    read_ahead: u32,
}

fn invalid(why: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, why)
}

impl<W: Write> BlobWriter<W> {
    /// Starts a blob.
    pub fn new(out: W, options: Options) -> Self {
        let batches = options.batch_size.map(Batches::new);
        let encrypted = options
            .cipher
            .clone()
            .map(|cipher| Arc::new(Container::Encrypted(cipher)));
        Self {
            out: Hashing::new(out),
            options,
            chunks: Vec::new(),
            plain_size: 0,
            batches,
            encrypted,
            read_ahead: 0,
        }
    }

    /// Writes any open batch, then appends a chunk and returns its index.
    ///
    /// Rejects a compressed chunk whose stored and plain sizes are equal, because readers detect compression by size
    /// alone.
    pub fn append(&mut self, chunk: StoredChunk<'_>) -> io::Result<ChunkIndex> {
        let raw = chunk.bytes.len() == chunk.plain_len as usize;
        if raw != (chunk.codec == Codec::Plain) || chunk.plain_len == 0 || chunk.plain_len > 16 << 20 {
            return Err(invalid("a chunk's codec and sizes disagree"));
        }
        self.write_batch()?;
        let encrypted = self.options.cipher.as_ref().map(|cipher| cipher.encrypt(chunk.bytes));
        let bytes = encrypted.as_deref().unwrap_or(chunk.bytes);
        let at = self.out.at;
        self.out.write(bytes)?;
        let index = self.push(chunk.digest, chunk.crc32, chunk.plain_len, chunk.codec)?;
        let written = &mut self.chunks[index.0 as usize];
        written.stored = at..self.out.at;
        written.container = self.encrypted.clone();
        Ok(index)
    }

    /// Adds an uncompressed small chunk to the open batch, and returns its index.
    ///
    /// # Panics
    ///
    /// If the options have no batch size.
    pub fn append_small(&mut self, digest: Digest, crc32: Option<u32>, plain: &[u8]) -> io::Result<ChunkIndex> {
        let batches = self.batches.as_ref().expect("a blob of small chunks has a batch size");
        if !batches.has_room_for(plain) {
            self.write_batch()?;
        }
        let len = u32::try_from(plain.len()).ok().filter(|&len| len != 0);
        let len = len.ok_or_else(|| invalid("a chunk's codec and sizes disagree"))?;
        let index = ChunkIndex(self.chunks.len() as u32);
        let codec = self.batches.as_mut().expect("looked at above").add(index, plain);
        self.push(digest, crc32, len, codec)
    }

    /// Adds a chunk to the table and assigns its uncompressed range. The stored range is set when its bytes are
    /// written.
    fn push(&mut self, digest: Digest, crc32: Option<u32>, len: u32, codec: Codec) -> io::Result<ChunkIndex> {
        if self.chunks.len() >= MAX_CHUNKS || self.out.at > MAX_STORED {
            return Err(io::Error::new(
                io::ErrorKind::FileTooLarge,
                "a blob holds 2^24 - 1 chunks and 1 TiB at most",
            ));
        }
        if self.options.features() & features::CHUNK_INFO_V2 != 0 && len > MAX_CHUNK_V2 {
            return Err(invalid("chunks of batched and encrypted blobs have 8 MiB at most"));
        }

        let index = ChunkIndex(self.chunks.len() as u32);
        let plain = self.plain_size..self.plain_size + u64::from(len);
        self.chunks.push(Chunk {
            encrypted: self.options.cipher.is_some(),
            digest: Some(digest),
            crc32,
            ..Chunk::new(index, plain, 0..0, codec, self.options.algorithm)
        });
        self.plain_size += u64::from(len);

        // RAFS v6 addresses chunks by block number, so it always aligns them.
        if self.options.aligned || self.options.version == Version::V6 {
            self.plain_size = self.plain_size.next_multiple_of(PAGE);
        }
        Ok(index)
    }

    /// Writes the open batch, if any.
    fn write_batch(&mut self) -> io::Result<()> {
        let at = self.out.at;
        let Some(batch) = self
            .batches
            .as_mut()
            .and_then(|batches| batches.take(self.options.compressor, self.options.cipher.as_ref()))
        else {
            return Ok(());
        };
        self.out.write(&batch.stored)?;
        for index in batch.members {
            let member = &mut self.chunks[index.0 as usize];
            member.stored = at..self.out.at;
            member.container = Some(Arc::clone(&batch.container));
        }
        Ok(())
    }

    /// Returns the chunks so far, by index. Those in the open batch have no stored range yet.
    pub fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    /// Marks all data written so far for readahead, up to the 32-bit limit.
    pub fn mark_read_ahead(&mut self) {
        self.read_ahead = u32::try_from(self.out.at).unwrap_or(u32::MAX);
    }

    /// Ends the data section, and writes the chunk table and digests.
    pub fn seal(mut self) -> io::Result<Sealed<W>> {
        self.write_batch()?;
        let mut toc = Toc::default();
        let form = self.options.form;
        if self.chunks.is_empty() {
            return Ok(Sealed::empty(self.out, form));
        }

        let out = &mut self.out;
        let data = 0..out.at;
        if form.tar_headers() {
            out.write(&tar_header(Section::Data, data.end))?;
        }
        toc.entries.push(TocEntry {
            section: Section::Data,
            codec: Codec::Plain,
            // Upstream includes the tar header in this digest only.
            digest: out.digest(),
            stored: data,
            plain_size: self.plain_size,
        });

        let containers = self.batches.as_ref().map_or(&[][..], Batches::written);
        let features = self.options.features();
        let mut info = BlobInfo {
            plain_size: self.plain_size,
            chunk_count: self.chunks.len() as u32,
            features,
            cipher: self.options.cipher.clone(),
            prefetch_size: self.read_ahead,
            ..BlobInfo::new(placeholder(), self.options.compressor, self.options.algorithm)
        };
        if self.options.version == Version::V6 {
            info.table = Some(write_tables(
                out,
                form,
                &info,
                &self.chunks,
                containers,
                info.compressor,
                &mut toc,
            )?);
        }
        info.stored_size = out.at;

        let mut toc_bytes = None;
        if form == Form::Toc {
            // The bootstrap is a separate file and needs the digest of the table of contents, which is now complete.
            toc_bytes = Some(write_toc(out, &toc, &mut info)?);
            info.stored_size = out.at;
        }

        // With an inlined bootstrap still to come, the digest is not final and the ID stays a placeholder.
        if !form.inline() {
            info.id = out.digest().into();
        }
        Ok(Sealed {
            out: self.out,
            form,
            info: Some(info),
            chunks: self.chunks,
            toc,
            toc_bytes,
        })
    }
}

fn placeholder() -> BlobId {
    BlobInfo::PLACEHOLDER.parse().expect("64 letters name a blob")
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;

    use proptest::prelude::*;

    use super::sealed::MAX_BUFFERED_BOOTSTRAP;
    use super::*;
    use crate::blob::section;
    use crate::blob::table::BlobTable;
    use crate::codec;
    use crate::v5;
    use crate::verified::Verified;

    fn write(options: &Options, contents: &[Vec<u8>], bootstrap: &[u8]) -> (Vec<u8>, Option<BlobInfo>, Vec<Chunk>) {
        let mut writer = BlobWriter::new(Vec::new(), options.clone());
        for plain in contents {
            let (codec, bytes) = codec::encode(options.compressor, plain);
            let digest = Algorithm::Blake3.digest(plain);
            if options.batch_size.is_some_and(|limit| plain.len() < limit as usize / 2) {
                writer.append_small(digest, None, plain).expect("memory");
                continue;
            }
            let chunk = StoredChunk {
                digest,
                crc32: None,
                plain_len: plain.len() as u32,
                codec,
                bytes: &bytes,
            };
            writer.append(chunk).expect("memory");
        }
        let sealed = writer.seal().expect("memory");
        let info = sealed.info().cloned();
        let chunks = sealed.chunks().to_vec();
        let finished = sealed.finish(bootstrap).expect("memory");
        assert_eq!(finished.digest, Algorithm::Sha256.digest(&finished.out));
        assert_eq!(finished.size, finished.out.len() as u64);
        (finished.out, info, chunks)
    }

    fn options() -> impl Strategy<Value = Options> {
        let form = prop_oneof![
            Just(Form::Plain),
            Just(Form::Toc),
            Just(Form::Inline),
            Just(Form::InlineToc)
        ];
        let compressor = prop_oneof![
            Just(Compressor::None),
            Just(Compressor::Lz4Block),
            Just(Compressor::Zstd)
        ];
        let cipher = prop::option::of((any::<[u8; 32]>(), any::<[u8; 16]>()));
        let batch_size = prop::option::of(prop_oneof![Just(4096), Just(8192)]);
        (form, compressor, cipher, batch_size).prop_map(|(form, compressor, cipher, batch_size)| Options {
            cipher: cipher.map(|(key, iv)| Cipher { key, iv }),
            batch_size,
            ..Options::new(form, compressor, Algorithm::Blake3)
        })
    }

    proptest! {
        #[test]
        fn every_blob_form_round_trips(
            contents in prop::collection::vec(prop_oneof![
                prop::collection::vec(0u8..4, 1..6000),
                prop::collection::vec(any::<u8>(), 1..30),
            ], 0..12),
            bootstrap in prop::collection::vec(0u8..9, 0..5000),
            options in options(),
        ) {
            let form = options.form;
            let (blob, info, chunks) = write(&options, &contents, &bootstrap);
            prop_assert_eq!(info.is_some(), !contents.is_empty());
            if let Some(info) = info {
                let range = info.table.as_ref().expect("a table").with_header();
                let table = BlobTable::read(&info, &blob[range.start as usize..range.end as usize]).expect("own table");
                prop_assert_eq!(table.chunks().len(), chunks.len());
                let joined = table.with_digests(&crate::ChunkTable::new(chunks)).expect("own chunks");
                for (chunk, plain) in joined.all().iter().zip(&contents) {
                    let stored = &blob[chunk.stored.start as usize..chunk.stored.end as usize];
                    let verified = Verified::decode(chunk, stored).expect("own chunk");
                    prop_assert_eq!(verified.bytes(), &plain[..]);
                }
                if form == Form::Plain {
                    prop_assert_eq!(info.id.digest(), Some(Algorithm::Sha256.digest(&blob)));
                    prop_assert_eq!(info.stored_size, blob.len() as u64);
                }
            }
            let mut blob = Cursor::new(blob);
            match form.inline() {
                true => prop_assert_eq!(section::read_bootstrap(&mut blob).expect("own bootstrap"), bootstrap),
                false => prop_assert!(section::read_bootstrap(&mut blob).is_err()),
            }
            prop_assert_eq!(section::read_toc(&mut blob).expect("readable").is_some(), form == Form::InlineToc || form == Form::Toc && !contents.is_empty());
        }
    }

    #[test]
    fn streamed_bootstrap_round_trips() {
        let mut bootstrap: Vec<u8> = (0..MAX_BUFFERED_BOOTSTRAP + 4096)
            .map(|at| (at / 1000 * at % 251) as u8)
            .collect();
        // The reader checks the head, so this is a superblock whose inode table fills the rest.
        let superblock = v5::format::Super {
            magic: v5::format::MAGIC.into(),
            version: v5::format::VERSION.into(),
            size: v5::format::SUPER_SIZE.into(),
            chunk_size: 4096.into(),
            inode_table_len: (bootstrap.len() as u32 / 4).into(),
            ..zerocopy::FromZeros::new_zeroed()
        };
        zerocopy::IntoBytes::write_to_prefix(&superblock, &mut bootstrap).expect("room");
        for form in [Form::Inline, Form::InlineToc] {
            let options = Options::new(form, Compressor::Zstd, Algorithm::Blake3);
            let (blob, ..) = write(&options, &[vec![7; 5000]], &bootstrap);
            let mut blob = Cursor::new(blob);
            assert!(
                section::read_bootstrap(&mut blob).expect("own bootstrap") == bootstrap,
                "{form:?}"
            );
            let sealed = BlobWriter::new(Vec::new(), options).seal().expect("memory");
            assert!(
                sealed.finish_from(&bootstrap[1..], bootstrap.len() as u64).is_err(),
                "a bootstrap that is cut short"
            );
        }
    }

    #[test]
    fn oversized_chunk_is_rejected_for_v2_table() {
        let plain = vec![0; MAX_CHUNK_V2 as usize + 1];
        let (codec, bytes) = codec::encode(Compressor::Zstd, &plain);
        let digest = Digest([0; 32]);
        let chunk = StoredChunk {
            digest,
            crc32: None,
            plain_len: plain.len() as u32,
            codec,
            bytes: &bytes,
        };
        let plain = Options::new(Form::Plain, Compressor::Zstd, Algorithm::Blake3);
        assert!(BlobWriter::new(Vec::new(), plain.clone()).append(chunk).is_ok());
        let encrypted = Options {
            cipher: Some(Cipher {
                key: [1; 32],
                iv: [2; 16],
            }),
            ..plain.clone()
        };
        for options in [
            encrypted,
            Options {
                batch_size: Some(4096),
                ..plain
            },
        ] {
            assert!(BlobWriter::new(Vec::new(), options).append(chunk).is_err());
        }
    }

    #[test]
    fn codec_and_size_mismatch_is_rejected() {
        let mut writer = BlobWriter::new(
            Vec::new(),
            Options::new(Form::Plain, Compressor::Zstd, Algorithm::Blake3),
        );
        let digest = Digest([0; 32]);
        for (plain_len, codec) in [(3, Codec::Zstd), (4, Codec::Plain), (0, Codec::Plain)] {
            let chunk = StoredChunk {
                digest,
                crc32: None,
                plain_len,
                codec,
                bytes: b"abc",
            };
            assert!(writer.append(chunk).is_err());
        }
    }
}
