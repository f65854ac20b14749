//! Registry credentials and their sources.

pub mod credentials;
pub mod keychain;
pub mod lending;
mod lookups;
pub mod providers;
pub mod search;
mod secrets;
