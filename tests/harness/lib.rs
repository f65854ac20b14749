//! The harness of the system tests, the benchmarks, the fault campaign and the demo.
//!
//! It runs the real programs (this workspace's binaries, containerd, a registry) in private directories and on private
//! ports. Dropping a handle kills its processes by PID, and unmounts only below its directory.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "reports cleanup errors and seeds")]

pub mod cluster;
pub mod file_step;
pub mod image;
pub mod node;
pub mod once;
pub mod process;
mod procfs;
pub mod reclaim;
pub mod registry;
pub mod scratch;

pub use nydus_test_support::{disk, needs};
