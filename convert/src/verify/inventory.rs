//! The file list of an image's source, serialized in comparison order.
//!
//! The tree and the bootstrap are the two largest structures of a conversion. To keep only one in memory, the tree is
//! written to a file and dropped, and the comparison reads that file sequentially.
//!
//! Entries are in depth-first order, sorted by name. A record is a 4-byte little-endian length and that many bytes of
//! [`postcard`]. Only the process that wrote the file reads it.

use std::io::{self, BufReader, BufWriter, Read as _, Seek as _, Write};
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use nydus_rafs::{NodeId, NodeKind, Tree};
use serde::{Deserialize, Serialize};
use tempfile::{SpooledTempFile, spooled_tempfile_in};

use crate::overlay::Contents;
use crate::pack::BodyDigest;
use crate::tree::count_names;

/// Up to this many bytes are kept in memory.
const MAX_IN_MEMORY: usize = 1 << 20;

/// The entries of a source.
#[derive(Debug)]
pub(crate) struct Inventory(SpooledTempFile);

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Entry<'e> {
    /// Its name; that of the root is empty.
    pub(super) name: &'e [u8],
    /// Identifies hard links to the same file.
    pub(super) node: usize,
    /// The number of its names in the tree.
    pub(super) names: u32,
    /// The link count of a file.
    pub(super) links: u32,
    pub(super) permissions: u16,
    pub(super) uid: u32,
    pub(super) gid: u32,
    pub(super) mtime: i64,
    pub(super) mtime_nsec: u32,
    #[serde(borrow)]
    pub(super) xattrs: Vec<(&'e [u8], &'e [u8])>,
    pub(super) what: Payload<'e>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Payload<'e> {
    /// A directory with this many entries, which follow.
    Directory(u64),
    Regular {
        size: u64,
        content: BodyDigest,
    },
    Symlink(&'e [u8]),
    CharDevice(u32),
    BlockDevice(u32),
    Fifo,
    Socket,
}

impl Inventory {
    /// Serializes a tree. A large one is spooled in `dir`.
    pub(crate) fn write(dir: &Path, tree: &Tree, contents: &Contents<'_>) -> io::Result<Self> {
        let mut writer = InventoryWriter {
            tree,
            contents,
            names: count_names(tree),
            record: Vec::new(),
            out: BufWriter::new(spooled_tempfile_in(MAX_IN_MEMORY, dir)),
        };
        writer.entry(&[], Tree::ROOT)?;
        Ok(Self(writer.out.into_inner().map_err(io::IntoInnerError::into_error)?))
    }

    pub(super) fn read(&mut self) -> io::Result<Records<'_>> {
        self.0.rewind()?;
        Ok(Records(BufReader::with_capacity(64 << 10, &mut self.0)))
    }
}

/// A reader of the entries.
#[derive(Debug)]
pub(super) struct Records<'i>(BufReader<&'i mut SpooledTempFile>);

#[derive(Debug)]
pub(super) struct Record(Vec<u8>);

impl Records<'_> {
    pub(super) fn next(&mut self) -> io::Result<Record> {
        let mut len = [0; 4];
        self.0.read_exact(&mut len)?;
        let mut record = vec![0; u32::from_le_bytes(len) as usize];
        self.0.read_exact(&mut record)?;
        Ok(Record(record))
    }
}

impl Record {
    pub(super) fn entry(&self) -> io::Result<Entry<'_>> {
        postcard::from_bytes(&self.0).map_err(io::Error::other)
    }
}

struct InventoryWriter<'t, W> {
    tree: &'t Tree,
    contents: &'t Contents<'t>,
    names: Vec<u32>,
    record: Vec<u8>,
    out: W,
}

impl<W: Write> InventoryWriter<'_, W> {
    /// Writes the record of a node, and then those of everything below it, depth-first.
    fn entry(&mut self, name: &[u8], id: NodeId) -> io::Result<()> {
        let node = self.tree.node(id);
        let stat = &node.stat;
        let names = self.names[id.0];
        let what = match &node.kind {
            NodeKind::Directory(children) => Payload::Directory(children.len() as u64),
            NodeKind::Regular { size, .. } => Payload::Regular {
                size: *size,
                content: self.contents.get(id.0).copied().flatten().copied(),
            },
            NodeKind::Symlink(target) => Payload::Symlink(target.as_bytes()),
            NodeKind::CharDevice(number) => Payload::CharDevice(*number),
            NodeKind::BlockDevice(number) => Payload::BlockDevice(*number),
            NodeKind::Fifo => Payload::Fifo,
            NodeKind::Socket => Payload::Socket,
        };
        let entry = Entry {
            name,
            node: id.0,
            names,
            links: names.saturating_add(stat.hidden_links),
            permissions: stat.permissions,
            uid: stat.uid,
            gid: stat.gid,
            mtime: stat.mtime,
            mtime_nsec: stat.mtime_nsec,
            xattrs: node
                .xattrs
                .iter()
                .map(|(name, value)| (name.as_bytes(), &value[..]))
                .collect(),
            what,
        };

        // Each record is preceded by its length.
        self.record.clear();
        self.record = postcard::to_extend(&entry, std::mem::take(&mut self.record)).map_err(io::Error::other)?;
        let len = u32::try_from(self.record.len()).map_err(io::Error::other)?;
        self.out.write_all(&len.to_le_bytes())?;
        self.out.write_all(&self.record)?;

        for (name, &child) in self.tree.children(id).into_iter().flatten() {
            self.entry(name.as_bytes(), child)?;
        }
        Ok(())
    }
}
