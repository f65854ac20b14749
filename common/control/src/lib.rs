//! How the programs of one node talk to each other. It is internal to Shoal, and may change in any release.
#![forbid(unsafe_code)]
#![expect(missing_docs, reason = "most fields of the messages say what they are")]

pub mod address;
pub mod client;
pub mod jobs;
pub mod launch;
pub mod listener;
pub mod mirror_port;
pub mod offload;
pub mod socket;
pub mod timeouts;
