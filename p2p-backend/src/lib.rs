//! The mirror daemon `nydus-p2p` as a library, and everything of [`nydus_registry`] under its released paths.
//!
//! The modules are layers, which docs/dev/architecture.md describes. The front ends `proxy` and `sources` turn a
//! request into an object and its `origin`. `transfer` moves its pieces as the scheduler decides, between `upstream`,
//! `cluster` and `cache`. `mirror` starts and stops it all.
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
mod handoffs;
#[cfg(feature = "mirror")]
pub mod mirror;
#[cfg(feature = "mirror")]
mod models;
#[cfg(feature = "mirror")]
mod names;
#[cfg(feature = "mirror")]
mod newest;
#[cfg(feature = "mirror")]
mod orders;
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
mod questions;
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
// A private module with one of these names, such as `config` or `metrics`, would hide the public one.
pub use nydus_registry::*;
