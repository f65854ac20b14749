//! Turns the bytes of a layer into its tree and blob data, in one pass.

use std::io::{self, BufRead, BufReader, Read, Write};

use nydus_rafs::Programs32;
use nydus_rafs::blob::write::BlobWriter;

use super::{Layer, LayerBuilder, LayerError, Rules};
use crate::pack::{BodyDigest, PackError, Packed, Packer};
use crate::tar::{Archive, Entry, TarError};

/// The decompression buffer, in bytes. Reading 512-byte headers directly from a decoder is mostly call overhead.
const BUFFER_SIZE: usize = 128 << 10;

/// An error in converting a layer to a blob.
#[derive(Debug, thiserror::Error)]
pub enum StreamError {
    /// The layer is invalid.
    #[error(transparent)]
    Layer(#[from] LayerError),
    /// The blob cannot be written.
    #[error(transparent)]
    Pack(#[from] PackError),
}

impl From<TarError> for StreamError {
    fn from(error: TarError) -> Self {
        Self::Layer(error.into())
    }
}

/// Reads the tar `input` to its end and packs its files. Returns the tree, the digests of the file contents, and the
/// blob.
///
/// The tree's files refer to blobs as [`crate::dictionary::Dictionary`] numbers them.
///
/// # Errors
///
/// If the tar or one of its entries is unusable, or the blob cannot be written.
pub(crate) fn pack_tar<R: Read, W: Write>(
    input: R,
    rules: Rules,
    chunk_size: u32,
    packer: Packer<'_, W>,
) -> Result<(Layer, Vec<BodyDigest>, BlobWriter<W>), StreamError> {
    let mut archive = Archive::new(BufReader::with_capacity(BUFFER_SIZE, input));
    let mut packer = LayerPacker::new(rules, chunk_size, packer);
    loop {
        let entry = archive.next_entry()?;
        packer.builder.apply_globals(archive.take_globals())?;
        let Some(entry) = entry else { break };
        packer.add(entry, |chunk| archive.read_body_exact(chunk))?;
    }
    archive.drain()?;
    packer.finish()
}

/// Adds entries to a layer's tree, and their bodies to its blob.
pub(crate) struct LayerPacker<'p, W: Write> {
    builder: LayerBuilder,
    chunk_size: u32,
    packer: Packer<'p, W>,
}

impl<'p, W: Write> LayerPacker<'p, W> {
    pub(crate) fn new(rules: Rules, chunk_size: u32, packer: Packer<'p, W>) -> Self {
        Self {
            builder: LayerBuilder::new(rules),
            chunk_size,
            packer,
        }
    }

    /// Adds an entry. `read` fills a buffer with the next bytes of its body.
    pub(crate) fn add(
        &mut self,
        entry: Entry,
        mut read: impl FnMut(&mut [u8]) -> Result<(), TarError>,
    ) -> Result<(), StreamError> {
        let size = entry.size;
        let path = entry.path.clone();
        let mode = entry.permissions.into();
        let body = LayerBuilder::wants_body(&entry).then(|| self.packer.begin(size));
        // Adds the entry first, so that an invalid one fails before its data is processed.
        self.builder.add(entry, body)?;
        let Some(body) = body else { return Ok(()) };
        let mut left = size;
        while left > 0 {
            let len = left.min(u64::from(self.chunk_size));
            let mut chunk = self.packer.buffer(usize::try_from(len).expect("at most 16 MiB"));
            read(&mut chunk)?;
            if left == size {
                self.builder.note_programs(Programs32::of_file(&path, mode, &chunk));
            }
            left -= len;
            self.packer.push(body, chunk)?;
            // Workers compress in the background, so these chunks may belong to earlier entries.
            for placed in self.packer.placed() {
                self.builder.place_chunk(placed);
            }
        }
        Ok(())
    }

    /// Returns the tree, the digests of the file contents, and the blob.
    pub(crate) fn finish(mut self) -> Result<(Layer, Vec<BodyDigest>, BlobWriter<W>), StreamError> {
        let Packed { bodies, placed, blob } = self.packer.finish()?;
        for placed in placed {
            self.builder.place_chunk(placed);
        }
        Ok((self.builder.finish()?, bodies, blob))
    }
}

/// The compression of a layer, detected from its first bytes because manifests are sometimes wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub(crate) enum LayerCompression {
    /// gzip, of one member or several.
    Gzip,
    /// zstd, of one frame or several.
    Zstd,
    /// A bare tar.
    Plain,
}

impl LayerCompression {
    /// Detects the compression from the first bytes.
    pub(crate) fn of(start: &[u8]) -> Self {
        match start {
            [0x1f, 0x8b, 0x08, ..] => Self::Gzip,
            // A zstd frame, or a skippable one (seekable variants begin with it).
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Self::Zstd,
            _ => Self::Plain,
        }
    }

    /// Returns a reader of the tar inside `input`.
    pub(crate) fn open<'r>(self, input: impl BufRead + Send + 'r) -> io::Result<Box<dyn Read + Send + 'r>> {
        Ok(match self {
            Self::Gzip => Box::new(flate2::bufread::MultiGzDecoder::new(input)),
            Self::Zstd => Box::new(nydus_rafs::codec::zstd_layer(input)?),
            Self::Plain => Box::new(input),
        })
    }
}
