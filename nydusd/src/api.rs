//! The types and the client of the HTTP API on a daemon's unix socket, shared by nydusd, the snapshotter and
//! `nydusctl`.

pub mod cache;
pub mod client;
pub mod erofs;
pub mod failures;
pub mod types;

pub use client::{Client, ClientError};
pub use types::{DaemonInfo, MountRequest};
