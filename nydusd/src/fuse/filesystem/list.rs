//! Directory listings of images and of the pseudo tree.

use std::io;
use std::os::unix::ffi::OsStrExt;

use fuse_backend_rs::api::filesystem::DirEntry;
use nydus_rafs::Kind;

use super::{Filesystem, load};
use crate::fuse::errno::FsError;
use crate::fuse::inodes::NodeId;
use crate::fuse::namespace::Node;
use crate::fuse::noxattr::Connection;
use crate::metrics::Op;

impl Filesystem {
    /// Lists a directory from offset `from`; `add` returns whether the entry fit.
    pub(super) fn list(
        &self,
        op: Op,
        node: u64,
        from: u64,
        mut add: impl FnMut(DirEntry<'_>, NodeId) -> io::Result<bool>,
    ) -> io::Result<()> {
        let mut add = |entry: DirEntry<'_>, node| add(entry, node).map_err(FsError::Reply);
        // Both closures need `add`: the first lists a directory of an image, the second one of the mount tree.
        let add = std::cell::RefCell::new(&mut add);
        self.image(
            op,
            node,
            |instance, ino| {
                let loaded = load(&instance)?;
                for (position, entry) in (from..).zip(loaded.bootstrap.entries(ino, from)?) {
                    let entry = entry?;
                    let (id, identity) = instance.node(entry.ino);
                    let listed = DirEntry {
                        ino: identity.number(id),
                        offset: position + 1,
                        type_: directory_type(entry.kind),
                        name: entry.name.as_bytes(),
                    };
                    if !(add.borrow_mut())(listed, id)? {
                        break;
                    }
                }
                Ok(())
            },
            |table, number| {
                let Some(Node::Pseudo(_, pseudo)) = table.node(NodeId(number)) else {
                    return Err(FsError::NoEntry);
                };
                if self.connection == Connection::NoXattr {
                    return Ok(());
                }
                let from = usize::try_from(from).unwrap_or(usize::MAX);
                for (position, (name, &child)) in pseudo.children.iter().enumerate().skip(from) {
                    let id = table.mounted_root_or_node(child);
                    let listed = DirEntry {
                        ino: table.number(id),
                        offset: position as u64 + 1,
                        type_: directory_type(Kind::Directory),
                        name: name.as_bytes(),
                    };
                    if !(add.borrow_mut())(listed, id)? {
                        break;
                    }
                }
                Ok(())
            },
        )
    }
}

/// Returns the `d_type`: the upper bits of the mode.
fn directory_type(kind: Kind) -> u32 {
    kind.mode() >> 12
}
