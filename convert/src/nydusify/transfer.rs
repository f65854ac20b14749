//! Reads and writes manifests and blobs in registries, OCI layouts and object stores, for all commands.

pub(super) mod blob_file;
pub(super) mod download;
pub(super) mod draft;
pub mod fetch;
pub mod layout;
pub mod location;
pub(super) mod mirror;
pub mod progress;
pub(super) mod push;
pub(super) mod readback;
pub(super) mod referrers;
pub(super) mod retry;
pub mod store;
