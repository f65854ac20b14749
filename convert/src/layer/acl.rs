//! The effects of unpacking on POSIX ACLs: a new file inherits its directory's default ACL, and `chmod` updates the
//! access ACL.
//!
//! ACLs are in the kernel's xattr format: a version, then the tag, permissions and ID of each entry, little-endian.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};

pub(crate) const ACCESS: &str = "system.posix_acl_access";
pub(crate) const DEFAULT: &str = "system.posix_acl_default";

const HEADER: usize = 4;
const ENTRY: usize = 8;

const USER_OBJ: u16 = 0x01;
const GROUP_OBJ: u16 = 0x04;
const MASK: u16 = 0x10;
const OTHER: u16 = 0x20;

type Xattrs = BTreeMap<OsString, Vec<u8>>;

/// Returns the ACLs that a new file inherits from a directory with the xattrs `parent`, before `chmod`.
pub(crate) fn inherited(parent: &Xattrs, directory: bool) -> Xattrs {
    let mut lists = Xattrs::new();
    if let Some(default) = parent.get(OsStr::new(DEFAULT)) {
        lists.insert(ACCESS.into(), default.clone());
        if directory {
            lists.insert(DEFAULT.into(), default.clone());
        }
    }
    lists
}

/// Updates the access ACL as `chmod` does, and removes it if it is equivalent to the mode.
pub(crate) fn set_permissions(xattrs: &mut Xattrs, permissions: u16) {
    let Some(list) = xattrs.get_mut(OsStr::new(ACCESS)) else {
        return;
    };
    let (entries, rest) = list.get_mut(HEADER..).unwrap_or_default().as_chunks_mut::<ENTRY>();
    if entries.is_empty() || !rest.is_empty() {
        return;
    }

    // The mode's group bits go to the mask entry if there is one, and otherwise to the owning group.
    let tag = |entry: &[u8; ENTRY]| u16::from_le_bytes([entry[0], entry[1]]);
    let masked = entries.iter().any(|entry| tag(entry) == MASK);
    for entry in entries.iter_mut() {
        let shift = match tag(entry) {
            USER_OBJ => 6,
            MASK => 3,
            GROUP_OBJ if !masked => 3,
            OTHER => 0,
            _ => continue,
        };
        entry[2..4].copy_from_slice(&(permissions >> shift & 7).to_le_bytes());
    }
    if entries
        .iter()
        .all(|entry| matches!(tag(entry), USER_OBJ | GROUP_OBJ | OTHER))
    {
        xattrs.remove(OsStr::new(ACCESS));
    }
}
