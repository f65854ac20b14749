//! The FUSE server.
//!
//! A [`Session`] owns the connection and a thread pool. Each thread reads a request, serves it and reads the next; a
//! new thread starts when the last idle one takes a request. Reads that wait for the network get only part of the pool,
//! so they never delay cache hits. [`filesystem`] serves requests from the images in the [`Namespace`], and [`errno`]
//! maps errors to error numbers.

pub(crate) mod errno;
pub mod filesystem;
mod handles;
pub mod identity;
pub(crate) mod inodes;
pub(crate) mod namespace;
pub mod noxattr;
pub(crate) mod requests;
pub mod session;
pub(crate) mod shared;
mod signals;
pub(crate) mod slot;
mod waiting;

pub(crate) use inodes::NodeId;
pub(crate) use namespace::Namespace;
pub(crate) use session::Session;
