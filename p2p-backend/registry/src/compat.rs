//! The public names of earlier releases.

/// Re-exported by `registry`.
pub(crate) mod registry_names {
    #[doc(hidden)]
    #[deprecated = "renamed to `AuthIdentity`"]
    pub use crate::registry::AuthIdentity as Who;
}
