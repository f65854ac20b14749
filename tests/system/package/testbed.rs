//! Machines on a private network with the names that the manual uses: 10.0.0.1 and up, and `registry.example.com` on
//! the first.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use nydus_rafs::Algorithm;
use nydus_test_support::authority::Authority;
use nydus_test_support::wait;
use nydus_tests::image::{self, debian, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::cri::Container;
use nydus_tests::node::machine::{Machine, Network, WAIT_TIMEOUT};
use nydus_tests::process::run;
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// Has the plain images `:1` to `:4`. Each has its own data in `/noise`, which a start does not read.
pub(super) const APP: &str = "registry.example.com/app";
pub(super) const ROOT: &str = "/var/lib/containerd/io.containerd.snapshotter.v1.nydus";

pub(super) struct Testbed {
    pub(super) nodes: Vec<Machine>,
    scratch: Scratch,
}

impl Testbed {
    /// Returns `None` if this machine cannot run the test.
    pub(super) async fn boot(count: usize) -> Result<Option<Self>> {
        Self::boot_with(count, async |_| Ok(())).await
    }

    /// `push` adds images to the registry.
    pub(super) async fn boot_with(
        count: usize,
        push: impl AsyncFnOnce(&Registry) -> Result<()>,
    ) -> Result<Option<Self>> {
        if !met(CONTAINERD) || !met(&["systemctl", "nsenter", "pgrep", "ip", "apt-get", "strip"].map(Need::Program)) {
            return Ok(None);
        }
        let scratch = Scratch::new("package")?;
        let certificates = scratch.dir("ca")?;
        let storage = scratch.dir("1/registry")?;
        Authority::generate(&certificates)?;
        let registry = Registry::start(&storage)?;
        push_images(&registry, &scratch).await?;
        push(&registry).await?;
        drop(registry);

        let mut nodes: Vec<Machine> = Vec::new();
        for number in 1..=count {
            let units = scratch.dir(&format!("{number}/files/etc/systemd/system"))?;
            std::fs::write(
                units.join("machine.target"),
                "[Unit]\nRequires=basic.target\nAfter=basic.target\nWants=dbus.socket\n",
            )?;
            let dir = scratch.dir(&number.to_string())?;
            run(Command::new("cp")
                .arg("-r")
                .arg(&certificates)
                .arg(dir.join("files/etc/registry")))?;
            let node = Machine::boot(&dir, Network::Private)?;
            if let Some(first) = nodes.first() {
                let cable = format!(
                    "link add to{number} netns {} type veth peer name lan netns {}",
                    first.pid(),
                    node.pid()
                );
                run(Command::new("ip").args(cable.split(' ')))?;
                first.sh(&format!("ip link set to{number} master lan up"))?;
            } else {
                node.sh("ip link add lan address 02:00:00:00:00:01 type bridge")?;
                node.sh(&format!(
                    "DATA={}/data\n{}",
                    storage.display(),
                    include_str!("registry.sh")
                ))?;
            }
            node.sh(&format!(
                "ip address add 10.0.0.{number}/24 dev lan; ip link set lan up"
            ))?;
            node.sh(include_str!("node.sh"))?;
            node.until("curl -fsS https://registry.example.com/v2/")?;
            nodes.push(node);
        }
        Ok(Some(Self { nodes, scratch }))
    }

    /// Boots the only node again, without its network. It keeps the tarball's installation, and what is at `paths`.
    pub(super) fn reboot(&mut self, paths: &str) -> Result<()> {
        let dir = self.scratch.dir("1")?;
        let node = self.nodes.remove(0);
        node.sh(&format!(
            "systemctl add-wants machine.target nydus-snapshotter.service
             tar -c $(sed 's|^|/usr/local/|' /usr/local/lib/shoal/manifest) /usr/local/lib/shoal/manifest \
               /etc/nydus /etc/containerd /etc/systemd/system /var/lib/nydus-p2p {paths} | tar -xC {}/files",
            dir.display()
        ))?;
        node.reboot()?;
        self.nodes.push(Machine::boot(&dir, Network::Private)?);
        Ok(())
    }
}

async fn push_images(registry: &Registry, scratch: &Scratch) -> Result<()> {
    let client = image::client(&registry.host)?;
    image::push(
        &client,
        "pause",
        "1",
        &[debian::pause(&scratch.dir("pause")?)?],
        json!({"Entrypoint": ["/pause"]}),
    )
    .await?;
    let base = smoke::layers()?;
    for tag in 1..=4 {
        let data = cold_data(tag);
        let layers = [base.clone(), vec![smoke::noise("cold", &data, data.len())?]].concat();
        image::push(
            &client,
            "app",
            &tag.to_string(),
            &layers,
            json!({"Env": ["PATH=/bin"], "Cmd": ["/bin/sh"]}),
        )
        .await?;
    }
    Ok(())
}

fn cold_data(tag: u8) -> Vec<u8> {
    smoke::random().into_iter().map(|byte| byte ^ tag).collect()
}

/// Gives a node this containerd, with the programs beside it, from its next start on.
pub(super) fn replace_containerd(node: &Machine, containerd: Option<&PathBuf>) -> Result<()> {
    if let Some(directory) = containerd.and_then(|containerd| containerd.parent()) {
        run(Command::new("cp")
            .args(["-rT", "--remove-destination"])
            .arg(directory)
            .arg(node.path("/usr/bin")))?;
    }
    Ok(())
}

/// Runs containerd's garbage collection.
pub(super) const SWEEP: &str = "ctr -n k8s.io leases create --id sweep; ctr -n k8s.io leases rm --sync sweep";

/// Makes the node count containerd's starts for [`take_starts`], and allow any number of them.
pub(super) const COUNT_STARTS: &str = r#"
mkdir -p /etc/systemd/system/containerd.service.d
printf '[Unit]\nStartLimitIntervalSec=0\n[Service]\nExecStartPre=/bin/sh -c "echo >>/srv/starts"\n' >/etc/systemd/system/containerd.service.d/count.conf
systemctl daemon-reload; : >starts"#;

/// Returns the number of containerd's starts since the last call.
pub(super) fn take_starts(node: &Machine) -> Result<usize> {
    Ok(node.sh("cat starts; : >starts")?.len())
}

/// Converts `APP:tag` to `APP:tag-nydus`, and returns the output.
pub(super) fn convert(node: &Machine, tag: u8) -> Result<String> {
    node.sh(&format!("nydusify convert --source {APP}:{tag} --target-suffix=-nydus"))
}

/// Lets the mirror serve the registry, and mounts `APP:tag-nydus` at `/srv/mounted` with `nydusctl mount`.
pub(super) fn mount_on_host(node: &Machine, tag: u8) -> Result<()> {
    node.sh(r#"printf '[[registry]]\nname = "registry.example.com"\n' >>/etc/nydus/nydus-p2p.toml"#)?;
    node.sh("systemctl restart nydus-p2p")?;
    node.until("curl -fsS 127.0.0.1:4003/healthy")?;
    node.sh(&format!("nydusctl mount {APP}:{tag}-nydus /srv/mounted"))?;
    Ok(())
}

/// Waits until the mirror of each node counts exactly these nodes.
pub(super) fn await_cluster(nodes: &[Machine]) -> Result<()> {
    for node in nodes {
        wait::until_ok("the cluster", || {
            let members = node.mirror_metrics()?.count("nydus_p2p_swarm_members");
            ensure!(
                members == nodes.len() as u64,
                "a node counts {members} of {} members",
                nodes.len()
            );
            Ok(())
        })?;
    }
    Ok(())
}

/// A running container of `APP:tag-nydus`.
pub(super) struct App<'n> {
    node: &'n Machine,
    container: Container,
    tag: u8,
}

impl<'n> App<'n> {
    pub(super) async fn start(node: &'n Machine, tag: u8) -> Result<Self> {
        let cri = node.cri().await?;
        let image = format!("{APP}:{tag}-nydus");
        cri.pull(&image).await?;
        let container = cri
            .start(&format!("app{tag}"), &image, &["/bin/sleep", "86400"])
            .await?;
        Ok(Self { node, container, tag })
    }

    /// Reads `/noise` in the container and compares it with the source.
    pub(super) async fn read_cold(&self) -> Result<()> {
        let read = ["/bin/sh", "-c", "cat /noise/* | sha256sum"];
        let ended = self
            .node
            .cri()
            .await?
            .exec(&self.container, &read, WAIT_TIMEOUT)
            .await?;
        ensure!(
            ended
                .output
                .contains(&Algorithm::Sha256.digest(&cold_data(self.tag)).to_string()),
            "{ended:?}"
        );
        Ok(())
    }

    pub(super) async fn remove(self) -> Result<()> {
        self.node.cri().await?.remove(self.container).await
    }
}
