//! Where blob bytes come from, tried from outside.
//!
//! Registries and mirrors as they are: odd, slow, wrong, broken, and back again. Most tests run against servers in this
//! process that speak HTTP by hand ([`server`]), so that they can do what no HTTP library would. Limits are made short; no
//! test depends on how long something takes, only on whether it ends, how, and how many requests it needed. The program
//! `nydus-p2p` is tried as a process, alone ([`program`]) and in clusters ([`swarm`], [`hostile`]).
#![expect(clippy::print_stdout, reason = "what nodes logged is for whoever looks at a failed test")]

mod auth;
mod authority;
mod blobs;
mod child;
mod credentials;
mod daemon;
mod deadlines;
mod documents;
mod hostile;
mod joining;
mod memory;
mod multiplexed;
mod names;
mod node;
mod program;
mod proxies;
mod reader;
mod real;
mod registry;
mod released;
mod routes;
mod server;
mod swarm;
mod tls;
mod uploads;
mod upstreams;
