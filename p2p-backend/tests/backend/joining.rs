//! Joining, with each node in its own network namespace and with the default ports.

use std::io::{BufRead as _, BufReader};
use std::process::{Child, Command, Stdio};

use nydus_registry::overview::{Delivery, Diagnosis, Peer};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::needs;
use serde::de::DeserializeOwned;
use tempfile::TempDir;

/// A machine: network and mount namespaces, which last as long as the process that holds them.
struct Machine {
    dir: TempDir,
    holder: Child,
    mirror: Mirror,
}

impl Machine {
    fn new() -> Option<Self> {
        let mut command = Command::new("unshare");
        command.args([
            "--net",
            "--mount",
            "sh",
            "-c",
            "ip link set lo up && command -v curl && exec cat",
        ]);
        let mut holder = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        if BufReader::new(holder.stdout.as_mut().unwrap()).lines().next().is_none() {
            holder.wait().unwrap();
            needs::skip("network namespaces, ip and curl");
            return None;
        }
        let dir = tempfile::tempdir().unwrap();
        Some(Self {
            dir,
            holder,
            mirror: Mirror::default(),
        })
    }

    /// Returns two machines whose `eth0` are a veth pair without addresses.
    fn pair() -> Option<[Self; 2]> {
        let pair = [Self::new()?, Self::new()?];
        pair[0].sh(&format!(
            "ip link add eth0 type veth peer name eth0 netns {}",
            pair[1].holder.id()
        ));
        pair.iter().for_each(|machine| drop(machine.sh("ip link set eth0 up")));
        Some(pair)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args([
            "--net",
            "--mount",
            "--target",
            &self.holder.id().to_string(),
            "sh",
            "-ec",
        ]);
        command.arg(format!("cd {}; {script}", self.dir.path().display()));
        command
    }

    fn sh(&self, script: &str) -> String {
        let output = self.shell(script).output().unwrap();
        assert!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        String::from_utf8(output.stdout).unwrap()
    }

    /// Starts nydus-p2p with these seeds and other keys of `[swarm]`.
    fn start(&mut self, seeds: &[&str], keys: &str) {
        let seeds: Vec<String> = seeds.iter().map(ToString::to_string).collect();
        let config = Config::default_ports()
            .unset("keep_free")
            .set("data_dir", self.dir.path().join("disk/data"));
        let mut command = self.shell("exec \"$0\" \"$@\"");
        command.arg(env!("CARGO_BIN_EXE_nydus-p2p"));
        self.mirror = Mirror::start(command, self.dir.path(), &config.swarm(7, &seeds, keys)).unwrap();
        assert!(self.ask::<Diagnosis>("127.0.0.1:4002/swarm/status").is_some());
    }

    fn ask<T: DeserializeOwned>(&self, arguments: &str) -> Option<T> {
        serde_json::from_str(&self.sh(&format!("curl -s --noproxy '*' {arguments} || true"))).ok()
    }

    /// Waits until the ready members are those at these addresses.
    fn wait_for_members(&self, addresses: &[&str]) {
        let are_ready = || {
            let peers: Vec<Peer> = self.ask("127.0.0.1:4002/swarm/peers")?;
            let ready = peers.iter().filter(|peer| peer.standing == "ready");
            let mut found: Vec<&str> = ready.map(|peer| peer.address.trim_end_matches(":4011")).collect();
            found.sort_unstable();
            (found == addresses).then_some(())
        };
        self.mirror
            .until(&format!("the members {addresses:?}"), are_ready)
            .unwrap();
    }

    /// Waits until `swarm forget` reaches this many nodes.
    fn reaches(&self, nodes: u64) {
        let request = format!(
            "-X POST --unix-socket disk/data/control.sock x/swarm/forget/sha256:{}",
            "0".repeat(64)
        );
        self.mirror
            .until("the gossip mesh", || {
                self.ask(&request).filter(|to: &Delivery| to.reachable == nodes)
            })
            .unwrap();
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        drop(std::mem::take(&mut self.mirror));
        // This closes its input, which ends it.
        self.holder.wait().unwrap();
    }
}

const SEED: &str = "10.79.1.1";
const BOTH: [&str; 2] = ["10.79.1.1", "10.79.1.2"];

fn connect(pair: &[Machine; 2]) {
    pair.iter()
        .zip(BOTH)
        .for_each(|(machine, ip)| drop(machine.sh(&format!("ip address add {ip}/24 dev eth0"))));
}

#[test]
fn multihomed_seed_learns_its_address() {
    let Some(mut pair) = Machine::pair() else { return };
    connect(&pair);
    pair[0].sh("ip link add out up type veth peer name far; ip address add 10.80.0.2/24 dev out");
    pair[0].sh("ip link set far up; ip route add default via 10.80.0.1");
    pair[0].start(&[], "");
    pair[0].wait_for_members(&["10.80.0.2"]);
    pair[1].start(&[SEED], "");
    pair.iter().for_each(|machine| machine.wait_for_members(&BOTH));
}

#[test]
fn nodes_follow_late_network_and_address_change() {
    let Some(mut pair) = Machine::pair() else { return };
    for machine in &mut pair {
        machine.start(&[SEED], "");
        machine.wait_for_members(&["127.0.0.1"]);
    }
    connect(&pair);
    pair.iter().for_each(|machine| machine.wait_for_members(&BOTH));
    pair[0].sh("ip address flush dev eth0; ip address add 10.79.1.9/24 dev eth0");
    pair.iter()
        .for_each(|machine| machine.wait_for_members(&["10.79.1.2", "10.79.1.9"]));
}

#[test]
fn dual_stack_nodes_join_over_either_family() {
    for (ips, prefix, members) in [
        (BOTH, "24", BOTH),
        (["fd00::1", "fd00::2"], "64 nodad", ["[fd00::1]", "[fd00::2]"]),
    ] {
        let Some(mut pair) = Machine::pair() else { return };
        for (machine, ip) in pair.iter_mut().zip(ips) {
            machine.sh(&format!("ip address add {ip}/{prefix} dev eth0"));
            machine.start(&ips[..1], "listen = \"[::]:4011\"\ngossip_listen = \"[::]:4012\"");
        }
        pair.iter().for_each(|machine| machine.wait_for_members(&members));
        pair[0].reaches(2);
    }
}

#[test]
fn node_joins_on_full_disk() {
    let Some(mut pair) = Machine::pair() else { return };
    connect(&pair);
    // One has no free blocks, the other no free inodes.
    pair[0].sh("mkdir disk; mount -t tmpfs -o size=4k none disk; echo > disk/ballast");
    pair[1].sh("mkdir disk; mount -t tmpfs -o nr_inodes=16 none disk; touch $(seq -f disk/ballast%g 16) || true");
    pair.iter_mut().for_each(|machine| machine.start(&[SEED], ""));
    for machine in &pair {
        machine.wait_for_members(&BOTH);
        assert!(machine.mirror.log().contains("disk full"));
        assert_eq!(machine.sh("curl -s --noproxy '*' 127.0.0.1:4003/healthy"), "ok\n");
    }
    pair[1].sh("rm disk/ballast*");
    pair[1].reaches(2);
}
