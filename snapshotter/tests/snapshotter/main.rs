//! The snapshotter as a program: what containerd, nerdctl and an operator see of it.
#![expect(clippy::print_stdout, reason = "a test that is skipped says why")]

mod bed;
mod conformance;
mod deaths;
mod disks;
mod golden;
mod images;
mod nerdctl;
#[path = "../../../tests/harness/procfs.rs"]
mod procfs;
mod renewal;
mod strangers;
mod wrong_hands;
