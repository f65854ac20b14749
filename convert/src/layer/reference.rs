//! Indexes a layer whose data stays in the original tar or gzip stream.
//!
//! The result is a chunk table: the position of each chunk in the stream and, for gzip, the seek points.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Read};
use std::ops::Range;
use std::sync::Arc;

use nydus_rafs::blob::format::features;
use nydus_rafs::blob::write::{MAX_CHUNK_V2, Reference};
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Algorithm, BlobInfo, Chunk, ChunkIndex, Codec, Compressor, Container, Digest, Programs32};
use serde::{Deserialize, Serialize};

use super::stream::{LayerCompression, StreamError};
use super::{Layer, LayerBuilder, Rules};
use crate::hashing::HashingBeside;
use crate::layer::BodyId;
use crate::pack::{BodyDigest, PackError, fold};
use crate::tar::{Archive, Entry, Global, TarError};
use crate::zran::{Indexer, Spacing};

/// The alignment of plain offsets.
pub(crate) const PAGE: u64 = 4096;

/// An error in indexing a layer.
#[derive(Debug, thiserror::Error)]
pub enum ReferenceError {
    /// It cannot be read.
    #[error(transparent)]
    Layer(#[from] StreamError),
    /// A sparse file, whose holes are not in the stream.
    #[error("`{0}` is a sparse file, which cannot be referenced: convert the layer instead")]
    Sparse(String),
    /// The layer is compressed with zstd, which has no seek points.
    #[error(
        "it is compressed with zstd: only gzip layers and plain tars can be referred to; convert the layer instead"
    )]
    Zstd,
    /// A raw tar is required, but the layer is compressed.
    #[error("it is compressed: tar-tarfs needs an uncompressed tar")]
    Compressed,
    /// Chunks too large for the table.
    #[error("a chunk size of {0} bytes is too large: the limit for referenced layers is 8 MiB")]
    ChunkSize(u32),
}

impl From<TarError> for ReferenceError {
    fn from(error: TarError) -> Self {
        Self::Layer(error.into())
    }
}

impl From<super::LayerError> for ReferenceError {
    fn from(error: super::LayerError) -> Self {
        Self::Layer(error.into())
    }
}

/// An indexed layer.
#[derive(Debug)]
pub struct IndexedLayer {
    /// The tree; its files refer to blob 0.
    pub layer: Layer,
    /// The digests of the file contents.
    pub bodies: Vec<BodyDigest>,
    /// The contents of the chunk table.
    pub reference: Reference,
    /// Digest of the tar.
    pub tar: Digest,
}

/// The uncompressed tar.
enum Stream<R> {
    Gzip(Box<Indexer<R>>),
    Plain(R),
    /// Only for chunks that are stored elsewhere.
    Zstd(Box<zstd::Decoder<'static, BufReader<R>>>),
}

impl<R: Read> Read for Stream<R> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Gzip(indexer) => indexer.read(into),
            Self::Plain(input) => input.read(into),
            Self::Zstd(decoder) => decoder.read(into),
        }
    }
}

/// Indexes a gzip stream or tar, reading it to its end.
pub fn read(input: impl Read, rules: Rules, chunk_size: u32) -> Result<IndexedLayer, ReferenceError> {
    let ((layer, bodies), reference, tar) = scan(input, chunk_size, Reading::default(), |scanner| {
        scanner.layer(rules, true)
    })?;
    Ok(IndexedLayer {
        layer,
        bodies,
        reference,
        tar,
    })
}

/// An entry of a tar, with the global headers before it and the numbers of its chunks. The last step has no entry.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Step {
    pub(crate) globals: Vec<Global>,
    pub(crate) entry: Option<Entry>,
    pub(crate) chunks: Vec<u32>,
}

/// Stores a chunk outside its layer, and returns how and where.
pub(crate) type ChunkStore<'s> = &'s mut dyn FnMut(&[u8]) -> io::Result<(Codec, Range<u64>)>;

/// How a layer is read.
#[derive(Default)]
pub(crate) struct Reading<'s> {
    /// None: as its first bytes say.
    pub(crate) compression: Option<LayerCompression>,
    pub(crate) spacing: Spacing,
    /// Gets each distinct chunk.
    pub(crate) store: Option<ChunkStore<'s>>,
    /// The digest of the layer, if its download checks that. Otherwise it is computed.
    pub(crate) digest: Option<Digest>,
}

/// The entries of a tar, and the 32-bit programs among them.
pub(crate) struct Listing {
    pub(crate) steps: Vec<Step>,
    pub(crate) programs32: Programs32,
}

/// Like [`read`], but returns the entries instead of their tree.
pub(crate) fn list(
    input: impl Read,
    chunk_size: u32,
    reading: Reading<'_>,
) -> Result<(Listing, Reference, Digest), ReferenceError> {
    scan(input, chunk_size, reading, Scanner::steps)
}

/// Reads a layer once, while `entries` walks its tar. Returns the result of `entries`, the places of the chunks, and
/// the digest of the uncompressed tar.
fn scan<'s, R: Read, T>(
    input: R,
    chunk_size: u32,
    Reading {
        compression,
        spacing,
        store,
        digest,
    }: Reading<'s>,
    entries: impl FnOnce(&mut Scanner<'s, BufReader<HashingBeside<R>>>) -> Result<T, ReferenceError>,
) -> Result<(T, Reference, Digest), ReferenceError> {
    if chunk_size > MAX_CHUNK_V2 {
        return Err(ReferenceError::ChunkSize(chunk_size));
    }

    let mut input = BufReader::with_capacity(256 << 10, hashing(input, digest)?);
    let start = input.fill_buf().map_err(|source| TarError::Read { at: 0, source })?;
    let (stream, compressor) = match compression.unwrap_or(LayerCompression::of(start)) {
        LayerCompression::Gzip => (
            Stream::Gzip(Box::new(Indexer::new(input).with(spacing))),
            Compressor::Gzip,
        ),
        LayerCompression::Plain => (Stream::Plain(input), Compressor::None),
        // A zstd stream has no seek points, so it is usable only if `store` copies its chunks elsewhere.
        LayerCompression::Zstd if store.is_some() => {
            let decoder =
                nydus_rafs::codec::zstd_layer(BufReader::with_capacity(zstd::zstd_safe::DCtx::in_size(), input))
                    .map_err(|source| TarError::Read { at: 0, source })?;
            (Stream::Zstd(decoder.into()), Compressor::Zstd)
        }
        LayerCompression::Zstd => return Err(ReferenceError::Zstd),
    };

    let mut scanner = Scanner {
        store,
        ..Scanner::new(stream, chunk_size)?
    };
    let entries = entries(&mut scanner)?;

    // The readers are unwrapped in turn, and yield the tar's digest, the seek points and the layer's digest.
    let Scanner { archive, chunks, .. } = scanner;
    let (stream, tar) = archive.into_inner().finish();
    let (input, points) = match stream {
        Stream::Gzip(indexer) => indexer.finish(),
        Stream::Plain(input) => (input, Vec::new()),
        Stream::Zstd(decoder) => (decoder.finish().into_inner(), Vec::new()),
    };
    let (id, stored_size) = finish(input)?;
    let algorithm = Algorithm::Sha256;
    let reference = Reference {
        id: id.into(),
        stored_size,
        compressor,
        algorithm,
        chunks,
        points,
    };
    Ok((entries, reference, tar))
}

fn hashing<R>(input: R, known: Option<Digest>) -> Result<HashingBeside<R>, TarError> {
    HashingBeside::new(input, known).map_err(|source| TarError::Read { at: 0, source })
}

/// Drains the input and returns its digest and size.
fn finish<R: Read>(mut input: BufReader<HashingBeside<R>>) -> Result<(Digest, u64), ReferenceError> {
    io::copy(&mut input, &mut io::sink()).map_err(|source| TarError::Read { at: 0, source })?;
    let hashing = input.into_inner();
    let size = hashing.len();
    Ok((hashing.finish().1, size))
}

/// A layer that is used as a blob unchanged.
#[derive(Debug)]
pub struct RawLayer {
    /// The tree; its files refer to blob 0.
    pub layer: Layer,
    /// The blob table entry; `None` if the layer has no data.
    pub info: Option<BlobInfo>,
    /// The blob's chunks.
    pub chunks: Vec<Chunk>,
}

/// Indexes an uncompressed tar that is mounted as it is, reading it to its end.
pub(crate) fn read_raw(input: impl Read, rules: Rules, chunk_size: u32) -> Result<RawLayer, ReferenceError> {
    let mut input = BufReader::with_capacity(256 << 10, hashing(input, None)?);
    let start = input.fill_buf().map_err(|source| TarError::Read { at: 0, source })?;
    if LayerCompression::of(start) != LayerCompression::Plain {
        return Err(ReferenceError::Compressed);
    }
    let mut scanner = Scanner::new(Stream::Plain(input), chunk_size)?;
    let (layer, _) = scanner.layer(rules, false)?;
    let Scanner { archive, chunks, .. } = scanner;
    let (Stream::Plain(input), _) = archive.into_inner().finish() else {
        unreachable!("it was made of a plain one")
    };
    let (id, size) = finish(input)?;
    let info = (!chunks.is_empty()).then(|| BlobInfo {
        stored_size: size,
        plain_size: size,
        chunk_count: u32::try_from(chunks.len()).unwrap_or(u32::MAX),
        features: features::TARFS | features::CAP_TAR_TOC,
        ..BlobInfo::new(id.into(), Compressor::None, Algorithm::Sha256)
    });
    Ok(RawLayer { layer, info, chunks })
}

struct Scanner<'s, R> {
    store: Option<ChunkStore<'s>>,
    archive: Archive<HashingBeside<Stream<R>>>,
    chunk_size: u32,
    chunks: Vec<Chunk>,
    plain_size: u64,
    by_digest: HashMap<Digest, ChunkIndex>,
    bodies: Vec<BodyDigest>,
    programs32: Programs32,
}

impl<R: Read> Scanner<'_, R> {
    fn new(stream: Stream<R>, chunk_size: u32) -> Result<Self, ReferenceError> {
        let archive = Archive::new(hashing(stream, None)?);
        Ok(Self {
            store: None,
            archive,
            chunk_size,
            chunks: Vec::new(),
            plain_size: 0,
            by_digest: HashMap::new(),
            bodies: Vec::new(),
            programs32: Programs32::NONE,
        })
    }

    /// Reads the tar into a tree, and cuts its files into chunks. With `hashed`, chunks are hashed and deduplicated.
    fn layer(&mut self, rules: Rules, hashed: bool) -> Result<(Layer, Vec<BodyDigest>), ReferenceError> {
        let mut builder = LayerBuilder::new(rules);
        loop {
            let entry = self.archive.next_entry()?;
            builder.apply_globals(self.archive.take_globals())?;
            let Some(entry) = entry else { break };
            let size = entry.size;
            let body = LayerBuilder::wants_body(&entry).then(|| {
                self.bodies.push(None);
                BodyId(self.bodies.len() - 1)
            });
            builder.add(entry.clone(), body)?;
            let Some(body) = body else { continue };
            // Chunks are ranges of the tar, which lacks the holes of a sparse file.
            if !self.archive.is_whole() {
                return Err(ReferenceError::Sparse(entry.name()));
            }

            let mut left = size;
            while left > 0 {
                let len = left.min(u64::from(self.chunk_size));
                let begun = (left == size).then_some(&entry);
                left -= len;
                let chunk_index = if hashed {
                    self.chunk(len, body, begun)?
                } else {
                    self.raw_chunk(len, begun)?
                };
                builder.place_chunk((body, ChunkRef::new(0, chunk_index)));
            }
        }

        self.archive.drain()?;
        builder.note_programs(self.programs32);
        Ok((builder.finish()?, std::mem::take(&mut self.bodies)))
    }

    /// Lists the tar's entries with the numbers of their chunks, so that the tree can be built later without the tar.
    fn steps(&mut self) -> Result<Listing, ReferenceError> {
        let mut steps = Vec::new();
        // The digests of whole files are not needed here, so all files share one dummy body.
        self.bodies.push(None);
        loop {
            let entry = self.archive.next_entry()?;
            let mut chunks = Vec::new();
            if let Some(entry) = entry.as_ref().filter(|entry| LayerBuilder::wants_body(entry)) {
                // The tar lacks the holes of a sparse file, so its chunks have to be stored elsewhere.
                if !self.archive.is_whole() && self.store.is_none() {
                    return Err(ReferenceError::Sparse(entry.name()));
                }
                for start in (0..entry.size).step_by(self.chunk_size as usize) {
                    let len = (entry.size - start).min(self.chunk_size.into());
                    let begun = (start == 0).then_some(entry);
                    chunks.push(self.chunk(len, BodyId(0), begun)?.0);
                }
            }
            // A final step without an entry carries any trailing global headers.
            let is_last = entry.is_none();
            steps.push(Step {
                globals: self.archive.take_globals(),
                entry,
                chunks,
            });
            if is_last {
                self.archive.drain()?;
                return Ok(Listing {
                    steps,
                    programs32: self.programs32,
                });
            }
        }
    }

    /// Reads the next `len` bytes of the file `body` as one chunk, and returns its index. Equal chunks share an index.
    /// `begun` is the file's entry if this is its first chunk.
    fn chunk(&mut self, len: u64, body: BodyId, begun: Option<&Entry>) -> Result<ChunkIndex, ReferenceError> {
        let position = self.archive.position();
        // A chunk that stays in a gzip layer needs a seek point, so the indexer is told where it begins and ends.
        let seeks = self.store.is_none();
        if let Stream::Gzip(indexer) = self.archive.input_mut().inner_mut()
            && seeks
        {
            indexer.begin_chunk(u64::from(self.chunk_size));
        }
        let mut plain = vec![0; usize::try_from(len).expect("at most 8 MiB")];
        self.archive.read_body_exact(&mut plain)?;
        let in_layer = match self.archive.input_mut().inner_mut() {
            Stream::Gzip(indexer) if seeks => indexer.end_chunk(),
            _ => (Codec::Plain, position..position + len),
        };

        if let Some(entry) = begun {
            self.examine(entry, &plain);
        }

        // A duplicate still counts towards the digest of its file.
        let digest = Algorithm::Sha256.digest(&plain);
        let folded = &mut self.bodies[body.0];
        *folded = fold(Algorithm::Sha256, *folded, digest);
        if let Some(&index) = self.by_digest.get(&digest) {
            return Ok(index);
        }

        // With a store, the chunk is written there. Otherwise it is referenced where it lies in the layer.
        let (codec, stored) = match &mut self.store {
            Some(store) => store(&plain).map_err(|source| {
                StreamError::Pack(PackError::Write {
                    chunk: self.chunks.len(),
                    source,
                })
            })?,
            None => in_layer,
        };
        let start = self.plain_size;
        let crc32 = Some(crc32c::crc32c(&plain));
        self.plain_size = (start + len).next_multiple_of(PAGE);

        // `push` replaces the index 0 with the chunk's position in the table.
        let index = self.push(Chunk {
            digest: Some(digest),
            crc32,
            ..Chunk::new(ChunkIndex(0), start..start + len, stored, codec, Algorithm::Sha256)
        });
        self.by_digest.insert(digest, index);
        Ok(index)
    }

    /// Chunks of a raw tar are neither hashed nor deduplicated: the kernel reads the tar directly.
    fn raw_chunk(&mut self, len: u64, begun: Option<&Entry>) -> Result<ChunkIndex, ReferenceError> {
        let at = self.archive.position();
        let mut head = Vec::new();
        if let Some(entry) = begun {
            head.resize(len.min(Programs32::HEAD_SIZE as u64) as usize, 0);
            self.archive.read_body_exact(&mut head)?;
            self.examine(entry, &head);
        }
        self.archive.skip_part(len - head.len() as u64)?;
        let range = at..at + len;
        let chunk = Chunk::new(ChunkIndex(0), range.clone(), range, Codec::Plain, Algorithm::Sha256);
        Ok(self.push(chunk))
    }

    fn examine(&mut self, entry: &Entry, head: &[u8]) {
        self.programs32 |= Programs32::of_file(&entry.path, entry.permissions.into(), head);
    }

    fn push(&mut self, chunk: Chunk) -> ChunkIndex {
        let index = ChunkIndex(u32::try_from(self.chunks.len()).unwrap_or(u32::MAX));
        self.chunks.push(Chunk { index, ..chunk });
        index
    }
}

/// Attaches the seek points to the chunks of a gzip stream, so that they can be decoded.
pub fn with_points(chunks: &[Chunk], points: &[Arc<Container>]) -> Vec<Chunk> {
    let chunk_index = |chunk: &Chunk| {
        let mut chunk = chunk.clone();
        if let Codec::Zran { context, .. } = chunk.codec
            && let Some(container) = points.get(context as usize)
            && let Container::Point(point) = &**container
        {
            chunk.stored = point.stored.clone();
            chunk.container = Some(Arc::clone(container));
        }
        chunk
    };
    chunks.iter().map(chunk_index).collect()
}

#[cfg(test)]
mod tests;
