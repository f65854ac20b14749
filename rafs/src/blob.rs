//! The format of data blobs: chunks, chunk table, digests and table of contents.
//!
//! A native blob is a sequence of sections, selected by its [`Form`](write::Form):
//!
//! ```text
//! | chunks | chunk table + header | chunk digests | bootstrap | table of contents |
//! ```
//!
//! This order lets a builder write sequentially: each section depends only on earlier ones, and its size is in a tar
//! header *after* it. A reader therefore starts at the end.

mod batch;
pub mod format;
pub mod section;
pub mod table;
pub mod toc;
pub mod write;
