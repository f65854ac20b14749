//! The public paths and names of earlier releases.

#[deprecated = "moved to `api`"]
pub use crate::api::{authority, grpc, image_service, metrics, server, system_api};
#[deprecated = "moved to `auth`"]
pub use crate::auth::{credentials, keychain, providers};
#[deprecated = "moved to `daemons`"]
pub use crate::daemons::{bootstrap, template as configure, tls_probe as plain};
#[deprecated = "moved to `snapshots`"]
pub use crate::snapshots::{cache, estargz, filter, mounts, overlay};

/// See [`crate::snapshots::plan`].
#[deprecated = "moved to `snapshots`"]
pub mod plan {
    pub use crate::meta::Ancestor;
    pub use crate::snapshots::plan::*;
}
