//! Object stores: S3, OSS and plain HTTP servers that have each blob under its id.
//!
//! A [`Client`](crate::registry::Client) reads from a store as from a registry, and adds the URL and the
//! signature of each request. So a [`Route`](crate::Route) has one retry loop, health check and deadline for all.
//! [`Bucket`] is for programs that write.

mod bucket;
mod upload;

pub use bucket::Bucket;

pub use crate::registry::objects::{AccessKey, Role, Service, elements};

use crate::config::Backend;
use crate::registry::objects::Objects;

/// Checks the settings of an object store without opening anything. The error is a key of its table, and what is wrong
/// with it.
pub fn check(backend: &Backend) -> Result<(), (&'static str, String)> {
    Objects::of(backend).map(drop)
}
