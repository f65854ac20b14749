//! Registry credentials and their sources.

pub mod credentials;
pub mod keychain;
pub mod lending;
mod lookups;
pub mod providers;
pub(crate) mod search;
mod secrets;
