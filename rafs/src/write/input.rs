//! The inputs of both bootstrap writers, and their validation.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::OsStrExt;

use crate::chunk::{Chunk, ChunkIndex, Compressor};
use crate::digest::{Algorithm, BlobId};
use crate::tree::{ChunkRef, NodeId};

/// The RAFS version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum Version {
    /// The older format, which the kernel cannot mount without a daemon.
    V5,
    /// An EROFS image.
    #[default]
    V6,
}

impl Version {
    /// Returns the version with this number.
    pub fn from_number(number: u8) -> Option<Self> {
        match number {
            5 => Some(Self::V5),
            6 => Some(Self::V6),
            _ => None,
        }
    }

    /// Returns its number.
    pub fn number(self) -> u8 {
        match self {
            Self::V5 => 5,
            Self::V6 => 6,
        }
    }
}

/// An error in writing a bootstrap.
#[derive(Debug, thiserror::Error)]
pub enum WriteError {
    /// The root is not a directory.
    #[error("the root is not a directory")]
    Root,
    /// A directory has two names.
    #[error("a directory has two names (node {})", .0.0)]
    DirectoryTwice(NodeId),
    /// An invalid file name.
    #[error("invalid file name {0:?}")]
    Name(OsString),
    /// The target of a symbolic link has no bytes or more than 4,096.
    #[error("a symbolic link cannot have {0} bytes")]
    Symlink(usize),
    /// An extended attribute that the format cannot hold.
    #[error(
        "the extended attribute {0:?} has a prefix that is none of user, system.posix_acl_*, trusted and \
         security, or is too long"
    )]
    Xattr(OsString),
    /// A file's chunk count does not match its size.
    #[error("a file of {size} bytes has {chunks} chunks")]
    Chunks {
        /// The file's size.
        size: u64,
        /// Its chunk count.
        chunks: usize,
    },
    /// A file refers to a chunk that no table has.
    #[error("blob {} has no chunk {}", .0.blob, .0.chunk.0)]
    UnknownChunk(ChunkRef),
    /// A chunk's plain address is not a multiple of the block size, or too large.
    #[error("chunk {} of blob {} does not begin at a block", .0.chunk.0, .0.blob)]
    Address(ChunkRef),
    /// A blob ID is too long or a duplicate.
    #[error("blob ID {0} is longer than 64 bytes or a duplicate")]
    BlobName(BlobId),
    /// The chunk size is not a power of two from 4,096 to 16 MiB.
    #[error("a chunk size of {0} bytes is not a power of two from 4096 to 16777216")]
    ChunkSize(u32),
    /// A node to prefetch has no name in the tree.
    #[error("the node {} to prefetch has no name", .0.0)]
    Prefetch(NodeId),
    /// A count exceeds the format's limit.
    #[error("the image has too many {0}")]
    TooMany(&'static str),
    /// A blob has another compressor or digest algorithm than the image, which version 5 does not allow.
    #[error(
        "blob {0} has another compressor or digest than the image, and RAFS v5 allows only one: use the \
         same settings, or version 6"
    )]
    Mixed(BlobId),
    /// The bytes could not be written.
    #[error("could not write the bootstrap")]
    Out(#[from] io::Error),
    /// A blob that only version 6 can describe.
    #[error("blob {0} is batched, encrypted, a raw tar or a gzip stream: only RAFS v6 can describe it")]
    NeedsV6(BlobId),
}

/// The settings of a bootstrap.
#[derive(Debug, Clone, smart_default::SmartDefault)]
// The defaults are upstream's: version 6, 1 MiB, zstd and BLAKE3.
pub struct Options {
    /// The RAFS version.
    #[default(Version::V6)]
    pub version: Version,
    /// The chunk size in bytes: a power of two from 4,096 to 16 MiB.
    #[default(1 << 20)]
    pub chunk_size: u32,
    /// The builder's compressor; in version 6 each blob names its own.
    #[default(Compressor::Zstd)]
    pub compressor: Compressor,
    /// The builder's digest algorithm; in version 6 each blob names its own.
    #[default(Algorithm::Blake3)]
    pub algorithm: Algorithm,
    /// Whether inodes carry owners; otherwise readers report their own.
    #[default(true)]
    pub explicit_ids: bool,
    /// Sets the xattr flag even without extended attributes, as merged images do.
    pub claim_xattrs: bool,
    /// Blobs are raw tars, blocks have 512 bytes. Version 6 only.
    pub tarfs: bool,
    /// The prefetch table, from [`crate::Tree::prefetch`]. The root as the only entry means everything.
    pub prefetch: Vec<NodeId>,
}

/// The chunks of all blobs by their index.
pub(crate) struct Chunks<'a>(Vec<ByIndex<'a>>);

/// The chunks of a blob in the order of their index.
enum ByIndex<'a> {
    /// The table is already sorted.
    Table(&'a [Chunk]),
    Sorted(Vec<&'a Chunk>),
}

impl<'a> Chunks<'a> {
    pub(super) fn new<C: AsRef<[Chunk]>>(tables: &'a [C]) -> Self {
        let by_index = |table: &'a C| {
            let table = table.as_ref();
            if table.is_sorted_by_key(|chunk| chunk.index) {
                return ByIndex::Table(table);
            }
            let mut chunks: Vec<&Chunk> = table.iter().collect();
            chunks.sort_by_key(|chunk| chunk.index);
            ByIndex::Sorted(chunks)
        };
        Self(tables.iter().map(by_index).collect())
    }

    pub(crate) fn get(&self, wanted: ChunkRef) -> Result<&'a Chunk, WriteError> {
        let chunks = self
            .0
            .get(usize::from(wanted.blob))
            .ok_or(WriteError::UnknownChunk(wanted))?;
        chunks.get(wanted.chunk).ok_or(WriteError::UnknownChunk(wanted))
    }
}

impl<'a> ByIndex<'a> {
    fn at(&self, position: usize) -> Option<&'a Chunk> {
        match self {
            Self::Table(chunks) => chunks.get(position),
            Self::Sorted(chunks) => chunks.get(position).copied(),
        }
    }

    fn get(&self, wanted: ChunkIndex) -> Option<&'a Chunk> {
        // Without gaps, a chunk's position is its index.
        if let Some(chunk) = self.at(wanted.0 as usize).filter(|chunk| chunk.index == wanted) {
            return Some(chunk);
        }
        let found = match self {
            Self::Table(chunks) => chunks.binary_search_by_key(&wanted, |chunk| chunk.index),
            Self::Sorted(chunks) => chunks.binary_search_by_key(&wanted, |chunk| chunk.index),
        };
        self.at(found.ok()?)
    }
}

pub(crate) fn check_name(name: &OsStr) -> Result<(), WriteError> {
    let bytes = name.as_bytes();
    let fits = !bytes.is_empty() && bytes.len() <= 255 && !bytes.contains(&b'/') && !bytes.contains(&0);
    if fits && bytes != b"." && bytes != b".." {
        Ok(())
    } else {
        Err(WriteError::Name(name.to_owned()))
    }
}

pub(crate) fn check_target(target: &OsStr) -> Result<(), WriteError> {
    if (1..=4096).contains(&target.len()) {
        Ok(())
    } else {
        Err(WriteError::Symlink(target.len()))
    }
}

/// The xattr name prefixes and their codes in version 6. The first match is used.
pub(crate) const XATTR_PREFIXES: [(u8, &[u8]); 5] = [
    (1, b"user."),
    (2, b"system.posix_acl_access"),
    (3, b"system.posix_acl_default"),
    (4, b"trusted."),
    (6, b"security."),
];

/// Splits an xattr name into prefix code and suffix. Rejects what the kernel would.
pub(crate) fn xattr_name<'n>(name: &'n OsStr, value: &[u8]) -> Result<(u8, &'n [u8]), WriteError> {
    let found = XATTR_PREFIXES
        .iter()
        .find_map(|(code, prefix)| Some((*code, name.as_bytes().strip_prefix(*prefix)?)));
    found
        .filter(|(_, suffix)| suffix.len() <= 255 && name.len() <= 255 && value.len() <= usize::from(u16::MAX))
        .ok_or_else(|| WriteError::Xattr(name.to_owned()))
}
