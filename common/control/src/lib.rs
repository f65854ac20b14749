//! How the programs of one node talk to each other.
#![forbid(unsafe_code)]

pub mod address;
pub mod client;
pub mod jobs;
pub mod launch;
pub mod listener;
pub mod mirror_config;
pub mod mirror_port;
pub mod offload;
pub mod socket;
pub mod timeouts;
pub mod unpacking;
