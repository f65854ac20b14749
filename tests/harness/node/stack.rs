//! A minimal runtime: containerd with the nydus snapshotter, or with overlayfs as the control.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use containerd_snapshots::api::snapshots::v1::snapshots_client::SnapshotsClient;
use containerd_snapshots::api::snapshots::v1::{Info, ListSnapshotsRequest};
use nix::unistd::Pid;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::wait;
use serde_json::{Value, json};
use tonic::transport::{Channel, Endpoint, Uri};

use crate::node::containerd::{Containerd, Options, container_output};
use crate::node::cri::Cri;
use crate::node::start_mirror;
use crate::process::{Process, kill_all_below, run};

/// The namespace that CRI keeps its images in.
const NAMESPACE: &str = "k8s.io";

/// A running stack. Dropping it stops all its processes.
#[derive(Debug)]
pub struct Stack {
    /// containerd.
    pub containerd: Containerd,
    /// The nydus snapshotter; `None` for the control.
    pub snapshotter: Option<Process>,
    /// The mirror of containerd and nydusd, if any.
    pub mirror: Option<Mirror>,
    /// The working directory.
    pub dir: PathBuf,
    name: &'static str,
}

impl Stack {
    /// Starts containerd in `dir` with the snapshotter `name` (`nydus` or `overlayfs`) and a plain HTTP `registry`.
    /// `binary` replaces the installed containerd.
    pub fn start(dir: &Path, registry: &str, name: &'static str, binary: Option<PathBuf>) -> Result<Self> {
        let backend = json!({"type": "registry", "config": {"scheme": "http"}});
        Self::build(dir, registry, name, binary, backend, None)
    }

    /// Starts a stack whose nydusd reads blobs from containerd's content store, so only imported images can run.
    pub fn for_imports(dir: &Path, binary: Option<PathBuf>) -> Result<Self> {
        let store = dir.join("ctd/root/io.containerd.content.v1.content/blobs/sha256");
        let backend = json!({"type": "localfs", "config": {"dir": store}});
        Self::build(dir, "registry.invalid", "nydus", binary, backend, None)
    }

    /// Starts a stack with a mirror.
    pub fn mirrored(dir: &Path, registry: &str) -> Result<Self> {
        let backend = json!({"type": "registry", "config": {"scheme": "http"}});
        Self::build(
            dir,
            registry,
            "nydus",
            None,
            backend,
            Some(Config::stable_ports()?.registry(registry)),
        )
    }

    /// Starts a stack for the images of the running mirror at `host:port`. Its template says HTTPS and prefetches, as
    /// the sample does.
    pub fn of_mirror(dir: &Path, mirror: &str) -> Result<Self> {
        let backend = json!({"type": "registry", "config": {"scheme": "https", "mirrors": [{"host": format!("http://{mirror}")}]}});
        Self::build(dir, mirror, "nydus", None, backend, None)
    }

    /// Starts a stack with this nydusd template, and these lines in the snapshotter's config.toml.
    pub fn configured(dir: &Path, registry: &str, template: &Value, lines: &str) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        std::fs::write(dir.join("template.json"), template.to_string())?;
        std::fs::write(dir.join("config.toml"), format!("version = 1\n{lines}"))?;
        let name = "nydus";
        let snapshotter = Some(start_snapshotter(dir)?);
        let options = Options {
            cri_snapshotter: name,
            snapshotter: Some(dir.join("snap.sock")),
            ..Options::plain(registry)
        };
        let containerd = Containerd::start(&dir.join("ctd"), &options)?;
        Ok(Self {
            containerd,
            snapshotter,
            mirror: None,
            dir: dir.to_owned(),
            name,
        })
    }

    /// Returns the chain ID of the only image, which has one layer.
    pub fn only_chain_id(&self) -> Result<String> {
        let snapshots = run(self.ctr().args(["snapshots", "--snapshotter", self.name, "ls"]))?;
        snapshots
            .split_whitespace()
            .find(|word| word.starts_with("sha256:"))
            .map(str::to_owned)
            .context("no snapshot")
    }

    /// Mounts the image of this chain ID at `target`, as containerd does for an image volume. `ctr images mount` of 1.6
    /// ignores the snapshotter.
    pub fn mount_volume(&self, chain_id: &str, key: &str, target: &Path) -> Result<()> {
        let prepare = ["snapshots", "--snapshotter", self.name, "prepare", "--target"];
        let mount = run(self.ctr().args(prepare).arg(target).args([key, chain_id]))?;
        run(Command::new("sh").args(["-c", &mount])).map(drop)
    }

    fn build(
        dir: &Path,
        registry: &str,
        name: &'static str,
        binary: Option<PathBuf>,
        mut backend: Value,
        mirror: Option<Config>,
    ) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let is_nydus = name != "overlayfs";
        let mut options = Options {
            cri_snapshotter: name,
            snapshotter: is_nydus.then(|| dir.join("snap.sock")),
            binary,
            ..Options::plain(registry)
        };
        let mirror = mirror.map(|config| start_mirror(dir, config, &[])).transpose()?;
        if let Some(mirror) = &mirror {
            let host = mirror.url();
            let ping = format!("http://{}/healthy", mirror.health_listen);
            backend["config"]["mirrors"] = json!([{"host": host, "ping_url": ping}]);
            options.mirror = Some(host);
        }
        let is_sample = backend["config"]["scheme"] == "https";
        let mut template = json!({
            "device": {"backend": backend, "cache": {"type": "blobcache", "config": {"keep_free": "0%"}}},
            "mode": "direct", "digest_validate": false, "enable_xattr": true,
        });
        if is_sample {
            template["fs_prefetch"] = json!({"enable": true, "threads_count": 10, "merging_size": 131_072});
        }
        std::fs::write(dir.join("template.json"), template.to_string())?;
        std::fs::write(
            dir.join("config.toml"),
            "version = 1\n[experimental]\nenable_stargz = true\n",
        )?;
        let snapshotter = is_nydus.then(|| start_snapshotter(dir)).transpose()?;
        let containerd = Containerd::start(&dir.join("ctd"), &options)?;
        Ok(Self {
            containerd,
            snapshotter,
            mirror,
            dir: dir.to_owned(),
            name,
        })
    }

    /// Restarts the snapshotter after a kill.
    pub fn restart_snapshotter(&mut self) -> Result<()> {
        self.snapshotter = Some(start_snapshotter(&self.dir)?);
        Ok(())
    }

    /// Restarts the snapshotter so that images pulled from now on are cached whole, and then mounted as EROFS.
    pub fn turn_erofs_on(&mut self) -> Result<()> {
        let path = self.dir.join("template.json");
        let mut template: Value = serde_json::from_slice(&std::fs::read(&path)?)?;
        (template["erofs"], template["fs_prefetch"]) = (json!(true), json!({"enable": true, "prefetch_all": true}));
        std::fs::write(path, template.to_string())?;
        self.switch_to(&crate::process::programs()?)
    }

    /// Restarts the snapshotter with the programs in this directory. It upgrades a running nydusd.
    pub fn switch_to(&mut self, programs: &Path) -> Result<()> {
        self.snapshotter
            .take()
            .map(|mut snapshotter| snapshotter.stop(wait::PATIENCE))
            .transpose()?;
        let mut snapshotter = start_snapshotter_from(programs, &self.dir)?;
        // containerd reconnects after a pause.
        let call = |verb| run(self.ctr().args(["snapshots", "--snapshotter", "nydus", verb, "probe"]));
        snapshotter.wait_until(|| call("prepare").is_ok())?;
        call("rm")?;
        self.snapshotter = Some(snapshotter);
        Ok(())
    }

    /// Connects to CRI, which passes the annotations that a lazy pull needs.
    pub async fn cri(&self) -> Result<Cri> {
        Cri::connect(&self.containerd.socket, &self.dir.join("pods")).await
    }

    /// Returns a `ctr` command in CRI's namespace, with a timeout of one minute.
    pub fn ctr(&self) -> Command {
        let mut command = self.containerd.limited_ctr(60);
        command.args(["-n", NAMESPACE]);
        command
    }

    /// Returns a command that runs `words` in a container of a pulled image, and removes it.
    pub fn run(&self, image: &str, container: &str, words: &[&str]) -> Command {
        let mut command = self.ctr();
        command
            .args(["run", "--rm", "--snapshotter", self.name, image, &unique(container)])
            .args(words);
        command
    }

    /// Runs `words` in a container and returns the output.
    pub fn output(&self, image: &str, container: &str, words: &[&str]) -> Result<String> {
        let container = unique(container);
        container_output(
            self.ctr(),
            &[&["--snapshotter", self.name, image, &container], words].concat(),
        )
    }

    /// Removes all containers, images and leases, and waits for one round of garbage collection.
    pub fn remove_everything(&self) -> Result<()> {
        self.containerd.remove_everything()
    }

    /// Lists the snapshots directly from the snapshotter, bypassing containerd.
    pub async fn records(&self) -> Result<Vec<Info>> {
        let response = snapshots(&self.dir.join("snap.sock"))
            .list(ListSnapshotsRequest::default())
            .await;
        let mut stream = response.context("asking the snapshotter")?.into_inner();
        let mut all = Vec::new();
        while let Some(part) = stream.message().await? {
            all.extend(part.info);
        }
        Ok(all)
    }

    /// Returns the processes of `program` that belong to this stack.
    pub fn processes(&self, program: &str) -> Vec<Pid> {
        crate::process::running_below(program, &self.dir)
    }

    /// Returns the logs of the snapshotter and its daemons.
    pub fn log(&self) -> String {
        let own = self.snapshotter.as_ref().map(Process::log).unwrap_or_default();
        let daemon = std::fs::read_to_string(self.dir.join("snap/logs/shared/nydusd.log")).unwrap_or_default();
        format!("{own}\n{daemon}")
    }
}

impl Drop for Stack {
    fn drop(&mut self) {
        if let Err(error) = self.containerd.remove_containers() {
            println!("could not remove the containers of {}: {error:#}", self.dir.display());
        }
        for process in [Some(&mut self.containerd.process), self.snapshotter.as_mut()]
            .into_iter()
            .flatten()
        {
            if let Err(error) = process.stop(Duration::from_secs(10)) {
                println!("could not stop a process of {}: {error}", self.dir.display());
            }
        }
        kill_all_below(&self.dir);
    }
}

/// Returns a lazily connecting client of the snapshotter at `socket`.
pub fn snapshots(socket: &Path) -> SnapshotsClient<Channel> {
    let socket = socket.to_owned();
    let connector = tower_04::service_fn(move |_: Uri| tokio::net::UnixStream::connect(socket.clone()));
    SnapshotsClient::new(Endpoint::from_static("http://snapshotter.invalid").connect_with_connector_lazy(connector))
}

/// runc's state is shared by every containerd of the machine.
fn unique(container: &str) -> String {
    format!("{container}-{}", std::process::id())
}

fn start_snapshotter(dir: &Path) -> Result<Process> {
    start_snapshotter_from(&crate::process::programs()?, dir)
}

fn start_snapshotter_from(programs: &Path, dir: &Path) -> Result<Process> {
    let mut command = Command::new(programs.join("containerd-nydus-grpc"));
    command
        .arg("--root")
        .arg(dir.join("snap"))
        .arg("--address")
        .arg(dir.join("snap.sock"));
    command
        .arg("--nydusd")
        .arg(programs.join("nydusd"))
        .arg("--nydusd-config")
        .arg(dir.join("template.json"));
    command
        .args(["--log-to-stdout", "--log-level", "debug"])
        .env("DOCKER_CONFIG", dir.join("docker"));
    command.arg("--config").arg(dir.join("config.toml"));
    let mut snapshotter = Process::start("containerd-nydus-grpc", command, &dir.join("snapshotter.log"))?;
    let socket = dir.join("snap.sock");
    snapshotter.wait_until(|| std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
    Ok(snapshotter)
}
