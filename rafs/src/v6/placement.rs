//! Assigns the position of every inode, by upstream's rules.
//!
//! Inodes occupy consecutive 32-byte slots. A directory or symbolic link stores its last partial block inline after its
//! inode, if both fit in one block. The unused rest of a block goes to a free list for later inodes. These rules
//! determine every nid and thus the bootstrap's digest, so they must match upstream exactly.

use std::collections::VecDeque;
use std::ffi::OsStr;
use std::num::NonZero;

use super::format::{CHUNK_BASED, FLAT_INLINE, FLAT_PLAIN, PAGE, SLOT};
use crate::tree::{Node, NodeId, NodeKind, Tree};
use crate::write::input::{WriteError, check_name, check_target, xattr_name};

/// The position of a node, relative to the inode area. Fields have 32 bits to save memory, since there is one per node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Placement {
    /// Slot of the inode.
    slot: u32,
    /// Slot of its full data blocks, or where they would start if there are none.
    blocks: u32,
    /// The number that the kernel shows as inode number.
    pub(crate) number: NonZero<u32>,
    /// The directory of its first name.
    parent: u32,
    /// Its EROFS data layout.
    pub(crate) layout: u16,
}

impl Placement {
    fn new((at, blocks_at, layout): (u64, u64, u16), number: u32, parent: NodeId) -> Option<Self> {
        Some(Self {
            slot: u32::try_from(at / SLOT).ok()?,
            blocks: u32::try_from(blocks_at / SLOT).ok()?,
            number: NonZero::new(number)?,
            parent: u32::try_from(parent.0).ok()?,
            layout,
        })
    }

    pub(crate) fn nid(&self) -> u64 {
        u64::from(self.slot)
    }

    /// Returns the offset of the inode.
    pub(crate) fn at(&self) -> u64 {
        SLOT * u64::from(self.slot)
    }

    /// Returns the offset of the full data blocks.
    pub(crate) fn blocks_at(&self) -> u64 {
        SLOT * u64::from(self.blocks)
    }

    pub(crate) fn parent(&self) -> NodeId {
        NodeId(self.parent as usize)
    }
}

/// The positions of all nodes of a tree.
#[derive(Debug)]
pub(crate) struct Placements {
    /// By node; `None` for nodes without a name.
    pub(crate) by_node: Vec<Option<Placement>>,
    /// Nodes in the order in which they were visited, once per name.
    pub(crate) visited: Vec<NodeId>,
    /// Number of names of each node.
    pub(crate) links: Vec<u32>,
    /// The end of the inode area.
    pub(crate) end: u64,
}

impl Placements {
    /// Assigns each inode its number and its offset in the bootstrap: a directory, then its other entries, then its
    /// subdirectories. Hard links share the inode of their first name.
    pub(crate) fn assign(tree: &Tree, block: u64, chunk_size: u32) -> Result<Self, WriteError> {
        let mut allocator = Allocator::new(block);
        let mut placements = Self {
            by_node: vec![None; tree.len()],
            visited: Vec::new(),
            links: vec![0; tree.len()],
            end: 0,
        };
        let mut directories = vec![(Tree::ROOT, Tree::ROOT, 1)];
        let mut counter = 1;
        placements.visited.push(Tree::ROOT);
        placements.links[Tree::ROOT.0] = 1;
        while let Some((id, parent, number)) = directories.pop() {
            let Some(children) = tree.children(id) else {
                return Err(WriteError::Root);
            };
            if placements.by_node[id.0].is_some() {
                return Err(WriteError::DirectoryTwice(id));
            }
            let size = directory_size(children.keys().map(|name| &**name), block);
            let allocation = allocator.allocate_with_data(inode_size(tree.node(id))?, size);
            placements.by_node[id.0] =
                Some(Placement::new(allocation, number, parent).ok_or(WriteError::TooMany("inodes"))?);

            let first_below = directories.len();
            for (name, &child) in children {
                check_name(name)?;
                counter += 1;
                if counter > 0x7fff_ffff {
                    return Err(WriteError::TooMany("inodes"));
                }
                placements.visited.push(child);
                placements.links[child.0] += 1;
                let node = tree.node(child);
                if let NodeKind::Directory(_) = node.kind {
                    directories.push((child, id, counter));
                } else if placements.by_node[child.0].is_none() {
                    let allocation = place(&mut allocator, node, chunk_size)?;
                    placements.by_node[child.0] =
                        Some(Placement::new(allocation, counter, id).ok_or(WriteError::TooMany("inodes"))?);
                }
            }
            // The reversal makes the stack yield the subdirectories in name order.
            directories[first_below..].reverse();
        }
        placements.end = allocator.at;
        Ok(placements)
    }
}

/// Places anything but a directory.
fn place(allocator: &mut Allocator, node: &Node, chunk_size: u32) -> Result<(u64, u64, u16), WriteError> {
    let inode = inode_size(node)?;
    Ok(match &node.kind {
        NodeKind::Regular { size, .. } => {
            let list = size.div_ceil(u64::from(chunk_size)).saturating_mul(8);
            let at = allocator.take(inode.next_multiple_of(8).saturating_add(list));
            (at, at, CHUNK_BASED)
        }
        NodeKind::Symlink(target) => allocator.allocate_with_data(inode, target.len() as u64),
        _ => {
            let at = allocator.append(inode);
            (at, at, FLAT_PLAIN)
        }
    })
}

/// Returns the sorted names of a directory, including `.` and `..`.
pub(crate) fn with_dots<'a>(names: impl Iterator<Item = &'a OsStr>) -> Vec<&'a OsStr> {
    let mut all: Vec<&OsStr> = names.chain([OsStr::new("."), OsStr::new("..")]).collect();
    all.sort_unstable();
    all
}

fn directory_size<'a>(names: impl Iterator<Item = &'a OsStr>, block: u64) -> u64 {
    let mut size = 0;
    for name in with_dots(names) {
        let entry = 12 + name.len() as u64;
        if size % block + entry > block {
            size = size.next_multiple_of(block);
        }
        size += entry;
    }
    size
}

/// The allocator of the inode area.
struct Allocator {
    block: u64,
    at: u64,
    /// Blocks with free bytes at their end, by the number of free slots.
    free: Vec<VecDeque<u64>>,
}

impl Allocator {
    fn new(block: u64) -> Self {
        // The root takes nid 128: nid 0 would be hidden by readdir.
        Self {
            block,
            at: PAGE,
            free: vec![VecDeque::new(); (block / SLOT) as usize],
        }
    }

    /// Puts the rest of the block that contains `at` on the free list.
    fn release_rest(&mut self, at: u64) {
        let used = at % self.block;
        if used != 0 {
            self.free[((self.block - used) / SLOT) as usize].push_back(at - used);
        }
    }

    /// Takes `size` bytes from the free list.
    fn reuse(&mut self, size: u64) -> Option<u64> {
        if size >= self.block {
            return None;
        }
        let slots = size.div_ceil(SLOT);
        let found = (slots as usize..self.free.len()).find(|&free| !self.free[free].is_empty())?;
        let block = self.free[found].pop_front()?;
        let at = block + self.block - SLOT * found as u64;
        self.release_rest(at + SLOT * slots);
        Some(at)
    }

    fn append(&mut self, size: u64) -> u64 {
        let at = self.at;
        self.at = (at + size).next_multiple_of(SLOT);
        at
    }

    fn take(&mut self, size: u64) -> u64 {
        self.reuse(size).unwrap_or_else(|| self.append(size))
    }

    fn next_block(&mut self) {
        self.release_rest(self.at);
        self.at = self.at.next_multiple_of(self.block);
    }

    /// Allocates an inode of `inode` bytes with `size` bytes of data. Returns both offsets and the data layout.
    fn allocate_with_data(&mut self, inode: u64, size: u64) -> (u64, u64, u16) {
        // EROFS can store the last partial block of data right after the inode, if both fit in one block. Either way,
        // the inode goes into a gap of an earlier block if there is one.
        let tail = size % self.block;
        if tail != 0 && inode + tail <= self.block {
            let at = self.reuse(inode + tail).unwrap_or_else(|| {
                if self.block - self.at % self.block < inode + tail {
                    self.next_block();
                }
                let at = self.at;
                self.at += inode + tail;
                at
            });
            // The whole blocks of the data start at a block boundary.
            if size != tail {
                self.next_block();
            }
            let blocks_at = self.at;
            self.at = (self.at + size - tail).next_multiple_of(SLOT);
            (at, blocks_at, FLAT_INLINE)
        } else {
            let at = self.reuse(inode).unwrap_or_else(|| {
                let at = self.at;
                self.at += inode;
                at
            });
            self.next_block();
            let blocks_at = self.at;
            self.at = (self.at + size).next_multiple_of(self.block);
            (at, blocks_at, FLAT_PLAIN)
        }
    }
}

/// Returns the size of an inode with its extended attributes.
pub(super) fn inode_size(node: &Node) -> Result<u64, WriteError> {
    if let NodeKind::Symlink(target) = &node.kind {
        check_target(target)?;
    }
    Ok(64
        + 4 * xattr_count(node)?
            .checked_sub(1)
            .map_or(0, |words| u64::from(words) + 3))
}

/// Returns the inode field that encodes the size of the extended attributes.
pub(super) fn xattr_count(node: &Node) -> Result<u16, WriteError> {
    if node.xattrs.is_empty() {
        return Ok(0);
    }
    let mut words = 1;
    for (name, value) in &node.xattrs {
        let (_, suffix) = xattr_name(name, value)?;
        words += (4 + suffix.len() + value.len()).div_ceil(4);
        if words > usize::from(u16::MAX) {
            return Err(WriteError::Xattr(name.clone()));
        }
    }
    Ok(words as u16)
}
