//! System calls and raw memory. All unsafe code of the crate is here.

#![expect(unsafe_code, reason = "this module is where the unsafe code lives")]

pub(crate) mod allocator;
pub(crate) mod erofs;
pub(crate) mod mount;
pub(crate) mod own_mount;
pub(crate) mod reply;
pub(crate) mod shared;
