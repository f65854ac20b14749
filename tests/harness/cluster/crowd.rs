//! Many mirrors with default settings in a [`VirtualNet`], with a [`MockRegistry`] as their registry.
//!
//! Readers connect over their node's loopback and only compare bytes, which leaves the CPU to the mirrors.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::wait;

use crate::cluster::network::VirtualNet;
use crate::cluster::{SECRET, noise};
use crate::process::run;
use crate::scratch::Scratch;

/// The size of a piece.
pub const PIECE: usize = 1 << 20;
/// The nodes through which all join.
pub const SEEDS: [usize; 2] = [0, 1];
/// In clusters up to this size every member can be a home node immediately; in larger ones, after
/// [`HOME_ELIGIBLE_AFTER`].
const MAX_IMMEDIATE_HOMES: usize = 8;
/// The scheduler's 5 s, and one more for all views to agree.
const HOME_ELIGIBLE_AFTER: Duration = Duration::from_secs(6);

/// The settings of one node.
#[derive(Debug, Clone)]
pub struct Member {
    /// The directory of its binaries.
    pub programs: PathBuf,
    /// Its `zone`.
    pub zone: &'static str,
}

/// A blob in the registry.
#[derive(Debug)]
pub struct Blob {
    /// `sha256:…`.
    pub digest: String,
    /// Its content.
    pub bytes: Bytes,
}

/// Where a node reads a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Route {
    /// At its mirror.
    Mirror,
    /// At its mirror, which is told to ask no peer.
    NoPeer,
    /// At the registry.
    Direct,
}

/// The duration of a read.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// From the request to the last byte.
    pub total: Duration,
    /// The longest wait for a byte.
    pub longest_pause: Duration,
}

/// The nodes, their network and their registry.
#[derive(Debug)]
pub struct Crowd {
    mirrors: Vec<Option<Mirror>>,
    /// The nodes, by their number.
    pub members: Vec<Member>,
    /// The registry.
    pub registry: MockRegistry,
    /// The network.
    pub net: VirtualNet,
    scratch: Scratch,
}

impl Crowd {
    /// Starts the nodes, and waits until they form a cluster.
    pub fn start(members: Vec<Member>) -> Result<Self> {
        let mut crowd = Self::prepare(members)?;
        crowd.start_missing()?;
        Ok(crowd)
    }

    /// Makes the network and the registry, and starts no node.
    pub fn prepare(members: Vec<Member>) -> Result<Self> {
        let scratch = Scratch::new("crowd")?;
        let net = VirtualNet::new(members.len())?;
        net.pin_neighbors()?;
        let mirrors = members.iter().map(|_| None).collect();
        Ok(Self {
            mirrors,
            members,
            registry: MockRegistry::start_at(net.gateway())?,
            net,
            scratch,
        })
    }

    /// Returns the numbers of all nodes.
    pub fn nodes(&self) -> Vec<usize> {
        (0..self.members.len()).collect()
    }

    /// Returns the directory of a node.
    pub fn dir(&self, node: usize) -> PathBuf {
        self.scratch.path().join(format!("node{node}"))
    }

    /// Sets the rate of all links, in Mbit/s.
    pub fn shape(&self, megabits: u32) -> Result<()> {
        self.nodes()
            .into_iter()
            .try_for_each(|node| self.net.shape(node, &format!("{megabits}mbit")))
    }

    /// Takes a node's process, for the caller to kill.
    pub fn take(&mut self, node: usize) -> Result<Mirror> {
        self.mirrors[node].take().context("the node is not running")
    }

    /// Starts all stopped nodes, and waits until they know each other and can be home nodes.
    pub fn start_missing(&mut self) -> Result<()> {
        for node in self.nodes() {
            if self.mirrors[node].is_none() {
                self.mirrors[node] = Some(self.launch(node)?);
            }
        }
        let all = self.members.len();
        for node in self.nodes() {
            self.mirror(node)?.wait_for_members(all)?;
        }
        if all > MAX_IMMEDIATE_HOMES {
            // The rule is one of time, and no metric shows it.
            std::thread::sleep(HOME_ELIGIBLE_AFTER);
        }
        Ok(())
    }

    /// Restarts all nodes with empty directories.
    pub fn reset(&mut self) -> Result<()> {
        for node in self.nodes() {
            self.take(node)?.crash()?;
            std::fs::remove_dir_all(self.dir(node))?;
        }
        self.start_missing()
    }

    /// Takes over a process of [`Crowd::launch`].
    pub fn adopt(&mut self, node: usize, mirror: Mirror) {
        self.mirrors[node] = Some(mirror);
    }

    /// Starts the process of a stopped node, and does not wait for its cluster.
    pub fn launch(&self, node: usize) -> Result<Mirror> {
        let Member { programs, zone } = &self.members[node];
        let seeds = SEEDS.map(|seed| self.net.address(seed).to_string());
        let config = Config::default_ports().default_registry(&self.registry.host).swarm(
            SECRET,
            &seeds,
            &format!("zone = {zone:?}"),
        );
        Mirror::start(
            self.net.command(node, programs.join("nydus-p2p")),
            &self.dir(node),
            &config,
        )
    }

    /// Adds a blob of `size` random bytes to the registry.
    pub fn publish(&self, seed: u64, size: usize) -> Blob {
        let bytes = Bytes::from(noise(seed, size));
        Blob {
            digest: self.registry.put(bytes.clone()),
            bytes,
        }
    }

    /// Deletes a blob from the registry and, within half a minute, from all disks.
    pub fn forget(&self, blob: &Blob) -> Result<()> {
        self.registry.remove(&blob.digest);
        let mut forget = Command::new(self.members[0].programs.join("nydusctl"));
        run(forget
            .args(["swarm", "forget", &blob.digest, "--socket"])
            .arg(self.dir(0).join("data/control.sock")))
        .map(drop)
    }

    /// Empties the cache of a node.
    pub fn prune(&self, node: usize) -> Result<()> {
        let mut curl = Command::new("curl");
        curl.args([
            "-fsS",
            "--noproxy",
            "*",
            "-d",
            "{}",
            "http://localhost/cache/prune",
            "--unix-socket",
        ]);
        run(curl.arg(self.dir(node).join("data/control.sock"))).map(drop)
    }

    /// Reads a blob through a node and checks every byte; adds the bytes to `progress` as they arrive.
    pub fn read(&self, node: usize, blob: &Blob, progress: &AtomicUsize) -> Result<Timing> {
        self.read_by(node, Route::Mirror, blob, progress, None)
    }

    /// The same by any route. It fails at `deadline`.
    pub fn read_by(
        &self,
        node: usize,
        route: Route,
        blob: &Blob,
        progress: &AtomicUsize,
        deadline: Option<Instant>,
    ) -> Result<Timing> {
        let begin = Instant::now();
        let mut body = self.get(node, route, &format!("/v2/app/blobs/{}", blob.digest), deadline)?;
        let mut offset = 0;
        let mut last = begin;
        let mut longest_pause = Duration::ZERO;
        while offset < blob.bytes.len() {
            set_deadline(body.get_ref(), deadline)?;
            let part = body
                .fill_buf()
                .with_context(|| format!("reading from node {node} at byte {offset}"))?;
            let length = part.len();
            ensure!(length > 0, "the response of node {node} ends at byte {offset}");
            ensure!(
                blob.bytes[offset..].starts_with(part),
                "node {node} sent wrong bytes after byte {offset}"
            );
            body.consume(length);
            offset += length;
            progress.fetch_add(length, Ordering::Relaxed);
            longest_pause = longest_pause.max(std::mem::replace(&mut last, Instant::now()).elapsed());
        }
        Ok(Timing {
            total: begin.elapsed(),
            longest_pause,
        })
    }

    /// Returns whether a piece is on a node's disk.
    pub fn has_stored(&self, node: usize, blob: &Blob, piece: usize) -> bool {
        is_on_disk(&self.dir(node), &blob.digest, &blob.bytes, piece)
    }

    /// Returns the sums over `nodes` of a counter with one label, by the label's value.
    pub fn counters(&self, nodes: &[usize], name: &str) -> Result<BTreeMap<String, u64>> {
        let mut sums = BTreeMap::new();
        for node in nodes {
            for sample in self
                .mirror(*node)?
                .metrics()?
                .samples()
                .iter()
                .filter(|sample| sample.name == name)
            {
                let label = sample.labels.values().next().context("a label")?;
                *sums.entry(label.clone()).or_default() += sample.value as u64;
            }
        }
        Ok(sums)
    }

    /// Returns a node's process.
    pub fn mirror(&self, node: usize) -> Result<&Mirror> {
        self.mirrors[node].as_ref().context("the node is not running")
    }

    /// Sends a request from a node; returns the body of a response with status 200.
    fn get(&self, node: usize, route: Route, path: &str, deadline: Option<Instant>) -> Result<BufReader<TcpStream>> {
        let address = if route == Route::Direct {
            self.registry.address()
        } else {
            ([127, 0, 0, 1], 4001).into()
        };
        let header = if route == Route::NoPeer {
            "X-Shoal-No-Peer: 1\r\n"
        } else {
            ""
        };
        let mut stream = self.net.inside(node, || Ok(TcpStream::connect(address)?))?;
        set_deadline(&stream, deadline)?;
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\n{header}Connection: close\r\n\r\n").as_bytes())?;
        let mut response = BufReader::with_capacity(256 << 10, stream);
        let mut head = String::new();
        while response.read_line(&mut head)? > "\r\n".len() {}
        ensure!(
            head.starts_with("HTTP/1.1 200"),
            "node {node} answers {path} with {head:?}"
        );
        Ok(response)
    }
}

fn set_deadline(stream: &TcpStream, deadline: Option<Instant>) -> Result<()> {
    /// The kernel counts in ticks, so a timeout may end this much early.
    const TICK: Duration = Duration::from_millis(10);
    let left = deadline.map_or(Some(wait::PATIENCE), |deadline| {
        deadline.checked_duration_since(Instant::now())
    });
    Ok(stream.set_read_timeout(Some(left.context("the time is up")? + TICK))?)
}

/// Runs `work` for all `nodes` in parallel.
pub fn in_parallel<T: Send>(nodes: &[usize], work: impl Fn(usize) -> Result<T> + Sync) -> Result<Vec<T>> {
    std::thread::scope(|scope| {
        let work = &work;
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(move || work(*node))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().expect("a worker does not panic"))
            .collect()
    })
}

/// Returns whether the mirror in `dir`, which need not run, has written a piece of the blob with these `bytes`.
pub fn is_on_disk(dir: &Path, digest: &str, bytes: &[u8], piece: usize) -> bool {
    let name = digest.trim_start_matches("sha256:");
    let end = ((piece + 1) * PIECE).min(bytes.len());
    let mut tail = [0; 16];
    let start = end.saturating_sub(tail.len()) as u64;
    std::fs::File::open(dir.join(format!("data/blobs/{name}.data")))
        .and_then(|file| file.read_exact_at(&mut tail, start))
        .is_ok_and(|()| bytes[..end].ends_with(&tail))
}
