//! The public paths and names of earlier releases.
//!
//! `labels::Table` and `cli::as_in_go` are aliased in their modules, which did not move.

#[deprecated = "moved to `api`"]
pub use crate::api::{authority, grpc, image_service, metrics, system_api};
#[deprecated = "moved to `auth`"]
pub use crate::auth::{keychain, providers};
#[deprecated = "moved to `snapshots`"]
pub use crate::snapshots::{cache, filter, mounts, overlay};

/// See [`crate::daemons::bootstrap`].
#[deprecated = "moved to `daemons::bootstrap`"]
pub mod bootstrap {
    pub use crate::daemons::bootstrap::{BootstrapFile as Found, PATH as PLACE, *};
}

/// See [`crate::daemons::template`].
#[deprecated = "moved to `daemons::template`"]
pub mod configure {
    pub use crate::daemons::template::{ImageConfig as Filled, has_unscoped_credential as account_for_all, *};
}

/// See [`crate::auth::credentials`].
#[deprecated = "moved to `auth::credentials`"]
pub mod credentials {
    pub use crate::auth::credentials::{ResolvedCredential as Found, *};
}

/// See [`crate::snapshots::estargz`].
#[deprecated = "moved to `snapshots::estargz`"]
pub mod estargz {
    pub use crate::snapshots::estargz::{TempBootstrap as Fresh, *};
}

/// See [`crate::daemons::tls_probe`].
#[deprecated = "moved to `daemons::tls_probe`"]
pub mod plain {
    pub use crate::daemons::tls_probe::{TlsProbe as Plain, *};
}

/// See [`crate::snapshots::plan`].
#[deprecated = "moved to `snapshots::plan`"]
pub mod plan {
    pub use crate::meta::Ancestor;
    pub use crate::snapshots::plan::*;
}

/// See [`crate::api::server`].
#[deprecated = "moved to `api::server`"]
pub mod server {
    pub use crate::api::server::{activated_listener as passed, *};
}
