//! Test support for all crates of the workspace.

pub mod authority;
pub mod disk;
pub mod jobs;
pub mod layers;
pub mod metrics;
pub mod mirror;
pub mod needs;
pub mod process;
pub mod registry;
pub mod saved;
pub mod sources;
pub mod stores;
pub mod wait;
