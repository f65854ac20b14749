//! Registry credentials and their sources.

pub mod credentials;
pub mod keychain;
pub mod providers;
