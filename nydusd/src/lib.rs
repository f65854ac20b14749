//! Serves RAFS images to the kernel.
//!
//! A [`daemon::Daemon`] has one FUSE mount ([`fuse`]) with any number of images below it. Each is an
//! [`instance::Instance`]: while it is used, a bootstrap in memory and a [`reader`] for each blob, which takes chunks
//! from the [`cache`] or has them [`fetch`]ed from the backend in its configuration. A snapshotter controls the daemon
//! through the [API](nydusd_api) on a unix socket.
#![deny(unsafe_code)]

pub mod backend_source;
pub mod build;
pub mod cache;
pub mod cli;
mod clock;
pub mod crashed;
pub mod daemon;
mod events;
pub mod failover;
mod fetch;
pub mod fuse;
pub mod instance;
pub mod limits;
pub mod log;
mod metrics;
mod prefetch;
mod reader;
pub mod server;
mod sys;
mod trace;
