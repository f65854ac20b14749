//! The public names of earlier releases.

/// Re-exported by `registry`.
pub(crate) mod registry_names {
    #[doc(hidden)]
    #[deprecated = "renamed to `AuthIdentity`"]
    pub use crate::registry::AuthIdentity as Who;
}

/// Modules that other crates have taken over.
pub(crate) mod moved {
    pub use nydus_control::{offload, socket as control};
    pub use nydus_host::{input, private, space, text, uncached};
}
