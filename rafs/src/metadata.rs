//! The values that bootstraps of both versions describe: inodes, entries, extents and blobs.

use std::ffi::OsStr;
use std::ops::Range;

use crate::blob::format::features;
use crate::chunk::{ChunkIndex, ChunkTable, Compressor};
use crate::cipher::Cipher;
use crate::digest::{Algorithm, BlobId, Digest};

/// The bytes that an entry of a directory takes besides its name.
pub(crate) const ENTRY_WEIGHT: u64 = 12;

/// The number of an inode: the nid in v6, the inode number in v5. At most 48 bits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Ino(pub u64);

/// The type of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Kind {
    /// A regular file.
    Regular,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A character device.
    CharDevice,
    /// A block device.
    BlockDevice,
    /// A named pipe.
    Fifo,
    /// A socket.
    Socket,
}

impl Kind {
    /// Returns the type that the upper bits of `st_mode` name.
    pub(crate) fn from_mode(mode: u32) -> Option<Self> {
        Some(match mode & 0o170_000 {
            0o100_000 => Self::Regular,
            0o040_000 => Self::Directory,
            0o120_000 => Self::Symlink,
            0o020_000 => Self::CharDevice,
            0o060_000 => Self::BlockDevice,
            0o010_000 => Self::Fifo,
            0o140_000 => Self::Socket,
            _ => return None,
        })
    }

    /// Returns whether Linux lets this type have an extended attribute. It keeps `user.*` to files and directories.
    pub fn allows_xattr(self, name: &OsStr) -> bool {
        matches!(self, Self::Regular | Self::Directory) || !name.as_encoded_bytes().starts_with(b"user.")
    }

    /// Returns the upper bits of `st_mode`.
    pub fn mode(self) -> u32 {
        match self {
            Self::Regular => 0o100_000,
            Self::Directory => 0o040_000,
            Self::Symlink => 0o120_000,
            Self::CharDevice => 0o020_000,
            Self::BlockDevice => 0o060_000,
            Self::Fifo => 0o010_000,
            Self::Socket => 0o140_000,
        }
    }
}

/// The attributes of an inode, as for `stat(2)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attr {
    /// The inode.
    pub ino: Ino,
    /// Its type.
    pub kind: Kind,
    /// Permission bits, with set-uid, set-gid and sticky.
    pub permissions: u16,
    /// The link count.
    pub nlink: u32,
    /// Owner; `None` if the image omits owners, so that readers report their own.
    pub uid: Option<u32>,
    /// Group, likewise.
    pub gid: Option<u32>,
    /// Device number in the encoding of `stat(2)`; 0 unless the file is a device.
    pub rdev: u32,
    /// Size in bytes.
    pub size: u64,
    /// Seconds of the modification time.
    pub mtime: i64,
    /// Nanoseconds of the modification time.
    pub mtime_nsec: u32,
}

/// A directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The inode.
    pub ino: Ino,
    /// Its type.
    pub kind: Kind,
    /// The name; `.` and `..` are among the entries.
    pub name: &'a OsStr,
}

/// A range of a file within one chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// Index of the blob in [`crate::Bootstrap::blobs`].
    pub blob: u16,
    /// The chunk.
    pub chunk: ChunkIndex,
    /// Bytes of the file.
    pub file: Range<u64>,
    /// The same bytes in the blob's plain address space.
    pub plain: Range<u64>,
}

/// The location of a blob's chunk table (upstream's "compression information").
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TableLocation {
    /// Its stored range, which the 4,096-byte header follows.
    pub stored: Range<u64>,
    /// Size of the table once decompressed.
    pub plain_size: u64,
    /// Its compressor.
    pub compressor: Compressor,
}

/// One blob of an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobInfo {
    /// Its ID.
    pub id: BlobId,
    /// The stored size according to the image.
    pub stored_size: u64,
    /// Size of the plain address space.
    pub plain_size: u64,
    /// Number of chunks in its chunk table, those unused by this image included.
    pub chunk_count: u32,
    /// Its compressor.
    pub compressor: Compressor,
    /// The digest algorithm of its chunks.
    pub algorithm: Algorithm,
    /// Feature bits, see [`features`].
    pub features: u32,
    /// The location of its chunk table, if it has one.
    pub table: Option<TableLocation>,
    /// Size of its table of contents with the tar header after it; 0 where it is not known.
    pub toc_size: u32,
    /// Digest of its table of contents; zeros where it is not known.
    pub toc_digest: Digest,
    /// Name of the object that holds the chunk table, if the features have `SEPARATE`; else zeros.
    pub meta_digest: Digest,
    /// Size of that object, or 0.
    pub meta_size: u64,
    /// The key, if it is encrypted.
    pub cipher: Option<Cipher>,
    /// The number of stored bytes to read ahead from the start (v5 only; 0 for none).
    pub prefetch_size: u32,
}

impl BlobInfo {
    /// The blob ID in an inlined bootstrap, which cannot know the digest of the blob that contains it.
    pub const PLACEHOLDER: &str = "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx";

    /// Creates the entry of an empty blob.
    pub fn new(id: BlobId, compressor: Compressor, algorithm: Algorithm) -> Self {
        Self {
            id,
            stored_size: 0,
            plain_size: 0,
            chunk_count: 0,
            compressor,
            algorithm,
            features: features::ALIGNED | features::CAP_TAR_TOC,
            table: None,
            toc_size: 0,
            toc_digest: Digest([0; 32]),
            meta_digest: Digest([0; 32]),
            meta_size: 0,
            cipher: None,
            prefetch_size: 0,
        }
    }

    /// Returns whether all feature bits of `bits` are set.
    pub fn has(&self, bits: u32) -> bool {
        self.features & bits == bits
    }

    /// Returns where the blob's own table is, if a reader needs it beside the chunks `known` from the bootstrap.
    pub fn needed_table(&self, known: &ChunkTable) -> Option<&TableLocation> {
        let is_native = !known.all().is_empty() && !self.has(features::ZRAN) && !self.has(features::BATCH);
        self.table.as_ref().filter(|_| !is_native)
    }

    /// Returns the name of the object that holds the chunk table: the blob itself or its meta blob.
    pub fn table_object(&self) -> BlobId {
        if self.has(features::SEPARATE) {
            BlobId::from(self.meta_digest)
        } else {
            self.id.clone()
        }
    }
}

/// The layout of an EROFS image as one block device: the bootstrap, then the plain bytes of each blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// Size of its blocks, in bytes.
    pub block: u64,
    /// The range of each blob on the device, in blob order. The gaps are unused.
    pub blobs: Vec<Range<u64>>,
}
