//! The commands of `nydusify`: images in registries and OCI layouts.

pub mod check;
pub mod chunkdict;
pub mod convert;
pub mod copy;
pub mod fetch;
pub mod known;
pub mod layout;
pub mod mount;
pub mod optimize;
pub mod place;
pub mod progress;

mod assembly;
mod bundle;
mod download;
mod draft;
mod gzip;
mod layer;
mod push;
mod readback;
mod retry;
mod spool;
mod unfinished;
