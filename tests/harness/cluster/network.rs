//! A private network: a bridge, and one network namespace per node.
//!
//! ```text
//!     this process and the registry       10.N.0.1   on the bridge
//!     node 1, 2, …                        10.N.0.11, 10.N.0.12, …
//! ```
//!
//! Links can be rate-limited and partitioned. N is reserved, so that concurrent tests do not collide. Dropping removes
//! everything.

use std::ffi::OsStr;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns};
use nydus_test_support::process::Process;

use crate::needs::{Need, program};
use crate::process::{reserve, run};

/// The requirements of a virtual network.
pub const NETNS: &[Need] = &[
    Need::Root,
    Need::Program("ip"),
    Need::Program("tc"),
    Need::Program("nsenter"),
];

/// The network.
#[derive(Debug)]
pub struct VirtualNet {
    name: String,
    subnet: u8,
    nodes: usize,
    _reservation: UnixListener,
}

impl VirtualNet {
    /// Creates a network of `nodes` nodes.
    pub fn new(nodes: usize) -> Result<Self> {
        let (subnet, _reservation) = (64..192)
            .find_map(|subnet| Some((subnet, reserve(&format!("subnet-{subnet}"))?)))
            .context("other tests have reserved all subnets")?;
        let net = Self {
            name: format!("sl{subnet}"),
            subnet,
            nodes,
            _reservation,
        };
        // A killed run may have left interfaces behind.
        net.remove();
        let bridge = net.bridge();
        ip(&["link", "add", &bridge, "type", "bridge"])?;
        ip(&["addr", "add", &format!("{}/24", net.gateway()), "dev", &bridge])?;
        ip(&["link", "set", &bridge, "up"])?;
        for node in 0..nodes {
            let namespace = net.namespace(node);
            let host = net.host_end(node);
            ip(&["netns", "add", &namespace])?;
            ip(&[
                "link", "add", &host, "type", "veth", "peer", "name", "eth0", "netns", &namespace,
            ])?;
            ip(&["link", "set", &host, "master", &bridge, "up"])?;
            let address = format!("{}/24", net.address(node));
            ip(&["-n", &namespace, "addr", "add", &address, "dev", "eth0"])?;
            ip(&["-n", &namespace, "link", "set", "eth0", "up"])?;
            ip(&["-n", &namespace, "link", "set", "lo", "up"])?;
        }
        Ok(net)
    }

    /// Returns the host's address on the bridge.
    pub fn gateway(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, self.subnet, 0, 1)
    }

    /// Returns the address of a node.
    pub fn address(&self, node: usize) -> Ipv4Addr {
        Ipv4Addr::new(10, self.subnet, 0, 11 + u8::try_from(node).unwrap_or(0))
    }

    fn bridge(&self) -> String {
        format!("{}-br", self.name)
    }

    fn namespace(&self, node: usize) -> String {
        format!("{}-n{node}", self.name)
    }

    fn host_end(&self, node: usize) -> String {
        format!("{}-h{node}", self.name)
    }

    /// Returns the network namespace of a node.
    pub fn network(&self, node: usize) -> PathBuf {
        Path::new("/run/netns").join(self.namespace(node))
    }

    /// Returns a command that runs `program` on a node.
    pub fn command(&self, node: usize, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command
            .arg(format!("--net={}", self.network(node).display()))
            .arg(program);
        command
    }

    /// Runs `work` on a thread in a node's network namespace, where its sockets stay.
    pub fn inside<T: Send>(&self, node: usize, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        let path = self.network(node);
        let network = File::open(&path).with_context(|| format!("opening {}", path.display()))?;
        std::thread::scope(|scope| {
            let working = scope.spawn(move || {
                setns(network, CloneFlags::CLONE_NEWNET).context("entering a node's network")?;
                work()
            });
            working.join().expect("work on a node does not panic")
        })
    }

    /// Limits a node's link in both directions to a rate in `tc` syntax, such as `1gbit`.
    pub fn shape(&self, node: usize, rate: &str) -> Result<()> {
        let limit = rate_limit(rate);
        run(Command::new("tc")
            .args(["qdisc", "replace", "dev", &self.host_end(node)])
            .args(limit))?;
        run(self
            .command(node, "tc")
            .args(["qdisc", "replace", "dev", "eth0"])
            .args(limit))
        .map(drop)
    }

    /// Limits what the host, and so its registry, sends to all nodes together.
    pub fn shape_gateway(&self, rate: &str) -> Result<()> {
        run(Command::new("tc")
            .args(["qdisc", "replace", "dev", &self.bridge()])
            .args(rate_limit(rate)))
        .map(drop)
    }

    /// Limits what the host, and so its registry, sends to one node. What its peers send is limited to `link`.
    pub fn shape_route(&self, node: usize, rate: &str, link: &str) -> Result<()> {
        let device = self.host_end(node);
        let steps = [
            format!("qdisc replace dev {device} root handle 1: htb default 1"),
            format!("class add dev {device} parent 1: classid 1:1 htb rate {link} burst 256kb cburst 256kb"),
            format!("class add dev {device} parent 1: classid 1:2 htb rate {rate}"),
            format!("qdisc add dev {device} parent 1:2 {}", rate_limit(rate)[1..].join(" ")),
            format!(
                "filter add dev {device} parent 1: protocol ip u32 match ip src {} flowid 1:2",
                self.gateway()
            ),
        ];
        steps
            .iter()
            .try_for_each(|step| run(Command::new("tc").args(step.split(' '))).map(drop))
    }

    /// Drops a node's packets to the host without an error. Its peers still reach it.
    pub fn cut_from_gateway(&self, node: usize) -> Result<()> {
        const UNUSED_MAC: &str = "02:00:00:01:00:00";
        batch(
            &["-n", &self.namespace(node)],
            [format!("neigh replace {} lladdr {UNUSED_MAC} dev eth0", self.gateway())],
        )
    }

    /// Makes the nodes' ARP entries permanent. All namespaces share one neighbor table, whose default limit of 1,024
    /// dynamic entries suffices for 32 nodes.
    pub fn pin_neighbors(&self) -> Result<()> {
        let mac = |node: usize| format!("02:00:00:00:{:02x}:{node:02x}", self.subnet);
        (0..self.nodes).try_for_each(|node| {
            let others = (0..self.nodes).filter(|other| *other != node);
            let pins =
                others.map(|other| format!("neigh replace {} lladdr {} dev eth0", self.address(other), mac(other)));
            batch(
                &["-n", &self.namespace(node)],
                std::iter::once(format!("link set eth0 address {}", mac(node))).chain(pins),
            )
        })
    }

    /// Detaches nodes from the bridge at the same time: their peers get neither a response nor a reset.
    pub fn unplug(&self, nodes: &[usize]) -> Result<()> {
        self.set_links(nodes, "nomaster")
    }

    /// Undoes [`VirtualNet::unplug`].
    pub fn plug(&self, nodes: &[usize]) -> Result<()> {
        self.set_links(nodes, &format!("master {}", self.bridge()))
    }

    /// Moves nodes to a second bridge, which one link, the trunk, joins to the first.
    pub fn move_behind_trunk(&self, nodes: &[usize]) -> Result<()> {
        let name = &self.name;
        let bridge = self.bridge();
        let commands = [
            format!("link add {name}-far up type bridge"),
            format!("link add {name}-t0 up master {bridge} type veth peer name {name}-t1"),
            format!("link set {name}-t1 up master {name}-far"),
        ];
        batch(&[], commands)?;
        self.set_links(nodes, &format!("master {name}-far"))
    }

    /// The same with a trunk that has this round-trip time, and lasts as long as the returned process.
    pub fn move_far_away(&self, nodes: &[usize], round_trip: Duration, log: &Path) -> Result<Process> {
        let name = &self.name;
        let ends = [format!("{name}-t0"), format!("{name}-t1")];
        let mut command = Command::new("python3");
        command
            .args(["-c", include_str!("delay.py")])
            .args(&ends)
            .arg((round_trip / 2).as_secs_f64().to_string());
        let mut trunk = Process::start("the trunk", command, log)?;
        trunk.wait_until(|| ip(&["link", "show", &ends[1]]).is_ok())?;
        let commands = [
            format!("link add {name}-far up type bridge"),
            format!("link set {} up master {}", ends[0], self.bridge()),
            format!("link set {} up master {name}-far", ends[1]),
        ];
        batch(&[], commands)?;
        self.set_links(nodes, &format!("master {name}-far"))?;
        Ok(trunk)
    }

    /// Returns the bytes that have crossed the trunk, in both directions.
    pub fn trunk_bytes(&self) -> Result<u64> {
        let count = |direction: &str| {
            let path = format!("/sys/class/net/{}-t0/statistics/{direction}_bytes", self.name);
            anyhow::Ok(
                std::fs::read_to_string(&path)
                    .with_context(|| format!("reading {path}"))?
                    .trim()
                    .parse::<u64>()?,
            )
        };
        Ok(count("rx")? + count("tx")?)
    }

    fn set_links(&self, nodes: &[usize], setting: &str) -> Result<()> {
        batch(
            &[],
            nodes
                .iter()
                .map(|node| format!("link set {} {setting}", self.host_end(*node))),
        )
    }

    /// Partitions a node from `others` with blackhole routes in both directions.
    pub fn cut(&self, node: usize, others: impl IntoIterator<Item = usize>) -> Result<()> {
        self.routes("add", node, others)
    }

    /// Undoes [`VirtualNet::cut`].
    pub fn heal(&self, node: usize, others: impl IntoIterator<Item = usize>) -> Result<()> {
        self.routes("del", node, others)
    }

    fn routes(&self, what: &str, node: usize, others: impl IntoIterator<Item = usize>) -> Result<()> {
        for other in others {
            for (here, there) in [(node, other), (other, node)] {
                let to = format!("{}/32", self.address(there));
                ip(&["-n", &self.namespace(here), "route", what, "blackhole", &to])?;
            }
        }
        Ok(())
    }

    fn remove(&self) {
        // Errors are ignored: the interfaces may not exist.
        for node in 0..self.nodes {
            // The links of a deleted namespace linger, and the next network may reuse their names immediately.
            let _ = ip(&["link", "del", &self.host_end(node)]);
            let _ = ip(&["netns", "del", &self.namespace(node)]);
        }
        for link in [self.bridge(), format!("{}-far", self.name), format!("{}-t0", self.name)] {
            let _ = ip(&["link", "del", &link]);
        }
    }
}

impl Drop for VirtualNet {
    fn drop(&mut self) {
        self.remove();
    }
}

fn rate_limit(rate: &str) -> [&str; 8] {
    // The burst must hold one 64 KB GSO packet, or all of them would be dropped.
    ["root", "tbf", "rate", rate, "burst", "256kb", "latency", "50ms"]
}

fn ip(words: &[&str]) -> Result<()> {
    let mut command = Command::new(program("ip").context("ip is not installed")?);
    run(command.args(words)).map(drop)
}

/// Runs many commands in one `ip`.
fn batch(options: &[&str], commands: impl IntoIterator<Item = String>) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(
        &file,
        commands.into_iter().map(|command| command + "\n").collect::<String>(),
    )?;
    ip(&[options, &["-batch", &file.path().to_string_lossy()]].concat())
}
