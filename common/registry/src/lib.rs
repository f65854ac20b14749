//! A client for OCI registries: tokens, redirects, mirrors, credentials, object stores and local directories.
//!
//! [`Route`] reads blobs from mirrors and the registry, with retries and a deadline. [`registry::Client`] implements
//! the OCI distribution protocol for the converter, the snapshotter and the mirror.
#![forbid(unsafe_code)]

pub mod config;
pub mod credentials;
mod error;
pub mod go_flags;
pub mod hosts;
pub mod http;
pub mod image;
mod localfs;
pub mod memory;
mod metrics;
pub mod overview;
pub mod registry;
pub mod route;
pub mod signed_index;
pub mod store;

pub use config::{Backend, BackendKind};
pub use credentials::Credential;
pub use route::{Avoid, CredentialSource, Priority, Route, RouteOptions, Served, SourceError, Urgency};

#[cfg(test)]
mod tests;
