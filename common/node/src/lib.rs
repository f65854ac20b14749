//! What the snapshotter and `shoal-node` both know of a node.
//!
//! - [`config`] and [`cli`] are the snapshotter's settings, [`layout`] has its paths, and [`labels`] parses containerd's.
//! - [`auth`] resolves registry credentials, and [`hosts`] finds where containerd and Docker reach each registry.
//! - [`template`] fills in nydusd's configuration for an image.
//! - [`unconverted`] and [`estargz`] find out whether an image without Nydus layers can be lazy.
// To prove the future of a registry read `Send`, the compiler descends through more than its default of 128 types.
#![recursion_limit = "256"]
#![forbid(unsafe_code)]

pub mod auth;
pub mod blocking;
pub mod cli;
pub mod config;
pub mod containerd;
pub mod docker;
pub mod estargz;
pub mod hosts;
pub mod index_repository;
pub mod jobs;
pub mod kubernetes;
pub mod labels;
pub mod layout;
pub mod log_link;
pub mod mirror;
pub mod names;
pub mod programs;
pub mod registries;
pub mod scratch;
pub mod template;
pub mod unconverted;
