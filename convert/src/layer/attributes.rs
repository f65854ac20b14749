//! The attributes that a tar entry has once it is unpacked.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt as _;

use nydus_rafs::Stat;

use super::{EntryError, Rules};
use crate::tar::{Entry, EntryKind};

/// Times before 1970 or after 2262 are set to 1970 when a layer is unpacked.
fn bounded(time: (i64, u32)) -> (i64, u32) {
    match time.0 {
        0..9_223_372_036 => time,
        _ => (0, 0),
    }
}

impl Entry {
    /// Returns its times of access and modification once it is unpacked. The first is never the earlier one.
    pub(crate) fn unpacked_times(&self, atime: Option<(i64, u32)>) -> [(i64, u32); 2] {
        let modified = (self.mtime, self.mtime_nsec);
        [modified.max(atime.unwrap_or(modified)), modified].map(bounded)
    }
}

impl Rules {
    /// Returns the mode, owner and time that `entry` has once it is unpacked.
    pub(crate) fn stat(self, entry: &Entry) -> Stat {
        let (mtime, mtime_nsec) = bounded((entry.mtime, entry.mtime_nsec));
        // For `chown`, -1 means unchanged, and root created the file.
        let owner = |id: i64| {
            let low = u32::try_from(id & 0xffff_ffff).expect("32 bits");
            if low == u32::MAX && self != Self::Alone { 0 } else { low }
        };
        let permissions = if entry.kind == EntryKind::Symlink {
            0o777
        } else {
            entry.permissions
        };
        Stat {
            permissions,
            uid: owner(entry.uid),
            gid: owner(entry.gid),
            mtime,
            mtime_nsec,
            hidden_links: 0,
        }
    }

    /// Returns the xattrs to keep: those that the kernel accepts, and `trusted.*` only for a standalone tar.
    pub(crate) fn xattrs(self, entry: &Entry) -> Result<BTreeMap<OsString, Vec<u8>>, EntryError> {
        let mut kept = BTreeMap::new();
        for (name, value) in &entry.xattrs {
            let bytes = name.as_bytes();
            let nameless = matches!(bytes, b"" | b"user." | b"security.");
            if nameless || bytes.len() > 255 || value.len() > 65_535 {
                return Err(EntryError::Xattr);
            }
            let trusted = bytes.starts_with(b"trusted.");
            let known = bytes.starts_with(b"user.")
                || bytes.starts_with(b"security.")
                || bytes == b"system.posix_acl_access"
                || bytes == b"system.posix_acl_default";
            if known || trusted && self == Self::Alone {
                kept.insert(name.clone(), value.clone());
            } else if !trusted {
                tracing::warn!(
                    entry = entry.name(),
                    xattr = %name.display(),
                    "extended attribute ignored: not supported on Linux"
                );
            }
        }
        Ok(kept)
    }
}
