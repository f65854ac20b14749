//! Registry credentials and their sources.

pub(crate) mod credentials;
pub mod keychain;
pub mod lending;
mod lookups;
pub mod providers;
pub(crate) mod search;
mod secrets;
