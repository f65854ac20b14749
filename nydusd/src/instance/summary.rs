//! What is known about an image while its bootstrap is not in memory. A successor inherits it, so the keys are part of
//! the failover layout.

use nydus_rafs::{Attr, BlobId, Bootstrap, Ino, Kind};
use serde::{Deserialize, Serialize};

use super::bootstrap::Fingerprint;

/// The superblock and the root directory of a bootstrap.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Summary {
    pub(super) fingerprint: Fingerprint,
    pub(crate) version: u8,
    pub(crate) chunk_size: u32,
    pub(crate) inodes: u64,
    pub(crate) prefetch_entries: usize,
    pub(super) has_xattrs: bool,
    /// Whether the image has one that this host can run.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_32_bit_program: bool,
    pub(super) blobs: Vec<Blob>,
    root_ino: u64,
    /// `None` if it is damaged.
    root: Option<Root>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Blob {
    #[serde(with = "as_text")]
    pub(super) id: BlobId,
    pub(super) plain_size: u64,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Root {
    permissions: u16,
    nlink: u32,
    uid: Option<u32>,
    gid: Option<u32>,
    size: u64,
    mtime: i64,
    mtime_nsec: u32,
    has_xattrs: bool,
}

impl Summary {
    /// Extracts the facts about an image that stay available while its bootstrap is unloaded.
    pub(super) fn of(bootstrap: &Bootstrap<Vec<u8>>, fingerprint: Fingerprint) -> Self {
        let root = |attr: Attr| Root {
            permissions: attr.permissions,
            nlink: attr.nlink,
            uid: attr.uid,
            gid: attr.gid,
            size: attr.size,
            mtime: attr.mtime,
            mtime_nsec: attr.mtime_nsec,
            has_xattrs: !bootstrap.xattrs(attr.ino).is_ok_and(|found| found.is_empty()),
        };
        // The chunks of an ondemand blob are cached with their own blobs.
        let is_ondemand = |number| bootstrap.startup_copies().iter().any(|copy| copy.ondemand == number);
        let blobs = (0u16..).zip(bootstrap.blobs()).map(|(number, blob)| Blob {
            id: blob.id.clone(),
            plain_size: if is_ondemand(number) { 0 } else { blob.plain_size },
        });
        Self {
            fingerprint,
            version: bootstrap.version(),
            chunk_size: bootstrap.chunk_size(),
            inodes: bootstrap.inode_count(),
            prefetch_entries: bootstrap.prefetch().map_or(0, |table| table.len()),
            has_xattrs: bootstrap.has_xattrs(),
            has_32_bit_program: bootstrap.programs32().can_run_here(),
            blobs: blobs.collect(),
            root_ino: bootstrap.root().0,
            root: bootstrap
                .attr(bootstrap.root())
                .ok()
                .filter(|attr| attr.kind == Kind::Directory)
                .map(root),
        }
    }

    pub(super) fn root(&self) -> Ino {
        Ino(self.root_ino)
    }

    /// Returns the attributes of an inode if it is the root.
    pub(crate) fn attr(&self, ino: Ino) -> Option<Attr> {
        let root = self.root.filter(|_| ino == self.root())?;
        Some(Attr {
            ino,
            kind: Kind::Directory,
            permissions: root.permissions,
            nlink: root.nlink,
            uid: root.uid,
            gid: root.gid,
            rdev: 0,
            size: root.size,
            mtime: root.mtime,
            mtime_nsec: root.mtime_nsec,
        })
    }

    /// Returns whether an inode is the root and has no extended attributes.
    pub(crate) fn lacks_xattrs(&self, ino: Ino) -> bool {
        ino == self.root() && self.root.is_some_and(|root| !root.has_xattrs)
    }
}

/// Serializes a value through `Display` and `FromStr`.
pub(super) mod as_text {
    use std::fmt::Display;
    use std::str::FromStr;

    use serde::{Deserialize, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(value: &impl Display, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(crate) fn deserialize<'de, T: FromStr<Err: Display>, D: Deserializer<'de>>(from: D) -> Result<T, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}
