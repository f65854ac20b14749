//! What other programs know of nydusd: its HTTP API, its configuration, its holder, and the names in its mount and its
//! cache directory. nydusd, `nydusctl`, the snapshotter and `shoal-node` share these definitions.
#![forbid(unsafe_code)]

pub mod backend_source;
pub mod bootstrap;
pub mod cache;
pub mod cache_files;
pub mod client;
pub mod config;
pub mod erofs;
pub mod failures;
pub mod holder;
pub mod mount;
pub mod owners;
pub mod profiles;
pub mod types;

pub use client::{Client, ClientError};
pub use types::{DaemonInfo, MountRequest};
