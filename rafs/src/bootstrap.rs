//! Reads the metadata of an image of either RAFS version.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::Range;

use crate::blob::format::features;
use crate::chunk::{Chunk, ChunkIndex, ChunkTable, Codec, Compressor};
use crate::cipher::Cipher;
use crate::digest::{Algorithm, BlobId, Digest};
use crate::flags::Flags;
use crate::view::{View, invalid};
use crate::{v5, v6};

mod limits;

pub use limits::{HEAD_SIZE, MAX_SIZE, read};
pub(crate) use limits::{check_head, check_size};

/// An error in parsing a bootstrap or a blob's tables.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// A field has an invalid value.
    #[error("{what} at byte {at} is invalid: {why}")]
    Invalid {
        /// The structure or field.
        what: &'static str,
        /// Its offset.
        at: u64,
        /// The cause.
        why: String,
    },
    /// A structure reaches beyond the end.
    #[error("{what} at byte {at} reaches beyond the end ({len} bytes)")]
    Truncated {
        /// The structure.
        what: &'static str,
        /// Its offset.
        at: u64,
        /// The size of the input.
        len: u64,
    },
    /// A valid image that this reader cannot read.
    #[error("{0} is not supported")]
    Unsupported(String),
}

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
    pub fn from_mode(mode: u32) -> Option<Self> {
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
    /// Index of the blob in [`Bootstrap::blobs`].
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

    /// Returns the name of the object that holds the chunk table: the blob itself or its meta blob.
    pub fn table_object(&self) -> BlobId {
        if self.has(features::SEPARATE) { BlobId::from(self.meta_digest) } else { self.id.clone() }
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

#[derive(Debug)]
enum Layout {
    V5(v5::read::Layout),
    V6(v6::read::Layout),
}

/// One of two iterators over the same values.
enum OfVersion<A, B> {
    V5(A),
    V6(B),
}

impl<T, A: Iterator<Item = T>, B: Iterator<Item = T>> Iterator for OfVersion<A, B> {
    type Item = T;

    fn next(&mut self) -> Option<T> {
        match self {
            Self::V5(items) => items.next(),
            Self::V6(items) => items.next(),
        }
    }
}

/// The metadata of an image.
#[derive(Debug)]
pub struct Bootstrap<B> {
    bytes: B,
    layout: Layout,
    blobs: Vec<BlobInfo>,
}

impl<B: AsRef<[u8]>> Bootstrap<B> {
    /// Validates the superblock and tables of a bootstrap.
    pub fn open(bytes: B) -> Result<Self, FormatError> {
        let view = View(bytes.as_ref());
        let (layout, blobs) = match view.bytes("superblock", 0, 4)? {
            b"SFAR" => {
                let (layout, blobs) = v5::read::Layout::open(view)?;
                (Layout::V5(layout), blobs)
            }
            _ if view.len() < 4096 => {
                return Err(FormatError::Truncated { what: "superblock", at: 0, len: view.len() });
            }
            _ if view.bytes("superblock", 1024, 4)? == 0xE0F5_E1E2_u32.to_le_bytes() => {
                let (layout, blobs) = v6::read::Layout::open(view)?;
                (Layout::V6(layout), blobs)
            }
            _ => return Err(invalid("superblock", 0, "neither RAFS v5 nor RAFS v6")),
        };
        Ok(Self { bytes, layout, blobs })
    }

    /// Replaces the placeholder ID of an inlined bootstrap with that of its blob.
    pub fn name_inlined_blob(&mut self, id: &BlobId) {
        for blob in &mut self.blobs {
            if blob.id.as_str() == BlobInfo::PLACEHOLDER {
                blob.id = id.clone();
            }
        }
    }

    fn v5<'a>(&'a self, layout: &'a v5::read::Layout) -> v5::read::Image<'a> {
        v5::read::Image { bytes: View(self.bytes.as_ref()), layout }
    }

    fn v6<'a>(&'a self, layout: &'a v6::read::Layout) -> v6::read::Image<'a> {
        v6::read::Image { bytes: View(self.bytes.as_ref()), layout }
    }

    /// Returns the bytes of the bootstrap.
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_ref()
    }

    /// Returns the root directory.
    pub fn root(&self) -> Ino {
        match &self.layout {
            Layout::V5(_) => v5::read::Layout::ROOT,
            Layout::V6(layout) => layout.root,
        }
    }

    /// Returns the superblock's inode count. In v6, every name of a hard link counts.
    pub fn inode_count(&self) -> u64 {
        match &self.layout {
            Layout::V5(layout) => layout.inode_count,
            Layout::V6(layout) => layout.inos,
        }
    }

    /// Returns the chunk size in bytes: a power of two from 4,096 to 16 MiB.
    pub fn chunk_size(&self) -> u32 {
        match &self.layout {
            Layout::V5(layout) => layout.chunk_size,
            Layout::V6(layout) => layout.chunk_size,
        }
    }

    /// Returns the RAFS version, 5 or 6.
    pub fn version(&self) -> u8 {
        match &self.layout {
            Layout::V5(_) => 5,
            Layout::V6(_) => 6,
        }
    }

    /// Returns the flags of the image.
    pub fn flags(&self) -> Flags {
        match &self.layout {
            Layout::V5(layout) => layout.flags,
            Layout::V6(layout) => layout.flags,
        }
    }

    /// Returns whether any inode has extended attributes. A merged image may set this flag without having any.
    pub fn has_xattrs(&self) -> bool {
        self.flags().has(Flags::HAS_XATTR)
    }

    /// Returns the attributes of an inode.
    pub fn attr(&self, ino: Ino) -> Result<Attr, FormatError> {
        match &self.layout {
            Layout::V5(layout) => self.v5(layout).attr(ino),
            Layout::V6(layout) => self.v6(layout).attr(ino),
        }
    }

    /// Finds a name in a directory.
    pub fn lookup(&self, dir: Ino, name: &OsStr) -> Result<Option<Ino>, FormatError> {
        match &self.layout {
            Layout::V5(layout) => self.v5(layout).lookup(dir, name),
            Layout::V6(layout) => self.v6(layout).lookup(dir, name),
        }
    }

    /// Returns the entries of a directory from index `from`, including `.` and `..`.
    ///
    /// They are sorted by the bytes of their names. In v6 this includes `.`, so it is not always first. Iteration ends after an error.
    pub fn entries(
        &self,
        dir: Ino,
        from: u64,
    ) -> Result<impl Iterator<Item = Result<Entry<'_>, FormatError>>, FormatError> {
        match &self.layout {
            Layout::V5(layout) => Ok(OfVersion::V5(self.v5(layout).entries(dir, from)?)),
            Layout::V6(layout) => Ok(OfVersion::V6(self.v6(layout).entries(dir, from)?)),
        }
    }

    /// Returns the target of a symbolic link.
    pub fn readlink(&self, ino: Ino) -> Result<OsString, FormatError> {
        match &self.layout {
            Layout::V5(layout) => self.v5(layout).readlink(ino),
            Layout::V6(layout) => self.v6(layout).readlink(ino),
        }
    }

    /// Returns the extended attributes of an inode, full names.
    pub fn xattrs(&self, ino: Ino) -> Result<Vec<(OsString, Vec<u8>)>, FormatError> {
        match &self.layout {
            Layout::V5(layout) => self.v5(layout).xattrs(ino),
            Layout::V6(layout) => self.v6(layout).xattrs(ino),
        }
    }

    /// Returns an upper bound of the bytes that the attributes and extents of an inode take in the bootstrap.
    pub(crate) fn weight(&self, ino: Ino) -> Result<u64, FormatError> {
        match &self.layout {
            Layout::V5(layout) => self.v5(layout).weight(ino),
            Layout::V6(layout) => self.v6(layout).weight(ino),
        }
    }

    /// Returns the extents of `range` in a file, clipped to its size, in file order.
    pub fn extents(
        &self,
        ino: Ino,
        range: Range<u64>,
    ) -> Result<impl Iterator<Item = Result<Extent, FormatError>>, FormatError> {
        match &self.layout {
            Layout::V5(layout) => Ok(OfVersion::V5(self.v5(layout).extents(ino, range, &self.blobs)?)),
            Layout::V6(layout) => Ok(OfVersion::V6(self.v6(layout).extents(ino, range, &self.blobs)?)),
        }
    }

    /// Returns the blobs of the image, in the order of their EROFS devices.
    pub fn blobs(&self) -> &[BlobInfo] {
        &self.blobs
    }

    /// Returns the bootstrap's records for the chunks of `blob`. For a native blob these are all referenced chunks, with their
    /// authoritative digests.
    pub fn chunks(&self, blob: u16) -> Result<ChunkTable, FormatError> {
        if self.version() == 6 && !self.flags().has(Flags::TARFS) {
            // The chunk table of v6 has no duplicates.
            let mut chunks = Vec::new();
            self.visit_chunks(blob, |chunk| chunks.push(chunk))?;
            return Ok(ChunkTable::new(chunks));
        }
        let mut chunks = BTreeMap::new();
        self.visit_chunks(blob, |chunk| {
            chunks.insert((chunk.plain.start, chunk.index), chunk);
        })?;
        Ok(ChunkTable::new(chunks.into_values().collect()))
    }

    /// Like [`Self::chunks`], but passes each chunk to `visit`, in the image's order and possibly more than once.
    pub fn visit_chunks(&self, blob: u16, mut visit: impl FnMut(Chunk)) -> Result<(), FormatError> {
        let Some(info) = self.blobs.get(usize::from(blob)) else {
            return Err(FormatError::Unsupported(format!("blob {blob} of an image with {}", self.blobs.len())));
        };
        match &self.layout {
            Layout::V6(layout) if layout.flags.has(Flags::TARFS) => self.visit_tar_chunks(blob, info, &mut visit),
            Layout::V5(layout) => self.v5(layout).visit_chunks(blob, info, &mut visit),
            Layout::V6(layout) => self.v6(layout).visit_chunks(blob, info, &mut visit),
        }
    }

    /// Derives the chunks of a raw tar from the files' extents, since the image has no chunk table.
    fn visit_tar_chunks(&self, blob: u16, info: &BlobInfo, visit: &mut dyn FnMut(Chunk)) -> Result<(), FormatError> {
        for ino in crate::tree::Reading::of(self)?.nodes.into_keys() {
            if self.attr(ino)?.kind != Kind::Regular {
                continue;
            }
            for extent in self.extents(ino, 0..u64::MAX)? {
                let Extent { blob: of, chunk: index, plain, .. } = extent?;
                if of == blob {
                    visit(Chunk {
                        index,
                        plain: plain.clone(),
                        stored: plain,
                        codec: Codec::Plain,
                        encrypted: false,
                        algorithm: info.algorithm,
                        digest: None,
                        container: None,
                        crc32: None,
                    });
                }
            }
        }
        Ok(())
    }

    /// Returns the layout of the image as a block device; `None` for version 5.
    pub fn device(&self) -> Result<Option<Device>, FormatError> {
        match &self.layout {
            Layout::V5(_) => Ok(None),
            Layout::V6(layout) => self.v6(layout).device(&self.blobs).map(Some),
        }
    }

    /// Returns the prefetch table. The root as the only entry means everything.
    pub fn prefetch(&self) -> Result<Vec<Ino>, FormatError> {
        match &self.layout {
            Layout::V5(layout) => self.v5(layout).prefetch(),
            Layout::V6(layout) => self.v6(layout).prefetch(),
        }
    }
}
