//! A containerd snapshotter for RAFS and eStargz images.
//!
//! Each part uses only those listed after it, which a test checks:
//!
//! - [`run`] starts everything from the configuration.
//! - `api` serves containerd, kubelet's image service, the system API and metrics.
//! - `snapshots` carries out the snapshot operations.
//! - [`daemons`] runs nydusd and mounts images.
//! - `repositories` learns from containerd which images use a snapshot, and where they came from.
//! - `meta` is the database.
//!
//! Settings, paths, labels, credentials and registry hosts are in [`nydus_node`], which `shoal-node` uses too.
// To prove the future of a registry read `Send`, the compiler descends through more than its default of 128 types.
#![recursion_limit = "256"]
#![forbid(unsafe_code)]

mod api;
mod blocking;
pub mod daemons;
mod meta;
mod repositories;
pub mod run;
mod snapshots;
mod status;
mod turns;
mod usage;
