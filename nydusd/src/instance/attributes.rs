//! Detects images without extended attributes.
//!
//! overlayfs calls `getxattr` for each file and directory, and the kernel does not cache absence, so in a walk these
//! calls outnumber all others five to one. Only `ENOSYS` stops them, which is correct only if no inode has attributes.
//! The superblock's flag is no proof: merged images set it needlessly.

use nydus_rafs::{Bootstrap, FormatError, Ino, Kind};

/// The fewest bytes that a name takes in a bootstrap.
const MIN_ENTRY_SIZE: usize = 12;

/// Returns whether any inode may have extended attributes; `true` for a damaged bootstrap.
pub(super) fn any(bootstrap: &Bootstrap<Vec<u8>>) -> bool {
    search(bootstrap).unwrap_or(true)
}

/// Returns whether any inode has extended attributes. A million take about 0.3 s.
fn search(bootstrap: &Bootstrap<Vec<u8>>) -> Result<bool, FormatError> {
    let mut left = bootstrap.bytes().len() / MIN_ENTRY_SIZE;
    let mut directories = vec![bootstrap.root()];
    let has = |ino: Ino| bootstrap.xattrs(ino).map(|found| !found.is_empty());
    if has(bootstrap.root())? {
        return Ok(true);
    }
    while let Some(directory) = directories.pop() {
        for entry in bootstrap.entries(directory, 0)? {
            let entry = entry?;
            if entry.name == "." || entry.name == ".." {
                continue;
            }
            // This also ends directory cycles.
            let Some(rest) = left.checked_sub(1) else {
                return Ok(true);
            };
            left = rest;
            if has(entry.ino)? {
                return Ok(true);
            }
            if entry.kind == Kind::Directory {
                directories.push(entry.ino);
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use nydus_rafs::{Node, NodeKind, Stat, Tree, write};

    use super::*;

    /// Builds a bootstrap of `/directory/file` with the attribute flag set, and `xattrs` on the file.
    fn bootstrap(xattrs: &[(&str, &[u8])]) -> Bootstrap<Vec<u8>> {
        let node = |kind| Node {
            stat: Stat::default(),
            xattrs: Default::default(),
            kind,
            implied: false,
        };
        let mut tree = Tree::new(Stat::default());
        let mut file = node(NodeKind::Regular {
            size: 0,
            chunks: nydus_rafs::tree::ChunkList::new(),
        });
        file.xattrs = xattrs
            .iter()
            .map(|(name, value)| ((*name).into(), value.to_vec()))
            .collect();
        let file = tree.add(file);
        let directory = tree.add(node(NodeKind::Directory([("file".into(), file)].into())));
        tree.node_mut(Tree::ROOT).kind = NodeKind::Directory([("directory".into(), directory)].into());
        let options = write::Options {
            claim_xattrs: true,
            ..write::Options::default()
        };
        Bootstrap::open(write::write::<nydus_rafs::ChunkTable>(&tree, &[], &[], &options).unwrap()).unwrap()
    }

    #[test]
    fn superblock_flag_is_ignored() {
        let without = bootstrap(&[]);
        let with = bootstrap(&[("security.capability", b"value")]);
        assert!(without.has_xattrs() && with.has_xattrs(), "both claim it");
        assert!(!any(&without));
        assert!(any(&with));
    }
}
