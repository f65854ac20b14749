//! Copies chunks of an image into a new blob, without recompressing them where possible.

use std::borrow::Cow;
use std::collections::HashMap;
use std::io::{BufWriter, IntoInnerError};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nydus_rafs::blob::write::{BlobWriter, Options, StoredChunk};
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::{Algorithm, BlobInfo, Chunk, ChunkIndex, Codec, Compressor, Digest, codec};

use super::contents::Contents;
use super::output::{BlobTarget, Output, open_blob, persist_blob};

/// Builds a blob from the chunks of other blobs.
pub(super) struct Copy<'c> {
    from: &'c mut Contents,
    to: BlobWriter<BufWriter<Output>>,
    dir: PathBuf,
    compressor: Compressor,
    algorithm: Algorithm,
    /// The chunks written so far, by digest and plain length.
    written: HashMap<(Digest, usize), ChunkIndex>,
}

impl<'c> Copy<'c> {
    /// Starts a blob that is stored in `dir` under its digest.
    pub(super) fn begin(from: &'c mut Contents, options: Options, dir: &Path) -> anyhow::Result<Self> {
        let (out, _) = open_blob(&BlobTarget::Directory(dir.to_owned()))?;
        let compressor = options.compressor;
        let algorithm = options.algorithm;
        let to = BlobWriter::new(BufWriter::with_capacity(256 << 10, out), options);
        Ok(Self {
            from,
            to,
            dir: dir.to_owned(),
            compressor,
            algorithm,
            written: HashMap::new(),
        })
    }

    /// Verifies a chunk and appends it unless it is a duplicate. Returns its index.
    pub(super) fn copy_chunk(&mut self, from: ChunkRef) -> anyhow::Result<ChunkIndex> {
        let id = &self.from.image.blobs()[usize::from(from.blob)].id;
        let label = format!("chunk {} of blob {id}", from.chunk.0);
        let chunk = self
            .from
            .chunk_at(from)
            .with_context(|| format!("{label} is missing"))?;
        let (stored, plain) = self.from.fetch(from.blob, &chunk).with_context(|| label.clone())?;

        let digest = match chunk.digest {
            Some(digest) if chunk.algorithm == self.algorithm => digest,
            _ => self.algorithm.digest(&plain),
        };
        if let Some(&written) = self.written.get(&(digest, plain.len())) {
            return Ok(written);
        }

        // The stored bytes are copied as they are if they decode on their own, with no batch, seek point or key, and
        // suit the new blob's compressor.
        let reusable = chunk.container.is_none() && [Codec::Plain, self.compressor.codec()].contains(&chunk.codec);
        let (codec, bytes) = match reusable {
            true => (chunk.codec, Cow::Borrowed(&stored[..])),
            false => codec::encode(self.compressor, &plain),
        };
        let plain_len = u32::try_from(plain.len()).context("a chunk")?;
        let stored = StoredChunk {
            digest,
            crc32: chunk.crc32,
            plain_len,
            codec,
            bytes: &bytes,
        };
        let index = self.to.append(stored).with_context(|| format!("writing {label}"))?;
        self.written.insert((digest, plain.len()), index);
        Ok(index)
    }

    /// Finishes the blob and returns its blob table entry and chunks.
    pub(super) fn finish(self) -> anyhow::Result<(BlobInfo, Vec<Chunk>)> {
        const WRITING: &str = "writing the blob";
        let mut sealed = self.to.seal().context(WRITING)?;
        let info = sealed.info().cloned().context("a blob without chunks")?;
        let chunks = sealed.take_chunks();
        let out = sealed.finish(&[]).context(WRITING)?.out;
        let out = out.into_inner().map_err(IntoInnerError::into_error).context(WRITING)?;
        persist_blob(out, Some(&self.dir), &info.id, true)?;
        Ok((info, chunks))
    }
}
