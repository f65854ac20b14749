//! Tests of the snapshotter's executable, as containerd, nerdctl and operators use it.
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
