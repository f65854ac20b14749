//! What all programs of Shoal need of their machine. It is internal to Shoal, and may change in any release.
#![deny(unsafe_code)]

pub mod buffer;
pub mod heap;
pub mod input;
pub mod lru;
pub mod mounts;
pub mod private;
pub mod space;
pub mod sync;
pub mod text;
pub mod uncached;
pub mod window;
