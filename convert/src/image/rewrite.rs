//! Rewrites a bootstrap to refer to other blobs. Every file keeps its attributes and contents.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use nydus_rafs::tree::{ChunkRef, Reading};
use nydus_rafs::{BlobInfo, Bootstrap, Chunk, Flags, NodeId, NodeKind, Tree};

use super::output::BootstrapFile;
use crate::bootstrap::{self, Blob, Style};
use crate::recipe::Recipe;
use crate::tree::nodes;

/// The contents of a bootstrap, except its blob table.
pub(crate) struct Rewriter {
    pub(crate) tree: Tree,
    pub(crate) recipe: Recipe,
    pub(crate) prefetch: Vec<PathBuf>,
    style: Style,
}

impl Rewriter {
    /// Reads an image's tree, prefetch list and settings, so that its bootstrap can be written again with other blobs.
    pub(crate) fn of(image: &Bootstrap<Vec<u8>>) -> anyhow::Result<Self> {
        let Reading { mut tree, nodes } = Reading::of(image).context("reading the files of the image")?;
        // Link counts include names that upper layers removed.
        let mut names: HashMap<NodeId, u32> = HashMap::new();
        for id in crate::tree::nodes(&tree) {
            for &child in tree.children(id).into_iter().flat_map(|children| children.values()) {
                *names.entry(child).or_default() += 1;
            }
        }
        for (&ino, &id) in &nodes {
            if tree.children(id).is_none() {
                let names = names.get(&id).copied().unwrap_or(1);
                tree.node_mut(id).stat.hidden_links = image.attr(ino)?.nlink.saturating_sub(names);
            }
        }

        let wanted: Vec<NodeId> = image
            .prefetch()?
            .iter()
            .filter_map(|ino| nodes.get(ino).copied())
            .collect();
        let prefetch = paths(&tree, &wanted);
        let flags = image.flags();
        let style = Style {
            repeatable: !flags.has(Flags::EXPLICIT_IDS),
            tarfs: flags.has(Flags::TARFS),
            // This preserves the xattr flag, which a merge sets even without extended attributes.
            merged: flags.has(Flags::HAS_XATTR),
        };
        Ok(Self {
            tree,
            recipe: Recipe::of(image),
            prefetch,
            style,
        })
    }

    /// Visits every chunk reference, in file order within each file.
    pub(super) fn each_chunk(&self, mut visit: impl FnMut(ChunkRef)) {
        for id in nodes(&self.tree) {
            if let NodeKind::Regular { chunks, .. } = &self.tree.node(id).kind {
                for &chunk in chunks.iter() {
                    visit(chunk);
                }
            }
        }
    }

    /// Remaps every chunk reference. Fails for a chunk that `map` does not map.
    pub(super) fn remap(&mut self, map: impl Fn(ChunkRef) -> Option<ChunkRef>) -> anyhow::Result<()> {
        for id in nodes(&self.tree) {
            if let NodeKind::Regular { chunks, .. } = &mut self.tree.node_mut(id).kind {
                for chunk in chunks {
                    let blob = chunk.blob;
                    let number = chunk.chunk.0;
                    *chunk = map(*chunk).with_context(|| {
                        format!(
                            "a file refers to chunk {number} of blob number {blob}, which is missing \
                             from the chunk table"
                        )
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Puts `files` at the front of the prefetch table. Drops the root, which means "everything" only as the sole
    /// entry.
    pub(super) fn prepend_to_prefetch_table(&mut self, mut files: Vec<PathBuf>) {
        if !files.is_empty() {
            files.extend(self.prefetch.drain(..).filter(|path| path != Path::new("/")));
            self.prefetch = files;
        }
    }

    /// Writes the bootstrap. A large one is spooled in `dir`.
    pub(super) fn write(&self, output: &Path, blobs: &[(BlobInfo, Vec<Chunk>)]) -> anyhow::Result<PathBuf> {
        let entries = Vec::from_iter(blobs.iter().map(|(info, chunks)| Blob::new(info, chunks)));
        let output = BootstrapFile::Named(output);
        let mut spooled = bootstrap::write(
            &output.spool_dir(),
            &self.tree,
            &entries,
            self.recipe,
            &self.prefetch,
            self.style,
        )?;
        output.persist(&mut spooled)
    }
}

/// Returns the first path of each node, in tree order.
fn paths(tree: &Tree, wanted: &[NodeId]) -> Vec<PathBuf> {
    let mut found: HashMap<NodeId, PathBuf> = HashMap::new();
    let mut open = if wanted.is_empty() {
        Vec::new()
    } else {
        vec![(Tree::ROOT, PathBuf::from("/"))]
    };
    while let Some((id, path)) = open.pop() {
        for (name, &child) in tree.children(id).into_iter().flatten().rev() {
            open.push((child, path.join(name)));
        }
        if wanted.contains(&id) {
            found.entry(id).or_insert(path);
        }
    }
    wanted.iter().filter_map(|id| found.remove(id)).collect()
}

#[cfg(test)]
mod tests {
    use nydus_rafs::{Algorithm, BlobInfo, Chunk, ChunkIndex, Codec, Compressor, Node, Stat, write};

    use super::*;

    /// Returns an image of one file with one chunk, which prefetches everything.
    fn image() -> anyhow::Result<Bootstrap<Vec<u8>>> {
        let place = ChunkRef {
            blob: 0,
            chunk: ChunkIndex(0),
        };
        let chunk = Chunk {
            index: place.chunk,
            plain: 0..5,
            stored: 0..5,
            codec: Codec::Plain,
            encrypted: false,
            algorithm: Algorithm::Blake3,
            digest: Some(Algorithm::Blake3.digest(b"bytes")),
            container: None,
            crc32: None,
        };
        let mut tree = Tree::new(Stat::default());
        let kind = NodeKind::Regular {
            size: 5,
            chunks: [place].into_iter().collect(),
        };
        let file = tree.add(Node {
            stat: Stat::default(),
            xattrs: Default::default(),
            kind,
            implied: false,
        });
        if let NodeKind::Directory(children) = &mut tree.node_mut(Tree::ROOT).kind {
            children.insert(std::ffi::OsStr::new("file").into(), file);
        }
        let mut info = BlobInfo::new("b".parse()?, Compressor::Zstd, Algorithm::Blake3);
        (info.chunk_count, info.plain_size, info.stored_size) = (1, 4096, 5);
        let options = write::Options {
            prefetch: vec![Tree::ROOT],
            ..write::Options::default()
        };
        Ok(Bootstrap::open(write::write(
            &tree,
            &[info],
            &[vec![chunk]],
            &options,
        )?)?)
    }

    #[test]
    fn remap_rejects_unmapped_chunk() -> anyhow::Result<()> {
        let mut rewriter = Rewriter::of(&image()?)?;
        let error = rewriter.remap(|_| None).expect_err("it is nowhere");
        assert!(error.to_string().contains("chunk 0 of blob number 0"), "{error}");
        rewriter.remap(|from| Some(ChunkRef { blob: 7, ..from }))?;
        let mut visited = Vec::new();
        rewriter.each_chunk(|chunk| visited.push(chunk));
        assert_eq!(
            visited,
            [ChunkRef {
                blob: 7,
                chunk: ChunkIndex(0)
            }]
        );
        Ok(())
    }

    #[test]
    fn prefetch_first_prepends_files() -> anyhow::Result<()> {
        let mut rewriter = Rewriter::of(&image()?)?;
        assert_eq!(rewriter.prefetch, [Path::new("/")]);
        rewriter.prepend_to_prefetch_table(Vec::new());
        assert_eq!(rewriter.prefetch, [Path::new("/")], "nothing is more urgent");
        rewriter.prepend_to_prefetch_table(vec!["/file".into()]);
        assert_eq!(rewriter.prefetch, [Path::new("/file")], "not everything any more");
        rewriter.prepend_to_prefetch_table(vec!["/first".into()]);
        assert_eq!(rewriter.prefetch, [Path::new("/first"), Path::new("/file")]);
        Ok(())
    }
}
