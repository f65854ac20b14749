//! Running images with containerd, the snapshotter and nydusd.

mod cache;
mod containerd;
mod estargz;
mod golden;
mod many_layers;
mod ownership;
mod programs;
mod sources;
mod startup_prefetch;
