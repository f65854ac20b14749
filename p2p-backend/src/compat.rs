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
