//! Mocks of S3, OSS and the providers of AWS credentials. They share no code with the client.

pub mod bucket;
pub mod roles;
pub mod signature;
