//! Writes the sections after the chunks: chunk table, digests, inlined bootstrap and table of contents.

use std::borrow::Cow;
use std::io::{self, Read, Write};
use std::sync::Arc;

use zerocopy::IntoBytes;

use super::hashing::Hashing;
use super::{Form, PAGE};
use crate::blob::format::{TableHeader, features};
use crate::blob::section::{Section, tar_header};
use crate::blob::table::BlobTable;
use crate::blob::toc::{Toc, TocEntry};
use crate::chunk::{Chunk, Codec, Compressor, Container};
use crate::codec;
use crate::digest::{Algorithm, BlobId, Digest, Sha256};
use crate::metadata::{BlobInfo, TableLocation};

/// The number of digests per write.
const DIGESTS_PER_WRITE: usize = 4096;
/// Bootstraps up to this many bytes are compressed in memory, and larger ones as a stream.
pub(super) const MAX_BUFFERED_BOOTSTRAP: u64 = 4 << 20;

/// A blob whose chunks are complete.
#[derive(Debug)]
pub struct Sealed<W> {
    pub(super) out: Hashing<W>,
    pub(super) form: Form,
    pub(super) info: Option<BlobInfo>,
    pub(super) chunks: Vec<Chunk>,
    pub(super) toc: Toc,
    pub(super) toc_bytes: Option<Vec<u8>>,
}

/// A complete blob.
#[derive(Debug)]
pub struct Finished<W> {
    /// The underlying writer, not flushed.
    pub out: W,
    /// SHA-256 of all bytes: the blob's digest in a registry.
    pub digest: Digest,
    /// Number of bytes; 0 for a plain blob without chunks.
    pub size: u64,
    /// Upstream's ID for the blob. It differs from `digest` only if there is a digest section.
    pub builder_id: Digest,
    /// SHA-256 and size of the table of contents with its tar header, if there is one.
    pub toc: Option<(Digest, u32)>,
}

/// Chunks in an existing object: an original layer.
#[derive(Debug)]
pub struct Reference {
    /// Name of the object.
    pub id: BlobId,
    /// Its size.
    pub stored_size: u64,
    /// Gzip if it is a gzip stream, else none.
    pub compressor: Compressor,
    /// The digest algorithm of the chunks.
    pub algorithm: Algorithm,
    /// The chunks, in the order of their index.
    pub chunks: Vec<Chunk>,
    /// The gzip seek points, in the order of their index.
    pub points: Vec<Arc<Container>>,
}

impl<W: Write> Sealed<W> {
    /// Writes the chunk table of `reference`, and the sections after it, to a separate object.
    pub fn reference(out: W, form: Form, reference: Reference) -> io::Result<Self> {
        // The table is zstd regardless of the layer's compression.
        Self::reference_with(out, form, reference, Compressor::Zstd)
    }

    /// Writes the metadata object of a layer whose data stays in place, like [`Self::reference`]. `table` is the
    /// compressor of its chunk table.
    pub fn reference_with(out: W, form: Form, reference: Reference, table: Compressor) -> io::Result<Self> {
        let chunks = reference.chunks;
        let mut out = Hashing::new(out);
        let mut toc = Toc::default();
        if chunks.is_empty() {
            return Ok(Self::empty(out, form));
        }

        // The chunks of a gzip layer are read through seek points, which this feature announces.
        let zran = if reference.compressor == Compressor::Gzip {
            features::ZRAN
        } else {
            0
        };
        let mut info = BlobInfo {
            stored_size: reference.stored_size,
            plain_size: chunks.last().map_or(0, |chunk| chunk.plain.end.next_multiple_of(PAGE)),
            chunk_count: chunks.len() as u32,
            features: form.features() | features::ALIGNED | features::CHUNK_INFO_V2 | features::SEPARATE | zran,
            ..BlobInfo::new(reference.id, reference.compressor, reference.algorithm)
        };
        let location = write_tables(&mut out, form, &info, &chunks, &reference.points, table, &mut toc)?;
        info.table = Some(location);
        let mut toc_bytes = None;
        if form == Form::Toc {
            toc_bytes = Some(write_toc(&mut out, &toc, &mut info)?);
        }

        // With an inlined bootstrap still to come, the object's digest and size are not known yet.
        if !form.inline() {
            info.meta_digest = out.digest();
            info.meta_size = out.at;
        }
        Ok(Self {
            out,
            form,
            info: Some(info),
            chunks,
            toc,
            toc_bytes,
        })
    }

    pub(super) fn empty(out: Hashing<W>, form: Form) -> Self {
        Self {
            out,
            form,
            info: None,
            chunks: Vec::new(),
            toc: Toc::default(),
            toc_bytes: None,
        }
    }

    /// Returns the blob's entry for the bootstrap; `None` if it has no chunks.
    ///
    /// The ID is [`BlobInfo::PLACEHOLDER`] if the bootstrap is inlined, since the digest is not known yet.
    pub fn info(&self) -> Option<&BlobInfo> {
        self.info.as_ref()
    }

    /// Returns the chunks, in the order of their index.
    pub fn chunks(&self) -> &[Chunk] {
        &self.chunks
    }

    /// Takes the chunks, in the order of their index. The remaining sections do not need them.
    pub fn take_chunks(&mut self) -> Vec<Chunk> {
        std::mem::take(&mut self.chunks)
    }

    /// Returns upstream's ID for the bytes written so far.
    pub fn builder_id(&self) -> Digest {
        self.out.builder_digest()
    }

    /// Writes the bootstrap, if the form has it in the blob, and the table of contents.
    pub fn finish(self, bootstrap: &[u8]) -> io::Result<Finished<W>> {
        self.finish_from(bootstrap, bootstrap.len() as u64)
    }

    /// Appends the bootstrap, if the blob inlines it, and the table of contents. Unlike [`Self::finish`], it takes the
    /// `len` bytes from a reader, and streams a large bootstrap.
    pub fn finish_from(mut self, mut bootstrap: impl Read, len: u64) -> io::Result<Finished<W>> {
        let out = &mut self.out;
        let mut toc = self.toc_bytes;
        if self.form.inline() {
            let at = out.at;
            let mut plain = HashingReader {
                from: bootstrap.by_ref().take(len),
                sha256: Sha256::default(),
                len: 0,
            };
            // Only a table of contents can record a codec, so without one the bootstrap stays uncompressed.
            let codec = match self.form.toc() {
                false => {
                    io::copy(&mut plain, &mut WriteAdapter(out))?;
                    Codec::Plain
                }
                true if len > MAX_BUFFERED_BOOTSTRAP => {
                    codec::compress_stream(&mut plain, len, WriteAdapter(out))?;
                    Codec::Zstd
                }
                true => {
                    let mut bytes = Vec::new();
                    plain.read_to_end(&mut bytes)?;
                    let (codec, stored) = codec::encode_once(Compressor::Zstd, &bytes);
                    out.write(&stored)?;
                    codec
                }
            };
            if plain.len != len {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }

            let digest = plain.sha256.finish();
            let section = Section::Bootstrap;
            self.toc.entries.push(TocEntry {
                section,
                codec,
                digest,
                stored: at..out.at,
                plain_size: len,
            });
            out.write(&tar_header(Section::Bootstrap, out.at - at))?;
            if self.form.toc() {
                let bytes = toc_with_header(&self.toc);
                out.write(&bytes)?;
                toc = Some(bytes);
            }
        }
        Ok(Finished {
            digest: self.out.digest(),
            size: self.out.at,
            builder_id: self.out.builder_digest(),
            toc: toc.map(|bytes| (Algorithm::Sha256.digest(&bytes), bytes.len() as u32)),
            out: self.out.out,
        })
    }
}

/// Writes the chunk table, and the digests if the blob has a table of contents.
pub(super) fn write_tables<W: Write>(
    out: &mut Hashing<W>,
    form: Form,
    info: &BlobInfo,
    chunks: &[Chunk],
    containers: &[Arc<Container>],
    compressor: Compressor,
    toc: &mut Toc,
) -> io::Result<TableLocation> {
    let encrypt = |bytes| match &info.cipher {
        Some(cipher) => Cow::Owned(cipher.encrypt(bytes)),
        None => Cow::Borrowed(bytes),
    };
    let contexts = info
        .has(features::CHUNK_INFO_V2)
        .then(|| BlobTable::to_v2(chunks, containers));
    let v1 = if contexts.is_none() {
        BlobTable::to_v1(chunks)
    } else {
        Vec::new()
    };
    let plain = contexts.as_ref().map_or(&v1, |contexts| &contexts.plain);

    let (codec, stored) = codec::encode_once(compressor, plain);
    let at = out.at;
    out.write(&encrypt(&stored))?;
    let table = TableLocation {
        stored: at..out.at,
        plain_size: plain.len() as u64,
        compressor: if codec == Codec::Plain {
            Compressor::None
        } else {
            compressor
        },
    };

    let bits = info.features;
    let mut header = TableHeader::new(bits, chunks.len() as u32, &table);
    if let Some(contexts) = &contexts {
        header = header.with(contexts);
    }
    out.write(&encrypt(header.as_bytes()))?;

    toc.entries.push(TocEntry {
        section: Section::Table,
        codec,
        digest: Algorithm::Sha256.digest(plain),
        stored: table.stored.clone(),
        plain_size: table.plain_size,
    });
    toc.entries.push(TocEntry {
        section: Section::TableHeader,
        codec: Codec::Plain,
        digest: Algorithm::Sha256.digest(header.as_bytes()),
        stored: table.stored.end..out.at,
        plain_size: out.at - table.stored.end,
    });

    if form.tar_headers() {
        out.write(&tar_header(Section::Table, out.at - at))?;
    }
    if form.toc() {
        write_digests(out, chunks, toc)?;
    }
    Ok(table)
}

/// Writes the digests of all chunks as one section, and lists it in `toc`.
fn write_digests<W: Write>(out: &mut Hashing<W>, chunks: &[Chunk], toc: &mut Toc) -> io::Result<()> {
    let at = out.at;
    out.builder = Some(out.sha256.clone());
    let mut hash = Sha256::default();
    for some in chunks.chunks(DIGESTS_PER_WRITE) {
        let digests: Vec<[u8; 32]> = some
            .iter()
            .map(|chunk| chunk.digest.map_or([0; 32], |digest| digest.0))
            .collect();
        hash.update(digests.as_flattened());
        out.write_skipping_builder(digests.as_flattened())?;
    }

    let size = out.at - at;
    toc.entries.push(TocEntry {
        section: Section::Digests,
        codec: Codec::Plain,
        digest: hash.finish(),
        stored: at..out.at,
        plain_size: size,
    });
    out.write(&tar_header(Section::Digests, size))?;
    Ok(())
}

/// Writes the table of contents and records its size and digest in `info`.
pub(super) fn write_toc<W: Write>(out: &mut Hashing<W>, toc: &Toc, info: &mut BlobInfo) -> io::Result<Vec<u8>> {
    let bytes = toc_with_header(toc);
    info.toc_size = bytes.len() as u32;
    info.toc_digest = Algorithm::Sha256.digest(&bytes);
    out.write(&bytes)?;
    Ok(bytes)
}

fn toc_with_header(toc: &Toc) -> Vec<u8> {
    let mut bytes = toc.to_bytes();
    let header = tar_header(Section::Toc, bytes.len() as u64);
    bytes.extend_from_slice(&header);
    bytes
}

/// Counts and hashes what is read.
struct HashingReader<R> {
    from: R,
    sha256: Sha256,
    len: u64,
}

impl<R: Read> Read for HashingReader<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let len = self.from.read(into)?;
        self.sha256.update(&into[..len]);
        self.len += len as u64;
        Ok(len)
    }
}

/// Adapts [`Hashing`] to [`Write`].
struct WriteAdapter<'h, W>(&'h mut Hashing<W>);

impl<W: Write> Write for WriteAdapter<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
