//! The mirror daemon `nydus-p2p` as a library, and everything of [`nydus_registry`] under its released paths.
#![forbid(unsafe_code)]

#[cfg(feature = "mirror")]
pub mod mirror;
#[cfg(feature = "node")]
pub mod node;
#[cfg(feature = "node")]
mod quantity;

pub use nydus_registry::*;
#[cfg(feature = "swarm")]
pub use nydus_scheduler as swarm;
