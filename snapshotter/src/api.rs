//! The gRPC and HTTP services, and their sockets.

pub(crate) mod authority;
pub(crate) mod events;
pub(crate) mod grpc;
pub(crate) mod image_service;
pub(crate) mod image_sizes;
mod images;
pub(crate) mod metrics;
pub(crate) mod pulls;
pub(crate) mod refusals;
pub(crate) mod refuted;
pub(crate) mod reports;
pub(crate) mod server;
pub(crate) mod system_api;
