//! Parts of FUSE replies that safe code cannot construct.

use fuse_backend_rs::abi::fuse_abi::statvfs64;

/// Returns a zeroed `statfs` reply.
pub(crate) fn empty_statvfs() -> statvfs64 {
    // SAFETY: `statvfs64` is a C structure of integers, so all zeros is a valid value.
    unsafe { std::mem::zeroed() }
}
