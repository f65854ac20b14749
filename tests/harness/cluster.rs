//! A P2P cluster in network namespaces, and a registry with a public and a private endpoint.
//!
//! ```text
//!     docker-registry ── public (20 ms) ───────── bridge ── node 0: nydus-p2p, nydusd
//!                     └─ private (TLS, tokens) ─┘        └─ node 1: …
//! ```
//!
//! The two endpoints count all registry egress, including token requests.

pub mod crowd;
mod dns;
pub mod network;

use std::io::{Read, Write};
use std::net::TcpStream;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_rafs::Algorithm;
use nydus_test_support::authority::Authority;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::{jobs, wait};
use serde_json::json;

use crate::cluster::network::VirtualNet;
use crate::image;
use crate::image::tree::{self, Table};
use crate::node::containerd::{Containerd, Options};
use crate::node::fuse::Mounted;
use crate::process::{bin, run, shipped};
use crate::registry::Registry;
use crate::registry::auth_proxy::{AuthProxy, PASSWORD, USER};
use crate::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy, Traffic};
use crate::scratch::Scratch;

/// The repository of all test blobs and images.
pub const REPOSITORY: &str = "team/model";

/// The byte that the key of a cluster in a [`VirtualNet`] repeats.
pub const SECRET: u8 = 0x5f;
/// How long a count of members must hold.
const STABLE_FOR: Duration = Duration::from_secs(2);

/// An endpoint of the registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Endpoint {
    /// Plain HTTP without authentication.
    Public,
    /// TLS with bearer tokens.
    Private,
}

/// The configuration of a cluster.
#[derive(Debug, Clone, Copy)]
pub struct ClusterOptions<'k> {
    /// Additional keys of `[swarm]`; `None` disables P2P.
    pub keys: Option<&'k str>,
    /// The link to the registry.
    pub speed: LinkSpeed,
    /// The discovery method.
    pub seeds: Seeds,
    /// The nodes' `log_level`.
    pub log: &'k str,
}

/// The kind of seeds that nodes are configured with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Seeds {
    /// No seeds.
    None,
    /// Another node's address.
    Address,
    /// DNS names: an A record for odd nodes, an SRV record for even ones.
    Names,
}

/// A log level that includes every line that tests look for.
pub const DEBUG_LOG: &str = "info,nydus_backend=debug";

/// The nodes, their network and their registry.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Option<Mirror>>,
    proxy: AuthProxy,
    throttle: ThrottlingProxy,
    authority: Authority,
    /// The registry behind both endpoints.
    pub registry: Registry,
    /// The network.
    pub net: VirtualNet,
    /// The working directory.
    pub scratch: Scratch,
    keys: Option<String>,
    seeds: Seeds,
    log: String,
}

impl Cluster {
    /// Starts a cluster; `keys` are additional keys of `[swarm]`.
    pub async fn start(nodes: usize, keys: &str) -> Result<Self> {
        let speed = LinkSpeed {
            bits_per_second: 0,
            round_trip: Duration::from_millis(20),
        };
        Self::start_with(
            nodes,
            ClusterOptions {
                keys: Some(keys),
                speed,
                seeds: Seeds::Address,
                log: DEBUG_LOG,
            },
        )
        .await
    }

    /// Starts a cluster with the given options.
    pub async fn start_with(nodes: usize, options: ClusterOptions<'_>) -> Result<Self> {
        let ClusterOptions {
            keys,
            speed,
            seeds,
            log,
        } = options;
        let scratch = Scratch::new("swarm")?;
        let net = VirtualNet::new(nodes)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let throttle = ThrottlingProxy::open_at(&format!("{}:0", net.gateway()), &registry.host, speed)?;
        let authority = Authority::generate_for(&scratch.dir("authority")?, net.gateway())?;
        let proxy = AuthProxy::start_at(net.gateway(), &registry.host, &authority, speed).await?;

        if seeds == Seeds::Names {
            std::fs::write(
                scratch.path().join("resolv.conf"),
                format!("nameserver {}\n", net.gateway()),
            )?;
            dns::serve(net.gateway(), net.address(0), net.address(1), 4011).context("starting the DNS server")?;
        }
        let nodes = std::iter::repeat_with(|| None).take(nodes).collect();
        let keys = keys.map(str::to_owned);
        let mut cluster = Self {
            nodes,
            proxy,
            throttle,
            authority,
            registry,
            net,
            scratch,
            keys,
            seeds,
            log: log.to_owned(),
        };
        cluster.start_all()?;
        Ok(cluster)
    }

    /// Returns the numbers of all nodes.
    pub fn all_nodes(&self) -> Vec<usize> {
        (0..self.nodes.len()).collect()
    }

    fn start_all(&mut self) -> Result<()> {
        let all = self.all_nodes();
        all.iter().try_for_each(|node| self.start_node(*node))?;
        if self.keys.is_some() {
            self.wait_converged()
        } else {
            Ok(())
        }
    }

    /// Restarts all nodes with empty caches.
    pub fn reset(&mut self) -> Result<()> {
        for node in self.all_nodes() {
            if let Some(mut process) = self.nodes[node].take() {
                process.crash()?;
            }
            std::fs::remove_dir_all(self.dir(node).join("data"))?;
        }
        self.start_all()
    }

    /// Returns the directory of a node.
    pub fn dir(&self, node: usize) -> PathBuf {
        self.scratch.path().join(format!("node{node}"))
    }

    /// Starts or restarts a node.
    pub fn start_node(&mut self, node: usize) -> Result<()> {
        let address = self.net.address(node);
        let mut config = Config::default_ports()
            .set("listen", format!("{address}:4001"))
            .set("metrics_listen", format!("{address}:4002"))
            .set("health_listen", format!("{address}:4003"))
            .log_level(&self.log)
            .default_registry(&self.throttle.host)
            .tls_registry(&self.proxy.host, &self.authority.ca());
        if let Some(keys) = &self.keys {
            let seed = match self.seeds {
                Seeds::None => None,
                Seeds::Address => Some(self.net.address(usize::from(node == 0)).to_string()),
                Seeds::Names => Some(
                    if node.is_multiple_of(2) {
                        dns::SERVICE
                    } else {
                        dns::HOST
                    }
                    .to_owned(),
                ),
            };
            config = config.swarm(SECRET, seed.as_slice(), keys);
        }
        // Unoptimized mirrors on busy processors take each other for slow peers, and read some pieces twice.
        let mut command = self.net.command(node, shipped("nydus-p2p")?);

        if self.seeds == Seeds::Names {
            command = self.with_dns(&command);
        }
        self.nodes[node] = Some(Mirror::start(command, &self.dir(node), &config)?);
        Ok(())
    }

    /// Wraps a command so that it uses the cluster's DNS server.
    fn with_dns(&self, command: &Command) -> Command {
        let mut wrapped = Command::new("unshare");
        wrapped.args([
            "--mount",
            "sh",
            "-c",
            "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\"",
        ]);
        wrapped
            .arg(self.scratch.path().join("resolv.conf"))
            .arg(command.get_program())
            .args(command.get_args());
        wrapped
    }

    /// Returns a command of `nydusctl` for a node's mirror.
    pub fn nydusctl(&self, node: usize, verb: &str) -> Result<Command> {
        let mut command = Command::new(bin("nydusctl")?);
        command
            .args([verb, "--mirror-dir"])
            .arg(self.dir(node).join("data"))
            .env("DOCKER_CONFIG", self.dir(node));
        Ok(command)
    }

    /// Takes a node's process, for the caller to kill.
    pub fn take(&mut self, node: usize) -> Result<Mirror> {
        self.nodes[node].take().context("the node is not running")
    }

    /// Waits until every node has listed all members for a while: after a partition, stale membership gossip circulates
    /// once more.
    pub fn wait_converged(&self) -> Result<()> {
        self.wait_for_members(self.nodes.len())
    }

    /// Waits until every node has counted `members` members for two seconds.
    pub fn wait_for_members(&self, members: usize) -> Result<()> {
        let mut since = Instant::now();
        let mut counts = Vec::new();
        let stable = wait::until(&format!("{members} members"), || {
            let count = |node| self.mirror(node)?.metric("nydus_p2p_swarm_members");
            counts = self.all_nodes().into_iter().map(count).collect::<Result<_>>()?;
            if counts.iter().any(|count| *count != members as u64) {
                since = Instant::now();
            }
            anyhow::Ok(since.elapsed() >= STABLE_FOR)
        });
        stable.with_context(|| format!("the nodes count {counts:?}"))
    }

    /// Waits for a moment at which no running mirror has background work.
    pub fn settle(&self) -> Result<()> {
        jobs::settle(|| self.nodes.iter().flatten().map(Mirror::jobs).collect())
    }

    /// Returns the mirror of a running node.
    pub fn mirror(&self, node: usize) -> Result<&Mirror> {
        self.nodes[node].as_ref().context("the node is not running")
    }

    /// Returns the nodes' scheduler and source counters, for failure messages.
    pub fn decisions(&self) -> String {
        let subjects = ["swarm_decisions", "p2p_source", "registry_pieces", "slow_peers"];
        let describe = |node: usize| {
            let metrics = self.mirror(node).and_then(Mirror::metrics).unwrap_or_default();
            let is_shown = |name: &str| subjects.iter().any(|subject| name.contains(subject));
            let shown = metrics.samples().iter().filter(|sample| is_shown(&sample.name));
            let lines = shown.map(|sample| format!("{}{:?} {}", sample.name, sample.labels, sample.value));
            format!(
                "node {node}: {}",
                lines.collect::<Vec<_>>().join(", ").replace("nydus_p2p_", "")
            )
        };
        self.all_nodes()
            .into_iter()
            .map(describe)
            .collect::<Vec<_>>()
            .join("\n")
    }

    /// Returns `host:port` of an endpoint.
    pub fn host(&self, endpoint: Endpoint) -> &str {
        match endpoint {
            Endpoint::Public => &self.throttle.host,
            Endpoint::Private => &self.proxy.host,
        }
    }

    /// Returns the registry's egress so far.
    pub fn traffic(&self) -> Traffic {
        let public = self.throttle.traffic();
        let private = self.proxy.traffic();
        Traffic {
            requests: public.requests + private.requests,
            bytes: public.bytes + private.bytes,
        }
    }

    /// Returns how long the public endpoint was busy since the last call, including the round trip.
    pub fn take_busy_time(&self) -> Duration {
        self.throttle.take_busy_time()
    }

    /// Pushes `size` random bytes; returns the blob's URL path and content.
    pub async fn push(&self, seed: u64, size: usize) -> Result<(String, Vec<u8>)> {
        let bytes = noise(seed, size);
        let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
        image::client(&self.registry.host)?
            .push_blob(REPOSITORY, &digest, bytes.clone().into())
            .await?;
        Ok((format!("/v2/{REPOSITORY}/blobs/{digest}"), bytes))
    }

    /// Returns the headers of an authorized client of `endpoint`.
    pub fn auth_headers(&self, endpoint: Endpoint) -> String {
        match endpoint {
            Endpoint::Public => String::new(),
            Endpoint::Private => format!(
                "X-Dragonfly-Registry: https://{}\r\nAuthorization: Bearer {}\r\n",
                self.proxy.host,
                self.proxy.token(REPOSITORY)
            ),
        }
    }

    /// Returns headers with a token that the private endpoint rejects.
    pub fn invalid_auth_headers(&self) -> String {
        format!(
            "X-Dragonfly-Registry: https://{}\r\nAuthorization: Bearer invalid-token\r\n",
            self.proxy.host
        )
    }

    /// Sends a GET request to a node; returns the status and the body.
    pub fn get(&self, node: usize, port: u16, path: &str, headers: &str) -> Result<(u16, Vec<u8>)> {
        let mut stream = TcpStream::connect((self.net.address(node), port))?;
        write!(
            stream,
            "GET {path} HTTP/1.1\r\nHost: x\r\n{headers}Connection: close\r\n\r\n"
        )?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        let head = response
            .windows(4)
            .position(|window| window == b"\r\n\r\n")
            .context("the response has no head")?;
        let status = std::str::from_utf8(response.get(9..12).context("a status line")?)?.parse()?;
        Ok((status, response.split_off(head + 4)))
    }

    /// Reads `path` through a node's mirror, and expects status 200.
    pub fn read(&self, node: usize, path: &str, headers: &str) -> Result<Vec<u8>> {
        let (status, body) = self.get(node, 4001, path, headers)?;
        ensure!(
            status == 200,
            "node {node} answers {status} to {path}: {}",
            String::from_utf8_lossy(&body)
        );
        Ok(body)
    }

    /// Runs `work` for all `nodes` in parallel, and `meanwhile` on this thread. Fails if any of them fails.
    pub fn in_parallel(
        nodes: &[usize],
        work: impl Fn(usize) -> Result<()> + Sync,
        meanwhile: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        std::thread::scope(|scope| {
            let work = &work;
            let working: Vec<_> = nodes.iter().map(|node| scope.spawn(move || work(*node))).collect();
            let done = meanwhile();
            working
                .into_iter()
                .try_for_each(|worker| worker.join().expect("a worker does not panic"))?;
            done
        })
    }

    /// Reads a blob through all `nodes` in parallel, and compares it with `bytes`.
    pub fn read_in_parallel(&self, nodes: &[usize], endpoint: Endpoint, path: &str, bytes: &[u8]) -> Result<()> {
        self.read_while(nodes, endpoint, path, bytes, || Ok(()))
    }

    /// Like [`Self::read_in_parallel`], while running `meanwhile`.
    pub fn read_while(
        &self,
        nodes: &[usize],
        endpoint: Endpoint,
        path: &str,
        bytes: &[u8],
        meanwhile: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let read = |node: usize| {
            let got = self.read(node, path, &self.auth_headers(endpoint))?;
            ensure!(
                got == bytes,
                "node {node} returned {} bytes with wrong content",
                got.len()
            );
            Ok(())
        };
        Self::in_parallel(nodes, read, meanwhile)
    }

    /// Mounts a converted image on a node, through its mirror. `round` distinguishes several mounts of one node.
    pub fn mount(&self, node: usize, endpoint: Endpoint, bootstrap: &Path, round: &str) -> Result<Mounted> {
        let dir = self.dir(node).join(round);
        std::fs::create_dir_all(&dir)?;
        let mirror = self.net.address(node);
        let mut backend = json!({
            "repo": REPOSITORY, "timeout": 60, "connect_timeout": 10, "retry_limit": 2,
            "mirrors": [{"host": format!("http://{mirror}:4001"), "ping_url": format!("http://{mirror}:4003/healthy")}],
        });
        match endpoint {
            Endpoint::Public => {
                backend["scheme"] = json!("http");
                backend["host"] = json!(self.throttle.host);
            }
            Endpoint::Private => {
                backend["scheme"] = json!("https");
                backend["host"] = json!(self.proxy.host);
                backend["ca_cert_files"] = json!([self.authority.ca()]);
                backend["auth"] = json!(STANDARD.encode(format!("{USER}:{PASSWORD}")));
            }
        }
        let config = json!({
            "device": {
                "backend": {"type": "registry", "config": backend},
                "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache")}},
            },
            "mode": "direct", "digest_validate": false, "enable_xattr": true,
        });
        Mounted::launch(self.net.command(node, shipped("nydusd")?), bootstrap, &config, &dir)
    }

    /// Starts a containerd that pulls through the node's mirror. `round` distinguishes several instances on one node.
    pub fn containerd(&self, node: usize, endpoint: Endpoint, round: &str) -> Result<Containerd> {
        let mut options = Options::plain(self.host(endpoint));
        if endpoint == Endpoint::Private {
            options.private = options
                .plain_http
                .drain(..)
                .map(|host| (host, self.authority.ca().to_owned()))
                .collect();
        }
        options.mirror = Some(format!("http://{}:4001", self.net.address(node)));
        options.network = Some(self.net.network(node));
        Containerd::start(&self.dir(node).join(round), &options)
    }

    /// Pulls and unpacks an image with a node's containerd; returns its file tree.
    pub fn pull(&self, containerd: &Containerd, endpoint: Endpoint, tag: &str) -> Result<Table> {
        let image = format!("{}/{REPOSITORY}:{tag}", self.host(endpoint));
        let mut pull = containerd.ctr();
        pull.args(["images", "pull", "--snapshotter", "overlayfs", "--hosts-dir"])
            .arg(containerd.dir.join("certs.d"));
        if endpoint == Endpoint::Private {
            pull.args(["--user", &format!("{USER}:{PASSWORD}")]);
        }
        run(pull.arg(&image))?;
        let root = containerd.dir.join("unpacked");
        std::fs::create_dir_all(&root)?;
        run(containerd
            .ctr()
            .args(["images", "mount", "--snapshotter", "overlayfs", &image])
            .arg(&root))?;
        let table = tree::read(&root);
        run(containerd.ctr().args(["images", "unmount"]).arg(&root))?;
        table.context("reading what containerd unpacked")
    }
}

/// Returns incompressible bytes that depend only on `seed`.
pub fn noise(seed: u64, size: usize) -> Vec<u8> {
    let mut state = seed;
    let mut bytes = Vec::with_capacity(size + 8);
    while bytes.len() < size {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        bytes.extend_from_slice(&(state ^ (state >> 29)).to_le_bytes());
    }
    bytes.truncate(size);
    bytes
}
