//! P2P clusters of real mirrors in network namespaces.

mod crowd;
mod egress;
mod preheat;
mod sharing;
