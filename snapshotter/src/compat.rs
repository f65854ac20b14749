//! The public paths and names of earlier releases.
//!
//! `labels::Table` and `cli::as_in_go` are aliased in their modules, which did not move.

#[deprecated = "moved to `api`"]
pub use crate::api::{authority, grpc, image_service, metrics, system_api};
#[deprecated = "moved to `auth`"]
pub use crate::auth::{keychain, providers};
#[deprecated = "moved to `snapshots`"]
pub use crate::snapshots::{cache, filter, overlay};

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

    /// Returns the credential in the labels, or else that of Docker's configuration for `registry`.
    pub fn find(from_labels: Option<&crate::labels::PullSecret>, registry: &str) -> Option<Found> {
        from_labels
            .map(Found::from)
            .or_else(|| find_other(&[], registry, &[]))
            .or_else(|| {
                tracing::warn!(
                    registry,
                    "no credentials in the pull's labels or Docker's configuration; accessing the registry anonymously"
                );
                None
            })
    }
}

/// See [`crate::snapshots::estargz`].
#[deprecated = "moved to `snapshots::estargz`"]
pub mod estargz {
    pub use crate::snapshots::estargz::{TempBootstrap as Fresh, *};
}

/// See [`crate::snapshots::mounts`].
#[deprecated = "moved to `snapshots::mounts`"]
pub mod mounts {
    use crate::layout::Layout;
    pub use crate::snapshots::mounts::*;

    /// Returns the mounts of `subject` on `chain`.
    pub fn of(subject: Subject<'_>, chain: &Chain, layout: &Layout, overlay: Overlay) -> Vec<Mount> {
        crate::snapshots::mounts::of(subject, chain, layout, overlay)
    }
}

/// Notifies systemd of readiness.
pub mod notify {
    /// Sends `state`, such as `READY=1`, to `address`: a path, or `@` and an abstract name.
    // This is no re-export, because cargo-semver-checks cannot follow one into another crate.
    pub fn send(address: &std::ffi::OsStr, state: &str) -> std::io::Result<()> {
        nydus_host::notify::send(address, state)
    }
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

// The released type had these auto traits, which some of its fields lack.
impl std::panic::UnwindSafe for crate::daemons::Daemons {}
impl std::panic::RefUnwindSafe for crate::daemons::Daemons {}

impl crate::daemons::Daemons {
    /// Runs [`Self::begin_recovery`] and the future that it returns.
    #[deprecated = "use `begin_recovery`"]
    pub async fn recover(&self) {
        self.begin_recovery().await.await;
    }
}
