//! Integration tests of the registry client, routes and `nydus-p2p`.
//!
//! The client is tested against scripted servers ([`server`]), which can misbehave as no HTTP library would.
//! Timeouts are short; no test depends on how long something takes, only on its outcome and its number of requests.
//! `nydus-p2p` is tested as a process, alone ([`program`]) and in clusters ([`swarm`], [`hostile`], [`sources`]).
#![expect(clippy::print_stdout, reason = "a failed test shows the logs of its nodes")]

mod any_registry;
mod auth;
mod blobs;
mod builders;
mod child;
mod containerd;
mod credentials;
mod damage;
mod deadlines;
mod dns;
mod docker_registry;
mod eviction;
mod forming;
mod hostile;
mod http2;
mod joining;
mod listeners;
mod manifests;
mod marks;
mod memory;
mod node;
mod other_hosts;
mod own_pods;
mod pauses;
mod pinned;
mod prefixed;
mod program;
mod proxies;
mod reader;
mod released;
mod rights;
mod routes;
mod security;
mod server;
mod sources;
mod stores;
mod swarm;
mod tls;
mod token_relay;
mod uploads;
mod upstreams;
mod withdrawal;
mod wrong_answer;
