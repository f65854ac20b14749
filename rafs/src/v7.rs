//! The format of Nydus 3, "version 7": plain EROFS, and beside it a *meta* for each blob.
//!
//! Inodes and directories are those of [version 6](crate::v6), whose reader serves both. A meta cuts its blob into
//! *groups*, the unit of compression and hashing. Each group becomes one [`Chunk`].

mod meta;
mod superblock;

use std::collections::HashSet;

use crate::chunk::{Chunk, ChunkTable};
use crate::error::{FormatError, invalid};
use crate::metadata::{BlobInfo, ENTRY_WEIGHT, Extent, Kind};
use crate::v6::read::Image;
use meta::Meta;
pub use meta::{MAX_METAS_SIZE, ReadMeta};
pub(crate) use superblock::{blobs, is_v7, open};

/// Begins the names of the root's attributes that are notes of the builder.
pub(crate) const PRIVATE_XATTRS: &[u8] = b"trusted.nydus.";

/// A chunk that a recorded start has read, and whose stored bytes an *ondemand* blob repeats.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StartupCopy {
    /// The number of the chunk's own blob.
    pub blob: u16,
    /// The chunk in that blob. It has a digest.
    pub chunk: Chunk,
    /// The number of the ondemand blob.
    pub ondemand: u16,
    /// The stored offset there.
    pub at: u64,
}

/// What the metas say about the groups that the files use.
#[derive(Debug)]
pub(crate) struct Groups {
    /// By blob.
    pub(crate) tables: Vec<ChunkTable>,
    pub(crate) copies: Vec<StartupCopy>,
}

impl Groups {
    /// Reads the metas of `blobs`, completes those from them, and checks that each file lies within their groups.
    pub(crate) fn read(image: Image<'_>, blobs: &mut [BlobInfo], read: &mut ReadMeta<'_>) -> Result<Self, FormatError> {
        let metas = Meta::read_all(blobs, read)?;
        for (blob, meta) in blobs.iter_mut().zip(&metas) {
            meta.describe(blob);
        }
        let used = used_groups(image, blobs, &metas)?;
        let copies = copies(&metas, &used);

        // A meta also lists the groups of deleted files.
        let table = |(meta, used): (Meta, Vec<bool>)| {
            let groups = meta.groups.all().iter().filter(|group| used[group.index.0 as usize]);
            ChunkTable::new(groups.cloned().collect())
        };
        let tables = metas.into_iter().zip(used).map(table).collect();
        Ok(Self { tables, copies })
    }

    /// Gives an extent the index of its group, which the bootstrap lacks.
    pub(crate) fn locate(&self, extent: Extent) -> Extent {
        let groups = self.tables[usize::from(extent.blob)].covering(extent.plain.clone());
        let chunk = groups.first().map_or(extent.chunk, |group| group.index);
        Extent { chunk, ..extent }
    }
}

/// Returns for each of `blobs` whether its meta has digests.
pub(crate) fn have_digests(blobs: &[BlobInfo], read: &mut ReadMeta<'_>) -> Result<Vec<bool>, FormatError> {
    let has_digests = |meta: &Meta| meta.groups.all().iter().any(|group| group.digest.is_some());
    Ok(Meta::read_all(blobs, read)?.iter().map(has_digests).collect())
}

/// Walks the tree, and returns for each group of each blob whether a file has bytes in it.
fn used_groups(image: Image<'_>, blobs: &[BlobInfo], metas: &[Meta]) -> Result<Vec<Vec<bool>>, FormatError> {
    let mut used = Vec::from_iter(metas.iter().map(|meta| vec![false; meta.groups.all().len()]));
    // In a hostile image, inodes and directories may overlap. In a valid one, the bootstrap's size bounds the walk.
    let mut budget = crate::tree::Budget(image.bytes.len());
    let mut seen = HashSet::from([image.layout.root]);
    let mut todo = vec![image.layout.root];
    while let Some(ino) = todo.pop() {
        budget.spend(image.weight(ino)?)?;
        match image.attr(ino)?.kind {
            Kind::Directory => {
                for entry in image.entries(ino, 0)? {
                    budget.spend(ENTRY_WEIGHT)?;
                    todo.extend(Some(entry?.ino).filter(|child| seen.insert(*child)));
                }
            }
            Kind::Regular => {
                for extent in image.extents(ino, 0..u64::MAX, blobs)? {
                    let Extent { blob, plain, .. } = extent?;
                    let blob = usize::from(blob);
                    match metas[blob].groups.covering(plain.clone()) {
                        [group] if group.plain.start <= plain.start && plain.end <= group.plain.end => {
                            used[blob][group.index.0 as usize] = true;
                        }
                        _ => {
                            let why = format!("bytes {plain:?} of blob {} are not in one group", blobs[blob].id);
                            return Err(invalid("file", image.inode_offset(ino)?, why));
                        }
                    }
                }
            }
            _ => {}
        }
    }
    Ok(used)
}

/// Returns the copies of used groups, in their stored order. One that no digest proves equal is left out.
fn copies(metas: &[Meta], used: &[Vec<bool>]) -> Vec<StartupCopy> {
    let form = |chunk: &Chunk| (chunk.digest, chunk.codec, chunk.stored.end - chunk.stored.start);
    let mut copies = Vec::new();
    for (ondemand, meta) in (0u16..).zip(metas) {
        for (copy, &(blob, group)) in meta.groups.all().iter().zip(&meta.originals) {
            let original = metas
                .get(usize::from(blob))
                .and_then(|meta| meta.groups.all().get(group));
            if let Some(original) = original
                && used[usize::from(blob)][group]
                && original.digest.is_some()
                && form(original) == form(copy)
            {
                copies.push(StartupCopy {
                    blob,
                    chunk: original.clone(),
                    ondemand,
                    at: copy.stored.start,
                });
            }
        }
    }
    copies
}

/// Returns the error for a part of the format that this reader lacks.
fn unsupported(what: impl std::fmt::Display, remedy: &'static str) -> FormatError {
    let cause = format!("the image is of Nydus 3 or later, and has {what}, which Shoal cannot read");
    FormatError::Refused { cause, remedy }
}

fn native_layers(sign: impl std::fmt::Display) -> FormatError {
    unsupported(
        format_args!("native EROFS layers ({sign})"),
        "convert the original image again, with `--compressor zstd`",
    )
}

fn later_format(what: impl std::fmt::Display) -> FormatError {
    unsupported(
        what,
        "upgrade Shoal, or convert the original image with Shoal's nydusify",
    )
}
