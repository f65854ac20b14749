//! The kernel's requests: where they come in, who serves them, and what they are answered.
//!
//! A [`session::Session`] owns the connection and a pool of threads. Each thread reads one request, serves it and reads the next;
//! whenever the last idle one takes a request another is started. Reads that wait for the network get only a part of the pool, so
//! they never stand in front of one whose bytes are here. [`filesystem`] turns requests into questions to the images in the
//! [`namespace::Namespace`], and [`errno`] turns what went wrong into numbers.

pub mod errno;
pub mod filesystem;
mod handles;
pub mod identity;
pub mod inodes;
pub mod namespace;
pub mod owners;
pub(crate) mod requests;
pub mod session;
mod signals;
pub mod slot;
mod waiting;

pub use errno::FsError;
pub use inodes::NodeId;
pub use namespace::Namespace;
pub use session::Session;
