//! Helpers that Shoal's programs share, mostly for the machine's memory, disks and mounts.
#![deny(unsafe_code)]

pub mod activation;
pub mod backoff;
pub mod buffer;
pub mod confinement;
pub mod heap;
pub mod idmap;
pub mod input;
pub mod kubelet;
pub mod load;
pub mod lru;
pub mod mounts;
pub mod notify;
pub mod ports;
pub mod priority;
pub mod private;
pub mod processes;
pub mod sockets;
pub mod space;
pub mod sync;
pub mod text;
pub mod uncached;
pub mod units;
pub mod window;

#[cfg(test)]
mod tests;
