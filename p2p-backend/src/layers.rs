//! The layers of unconverted images in containerd's content store, and their indexes.

pub(crate) mod content_store;
pub(crate) mod indexes;
