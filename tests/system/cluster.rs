//! P2P clusters of real mirrors in network namespaces.

pub(crate) mod common_mirror;
mod crowd;
mod egress;
mod preheat;
mod sharing;
