//! Parts of FUSE replies that safe code cannot make.

use fuse_backend_rs::abi::fuse_abi::statvfs64;

/// Returns an all-zero answer to `statfs`, to be filled in.
pub(crate) fn empty_statvfs() -> statvfs64 {
    // SAFETY: `statvfs64` is a C structure of integers, for which all bits zero is a value.
    unsafe { std::mem::zeroed() }
}
