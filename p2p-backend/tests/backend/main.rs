//! Tests of `nydus-p2p` as a process, alone ([`program`]) and in clusters ([`swarm`], [`hostile`], [`sources`]).
#![expect(clippy::print_stdout, reason = "a failed test shows the logs of its nodes")]

mod any_registry;
mod builders;
mod containerd;
mod eviction;
mod forming;
mod hostile;
mod joining;
mod listeners;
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
mod released;
mod rights;
mod security;
mod sources;
mod swarm;
mod token_relay;
mod upstreams;
mod withdrawal;
mod wrong_answer;

#[path = "../../../common/registry/tests/client/child.rs"]
mod child;
#[path = "../../../common/registry/tests/client/objects.rs"]
mod objects;
#[path = "../../../common/registry/tests/client/reader.rs"]
#[expect(dead_code, reason = "the rest serves the tests of the registry client")]
mod reader;
#[path = "../../../common/registry/tests/client/server.rs"]
#[expect(dead_code, reason = "the rest serves the tests of the registry client")]
mod server;
