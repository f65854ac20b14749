//! One containerd with its registry, and for one of the two sides the mirror and the snapshotter.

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
use nydus_tests::node::{start_mirror, template};
use nydus_tests::process::{Process, bin, kill_all_below, run};
use nydus_tests::registry::connect_proxy::ConnectProxy;

use super::registry::{PASSWORD, Registry, USER};
use super::{Mirror, Step, Tag};

pub(super) const PROXY_PASSWORD: &str = "proxy-example";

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
}

impl Kind {
    pub(super) fn has_account(self) -> bool {
        matches!(self, Self::Account | Self::LentAccount)
    }
}

#[derive(Debug)]
pub(super) struct Pulled {
    /// The manifest's digest, or containerd's message.
    pub(super) outcome: Result<String, String>,
    pub(super) counted: u32,
}

pub(super) struct Side {
    pub(super) registry: Registry,
    pub(super) proxy: Option<ConnectProxy>,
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
        binary: Option<PathBuf>,
        authorities: &[Authority; 2],
    ) -> Result<Self> {
        let registry = Registry::start(authorities).await?;
        let address = registry.address.to_string();
        let name = if kind == Kind::Proxy {
            "registry.example.com".to_owned()
        } else {
            address.clone()
        };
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
        if kind.has_account() {
            options.more_config = format!(
                "[plugins.\"io.containerd.grpc.v1.cri\".registry.configs.{name:?}.auth]\nusername = {USER:?}\npassword = {PASSWORD:?}\n"
            );
        }
        let containerd = Containerd::start(&dir.join("ctd"), &options)?;
        Ok(Self {
            registry,
            proxy,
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
            .text(&format!("[[registry]]\nname = {:?}", self.name));
        let mirror = start_mirror(&self.dir, config, &self.environment)?;
        let dir = self.dir.display();
        std::fs::write(
            self.dir.join("template.json"),
            template::shipped(Some(&mirror))?.to_string(),
        )?;
        let settings = format!(
            "version = 1\nroot = '{dir}/snap'\naddress = '{dir}/snap.sock'\n[log]\nlevel = 'debug'\nlog_to_stdout = true\n\
             [daemon]\nnydusd_config = '{dir}/template.json'\nnydusd_path = {:?}\n[mirror]\ndata_dir = '{dir}/p2p'\nlend_hosts = {}\n",
            bin("nydusd")?,
            self.kind == Kind::LentAccount
        );
        std::fs::write(self.dir.join("config.toml"), settings)?;
        let mut command = Command::new(bin("containerd-nydus-grpc")?);
        command
            .arg("--config")
            .arg(self.dir.join("config.toml"))
            .envs(self.environment.clone());
        let mut snapshotter = Process::start("containerd-nydus-grpc", command, &self.dir.join("snapshotter.log"))?;
        snapshotter.wait_until(|| std::os::unix::net::UnixStream::connect(self.dir.join("snap.sock")).is_ok())?;

        // Its journal is in /var/lib.
        let mut node = Command::new("unshare");
        node.args([
            "--mount",
            "sh",
            "-ec",
            "mount -t tmpfs journal /var/lib; exec \"$@\"",
            "sh",
        ])
        .arg(bin("shoal-node")?);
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

    /// Returns the number of stale answers so far.
    pub(super) fn prepare_mirror(&mut self, wanted: Mirror) -> Result<u64> {
        let mirror = self.mirror.as_mut().context("this side has a mirror")?;
        if wanted != Mirror::Runs && mirror.is_running() {
            mirror.stop()?;
        }
        if wanted == Mirror::Stopped {
            return Ok(0);
        }
        if !mirror.is_running() {
            self.run_mirror()?;
        }
        self.stale_tags()
    }

    pub(super) fn turn_records_off(&mut self) -> Result<()> {
        let mirror = self.mirror.as_mut().context("this side has a mirror")?;
        mirror.stop()?;
        mirror.edit("stale_tags = true", "stale_tags = false")?;
        self.run_mirror()
    }

    fn run_mirror(&mut self) -> Result<()> {
        let mut command = Command::new(bin("nydus-p2p")?);
        command.envs(self.environment.clone());
        self.mirror.as_mut().context("this side has a mirror")?.run(command)
    }

    pub(super) fn stale_tags(&self) -> Result<u64> {
        self.mirror
            .as_ref()
            .context("this side has a mirror")?
            .metric("nydus_p2p_stale_tags_total")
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
            counted: self.registry.take_counted(),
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
        nydus_snapshotter::snapshots::plain::registries::report(&self.containerd.socket, &data_dir).await?;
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
