//! The mirror daemon `nydus-p2p`.
//!
//! The modules are layers, which docs/dev/architecture.md describes. The front ends `proxy` and `sources` turn a
//! request into an object and its `origin`. `transfer` moves its pieces as the scheduler decides, between `upstream`,
//! `cluster` and `cache`. `mirror` starts and stops it all.
#![deny(unsafe_code)]

mod cache;
pub mod cluster;
mod collections;
mod counters;
mod documents;
mod handoffs;
mod migrate;
pub mod mirror;
mod models;
mod names;
mod newest;
mod orders;
mod origin;
mod peers;
mod pins;
mod plain;
mod preheat;
mod proxy;
mod puts;
mod questions;
mod scope;
mod serve;
mod services;
mod settings;
mod sources;
mod status;
mod tasks;
mod totals;
mod transfer;
mod upstream;
