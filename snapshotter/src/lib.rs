//! A containerd snapshotter for RAFS and eStargz images.
//!
//! Each part uses only those listed after it, which a test checks:
//!
//! - [`run`] starts everything from the [`config`].
//! - [`api`] serves containerd, kubelet's image service, the system API and metrics.
//! - [`snapshots`] plans and carries out the snapshot operations.
//! - [`daemons`] runs nydusd and mounts images.
//! - `repositories` learns from containerd which images use a snapshot, and where they came from.
//! - [`auth`] resolves registry credentials, and `hosts` finds where containerd reaches each registry.
//! - [`meta`] is the database, [`layout`] has the paths, and [`labels`] parses containerd's labels.
// To prove the future of a registry read `Send`, the compiler descends through more than its default of 128 types.
#![recursion_limit = "256"]
#![forbid(unsafe_code)]

mod api;
pub mod auth;
mod blocking;
pub mod cli;
pub mod config;
mod containerd;
pub mod daemons;
pub mod docker;
pub mod hosts;
mod jobs;
mod kubernetes;
pub mod labels;
pub mod layout;
pub mod log_link;
mod meta;
mod names;
pub mod programs;
mod repositories;
pub mod run;
pub mod snapshots;
mod status;
mod turns;
mod usage;
