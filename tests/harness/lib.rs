//! The harness of the system tests, the benchmarks, the fault campaign and the demo.
//!
//! It runs the real programs (this workspace's binaries, containerd, a registry) in private directories and on private ports. Dropping a
//! handle kills its processes by PID, and unmounts only below its directory.
#![forbid(unsafe_code)]
#![expect(clippy::print_stdout, reason = "what is skipped and what could not be cleaned up is for people to read")]

pub mod authority;
pub mod bed;
pub mod blobs;
pub mod cache;
pub mod cluster;
pub mod containerd;
pub mod converted;
pub mod cri;
pub mod crowd;
pub mod debian;
pub mod estargz;
pub mod fixture;
pub mod front;
pub mod fuse;
pub mod gate;
pub mod guard;
pub mod image;
pub mod keeper;
pub mod lab;
pub mod liar;
pub mod machine;
pub mod manner;
pub mod memory;
pub mod moments;
pub mod moody;
mod multiplex;
mod names;
pub mod nerdctl;
pub mod node;
pub mod oddity;
pub mod oracle;
pub mod parsers;
pub mod process;
mod procfs;
pub mod proxy;
pub mod rawtar;
pub mod registry;
pub mod runner;
pub mod scratch;
pub mod sky;
pub mod smoke;
pub mod stack;
mod tls;
pub mod tree;

pub use nydus_test_support::{disk, needs};
