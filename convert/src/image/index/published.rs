//! The index that a publisher builds. Unlike a node, it can add a blob, and so index any layer.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Read, Write as _};
use std::path::Path;

use anyhow::Context as _;
use nydus_rafs::{Compressor, Digest, codec};
use nydus_registry::signed_index::{Blob, Statement};

use super::Filling;
use super::format::{Holder, Index, LongBlocks};
use crate::hashing::Hashing;
use crate::layer::reference::{Reading, ReferenceError};
use crate::layer::stream::LayerCompression;
use crate::zran::Spacing;

/// One pass over a layer.
pub(crate) struct Pass<'p> {
    /// The caller must discard the result unless the layer's bytes have matched this digest.
    pub(crate) digest: Digest,
    pub(crate) size: u64,
    /// What its media type demands.
    pub(crate) compression: Option<LayerCompression>,
    /// Otherwise only a zstd layer is.
    pub(crate) recompresses: bool,
    pub(crate) index: &'p Path,
    /// It is empty.
    pub(crate) chunks: &'p File,
}

/// What another process reports if [`needs_recompression`].
#[derive(Debug, thiserror::Error)]
#[error("it cannot be read in parts")]
pub(crate) struct Unseekable;

/// Returns why a pass has failed, if one that recompresses would not.
pub(crate) fn needs_recompression(error: &anyhow::Error) -> Option<&'static str> {
    match error.downcast_ref() {
        Some(ReferenceError::Sparse(_)) => Some("has a sparse file; recompressing"),
        _ if error.is::<Unseekable>() => Some("cannot be read in parts; recompressing"),
        _ => error
            .is::<LongBlocks>()
            .then_some("has long gzip blocks; recompressing"),
    }
}

impl Pass<'_> {
    /// Writes the layer's index, and its recompressed chunks if it needs them. Returns the statement to sign.
    pub(crate) fn run(&self, layer: impl Read) -> anyhow::Result<Statement> {
        // `Filling` repeats short reads. Here it ensures that the first buffer has the whole magic number.
        let mut layer = BufReader::new(Filling(layer));
        let found = LayerCompression::of(layer.fill_buf().context("reading the layer")?);
        let compression = self.compression.unwrap_or(found);

        // `BufReader` returns a short read where its buffer ends, and seek points must not depend on how reads are
        // split.
        let layer = Filling(layer);
        // Seek points exist only for gzip, so a zstd layer is always recompressed, chunk by chunk.
        let (index, chunks) = if self.recompresses || compression == LayerCompression::Zstd {
            self.recompress(layer, compression)
                .map(|(index, chunks)| (index, Some(chunks)))?
        } else {
            let reading = Reading {
                compression: Some(compression),
                spacing: Spacing::ForSize(self.size),
                store: None,
                digest: Some(self.digest),
            };
            (Index::of_any_layer(layer, reading)?, None)
        };

        index
            .write(self.index)
            .with_context(|| format!("writing {}", self.index.display()))?;
        let mut written = Hashing::new(File::open(self.index)?);
        let size = io::copy(&mut written, &mut io::sink())?;
        Ok(Statement {
            layer: index.layer(),
            diff_id: index.diff_id(),
            index: Blob {
                digest: written.digest(),
                size,
            },
            chunks,
        })
    }

    /// Indexes a layer while compressing each chunk separately into a new blob. Returns the index and that blob.
    fn recompress(&self, layer: impl Read, compression: LayerCompression) -> anyhow::Result<(Index, Blob)> {
        let mut out = Hashing::new(BufWriter::with_capacity(1 << 20, self.chunks));
        let mut store = |plain: &[u8]| {
            let (codec, stored) = codec::encode(Compressor::Zstd, plain);
            let start = out.len();
            out.write_all(&stored).map(|()| (codec, start..out.len()))
        };
        let reading = Reading {
            compression: Some(compression),
            store: Some(&mut store),
            digest: Some(self.digest),
            ..Reading::default()
        };
        let mut index = Index::of_any_layer(layer, reading)?;

        // The layer's digest is appended to make the blob unique. Two layers could yield the same bytes with different
        // chunk boundaries, and a cache knows only one set of boundaries per blob.
        out.write_all(&index.layer().0)
            .and_then(|()| out.flush())
            .context("writing to the work directory")?;
        let blob = Blob {
            digest: out.digest(),
            size: out.len(),
        };
        index.holder = Some(Holder {
            digest: blob.digest.0,
            size: blob.size,
        });
        Ok((index, blob))
    }
}
