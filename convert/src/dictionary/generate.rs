//! Generates a dictionary from the chunks that several images share.
//!
//! A chunk that two images share is probably in the next similar image too. A blob is selected if it holds shared
//! chunks that no blob selected earlier holds. All of its chunks are then listed, since a node that fetches the blob
//! has them all.
//!
//! The result is an ordinary image with one file per chunk, `/<blob>/<number>`, so any reader can check it and any
//! builder can use it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use nydus_rafs::blob::format::features;
use nydus_rafs::tree::ChunkRef;
use nydus_rafs::write::WriteError;
use nydus_rafs::{BlobId, BlobInfo, Bootstrap, Chunk, ChunkIndex, Digest, Node, NodeId, NodeKind, Stat, Tree};

use super::{DictionaryBlob, DictionaryError, MAX_BLOBS, check_compatible};
use crate::bootstrap::{self, Blob, SpooledBootstrap, Style};
use crate::recipe::Recipe;

/// Features of blobs that are never selected: original layers, external data, and upstream's dictionary blobs, which
/// have no size.
const UNUSABLE: u32 =
    features::ZRAN | features::SEPARATE | features::TARFS | features::EXTERNAL | features::CHUNKDICT_GENERATED;

/// Collects the chunks of images, by blob.
#[derive(Debug, Default)]
pub(crate) struct DictionaryBuilder {
    recipe: Option<Recipe>,
    images: usize,
    /// In the order of first use.
    blobs: Vec<(BlobInfo, BTreeMap<ChunkIndex, Chunk>)>,
    by_id: HashMap<BlobId, usize>,
    /// By digest and plain length: the number of images with the chunk, and the last of them.
    holders: HashMap<(Digest, u64), (usize, usize)>,
}

impl DictionaryBuilder {
    /// Adds an image: remembers its blobs, and counts for each chunk how many images have it.
    ///
    /// # Errors
    ///
    /// If it cannot be read, or its chunk settings differ from those of earlier images.
    pub(crate) fn add<B: AsRef<[u8]>>(&mut self, image: &Bootstrap<B>) -> Result<(), DictionaryError> {
        check_compatible(image, *self.recipe.get_or_insert_with(|| Recipe::of(image)))?;
        self.images += 1;
        for (number, info) in (0..).zip(image.blobs()) {
            if info.id.as_str() == BlobInfo::PLACEHOLDER {
                return Err(DictionaryError::Nameless);
            }
            // Original layers, external data and upstream's dictionary blobs are never selected.
            if info.features & UNUSABLE != 0 {
                continue;
            }

            let table = image.chunks(number)?;
            let position = *self.by_id.entry(info.id.clone()).or_insert(self.blobs.len());
            if position == self.blobs.len() {
                self.blobs.push((info.clone(), BTreeMap::new()));
            }
            for chunk in table.all() {
                if let Some(digest) = chunk.digest {
                    // `last` is the latest image with the chunk, so that repeats within one image count once.
                    let (count, last) = self.holders.entry((digest, chunk.plain_len())).or_default();
                    *count += usize::from(*last != self.images);
                    *last = self.images;
                }
                self.blobs[position]
                    .1
                    .entry(chunk.index)
                    .or_insert_with(|| chunk.clone());
            }
        }
        Ok(())
    }

    /// Selects the blobs whose chunks several images share. With a single image, all of its chunks count as shared.
    ///
    /// # Errors
    ///
    /// If there is no image.
    pub(crate) fn choose(self) -> Result<SharedBlobs, DictionaryError> {
        let recipe = self.recipe.ok_or(DictionaryError::Empty)?;
        let min_images = self.images.min(2);
        let shared = |chunk: &Chunk| {
            let name = (chunk.digest?, chunk.plain_len());
            self.holders
                .get(&name)
                .is_some_and(|&(count, _)| count >= min_images)
                .then_some(name)
        };
        let savings = |chunks: &BTreeMap<ChunkIndex, Chunk>| -> u64 {
            chunks
                .values()
                .filter(|chunk| shared(chunk).is_some())
                .map(|chunk| chunk.stored.end - chunk.stored.start)
                .sum()
        };

        // The choice is greedy: blobs with the most shared bytes come first, and each must add a shared chunk.
        let mut ranked: Vec<_> = self.blobs.iter().map(|blob| (savings(&blob.1), blob)).collect();
        ranked.sort_by_key(|&(savings, _)| Reverse(savings));
        let mut covered = HashSet::new();
        let mut blobs = Vec::new();
        for (_, (info, chunks)) in ranked {
            let before = covered.len();
            covered.extend(chunks.values().filter_map(shared));
            if covered.len() > before {
                blobs.push(DictionaryBlob {
                    info: info.clone(),
                    chunks: chunks.values().cloned().collect(),
                });
            }
        }

        if blobs.len() > MAX_BLOBS {
            tracing::warn!(
                left_out = blobs.len() - MAX_BLOBS,
                "limit of {MAX_BLOBS} blobs reached; skipping those that share the least data"
            );
            blobs.truncate(MAX_BLOBS);
        }
        Ok(SharedBlobs { recipe, blobs })
    }
}

/// The blobs selected for a dictionary.
#[derive(Debug)]
pub(crate) struct SharedBlobs {
    /// The settings of their chunks.
    pub recipe: Recipe,
    /// The blobs.
    pub blobs: Vec<DictionaryBlob>,
}

impl SharedBlobs {
    /// Writes the dictionary's bootstrap. A large one is spooled in `dir`.
    ///
    /// # Errors
    ///
    /// If the format cannot hold them, or the file cannot be written.
    pub(crate) fn write(&self, dir: &Path, prefetch: &[PathBuf]) -> Result<SpooledBootstrap, WriteError> {
        let blobs: Vec<Blob<'_>> = self.blobs.iter().map(DictionaryBlob::entry).collect();
        bootstrap::write(dir, &self.tree()?, &blobs, self.recipe, prefetch, Style::default())
    }

    /// Builds the dictionary's file tree, which refers to every chunk: a directory per blob, with a file per chunk.
    fn tree(&self) -> Result<Tree, WriteError> {
        let mut tree = Tree::new(Stat::with_permissions(0o755));
        for (number, blob) in self.blobs.iter().enumerate() {
            let number = u16::try_from(number).map_err(|_| WriteError::TooMany("blobs"))?;
            let directory = NodeKind::Directory(BTreeMap::new());
            let dir = add(&mut tree, Tree::ROOT, blob.info.id.as_str(), 0o755, directory);
            for chunk in &blob.chunks {
                let file = NodeKind::Regular {
                    size: chunk.plain_len(),
                    chunks: [ChunkRef::new(number, chunk.index)].into(),
                };
                add(&mut tree, dir, &chunk.index.0.to_string(), 0o444, file);
            }
        }
        Ok(tree)
    }
}

fn add(tree: &mut Tree, dir: NodeId, name: &str, permissions: u16, kind: NodeKind) -> NodeId {
    let node = tree.add(Node::new(Stat::with_permissions(permissions), kind));
    if let NodeKind::Directory(children) = &mut tree.node_mut(dir).kind {
        children.insert(OsStr::new(name).into(), node);
    }
    node
}
