//! One containerd with its registry, and for one of the two sides the mirror and the snapshotter.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use nydus_control::client::Client;
use nydus_control::socket::unshared::Unshared;
use nydus_test_support::authority::Authority;
use nydus_test_support::mirror::{self, Config};
use nydus_test_support::wait;
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::node::cri::Cri;
use nydus_tests::node::template;
use nydus_tests::process::{Process, bin, kill_all_below, run};
use nydus_tests::registry::connect_proxy::ConnectProxy;

use super::names::{self, NameServers};
use super::registry::{Cost, PASSWORD, Registry, USER};
use super::{Mirror, Step, Tag};

pub(super) const PROXY_PASSWORD: &str = "proxy-example";

/// Runs its arguments apart from the machine's engines, which `shoal-node mirror` would configure too. The command
/// writes to a copy of `/etc`, and finds no journal, no systemd and no running Docker.
const WITHOUT_ENGINES: &str = r#"
    mount -t tmpfs empty /var/lib
    mount -t tmpfs empty /run
    mkdir /run/changes /run/work
    mount -t overlay copy -o lowerdir=/etc,upperdir=/run/changes,workdir=/run/work /etc
    for name in $(grep -lsx dockerd /proc/[0-9]*/comm); do
        mount -t tmpfs empty "${name%/comm}" || test ! -e "$name"
    done
    exec "$@""#;

/// How containerd reaches its registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The system trusts the registry's CA.
    Plain,
    /// Only `hosts.toml` does.
    OwnCa,
    /// Only a proxy knows the registry's name.
    Proxy,
    /// Its configuration has a login.
    Account,
    LentAccount,
    /// The lent login has expired, so only a pull secret opens an image.
    WrongLentAccount,
    /// It looks the registry's name up.
    NameServers,
    /// As a company's: with a private address, which containerd's destination policy guards, and with a storage.
    Company,
}

impl Kind {
    pub(super) fn address(self) -> Ipv4Addr {
        match self {
            Self::Company => Ipv4Addr::new(10, 7, 0, 1),
            _ => Ipv4Addr::LOCALHOST,
        }
    }

    pub(super) fn has_account(self) -> bool {
        matches!(self, Self::Account | Self::LentAccount)
    }

    pub(super) fn lends(self) -> bool {
        matches!(self, Self::LentAccount | Self::WrongLentAccount)
    }
}

#[derive(Debug)]
pub(super) struct Pulled {
    /// The manifest's digest, or containerd's message.
    pub(super) outcome: Result<String, String>,
    pub(super) cost: Cost,
}

#[derive(Debug, Default)]
pub(super) struct Counters {
    pub(super) stale_tags: u64,
    pub(super) served_bytes: u64,
}

pub(super) struct Side {
    pub(super) registry: Registry,
    pub(super) proxy: Option<ConnectProxy>,
    name_servers: Option<NameServers>,
    name: String,
    kind: Kind,
    dir: PathBuf,
    /// Of all programs, unlike the proxy.
    environment: Vec<(String, String)>,
    containerd: Containerd,
    mirror: Option<mirror::Mirror>,
    snapshotter: Option<Process>,
}

impl Side {
    pub(super) async fn start(
        dir: &Path,
        kind: Kind,
        mut binary: Option<PathBuf>,
        authorities: &[Authority; 2],
    ) -> Result<Self> {
        let registry = Registry::start(authorities, kind.address()).await?;
        let address = registry.address.to_string();
        let port = registry.address.port();
        let name = match kind {
            Kind::Proxy => names::HOST.to_owned(),
            Kind::NameServers => format!("{}:{port}", names::HOST),
            _ => address.clone(),
        };
        let mut name_servers = None;
        if kind == Kind::NameServers {
            let servers = name_servers.insert(NameServers::start(dir, port).await?);
            let installed = run(Command::new("sh").args(["-c", "command -v containerd"]))?;
            let containerd = binary.unwrap_or(installed.trim().into());
            // The harness looks for `ctr` beside containerd.
            servers.wrap(&containerd.with_file_name("ctr"))?;
            binary = Some(servers.wrap(&containerd)?);
        }
        let ca = authorities[0].ca();
        let mut hosts = format!("server = \"https://{name}\"\n");
        let mut environment = Vec::new();
        if kind == Kind::OwnCa {
            hosts += &format!("ca = {ca:?}\n");
        } else {
            environment.push(("SSL_CERT_FILE".to_owned(), ca.display().to_string()));
        }
        let folder = dir.join("ctd/certs.d").join(&name);
        std::fs::create_dir_all(&folder)?;
        std::fs::write(folder.join("hosts.toml"), hosts + "[host]\n")?;

        let mut options = Options {
            plain_http: Vec::new(),
            snapshotter: Some(dir.join("snap.sock")),
            binary,
            environment: environment.clone(),
            ..Options::plain("")
        };
        let proxy = (kind == Kind::Proxy)
            .then(|| ConnectProxy::start(&address))
            .transpose()?;
        if let Some(proxy) = &proxy {
            options.environment.push((
                "HTTPS_PROXY".to_owned(),
                format!("http://node:{PROXY_PASSWORD}@{}", proxy.host),
            ));
        }
        if kind.has_account() || kind.lends() {
            let password = if kind.has_account() { PASSWORD } else { "expired" };
            options.more_config = format!(
                "[plugins.\"io.containerd.grpc.v1.cri\".registry.configs.{name:?}.auth]\nusername = {USER:?}\npassword = {password:?}\n"
            );
        }
        let containerd = Containerd::start(&dir.join("ctd"), &options)?;
        Ok(Self {
            registry,
            proxy,
            name_servers,
            name,
            kind,
            dir: dir.to_owned(),
            environment,
            containerd,
            mirror: None,
            snapshotter: None,
        })
    }

    /// Starts the mirror and the snapshotter, and sends containerd's pulls through the mirror.
    pub(super) async fn share(&mut self) -> Result<()> {
        let config = Config::stable_ports()?
            .set("stale_tags", true)
            .set("data_dir", self.dir.join("p2p"))
            .text(&format!("[[registry]]\nname = {:?}", self.name));
        let mirror = mirror::Mirror::start(self.command("nydus-p2p")?, &self.dir, &config)?;
        let dir = self.dir.display();
        std::fs::write(
            self.dir.join("template.json"),
            template::shipped(Some(&mirror))?.to_string(),
        )?;
        let settings = format!(
            "version = 1\nroot = '{dir}/snap'\naddress = '{dir}/snap.sock'\n[log]\nlevel = 'debug'\nlog_to_stdout = true\n\
             [daemon]\nnydusd_config = '{dir}/template.json'\nnydusd_path = {:?}\n[mirror]\ndata_dir = '{dir}/p2p'\nlend_hosts = {}\n",
            bin("nydusd")?,
            self.kind.lends()
        );
        std::fs::write(self.dir.join("config.toml"), settings)?;
        let mut command = self.command("containerd-nydus-grpc")?;
        command.arg("--config").arg(self.dir.join("config.toml"));
        let mut snapshotter = Process::start("containerd-nydus-grpc", command, &self.dir.join("snapshotter.log"))?;
        snapshotter.wait_until(|| std::os::unix::net::UnixStream::connect(self.dir.join("snap.sock")).is_ok())?;

        let mut node = Command::new("unshare");
        node.args(["--mount", "sh", "-ec", WITHOUT_ENGINES, "sh"]);
        node.arg(bin("shoal-node")?);
        node.args(["mirror", &self.name, "--no-containerd", "--address", &mirror.listen]);
        run(node
            .arg("--containerd")
            .arg(&self.containerd.socket)
            .arg("--config")
            .arg(self.dir.join("config.toml")))?;
        // With its first call, containerd makes itself known to the snapshotter. It has been dialing since its start,
        // and pauses for a second if it has met the socket between `bind` and `listen`.
        let prepare = ["snapshots", "--snapshotter", "nydus", "prepare", "first"];
        snapshotter.wait_until(|| run(self.containerd.ctr().args(prepare)).is_ok())?;
        let table = self.dir.join("p2p/hosts.json");
        mirror.until("containerd's hosts", || {
            std::fs::read_to_string(&table).is_ok_and(|text| text.contains(&mirror.listen))
        })?;
        self.mirror = Some(mirror);
        self.snapshotter = Some(snapshotter);
        Ok(())
    }

    fn command(&self, program: &str) -> Result<Command> {
        let mut command = match &self.name_servers {
            Some(servers) => Command::new(servers.wrap(&bin(program)?)?),
            None => Command::new(bin(program)?),
        };
        command.envs(self.environment.clone());
        Ok(command)
    }

    pub(super) fn prepare_mirror(&mut self, wanted: Mirror) -> Result<()> {
        let mirror = self.mirror.as_mut().context("this side has a mirror")?;
        if wanted != Mirror::Runs && mirror.is_running() {
            mirror.stop()?;
        }
        if wanted != Mirror::Stopped && !mirror.is_running() {
            self.run_mirror()?;
        }
        Ok(())
    }

    pub(super) fn turn_records_off(&mut self) -> Result<()> {
        let mirror = self.mirror.as_mut().context("this side has a mirror")?;
        mirror.stop()?;
        mirror.edit("stale_tags = true", "stale_tags = false")?;
        self.run_mirror()
    }

    fn run_mirror(&mut self) -> Result<()> {
        let command = self.command("nydus-p2p")?;
        self.mirror.as_mut().context("this side has a mirror")?.run(command)
    }

    pub(super) fn counters(&mut self) -> Result<Counters> {
        let mirror = self.mirror.as_mut().context("this side has a mirror")?;
        if !mirror.is_running() {
            return Ok(Counters::default());
        }
        Ok(Counters {
            stale_tags: mirror.metric("nydus_p2p_stale_tags_total")?,
            served_bytes: mirror.metric("nydus_p2p_served_bytes_total")?,
        })
    }

    pub(super) async fn pull(&mut self, step: Step) -> Result<Pulled> {
        self.pull_reference(step, ":latest").await
    }

    pub(super) async fn pull_reference(&mut self, step: Step, reference: &str) -> Result<Pulled> {
        match step.tag {
            Tag::Stays => {}
            Tag::Moves => self.registry.push(step.repository)?,
            Tag::Goes => self.registry.delete(step.repository),
        }
        self.registry.set(step.fault).await?;
        self.name_servers.iter().for_each(|servers| servers.set(step.fault));
        let image = format!("{}/{}{reference}", self.name, step.repository.name);
        let cri = Cri::connect(&self.containerd.socket, &self.dir.join("pods")).await?;
        let outcome = match step.secret {
            Some(password) => cri.pull_as(&image, USER, password).await,
            None => cri.pull(&image).await,
        };
        let outcome = match outcome {
            Ok(()) => {
                let listed =
                    run(self
                        .containerd
                        .ctr()
                        .args(["-n", "k8s.io", "images", "ls", &format!("name=={image}")]))?;
                Ok(listed
                    .split_whitespace()
                    .find(|word| word.starts_with("sha256:"))
                    .context("no digest")?
                    .to_owned())
            }
            Err(error) => Err(format!("{error:#}")),
        };
        Ok(Pulled {
            outcome,
            cost: self.registry.take_cost(step.repository),
        })
    }

    pub(super) fn top(&self) -> Result<String> {
        let places = ["--mirror-dir", "p2p", "--root", "snap"];
        run(Command::new(bin("nydusctl")?)
            .current_dir(&self.dir)
            .args(["top", "--once"])
            .args(places))
    }

    /// Returns what `doctor` would say about sharing.
    pub(super) async fn unshared_once_reported(&self, expects_any: bool) -> Result<String> {
        let data_dir = self.dir.join("p2p");
        nydus_node::registries::report(&self.containerd.socket, &data_dir).await?;
        let ask = async || {
            let body = Client::mirror(&data_dir)
                .call(axum::http::Method::POST, "/status/unshared", "[]".into())
                .await?
                .1;
            let reasons = serde_json::from_slice::<Unshared>(&body)?.explain(false);
            anyhow::Ok((reasons.is_empty() != expects_any).then(|| format!("{reasons:?}")))
        };
        wait::until_async("the verdict on the pulls", ask).await
    }

    pub(super) fn logs(&self) -> String {
        let snapshotter = std::fs::read_to_string(self.dir.join("snapshotter.log")).unwrap_or_default();
        self.mirror
            .iter()
            .map(mirror::Mirror::log)
            .chain([snapshotter])
            .collect()
    }
}

impl Drop for Side {
    fn drop(&mut self) {
        drop(self.snapshotter.take());
        kill_all_below(&self.dir.join("snap"));
    }
}
