//! Mocks of S3, OSS and the providers of AWS credentials, and a real S3 server. They share no code with the client.

pub mod bucket;
pub mod roles;
pub mod seaweed;
pub mod signature;
