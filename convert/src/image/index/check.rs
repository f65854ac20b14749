//! Compares a bootstrap that an image has brought along with the tars that it stands for.
//!
//! No blob of the bootstrap is read: nydusd serves only what matches its chunk digests, so those are compared with the
//! tars' bytes. Times, link counts and the root's mode are left out, because builders differ in them.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader, Read};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nydus_host::text;
use nydus_rafs::estargz::TOC_NAME;
use nydus_rafs::tree::{ChunkRef, Name};
use nydus_rafs::{Algorithm, Bootstrap, ChunkIndex, ChunkTable, Digest, Ino, Node, NodeId, NodeKind, Tree};

use crate::hashing::Hashing;
use crate::layer::stream::LayerCompression;
use crate::layer::{BodyId, Layer, LayerBuilder, Rules};
use crate::overlay;
use crate::tar::Archive;

const BUFFER_SIZE: usize = 128 << 10;

/// Reads `layers`, given by digest and size and lowest first, one after the other from `input`. Returns the first
/// difference, unless their tars have `chain_id` and the files of `bootstrap`.
///
/// # Errors
/// If nothing is proved either way, as when the input is not those layers.
pub fn check(
    mut input: impl Read + Send,
    layers: &[(Digest, u64)],
    chain_id: Digest,
    bootstrap: &Path,
) -> Result<Option<String>> {
    let image = crate::image::open(bootstrap)?;
    let algorithm = image.blobs().first().map_or(Algorithm::Sha256, |blob| blob.algorithm);
    let mut comparison = Comparison {
        image,
        algorithm,
        digests: Vec::new(),
    };

    let mut trees = Vec::new();
    let mut diff_ids = Vec::new();
    for (digest, size) in layers {
        let rules = if trees.is_empty() { Rules::Lowest } else { Rules::Upper };
        let mut stored = Hashing::new(input.by_ref().take(*size));
        let parsed = comparison.read_layer(&mut stored, rules);
        // The digest is checked before a parse error counts, because a damaged transfer proves nothing.
        io::copy(&mut stored, &mut io::sink()).context("reading a layer")?;
        ensure!(stored.digest() == *digest, "sha256:{digest} has arrived damaged");
        let (tree, diff_id) = match parsed {
            Ok(parsed) => parsed,
            Err(error) => {
                return Ok(Some(format!(
                    "sha256:{digest} cannot be unpacked: {}",
                    text::report(&*error)
                )));
            }
        };
        trees.push(tree);
        diff_ids.push(diff_id);
    }

    let chain = |below, diff_id| Algorithm::Sha256.digest(format!("sha256:{below} sha256:{diff_id}").as_bytes());
    if diff_ids.into_iter().reduce(chain) != Some(chain_id) {
        return Ok(Some("its tar has another digest".to_owned()));
    }
    Ok(comparison
        .compare(trees)
        .err()
        .map(|difference| text::report(&*difference)))
}

struct Comparison {
    image: Bootstrap<Vec<u8>>,
    algorithm: Algorithm,
    /// Of the chunks of all tars, which the trees refer to by their position here.
    digests: Vec<Digest>,
}

impl Comparison {
    /// Returns a layer's tree and diff ID. Its files are cut and hashed as the image's are.
    fn read_layer(&mut self, stored: impl Read + Send, rules: Rules) -> Result<(Layer, Digest)> {
        // `Filling` prevents a short first read, which could hide the magic number of the compression.
        let mut stored = BufReader::with_capacity(BUFFER_SIZE, super::Filling(stored));
        let compression = LayerCompression::of(stored.fill_buf()?);
        let mut tar = Hashing::new(compression.open(stored)?);
        let mut archive = Archive::new(BufReader::with_capacity(BUFFER_SIZE, &mut tar));
        let mut builder = LayerBuilder::new(rules);
        let mut bodies = (0..).map(BodyId);
        let mut buffer = vec![0; self.image.chunk_size() as usize];

        loop {
            let entry = archive.next_entry()?;
            builder.apply_globals(archive.take_globals())?;
            let Some(entry) = entry else { break };
            let size = usize::try_from(entry.size)?;
            let body = if LayerBuilder::wants_body(&entry) {
                bodies.next()
            } else {
                None
            };
            builder.add(entry, body)?;
            let Some(body) = body else { continue };
            // No data is kept: a chunk's index is the position of its digest in `self.digests`.
            for start in (0..size).step_by(buffer.len()) {
                let length = buffer.len().min(size - start);
                archive.read_body_exact(&mut buffer[..length])?;
                let chunk = ChunkIndex(self.digests.len().try_into()?);
                builder.place_chunk((body, ChunkRef { blob: 0, chunk }));
                self.digests.push(self.algorithm.digest(&buffer[..length]));
            }
        }

        // The diff ID also covers what follows the last entry.
        archive.drain()?;
        drop(archive);
        Ok((builder.finish()?, tar.digest()))
    }

    /// Merges the trees of the layers' tars, and compares the result with the image. Fails with the first difference.
    fn compare(&self, layers: Vec<Layer>) -> Result<()> {
        self.compare_root(&layers)?;
        let mut tree = overlay::merge(layers)?.tree;
        // The table of contents of an eStargz layer does not list itself.
        if self.image.lookup(self.image.root(), TOC_NAME.as_ref())?.is_none()
            && let NodeKind::Directory(children) = &mut tree.node_mut(Tree::ROOT).kind
        {
            children.remove(&Name::from(TOC_NAME));
        }

        let tables = self.chunk_tables()?;
        let mut waiting = vec![(PathBuf::from("/"), Tree::ROOT, self.image.root())];
        while let Some((path, id, ino)) = waiting.pop() {
            let context = || format!("`{}` is not as in its tar", path.display());
            if id != Tree::ROOT {
                self.compare_node(ino, tree.node(id), &tables).with_context(context)?;
            }
            let Some(children) = tree.children(id) else { continue };
            let inos = self.compare_directory(ino, children).with_context(context)?;
            waiting.extend(
                children
                    .iter()
                    .zip(inos)
                    .map(|((name, id), ino)| (path.join(name), *id, ino)),
            );
        }
        Ok(())
    }

    /// A container's root takes only its owner from the image. containerd ignores the root's entry in a tar, and some
    /// builders do not.
    fn compare_root(&self, layers: &[Layer]) -> Result<()> {
        let root = self.image.attr(self.image.root())?;
        let owner = (root.uid.unwrap_or(0), root.gid.unwrap_or(0));
        let mut listed = layers.iter().map(|layer| &layer.tree.node(Tree::ROOT).stat);
        ensure!(
            owner == (0, 0) || listed.any(|stat| owner == (stat.uid, stat.gid)),
            "the owner of `/` differs"
        );
        Ok(())
    }

    /// nydusd finds a chunk by its plain range, so no range may have two digests.
    fn chunk_tables(&self) -> Result<Vec<ChunkTable>> {
        let mut tables = Vec::new();
        for blob in 0..u16::try_from(self.image.blobs().len())? {
            let table = self.image.chunks(blob)?;
            for (one, next) in table.all().iter().zip(table.all().iter().skip(1)) {
                let is_repeated = one.plain == next.plain && one.digest == next.digest;
                ensure!(is_repeated || one.plain.end <= next.plain.start, "its chunks overlap");
            }
            tables.push(table);
        }
        Ok(tables)
    }

    /// Returns the inodes of `children`.
    fn compare_directory(&self, ino: Ino, children: &BTreeMap<Name, NodeId>) -> Result<Vec<Ino>> {
        let mut listed = BTreeMap::new();
        for entry in self.image.entries(ino, 0)? {
            let entry = entry?;
            if entry.name != "." && entry.name != ".." {
                let is_expected = children.contains_key(entry.name) && listed.insert(entry.name, entry.ino).is_none();
                ensure!(is_expected, "`{}` was added", entry.name.display());
            }
        }
        let find = |name: &Name| {
            let found = self
                .image
                .lookup(ino, name)?
                .filter(|found| listed.get(&**name) == Some(found));
            found.with_context(|| format!("`{}` is missing", name.display()))
        };
        children.keys().map(find).collect()
    }

    /// Fails if the image's inode `ino` differs from the tar's `node`. Times are not compared.
    fn compare_node(&self, ino: Ino, node: &Node, tables: &[ChunkTable]) -> Result<()> {
        let attr = self.image.attr(ino)?;
        ensure!(attr.kind == node.kind.kind(), "the type differs");
        ensure!(attr.permissions == node.stat.permissions, "the mode differs");
        ensure!(attr.uid.unwrap_or(0) == node.stat.uid, "the owner differs");
        ensure!(attr.gid.unwrap_or(0) == node.stat.gid, "the group differs");
        let mut xattrs = self.image.xattrs(ino)?;
        // Other builders keep what Linux lets nobody read.
        xattrs.retain(|(name, _)| attr.kind.allows_xattr(name));
        xattrs.sort_unstable();
        let xattrs = xattrs.iter().map(|(name, value)| (name, value));
        ensure!(xattrs.eq(&node.xattrs), "the extended attributes differ");
        match &node.kind {
            NodeKind::Regular { size, chunks } => {
                ensure!(
                    attr.size == *size && self.has_content(ino, *size, chunks, tables)?,
                    "the content differs"
                );
            }
            NodeKind::Symlink(target) => ensure!(self.image.readlink(ino)? == *target, "the target differs"),
            NodeKind::CharDevice(rdev) | NodeKind::BlockDevice(rdev) => {
                ensure!(attr.rdev == *rdev, "the device number differs");
            }
            NodeKind::Directory(_) | NodeKind::Fifo | NodeKind::Socket => {}
        }
        Ok(())
    }

    fn has_content(&self, ino: Ino, size: u64, chunks: &[ChunkRef], tables: &[ChunkTable]) -> Result<bool> {
        let mut extents = self.image.extents(ino, 0..size)?;
        let mut end = 0;
        for wanted in chunks {
            let Some(extent) = extents.next().transpose()? else {
                return Ok(false);
            };
            let table = tables.get(usize::from(extent.blob));
            let Some(chunk) = table.and_then(|table| table.at(extent.chunk, extent.plain.start)) else {
                return Ok(false);
            };
            let is_whole = extent.plain == chunk.plain && extent.file == (end..end + chunk.plain_len());
            let digest = self.digests[wanted.chunk.0 as usize];
            if !is_whole || chunk.algorithm != self.algorithm || chunk.digest != Some(digest) {
                return Ok(false);
            }
            end = extent.file.end;
        }
        Ok(end == size)
    }
}
