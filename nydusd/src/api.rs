//! The types and the client of the HTTP API on a daemon's unix socket, shared by nydusd, the snapshotter and
//! `nydusctl`.

pub mod address;
#[doc(hidden)]
pub mod cache;
pub mod client;
pub mod erofs;
#[doc(hidden)]
pub mod failures;
pub mod types;

pub use crate::compat::api::*;
pub use client::{Client, ClientError};
pub use types::{DaemonInfo, DaemonState, ErrorBody, FsType, MountRequest};
