//! Tests of the snapshotter's executable, as containerd, nerdctl and operators use it.
mod bad_config;
mod cache;
mod conformance;
mod disk_faults;
mod failover;
mod fixture;
mod full_disk;
mod golden;
mod images;
mod kubernetes;
mod layers;
mod nerdctl;
#[path = "../../../tests/harness/procfs.rs"]
mod procfs;
mod providers;
mod readability;
mod renewal;
mod saved;
mod slow_daemon;
mod unusual_clients;
