//! Builds a layer from a local directory.
//!
//! The order of files in the blob is part of the result: first those that match the prefetch patterns, then each
//! directory's files before its subdirectories. Hard-linked files are read once.

use std::collections::{BTreeMap, HashMap};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io::{self, Read as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use nydus_rafs::blob::write::BlobWriter;
use nydus_rafs::{Node, NodeId, NodeKind, Programs32, Stat, Tree};

use crate::layer::{BodyId, Layer, Whiteouts};
use crate::pack::{BodyDigest, PackError, Packed, Packer};
use crate::path::{OPAQUE, WHITEOUT};

/// The xattr that marks an opaque directory in overlayfs.
const OVERLAY_OPAQUE: &str = "trusted.overlay.opaque";

/// An error in packing a directory.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DirectoryError {
    /// An entry cannot be read.
    #[error("could not read {}", path.display())]
    Read {
        /// The entry.
        path: PathBuf,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// A file became shorter while it was read.
    #[error("{} became shorter while it was read", .0.display())]
    Shrunk(PathBuf),
    /// The blob cannot be written.
    #[error(transparent)]
    Pack(#[from] PackError),
}

/// The files that come first in the blob.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Order<'a> {
    /// Files, or directories with all below them.
    pub prefetch: &'a [PathBuf],
    /// Marks these files for readahead.
    pub read_ahead: bool,
}

/// Packs the directory `root`, and returns its tree, the digests of the file contents, and the blob.
///
/// Blobs are numbered as in [`crate::dictionary::Dictionary`]. The `lowest` layer's whiteouts are dropped; those of
/// other layers stay in the tree for [`crate::overlay`].
pub(crate) fn pack<W: Write>(
    root: &Path,
    whiteouts: Whiteouts,
    lowest: bool,
    order: Order<'_>,
    chunk_size: u32,
    mut packer: Packer<'_, W>,
) -> Result<(Layer, Vec<BodyDigest>, BlobWriter<W>), DirectoryError> {
    let Scanner { tree, paths, .. } = scan(root, whiteouts, lowest)?;
    let mut layer = Layer::of_tree(tree, whiteouts);

    // The files to prefetch come first in the blob.
    let mut first = Vec::new();
    for id in layer.tree.prefetch(order.prefetch.iter().map(PathBuf::as_path)) {
        files(&layer.tree, id, &mut first);
    }
    let mut rest = Vec::new();
    files(&layer.tree, Tree::ROOT, &mut rest);
    let mark = first.len();

    // A file is listed again if it is prefetched or has hard links, but it is packed only once.
    let mut packed = vec![false; layer.tree.len()];
    for (position, id) in first.into_iter().chain(rest).enumerate() {
        // The blob's read-ahead range ends after the last file to prefetch.
        if order.read_ahead && position == mark && mark > 0 {
            packer.mark_read_ahead()?;
        }
        let NodeKind::Regular { size, .. } = layer.tree.node(id).kind else {
            continue;
        };
        if size == 0 || std::mem::replace(&mut packed[id.0], true) {
            continue;
        }
        let body = packer.begin(size);
        layer.bodies.push(id);
        let mode = layer.tree.node(id).stat.permissions.into();
        layer.tree.programs32 |= push(&mut packer, body, &paths[&id], mode, size, chunk_size)?;

        // Workers compress in the background, so these chunks may belong to earlier files.
        for (body, chunk) in packer.placed() {
            layer.place_chunk(body, chunk);
        }
    }

    let Packed { bodies, placed, blob } = packer.finish()?;
    for (body, chunk) in placed {
        layer.place_chunk(body, chunk);
    }
    Ok((layer, bodies, blob))
}

/// Reads the metadata of everything in the directory `root`.
fn scan(root: &Path, whiteouts: Whiteouts, lowest: bool) -> Result<Scanner, DirectoryError> {
    let metadata = fs::metadata(root).map_err(unreadable(root))?;
    if !metadata.is_dir() {
        return Err(unreadable(root)(io::ErrorKind::NotADirectory.into()));
    }

    // The root's mtime only tells when the directory was created, so it is dropped.
    let stat = Stat {
        mtime: 0,
        mtime_nsec: 0,
        ..stat_of(&metadata)
    };
    let mut scanner = Scanner {
        tree: Tree::new(stat),
        whiteouts,
        lowest,
        hard_links: HashMap::new(),
        paths: HashMap::new(),
    };
    let xattrs = xattrs_of(root).map_err(unreadable(root))?;
    let node = scanner.tree.node_mut(Tree::ROOT);
    node.xattrs = xattrs.into();
    node.implied = false;
    scanner.directory(Tree::ROOT, root)?;
    Ok(scanner)
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> DirectoryError {
    |source| DirectoryError::Read {
        path: path.to_owned(),
        source,
    }
}

/// Lists the files at and below `id`, each directory's files before its subdirectories.
fn files(tree: &Tree, id: NodeId, order: &mut Vec<NodeId>) {
    let Some(children) = tree.children(id) else {
        order.push(id);
        return;
    };
    order.extend(children.values().filter(|&&child| tree.children(child).is_none()));
    for &child in children.values().filter(|&&child| tree.children(child).is_some()) {
        files(tree, child, order);
    }
}

/// Feeds the first `size` bytes of the file at `path` to the packer, chunk by chunk. Returns whether it is a
/// 32-bit program.
fn push<W: Write>(
    packer: &mut Packer<'_, W>,
    body: BodyId,
    path: &Path,
    mode: u32,
    size: u64,
    chunk_size: u32,
) -> Result<Programs32, DirectoryError> {
    let mut found = Programs32::NONE;
    let mut file = File::open(path).map_err(unreadable(path))?;
    let mut left = size;
    while left > 0 {
        let len = left.min(u64::from(chunk_size));
        let mut chunk = packer.buffer(usize::try_from(len).expect("at most 16 MiB"));
        file.read_exact(&mut chunk).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => DirectoryError::Shrunk(path.to_owned()),
            _ => unreadable(path)(error),
        })?;
        if left == size {
            found = Programs32::of_file(path.as_os_str().as_bytes(), mode, &chunk);
        }
        left -= len;
        packer.push(body, chunk)?;
    }
    Ok(found)
}

struct Scanner {
    tree: Tree,
    whiteouts: Whiteouts,
    lowest: bool,
    /// Hard-linked files by device and inode.
    hard_links: HashMap<(u64, u64), NodeId>,
    paths: HashMap<NodeId, PathBuf>,
}

impl Scanner {
    /// Adds everything below `path` to the tree, as the children of `dir`.
    fn directory(&mut self, dir: NodeId, path: &Path) -> Result<(), DirectoryError> {
        let mut children = BTreeMap::new();
        for entry in fs::read_dir(path).map_err(unreadable(path))? {
            let entry = entry.map_err(unreadable(path))?;
            let path = entry.path();
            let metadata = fs::symlink_metadata(&path).map_err(unreadable(&path))?;
            let name = entry.file_name();
            if self.lowest && self.is_whiteout(&name, &metadata) {
                continue;
            }
            let id = self.entry(&path, &metadata).map_err(unreadable(&path))?;
            if let NodeKind::Directory(_) = self.tree.node(id).kind {
                self.directory(id, &path)?;
            }
            children.insert(name.into(), id);
        }

        // The opaque attribute of overlayfs becomes OCI's marker file, which the lowest layer does not need.
        let opaque = self
            .tree
            .node(dir)
            .xattrs
            .get(OsStr::new(OVERLAY_OPAQUE))
            .is_some_and(|value| value == b"y");
        if self.whiteouts == Whiteouts::Overlayfs {
            self.tree.node_mut(dir).xattrs.remove(OsStr::new(OVERLAY_OPAQUE));
            if opaque && !self.lowest {
                let node = Node::new(Stat::default(), NodeKind::file(0));
                children.insert(OsStr::from_bytes(OPAQUE).into(), self.tree.add(node));
            }
        }

        if let NodeKind::Directory(all) = &mut self.tree.node_mut(dir).kind {
            *all = children;
        }
        Ok(())
    }

    fn is_whiteout(&self, name: &OsStr, metadata: &fs::Metadata) -> bool {
        match self.whiteouts {
            Whiteouts::None => false,
            Whiteouts::Oci => name.as_bytes() == OPAQUE || name.as_bytes().starts_with(WHITEOUT),
            Whiteouts::Overlayfs | Whiteouts::Unpacked => metadata.file_type().is_char_device() && metadata.rdev() == 0,
        }
    }

    /// Adds a node for the file at `path`, without its contents. The hard links of a regular file share one node.
    fn entry(&mut self, path: &Path, metadata: &fs::Metadata) -> io::Result<NodeId> {
        let kind = metadata.file_type();
        let is_linked = kind.is_file() && metadata.nlink() > 1;
        let key = (metadata.dev(), metadata.ino());
        if is_linked && let Some(&id) = self.hard_links.get(&key) {
            return Ok(id);
        }

        let number = u32::try_from(metadata.rdev() & 0xffff_ffff).expect("32 bits");
        let node = if kind.is_dir() {
            NodeKind::Directory(BTreeMap::new())
        } else if kind.is_symlink() {
            NodeKind::Symlink(fs::read_link(path)?.into_os_string())
        } else if kind.is_char_device() {
            NodeKind::CharDevice(number)
        } else if kind.is_block_device() {
            NodeKind::BlockDevice(number)
        } else if kind.is_fifo() {
            NodeKind::Fifo
        } else if kind.is_socket() {
            NodeKind::Socket
        } else {
            NodeKind::file(metadata.len())
        };

        let xattrs = xattrs_of(path)?;
        let id = self.tree.add(Node {
            stat: stat_of(metadata),
            xattrs: xattrs.into(),
            kind: node,
            implied: false,
        });
        if kind.is_file() {
            self.paths.insert(id, path.to_owned());
        }
        if is_linked {
            self.hard_links.insert(key, id);
        }
        Ok(id)
    }
}

fn stat_of(metadata: &fs::Metadata) -> Stat {
    Stat {
        permissions: u16::try_from(metadata.mode() & 0o7777).expect("twelve bits"),
        uid: metadata.uid(),
        gid: metadata.gid(),
        mtime: metadata.mtime(),
        mtime_nsec: u32::try_from(metadata.mtime_nsec()).unwrap_or(0),
        hidden_links: 0,
    }
}

pub(crate) fn xattrs_of(path: &Path) -> io::Result<BTreeMap<OsString, Vec<u8>>> {
    let names = match xattr::list(path) {
        Ok(names) => names,
        Err(error) if error.kind() == io::ErrorKind::Unsupported => return Ok(BTreeMap::new()),
        Err(error) => return Err(error),
    };
    let mut xattrs = BTreeMap::new();
    for name in names {
        // The xattr may have been removed meanwhile.
        if let Some(value) = xattr::get(path, &name)? {
            xattrs.insert(name, value);
        }
    }
    Ok(xattrs)
}
