//! The gRPC and HTTP services, and their sockets.

pub mod authority;
pub mod grpc;
pub mod image_service;
mod images;
pub mod metrics;
pub mod server;
pub mod system_api;
