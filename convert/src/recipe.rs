//! The settings that determine the chunks of an image.

use nydus_rafs::codec::Search;
use nydus_rafs::{Algorithm, Bootstrap, Compressor, Version};

/// The settings for chunking, hashing and compression.
#[derive(Debug, Clone, Copy, PartialEq, Eq, smart_default::SmartDefault)]
// The defaults are upstream's.
pub struct Recipe {
    /// The version of the format.
    #[default(Version::V6)]
    pub version: Version,
    /// The compressor.
    #[default(Compressor::Zstd)]
    pub compressor: Compressor,
    /// The digest algorithm.
    #[default(Algorithm::Blake3)]
    pub algorithm: Algorithm,
    /// The size of all chunks of a file but the last: a power of two from 4 KiB to 16 MiB.
    #[default(1 << 20)]
    pub chunk_size: u32,
    /// Aligns plain offsets to 4 KiB; RAFS v6 always does.
    pub aligned: bool,
    /// The size in bytes below which small files are batched; RAFS v6 only.
    pub batch_size: Option<u32>,
    /// Whether chunks are encrypted; version 6 only.
    pub encrypt: bool,
    /// The match finder settings of zstd.
    #[default(Search::Level)]
    pub search: Search,
}

impl Recipe {
    /// Returns the settings in an image's superblock.
    pub(crate) fn of<B: AsRef<[u8]>>(image: &Bootstrap<B>) -> Self {
        Self {
            version: Version::from_number(image.version()).unwrap_or_default(),
            compressor: image.flags().compressor(),
            algorithm: image.flags().algorithm(),
            chunk_size: image.chunk_size(),
            ..Self::default()
        }
    }
}
