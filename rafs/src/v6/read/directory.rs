//! The directories of a v6 bootstrap.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::super::format::Dirent;
use super::{Image, Inode};
use crate::error::{FormatError, invalid};
use crate::metadata::{Entry, Ino, Kind};
use crate::view::View;

/// A directory: blocks of entries in the order of their names.
pub(super) struct Directory<'a> {
    image: Image<'a>,
    inode: Inode,
    blocks: u64,
}

impl<'a> Directory<'a> {
    /// The inode must have passed `check_flat` as a directory.
    pub(super) fn new(image: Image<'a>, inode: Inode) -> Self {
        let blocks = inode.attr.size.div_ceil(image.layout.block());
        Self { image, inode, blocks }
    }

    /// Looks up a name by binary search, first among the directory's blocks and then within one.
    pub(super) fn find(&self, name: &[u8]) -> Result<Option<Ino>, FormatError> {
        // The last block whose first name is not greater than the name is the only one that may hold it.
        let mut low = 0;
        let mut high = self.blocks;
        let mut candidate = None;
        while low < high {
            let middle = low + (high - low) / 2;
            let block = self.block(middle)?;
            if block.name(0)? <= name {
                candidate = Some(block);
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        let Some(block) = candidate else { return Ok(None) };
        let mut low = 0;
        let mut high = block.dirents.len();
        while low < high {
            let middle = low + (high - low) / 2;
            match block.name(middle)?.cmp(name) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Ok(Some(Ino(block.dirents[middle].nid.get()))),
            }
        }
        Ok(None)
    }

    pub(super) fn entries(self, from: u64) -> Result<Entries<'a>, FormatError> {
        // Blocks hold varying numbers of names, so this counts the entries before `from` without reading them.
        let mut index = 0;
        let mut skip = from;
        while index < self.blocks {
            let count = self.block(index)?.dirents.len() as u64;
            if skip < count {
                break;
            }
            skip -= count;
            index += 1;
        }
        // Less than the number of names in one block, or there is no block left.
        Ok(Entries {
            directory: self,
            next_block: index,
            block: None,
            next: skip as usize,
        })
    }

    fn block(&self, index: u64) -> Result<DirectoryBlock<'a>, FormatError> {
        DirectoryBlock::parse(self.image.flat_block(&self.inode, index)?, self.inode.at)
    }
}

struct DirectoryBlock<'a> {
    bytes: &'a [u8],
    dirents: &'a [Dirent],
    /// The directory's inode, for errors.
    inode_at: u64,
}

impl<'a> DirectoryBlock<'a> {
    fn parse(bytes: &'a [u8], inode_at: u64) -> Result<Self, FormatError> {
        let first: &Dirent = View(bytes).read("directory block", 0)?;
        let names_at = u64::from(first.name_at.get());
        if names_at == 0 || names_at % 12 != 0 {
            let why = format!("names cannot begin at {names_at}");
            return Err(invalid("directory", inode_at, why));
        }
        let dirents = View(bytes).array("directory block", 0, names_at / 12)?;
        Ok(Self {
            bytes,
            dirents,
            inode_at,
        })
    }

    fn name(&self, index: usize) -> Result<&'a [u8], FormatError> {
        let bad = |why: &str| invalid("directory", self.inode_at, why);
        let start = usize::from(self.dirents[index].name_at.get());
        let end = self
            .dirents
            .get(index + 1)
            .map_or(self.bytes.len(), |next| usize::from(next.name_at.get()));
        if start < 12 * self.dirents.len() {
            return Err(bad("a name begins among the entries"));
        }
        let mut name = self
            .bytes
            .get(start..end)
            .ok_or_else(|| bad("a name reaches beyond its block"))?;
        if index + 1 == self.dirents.len() {
            name = name.split(|&byte| byte == 0).next().unwrap_or(name);
        }
        if name.is_empty() || name.len() > 255 || name.contains(&b'/') || name.contains(&0) {
            return Err(bad("a name is empty, too long, or has a slash or NUL in it"));
        }
        Ok(name)
    }
}

/// The entries of a directory, in the order of their names.
pub(crate) struct Entries<'a> {
    directory: Directory<'a>,
    next_block: u64,
    block: Option<DirectoryBlock<'a>>,
    next: usize,
}

impl<'a> Entries<'a> {
    /// Returns the directory's next entry, and loads the next block when one is exhausted.
    fn step(&mut self) -> Result<Option<Entry<'a>>, FormatError> {
        loop {
            if let Some(block) = &self.block
                && self.next < block.dirents.len()
            {
                let dirent = &block.dirents[self.next];
                let name = OsStr::from_bytes(block.name(self.next)?);
                self.next += 1;
                let ino = Ino(dirent.nid.get());
                let kind = match dirent.kind {
                    // The entry does not state the file type, so the inode has to.
                    0 => self.directory.image.inode(ino)?.kind,
                    code => Kind::from_code(code).ok_or_else(|| {
                        invalid(
                            "directory",
                            self.directory.inode.at,
                            format!("file type {code} is unknown"),
                        )
                    })?,
                };
                return Ok(Some(Entry { ino, kind, name }));
            }

            if self.next_block >= self.directory.blocks {
                return Ok(None);
            }
            // A listing may resume in the middle of its first block, so only later blocks start at 0.
            if self.block.is_some() {
                self.next = 0;
            }
            self.block = Some(self.directory.block(self.next_block)?);
            self.next_block += 1;
        }
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<Entry<'a>, FormatError>;

    fn next(&mut self) -> Option<Self::Item> {
        let step = self.step().transpose();
        if matches!(step, None | Some(Err(_))) {
            // One error ends the listing.
            self.next_block = self.directory.blocks;
            self.block = None;
        }
        step
    }
}
