//! Running images with containerd, the snapshotter and nydusd.

mod adoption;
pub(crate) mod cache;
mod claims;
pub(crate) mod complete;
mod containerd;
mod crowded;
pub(crate) mod doctor;
mod estargz;
mod golden;
mod hosts;
mod logins;
mod many_layers;
mod nydus3;
mod ownership;
mod programs;
mod releases;
mod scanner;
mod sharing;
mod sources;
mod startup_prefetch;
mod stores;
mod updates;
