//! A cluster node as a real process on loopback.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::ops::Deref;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::Signal;
use nydus_registry::overview::Blob;
use nydus_test_support::jobs;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::registry::MockRegistry;
use serde_json::Value;
use tempfile::TempDir;

/// With the requests and summaries of peers.
const LOG_LEVEL: &str = "info,nydus_backend=debug,nydus_backend_core::transfer::uploads=trace";

/// A [`Mirror`] in a directory of its own, with shorthands that panic.
pub(crate) struct Node {
    mirror: Mirror,
    pub(crate) dir: TempDir,
}

impl Node {
    /// Starts a node with this cluster key and these seeds.
    pub(crate) fn start(registry: &str, key: u8, seeds: &[&Node]) -> Self {
        Self::start_with(registry, key, seeds, "")
    }

    /// The same with additional keys of `[swarm]`.
    pub(crate) fn start_with(registry: &str, key: u8, seeds: &[&Node], keys: &str) -> Self {
        let mut node = Self::prepare(registry, key, seeds, keys);
        node.run();
        node
    }

    /// The same without starting it.
    pub(crate) fn prepare(registry: &str, key: u8, seeds: &[&Node], keys: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let seeds: Vec<String> = seeds.iter().map(|seed| seed.swarm.clone()).collect();
        let config = config(registry).log_level(LOG_LEVEL).swarm(key, &seeds, keys);
        Self {
            mirror: Mirror::prepare(dir.path(), &config).unwrap(),
            dir,
        }
    }

    pub(crate) fn run(&mut self) {
        self.run_as(program());
    }

    pub(crate) fn run_as(&mut self, program: Command) {
        self.mirror.run(program).unwrap();
    }

    /// Restarts the node with `part` of its configuration replaced.
    pub(crate) fn configure(&mut self, part: &str, instead: &str) {
        self.edit(part, instead);
        self.run();
    }

    /// Replaces `part` of the configuration for the next start.
    pub(crate) fn edit(&self, part: &str, instead: &str) {
        self.mirror.edit(part, instead).unwrap();
    }

    /// Waits until it has this many members.
    pub(crate) fn wait_for_members(&self, members: usize) {
        self.mirror.wait_for_members(members).unwrap();
    }

    pub(crate) fn metric(&self, name: &str) -> u64 {
        self.mirror.metric(name).unwrap()
    }

    pub(crate) fn get(&self, path: &str) -> (u16, Vec<u8>) {
        ask(&self.listen, "GET", path, "").unwrap()
    }

    pub(crate) fn get_as(&self, path: &str, token: &str) -> (u16, Vec<u8>) {
        ask(&self.listen, "GET", path, &format!("Authorization: {token}\r\n")).unwrap()
    }

    /// Returns the blobs that the status port shows.
    pub(crate) fn public_blobs(&self) -> Vec<Blob> {
        serde_json::from_slice(&ask(&self.metrics_listen, "GET", "/swarm/blobs", "").unwrap().1).unwrap()
    }

    /// Returns the blobs that the control socket shows.
    pub(crate) fn blobs(&self) -> Vec<Blob> {
        serde_json::from_value(self.control("GET /swarm/blobs", "", &Value::Null)).unwrap()
    }

    /// Sends a request to the control socket, and returns the last line of its answer.
    pub(crate) fn control(&self, request: &str, headers: &str, body: &Value) -> Value {
        let mut stream = UnixStream::connect(self.dir.path().join("data/control.sock")).unwrap();
        // A body that the mirror leaves unread would reset the connection.
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        write!(
            stream,
            "{request} HTTP/1.0\r\n{headers}Content-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        let answer = std::io::read_to_string(stream).unwrap();
        assert!(answer.starts_with("HTTP/1.0 2"), "{request}: {answer}");
        let last = answer.lines().last().filter(|line| !line.is_empty());
        last.map_or(Value::Null, |line| line.parse().unwrap())
    }

    pub(crate) fn peer_bytes(&self) -> u64 {
        self.metric("nydus_p2p_source_bytes_total{source=\"peer\"}")
    }

    /// Waits until it has no background work.
    pub(crate) fn settle(&self) {
        self.mirror.settle().unwrap();
    }

    /// Waits for a log line that contains all `words`.
    pub(crate) fn wait_for_log(&self, words: &[&str]) {
        self.mirror.wait_for_log(words).unwrap();
    }

    pub(crate) fn kill(&mut self, signal: Signal) -> Option<i32> {
        self.mirror.end(signal).unwrap().code()
    }
}

impl Deref for Node {
    type Target = Mirror;

    fn deref(&self) -> &Mirror {
        &self.mirror
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if std::thread::panicking()
            && let Ok(metrics) = self.metrics()
        {
            for sample in metrics
                .samples()
                .iter()
                .filter(|sample| sample.name.contains("_swarm_"))
            {
                println!("{} {:?} {}", sample.name, sample.labels, sample.value);
            }
        }
    }
}

pub(crate) fn program() -> Command {
    Command::new(env!("CARGO_BIN_EXE_nydus-p2p"))
}

/// Returns the configuration of a mirror outside any cluster.
pub(crate) fn config(registry: &str) -> Config {
    Config::any_ports().default_registry(registry)
}

/// Starts such a mirror.
pub(crate) fn standalone(dir: &Path, registry: &MockRegistry) -> Mirror {
    Mirror::start(program(), dir, &config(&registry.host)).unwrap()
}

/// Sends a request; returns the status and the received body.
pub(crate) fn ask(address: &str, method: &str, path: &str, headers: &str) -> std::io::Result<(u16, Vec<u8>)> {
    let mut stream = TcpStream::connect(address)?;
    write!(
        stream,
        "{method} {path} HTTP/1.1\r\nHost: x\r\n{headers}Connection: close\r\n\r\n"
    )?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    let head = answer
        .windows(4)
        .position(|window| window == b"\r\n\r\n")
        .ok_or(std::io::ErrorKind::UnexpectedEof)?;
    let status = std::str::from_utf8(&answer[9..12]).unwrap().parse().unwrap();
    Ok((status, answer.split_off(head + 4)))
}

/// Waits for a moment at which none of the nodes has background work.
pub(crate) fn settle(nodes: &[Node]) {
    jobs::settle(|| nodes.iter().map(|node| node.jobs()).collect()).unwrap();
}

/// Starts a cluster of `count` nodes.
pub(crate) fn cluster(registry: &MockRegistry, count: usize) -> Vec<Node> {
    cluster_with(registry, count, "")
}

/// The same with additional keys of `[swarm]`.
pub(crate) fn cluster_with(registry: &MockRegistry, count: usize, keys: &str) -> Vec<Node> {
    let mut nodes = vec![Node::start_with(&registry.host, 7, &[], keys)];
    while nodes.len() < count {
        nodes.push(Node::start_with(&registry.host, 7, &[&nodes[0]], keys));
    }
    nodes.iter().for_each(|node| node.wait_for_members(count));
    nodes
}
