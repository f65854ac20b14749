//! Mocks of a model hub, a package index and a file server, and the clients that read them.
//!
//! The mocks share no code with the mirror. A name selects a habit: a repository called `gated` is gated.

pub mod answer;
pub mod clients;
pub mod content;
pub mod files;
pub mod hub;
pub mod index;
pub mod rate_limit;
pub mod server;
