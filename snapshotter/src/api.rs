//! The gRPC and HTTP services, and their sockets.

pub mod authority;
pub(crate) mod events;
pub mod grpc;
pub mod image_service;
pub(crate) mod image_sizes;
mod images;
pub mod metrics;
pub(crate) mod refusals;
pub(crate) mod refuted;
pub mod server;
pub mod system_api;
