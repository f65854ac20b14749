//! The mirror daemon `nydus-p2p` as a library, and everything of [`nydus_registry`] under its released paths.
//!
//! `mirror` starts and stops the components. The front ends turn a request into an object and its `origin`: `proxy` for registries, and
//! `sources` for hubs, indexes and file servers; `serve` is what they share, and `collections` makes directories and images of their files. Below them `cache` holds the pieces, `transfer` fetches
//! them as the scheduler decides, and `cluster` connects the nodes. `status` shows all of that to the operator.
#![deny(unsafe_code)]

#[cfg(feature = "mirror")]
mod cache;
#[cfg(feature = "node")]
pub mod cluster;
#[cfg(feature = "mirror")]
mod collections;
#[cfg(feature = "swarm")]
mod compat;
#[cfg(feature = "mirror")]
mod counters;
#[cfg(feature = "mirror")]
mod documents;
#[cfg(feature = "mirror")]
pub mod mirror;
#[cfg(feature = "mirror")]
mod models;
#[cfg(feature = "mirror")]
mod names;
#[cfg(feature = "mirror")]
mod origin;
#[cfg(feature = "mirror")]
mod peers;
#[cfg(feature = "mirror")]
mod pins;
#[cfg(feature = "mirror")]
mod plain;
#[cfg(feature = "mirror")]
mod preheat;
#[cfg(feature = "mirror")]
mod proxy;
#[cfg(feature = "mirror")]
mod puts;
#[cfg(feature = "node")]
mod quantity;
#[cfg(feature = "mirror")]
mod scope;
#[cfg(feature = "mirror")]
mod serve;
#[cfg(feature = "mirror")]
mod services;
#[cfg(feature = "mirror")]
mod settings;
#[cfg(feature = "mirror")]
mod sources;
#[cfg(feature = "mirror")]
mod status;
#[cfg(feature = "mirror")]
mod tasks;
#[cfg(feature = "mirror")]
mod transfer;
#[cfg(feature = "mirror")]
mod upstream;

#[cfg(feature = "swarm")]
pub use compat::*;
pub use nydus_registry::*;
