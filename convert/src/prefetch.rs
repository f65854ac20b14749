//! The files to prefetch: given as [`patterns`] or a [`file_list`], or found by [`predict`].

pub mod file_list;
pub mod patterns;
pub(crate) mod predict;
pub(crate) mod profile;
