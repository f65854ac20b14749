//! The commands of `nydusify`: images in registries and OCI layouts.

pub mod build;
pub mod check;
pub mod chunkdict;
pub mod commit;
pub mod convert;
pub mod copy;
pub mod dictionary;
pub mod fetch;
pub mod index;
pub mod layout;
pub mod location;
pub mod mount;
pub mod optimize;
pub mod profile;
pub mod progress;
pub mod reverse;
pub mod store;

mod artifact;
mod assembly;
mod base;
mod blob_file;
pub(crate) mod bundle;
mod cache;
mod conversion;
mod download;
mod draft;
mod files;
mod gzip;
mod layer;
mod lost_profile;
mod marker;
mod push;
mod readback;
mod referrers;
mod retry;
mod spool;

pub use crate::compat::nydusify::*;
