//! The core of the mirror `nydus-p2p`: its cache, transfers, cluster and registries.
//!
//! The front end `proxy` turns a request into an object and its `origin`. `transfer` moves its pieces as the scheduler
//! decides, between `upstream`, `cluster` and `cache`. Other front ends are built from [`services::Services`], and add
//! their origins through [`upstream::OtherOrigin`].
#![deny(unsafe_code)]

pub mod cache;
pub mod cluster;
pub mod counters;
pub mod documents;
pub mod names;
pub mod newest;
pub mod orders;
pub mod origin;
pub mod peers;
pub mod proxy;
pub mod questions;
pub mod scope;
pub mod serve;
pub mod services;
pub mod settings;
pub mod status;
pub mod tasks;
pub mod totals;
pub mod transfer;
pub mod upstream;
