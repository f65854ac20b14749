//! The public paths and names of earlier releases.

#[cfg(feature = "mirror")]
pub(crate) mod log_targets;

// `mirror::Config` has a field whose type was released under this name.
#[cfg(feature = "node")]
#[doc(hidden)]
#[deprecated = "renamed to `cluster`"]
pub use crate::cluster as node;
#[deprecated = "moved to the crate `nydus-scheduler`"]
pub use nydus_scheduler as swarm;

/// Re-exported by `mirror::config`.
#[cfg(feature = "mirror")]
pub(crate) mod mirror_config {
    #[deprecated = "renamed to `AuthTtl`"]
    pub use crate::mirror::config::AuthTtl as Lasting;
    #[deprecated = "renamed to `ExtraConfig`"]
    pub use crate::mirror::config::ExtraConfig as Further;
}
