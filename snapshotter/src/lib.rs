//! A containerd snapshotter for RAFS and eStargz images.
//!
//! Each part uses only those listed after it:
//!
//! - [`run`] starts everything from the [`config`].
//! - [`api`] serves containerd, kubelet's image service, the system API and metrics.
//! - [`snapshots`] plans and carries out the snapshot operations.
//! - [`daemons`] runs nydusd and mounts images. It learns their other sources from containerd (`repositories`).
//! - [`auth`] resolves registry credentials.
//! - [`meta`] is the database, [`layout`] has the paths, and [`labels`] parses containerd's labels.
#![forbid(unsafe_code)]

pub mod authority;
pub mod bootstrap;
pub mod cache;
pub mod cli;
pub mod config;
pub mod configure;
mod containerd;
pub mod credentials;
pub mod daemons;
pub mod estargz;
pub mod filter;
pub mod grpc;
pub mod image_service;
pub mod keychain;
pub mod labels;
pub mod layout;
pub mod meta;
pub mod metrics;
pub mod mounts;
pub mod notify;
pub mod overlay;
pub mod plain;
pub mod plan;
pub mod providers;
mod repositories;
pub mod run;
pub mod server;
pub mod snapshots;
pub mod status;
pub mod system_api;
pub mod usage;
