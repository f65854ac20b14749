//! Writing the bootstrap of a tree and its blobs.

use std::collections::HashMap;
use std::io::{self, Read, Seek as _};
use std::path::{Path, PathBuf};

use nydus_rafs::blob::format::features;
use nydus_rafs::write::{self, WriteError};
use nydus_rafs::{BlobId, BlobInfo, Chunk, Digest, NodeId, NodeKind, Tree};
use tempfile::{SpooledTempFile, spooled_tempfile_in};

use crate::hashing::Hashing;
use crate::recipe::Recipe;
use crate::tree::update_chunks;

/// A blob that a tree refers to.
#[derive(Debug, Clone)]
pub(crate) struct Blob<'c> {
    /// Its entry in the blob table.
    pub info: BlobInfo,
    /// Its chunks.
    pub chunks: &'c [Chunk],
}

impl<'c> Blob<'c> {
    pub(crate) fn new(info: &BlobInfo, chunks: &'c [Chunk]) -> Self {
        let info = info.clone();
        Self { info, chunks }
    }
}

/// Optional features of a bootstrap.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Style {
    /// Omits owners, so that readers report their own.
    pub repeatable: bool,
    /// The blob is a raw tar.
    pub tarfs: bool,
    /// Sets the xattr flag even without extended attributes, as upstream's merge does.
    pub merged: bool,
}

/// Bootstraps up to this many bytes are kept in memory.
const MAX_IN_MEMORY: usize = 1 << 20;

/// A serialized bootstrap. A large one is spooled to an unnamed file.
#[derive(Debug)]
pub(crate) struct SpooledBootstrap {
    file: SpooledTempFile,
    len: u64,
}

impl SpooledBootstrap {
    /// Returns the number of bytes.
    pub(crate) fn len(&self) -> u64 {
        self.len
    }

    /// Returns a reader positioned at the start.
    pub(crate) fn read(&mut self) -> io::Result<impl Read> {
        self.file.rewind()?;
        Ok((&mut self.file).take(self.len))
    }

    /// Returns the SHA-256 of the bootstrap.
    pub(crate) fn digest(&mut self) -> io::Result<Digest> {
        let mut hashing = Hashing::new(io::sink());
        io::copy(&mut self.read()?, &mut hashing)?;
        Ok(hashing.finish().1)
    }
}

/// Writes the bootstrap of a tree, with `prefetch` as its prefetch table. A large one is spooled in `dir`.
///
/// # Errors
///
/// If the format cannot hold the tree, or the file cannot be written.
pub(crate) fn write(
    dir: &Path,
    tree: &Tree,
    blobs: &[Blob<'_>],
    recipe: Recipe,
    prefetch: &[PathBuf],
    style: Style,
) -> Result<SpooledBootstrap, WriteError> {
    let infos: Vec<BlobInfo> = blobs.iter().map(|blob| blob.info.clone()).collect();
    let tables: Vec<&[Chunk]> = blobs.iter().map(|blob| blob.chunks).collect();
    let options = write::Options {
        version: recipe.version,
        chunk_size: recipe.chunk_size,
        compressor: recipe.compressor,
        algorithm: recipe.algorithm,
        explicit_ids: !style.repeatable,
        claim_xattrs: style.merged,
        tarfs: style.tarfs,
        prefetch: tree.prefetch(prefetch.iter().map(PathBuf::as_path)),
    };
    let mut file = spooled_tempfile_in(MAX_IN_MEMORY, dir);
    let len = write::write_into(tree, &infos, &tables, &options, &mut file)?;
    Ok(SpooledBootstrap { file, len })
}

/// Sets the final ID of a blob that was built with an inlined bootstrap.
pub(crate) fn with_id(info: BlobInfo, id: BlobId) -> BlobInfo {
    BlobInfo {
        id,
        features: info.features & !features::INLINED_FS_META,
        ..info
    }
}

/// Renumbers the blobs of a tree by first use, and returns the old numbers in the new order.
///
/// `canonical` maps each old number to a canonical one, for layers that produced the same blob. The blobs in `first`
/// come first, used or not; other unused blobs are dropped. Files are visited in the format's order: those of a
/// directory, then its subdirectories.
pub(crate) fn number_blobs(tree: &mut Tree, canonical: &[u16], first: &[u16]) -> Vec<u16> {
    let mut order = first.to_vec();
    let mut new: HashMap<u16, u16> = (0..).zip(first).map(|(position, &old)| (old, position)).collect();
    let mut todo = vec![Tree::ROOT];
    while let Some(dir) = todo.pop() {
        let NodeKind::Directory(children) = &tree.node(dir).kind else {
            continue;
        };
        let children: Vec<NodeId> = children.values().copied().collect();
        let mut directories = Vec::new();
        for id in children {
            match &tree.node(id).kind {
                NodeKind::Directory(_) => directories.push(id),
                NodeKind::Regular { chunks, .. } => {
                    for chunk in chunks {
                        let old = canonical[usize::from(chunk.blob)];
                        new.entry(old).or_insert_with(|| {
                            order.push(old);
                            u16::try_from(order.len() - 1).expect("no more than there are old ones")
                        });
                    }
                }
                _ => {}
            }
        }
        todo.extend(directories.into_iter().rev());
    }

    // With all new numbers known, a second pass rewrites the chunks.
    update_chunks(tree, |chunk| chunk.blob = new[&canonical[usize::from(chunk.blob)]]);
    order
}
