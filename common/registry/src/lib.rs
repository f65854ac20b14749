//! A client for OCI registries: tokens, redirects, mirrors, credentials, object stores and local directories.
//!
//! [`Route`] reads blobs from mirrors and the registry, with retries and a deadline. [`registry::Client`] implements
//! the OCI distribution protocol for the converter, the snapshotter and the mirror. Items that are hidden from this
//! documentation let `nydus-p2p` relay requests, or are shared by all programs, and may change in any release.
#![forbid(unsafe_code)]

mod compat;
pub mod config;
pub mod credentials;
mod error;
pub mod go_flags;
#[doc(hidden)]
pub mod hosts;
pub mod http;
#[doc(hidden)]
pub mod image;
pub mod localfs;
pub mod memory;
pub mod metrics;
pub mod overview;
pub mod registry;
pub mod route;
#[doc(hidden)]
pub mod signed_index;
#[doc(hidden)]
pub mod store;

#[doc(hidden)]
pub use compat::moved::*;
pub use config::{Backend, BackendKind, Config};
pub use credentials::Credential;
pub use route::{Avoid, CredentialSource, Priority, Route, RouteOptions, Served, SourceError, Urgency, WholeBlob};
