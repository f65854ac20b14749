//! The mirror daemon `nydus-p2p`.
//!
//! [`nydus_backend_core`] has the cache, the transfers, the cluster and the registries. This crate adds the `sources`
//! (hubs, package indexes and file servers), `models`, `puts`, `preheat`, `pins` and `handoffs`. `mirror` starts and
//! stops it all.
#![deny(unsafe_code)]

mod collections;
mod handoffs;
mod layers;
mod migrate;
pub mod mirror;
mod models;
mod pins;
mod preheat;
mod puts;
mod sources;
