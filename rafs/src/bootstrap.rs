//! Reads the metadata of an image of RAFS v5 or v6, or of Nydus 3.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::ops::Range;
use std::path::Path;

use crate::chunk::{Chunk, ChunkTable, Codec};
use crate::digest::BlobId;
pub use crate::error::FormatError;
use crate::error::invalid;
use crate::flags::Flags;
pub(crate) use crate::metadata::Entry;
pub use crate::metadata::{Attr, BlobInfo, Device, Extent, Ino, Kind, TableLocation};
use crate::programs32::Programs32;
pub use crate::v7::{MAX_METAS_SIZE, ReadMeta, StartupCopy};
use crate::view::View;
use crate::{v5, v6, v7};

mod head;
mod limits;

pub use head::Head;
pub use limits::{HEAD_SIZE, MAX_SIZE, read};
pub(crate) use limits::{check_head, check_size};

#[derive(Debug)]
enum VersionedLayout {
    V5(v5::read::V5Layout),
    V6(v6::read::V6Layout),
}

/// One of two iterators over the same values.
enum Versioned<A, B> {
    V5(A),
    V6(B),
}

impl<T, A: Iterator<Item = T>, B: Iterator<Item = T>> Iterator for Versioned<A, B> {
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
    layout: VersionedLayout,
    blobs: Vec<BlobInfo>,
    /// Only version 7 has them.
    groups: Option<v7::Groups>,
}

impl<B: AsRef<[u8]>> Bootstrap<B> {
    /// Validates the superblock and tables of a RAFS bootstrap. One of Nydus 3 is refused by name.
    pub fn open(bytes: B) -> Result<Self, FormatError> {
        if v7::is_v7(View(bytes.as_ref())) {
            return Err(FormatError::Refused {
                cause: "the image is of Nydus 3, and this command needs RAFS v5 or v6".to_owned(),
                remedy: "convert the original image with Shoal's nydusify",
            });
        }
        Self::without_metas(bytes)
    }

    /// Like [`Self::open`], but also opens a bootstrap of Nydus 3, whose chunks are listed in files beside it.
    pub fn open_with(bytes: B, read: &mut ReadMeta<'_>) -> Result<Self, FormatError> {
        let mut opened = Self::without_metas(bytes)?;
        if let VersionedLayout::V6(layout) = &opened.layout
            && layout.is_v7
        {
            let bytes = View(opened.bytes.as_ref());
            let image = v6::read::Image { bytes, layout };
            opened.groups = Some(v7::Groups::read(image, &mut opened.blobs, read)?);
        }
        Ok(opened)
    }

    fn without_metas(bytes: B) -> Result<Self, FormatError> {
        let view = View(bytes.as_ref());
        let (layout, blobs) = match view.bytes("superblock", 0, 4)? {
            b"SFAR" => {
                let (layout, blobs) = v5::read::V5Layout::open(view)?;
                (VersionedLayout::V5(layout), blobs)
            }
            _ if view.len() < 4096 => return Err(view.truncated("superblock", 0)),
            _ if v7::is_v7(view) => {
                let (layout, blobs) = v7::open(view)?;
                (VersionedLayout::V6(layout), blobs)
            }
            _ if view.bytes("superblock", 1024, 4)? == 0xE0F5_E1E2_u32.to_le_bytes() => {
                let (layout, blobs) = v6::read::V6Layout::open(view)?;
                (VersionedLayout::V6(layout), blobs)
            }
            _ => return Err(invalid("superblock", 0, "neither RAFS v5 nor RAFS v6")),
        };
        Ok(Self {
            bytes,
            layout,
            blobs,
            groups: None,
        })
    }

    /// Replaces the placeholder ID of an inlined bootstrap with that of its blob.
    pub fn name_inlined_blob(&mut self, id: &BlobId) {
        for blob in &mut self.blobs {
            if blob.id.as_str() == BlobInfo::PLACEHOLDER {
                blob.id = id.clone();
            }
        }
    }

    fn v5<'a>(&'a self, layout: &'a v5::read::V5Layout) -> v5::read::Image<'a> {
        v5::read::Image {
            bytes: View(self.bytes.as_ref()),
            layout,
        }
    }

    fn v6<'a>(&'a self, layout: &'a v6::read::V6Layout) -> v6::read::Image<'a> {
        v6::read::Image {
            bytes: View(self.bytes.as_ref()),
            layout,
        }
    }

    /// Returns the bytes of the bootstrap.
    pub fn bytes(&self) -> &[u8] {
        self.bytes.as_ref()
    }

    /// Returns the root directory.
    pub fn root(&self) -> Ino {
        match &self.layout {
            VersionedLayout::V5(_) => v5::read::V5Layout::ROOT,
            VersionedLayout::V6(layout) => layout.root,
        }
    }

    /// Returns the superblock's inode count. In v6, every name of a hard link counts.
    pub fn inode_count(&self) -> u64 {
        match &self.layout {
            VersionedLayout::V5(layout) => layout.inode_count,
            VersionedLayout::V6(layout) => layout.inos,
        }
    }

    /// Returns the chunk size in bytes: a power of two from 4,096 to 16 MiB. In version 7 each file has its own, and
    /// this is the usual one.
    pub fn chunk_size(&self) -> u32 {
        match &self.layout {
            VersionedLayout::V5(layout) => layout.chunk_size,
            VersionedLayout::V6(layout) => layout.chunk_size,
        }
    }

    /// Returns the RAFS version, 5 or 6, or 7 for Nydus 3.
    pub fn version(&self) -> u8 {
        match &self.layout {
            VersionedLayout::V5(_) => 5,
            VersionedLayout::V6(layout) if layout.is_v7 => 7,
            VersionedLayout::V6(_) => 6,
        }
    }

    /// Returns whether the bytes of a file that lie in no extent are zeros. Otherwise such a file is damaged.
    pub fn has_holes(&self) -> bool {
        self.version() == 7
    }

    /// Returns the chunks that the image's ondemand layer repeats, in the order in which a start has read them.
    pub fn startup_copies(&self) -> &[StartupCopy] {
        self.groups.as_ref().map_or(&[], |groups| &groups.copies)
    }

    /// Returns the flags of the image.
    pub fn flags(&self) -> Flags {
        match &self.layout {
            VersionedLayout::V5(layout) => layout.flags,
            VersionedLayout::V6(layout) => layout.flags,
        }
    }

    /// Returns whether any inode has extended attributes. A merged image may set this flag without having any.
    pub fn has_xattrs(&self) -> bool {
        self.flags().has(Flags::HAS_XATTR)
    }

    /// Returns the 32-bit programs that the builder has noted, or that a dynamic linker betrays.
    pub fn programs32(&self) -> Programs32 {
        // A damaged directory fails the reads that need it.
        let child = |dir: Ino, name: &OsStr| self.lookup(dir, name).ok().flatten();
        let exists = |path: &Path| path.iter().try_fold(self.root(), child).is_some();
        let mut found = self.flags().programs32();
        found |= Programs32::of_loaders(exists);
        found
    }

    /// Returns the attributes of an inode.
    pub fn attr(&self, ino: Ino) -> Result<Attr, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => self.v5(layout).attr(ino),
            VersionedLayout::V6(layout) => self.v6(layout).attr(ino),
        }
    }

    /// Finds a name in a directory.
    pub fn lookup(&self, dir: Ino, name: &OsStr) -> Result<Option<Ino>, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => self.v5(layout).lookup(dir, name),
            VersionedLayout::V6(layout) => self.v6(layout).lookup(dir, name),
        }
    }

    /// Returns the entries of a directory from index `from`, including `.` and `..`.
    ///
    /// They are sorted by the bytes of their names. In v6 this includes `.`, so it is not always first. Iteration ends
    /// after an error.
    pub fn entries(
        &self,
        dir: Ino,
        from: u64,
    ) -> Result<impl Iterator<Item = Result<Entry<'_>, FormatError>>, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => Ok(Versioned::V5(self.v5(layout).entries(dir, from)?)),
            VersionedLayout::V6(layout) => Ok(Versioned::V6(self.v6(layout).entries(dir, from)?)),
        }
    }

    /// Returns the target of a symbolic link.
    pub fn readlink(&self, ino: Ino) -> Result<OsString, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => self.v5(layout).readlink(ino),
            VersionedLayout::V6(layout) => self.v6(layout).readlink(ino),
        }
    }

    /// Returns the extended attributes of an inode, full names.
    pub fn xattrs(&self, ino: Ino) -> Result<Vec<(OsString, Vec<u8>)>, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => self.v5(layout).xattrs(ino),
            VersionedLayout::V6(layout) => self.v6(layout).xattrs(ino),
        }
    }

    /// Returns an upper bound of the bytes that the attributes and extents of an inode take in the bootstrap.
    pub(crate) fn weight(&self, ino: Ino) -> Result<u64, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => self.v5(layout).weight(ino),
            VersionedLayout::V6(layout) => self.v6(layout).weight(ino),
        }
    }

    /// Returns the extents of `range` in a file, clipped to its size, in file order.
    pub fn extents(
        &self,
        ino: Ino,
        range: Range<u64>,
    ) -> Result<impl Iterator<Item = Result<Extent, FormatError>>, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => Ok(Versioned::V5(self.v5(layout).extents(ino, range, &self.blobs)?)),
            VersionedLayout::V6(layout) => {
                let extents = self.v6(layout).extents(ino, range, &self.blobs)?;
                Ok(Versioned::V6(extents.map(|extent| match &self.groups {
                    Some(groups) => extent.map(|extent| groups.locate(extent)),
                    None => extent,
                })))
            }
        }
    }

    /// Returns the blobs of the image, in the order of their EROFS devices.
    pub fn blobs(&self) -> &[BlobInfo] {
        &self.blobs
    }

    /// Returns the bootstrap's records for the chunks of `blob`. For a native blob these are all referenced chunks,
    /// with their authoritative digests.
    pub fn chunks(&self, blob: u16) -> Result<ChunkTable, FormatError> {
        if self.version() >= 6 && !self.flags().has(Flags::TARFS) {
            // The chunk tables of v6 and v7 have no duplicates.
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
            return Err(FormatError::Unsupported(format!(
                "blob {blob} of an image with {}",
                self.blobs.len()
            )));
        };
        if let Some(groups) = &self.groups {
            groups.tables[usize::from(blob)].all().iter().cloned().for_each(visit);
            return Ok(());
        }
        match &self.layout {
            VersionedLayout::V6(layout) if layout.flags.has(Flags::TARFS) => {
                self.visit_tar_chunks(blob, info, &mut visit)
            }
            VersionedLayout::V5(layout) => self.v5(layout).visit_chunks(blob, info, &mut visit),
            VersionedLayout::V6(layout) => self.v6(layout).visit_chunks(blob, info, &mut visit),
        }
    }

    /// Derives the chunks of a raw tar from the files' extents, since the image has no chunk table.
    fn visit_tar_chunks(&self, blob: u16, info: &BlobInfo, visit: &mut dyn FnMut(Chunk)) -> Result<(), FormatError> {
        for ino in crate::tree::Reading::of(self)?.nodes.into_keys() {
            if self.attr(ino)?.kind != Kind::Regular {
                continue;
            }
            for extent in self.extents(ino, 0..u64::MAX)? {
                let extent = extent?;
                if extent.blob == blob {
                    let plain = extent.plain;
                    let chunk = Chunk::new(extent.chunk, plain.clone(), plain, Codec::Plain, info.algorithm);
                    visit(chunk);
                }
            }
        }
        Ok(())
    }

    /// Returns the layout of the image as a block device; `None` unless it is of version 6.
    pub fn device(&self) -> Result<Option<Device>, FormatError> {
        match &self.layout {
            VersionedLayout::V6(layout) if !layout.is_v7 => self.v6(layout).device(&self.blobs).map(Some),
            _ => Ok(None),
        }
    }

    /// Returns the prefetch table. The root as the only entry means everything.
    pub fn prefetch(&self) -> Result<Vec<Ino>, FormatError> {
        match &self.layout {
            VersionedLayout::V5(layout) => self.v5(layout).prefetch(),
            VersionedLayout::V6(layout) => self.v6(layout).prefetch(),
        }
    }
}
