//! A node: mirror, snapshotter with nydusd, and containerd.

pub mod cache;
pub mod containerd;
pub mod cri;
pub mod fuse;
pub mod machine;
pub mod nerdctl;
pub mod runner;
pub mod scanner;
pub mod shared;
pub mod six_starts;
pub mod stack;
pub mod task;
pub mod template;

use nydus_host::input::if_exists;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::jobs;
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::wait;
use serde_json::{Value, json};

use crate::node::containerd::{Containerd, Options};
use crate::process::{Process, bin, free_port, kill_all_below, run};

/// The configuration of a node.
#[derive(Debug, Clone)]
pub struct Setup {
    /// The registry (`host:port`, plain HTTP unless it is private).
    pub registry: String,
    /// Set if the registry uses TLS and requires credentials.
    pub private: Option<Private>,
    /// nydusd's `read_deadline`, if not the default.
    pub read_deadline: Option<u64>,
    /// The pod's pause image.
    pub pause: String,
    /// URLs of other nodes' mirrors, tried before the registry.
    pub upstream_mirrors: Vec<String>,
    /// Further sections of the mirror's configuration.
    pub mirror_sections: String,
    /// Set if the node joins a P2P cluster. Its containerd then pulls through the mirror.
    pub member: Option<SwarmSettings>,
    /// The snapshotter that CRI uses.
    pub cri_snapshotter: &'static str,
    /// containerd's binary, if not the one on `PATH`.
    pub containerd: Option<PathBuf>,
    /// Whether nydusd prefetches whole images, in addition to prefetch tables and profiles.
    pub prefetch: bool,
    /// nydusd's `complete_after`.
    pub complete_after: u32,
    /// Whether complete images are mounted as EROFS.
    pub erofs: bool,
    /// Whether each image has a dedicated nydusd.
    pub dedicated: bool,
    /// Whether the snapshotter serves kubelet's image service, on its own socket.
    pub image_service: bool,
    /// The mirror's quota in bytes, if not the default.
    pub mirror_quota: Option<u64>,
    /// The quota of nydusd's cache in bytes.
    pub cache_quota: Option<u64>,
    /// Environment of the mirror and the snapshotter; nydusd inherits it.
    pub environment: Vec<(String, String)>,
    /// More of it, which the mirror does not get.
    pub snapshotter_environment: Vec<(String, String)>,
    /// Whether nydusd bypasses the node's mirror.
    pub direct: bool,
    /// Whether only containerd's `hosts.toml` says how the registry is reached.
    pub only_hosts: bool,
    /// Whether the snapshotter offers containerd's images to the mirror.
    pub shares_content: bool,
    /// The snapshotter's keys in `[experimental]` that are true.
    pub experimental: Vec<&'static str>,
    /// Whether eStargz is lazy. Otherwise the key is left out.
    pub estargz: bool,
    /// The snapshotter's `image.index_keys`.
    pub index_keys: Vec<PathBuf>,
    /// More lines of its section `[image]`.
    pub image_section: String,
    /// The snapshotter's `metrics.address`.
    pub metrics: Option<String>,
    /// Log level of the snapshotter and nydusd.
    pub log_level: &'static str,
    /// Whether layers are indexed at idle priority, as in production. On a busy machine that takes any time.
    pub idle_indexing: bool,
    /// Whether containerd applies layers through Shoal's differ, which needs version 1.7.
    pub differ: bool,
    /// Binaries that replace those of this workspace.
    pub alternative: Option<Alternative>,
}

/// Another snapshotter and nydusd that accept the same configuration.
#[derive(Debug, Clone)]
pub struct Alternative {
    /// Replaces `containerd-nydus-grpc`.
    pub snapshotter: PathBuf,
    /// Replaces `nydusd`.
    pub nydusd: PathBuf,
}

impl Setup {
    /// Returns the default setup for a plain HTTP registry and a pause image.
    pub fn new(registry: impl Into<String>, pause: impl Into<String>) -> Self {
        Self {
            registry: registry.into(),
            private: None,
            read_deadline: None,
            pause: pause.into(),
            upstream_mirrors: Vec::new(),
            mirror_sections: String::new(),
            member: None,
            cri_snapshotter: "nydus",
            containerd: None,
            prefetch: false,
            complete_after: 300,
            erofs: false,
            dedicated: false,
            image_service: false,
            mirror_quota: None,
            cache_quota: None,
            environment: Vec::new(),
            snapshotter_environment: Vec::new(),
            direct: false,
            only_hosts: false,
            shares_content: false,
            experimental: Vec::new(),
            estargz: true,
            index_keys: Vec::new(),
            image_section: String::new(),
            metrics: None,
            log_level: "debug",
            idle_indexing: true,
            differ: false,
            alternative: None,
        }
    }

    /// Starts only a containerd with overlayfs, for plain images.
    pub fn plain_containerd(&self, dir: &Path) -> Result<Containerd> {
        let options = Options {
            pause: self.pause.clone(),
            binary: self.containerd.clone(),
            ..Options::plain(&self.registry)
        };
        Containerd::start(dir, &options).context("starting a containerd without snapshotter")
    }
}

/// A node's `[swarm]` settings.
#[derive(Debug, Clone)]
pub struct SwarmSettings {
    /// The cluster key file.
    pub key: PathBuf,
    /// The address for peer requests.
    pub listen: String,
    /// The address for gossip.
    pub gossip: String,
    /// The addresses of other members.
    pub seeds: Vec<String>,
    /// Bytes per second to peers; 0 is unlimited.
    pub upload_rate: u64,
    /// The same from peers.
    pub download_rate: u64,
}

impl SwarmSettings {
    /// Returns the settings of a new member on loopback. The cluster's key is in `dir`.
    pub fn new(dir: &Path, seeds: &[String]) -> Result<Self> {
        let key = dir.join("cluster.key");
        if !key.exists() {
            let mut secret = [0; 32];
            std::io::Read::read_exact(&mut std::fs::File::open("/dev/urandom")?, &mut secret)?;
            nydus_host::private::write(&key, nydus_rafs::Digest(secret).to_string())
                .context("writing the cluster's key")?;
        }
        let listen = format!("127.0.0.1:{}", free_port()?);
        let gossip = format!("127.0.0.1:{}", free_port()?);
        Ok(Self {
            key,
            listen,
            gossip,
            seeds: seeds.to_vec(),
            upload_rate: 0,
            download_rate: 0,
        })
    }

    /// Returns the section of the mirror's configuration.
    pub fn section(&self) -> String {
        let Self {
            key,
            listen,
            gossip,
            seeds,
            upload_rate,
            download_rate,
        } = self;
        let rates = [("upload", upload_rate), ("download", download_rate)]
            .into_iter()
            .filter(|(_, rate)| **rate > 0);
        let rate = rates
            .map(|(way, rate)| format!("{way}_rate = \"{rate}\"\n"))
            .collect::<Vec<_>>()
            .concat();
        format!(
            "[swarm]\ncluster_key_file = {key:?}\nlisten = {listen:?}\ngossip_listen = {gossip:?}\nseeds = {seeds:?}\n{rate}"
        )
    }
}

/// A node's settings for a private registry.
#[derive(Debug, Clone)]
pub struct Private {
    /// The CA that containerd trusts.
    pub ca: PathBuf,
    /// The CA that the mirror and nydusd trust.
    pub lazy_ca: PathBuf,
    /// The snapshotter's `DOCKER_CONFIG`.
    pub docker_config: PathBuf,
}

/// A running node. Dropping it stops all its processes.
#[derive(Debug)]
pub struct Node {
    /// containerd. It is dropped first, so that containers stop before their file systems.
    pub containerd: Containerd,
    /// The snapshotter.
    pub snapshotter: Process,
    /// Shoal's differ, if the setup asks for it.
    pub differ: Option<Process>,
    /// The mirror.
    pub mirror: Mirror,
    /// The node's directory.
    pub dir: PathBuf,
    /// URL of the node's mirror.
    pub mirror_url: String,

    snapshotter_config: PathBuf,
    docker_config: Option<PathBuf>,
    environment: Vec<(String, String)>,
    program: PathBuf,
}

impl Node {
    /// Starts a node with its data below `dir`.
    pub fn start(dir: &Path, setup: &Setup) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mirror = start_mirror(dir, mirror_config(setup)?, &setup.environment)?;
        let mirror_url = mirror.url();

        let template = dir.join("nydusd-config.json");
        std::fs::write(&template, nydusd_config(dir, &mirror, setup).to_string())?;
        let snapshotter_config = dir.join("snapshotter.toml");
        let containerd = dir.join("ctd/c.sock");
        let (program, nydusd) = match &setup.alternative {
            Some(alternative) => (alternative.snapshotter.clone(), alternative.nydusd.clone()),
            None => (bin("containerd-nydus-grpc")?, bin("nydusd")?),
        };
        let image_service = setup
            .image_service
            .then(|| format!("\n[remote.auth]\nenable_cri_keychain = true\nimage_service_address = {containerd:?}\n"));
        let builder = if setup.idle_indexing {
            String::new()
        } else {
            format!("nydusimage_path = {:?}\n", link_eager_builder(dir, &program)?)
        };
        let mut sections = image_service.unwrap_or_default();
        let own_mirror = format!(
            "[mirror]\ndata_dir = {:?}\nshare_content = {}\n",
            dir.join("p2p"),
            setup.shares_content
        );
        sections.extend((setup.shares_content || setup.alternative.is_none()).then_some(own_mirror));
        if let Some(private) = setup.private.as_ref().filter(|private| private.lazy_ca != private.ca) {
            // Hides containerd's CA.
            let folder = dir.join("hosts").join(&setup.registry);
            std::fs::create_dir_all(&folder)?;
            std::fs::write(
                folder.join("hosts.toml"),
                format!("server = {:?}\nca = {:?}", setup.registry, private.lazy_ca),
            )?;
            sections += &format!("[remote.mirrors_config]\ndir = {:?}\n", dir.join("hosts"));
        }
        sections.extend(
            setup
                .metrics
                .as_ref()
                .map(|address| format!("[metrics]\naddress = {address:?}\n")),
        );
        if !setup.index_keys.is_empty() || !setup.image_section.is_empty() {
            sections += &format!(
                "[image]\nindex_keys = {:?}\n{}\n",
                setup.index_keys, setup.image_section
            );
        }
        sections.extend((setup.estargz || !setup.experimental.is_empty()).then_some("[experimental]\n"));
        sections.extend(setup.estargz.then_some("enable_stargz = true\n"));
        sections.extend(setup.experimental.iter().map(|key| format!("{key} = true\n")));
        std::fs::write(
            &snapshotter_config,
            format!(
                "version = 1\nroot = \"{0}/snap\"\naddress = \"{0}/snap.sock\"\ndaemon_mode = \"{3}\"\n\n[daemon]\n\
                 nydusd_config = \"{0}/nydusd-config.json\"\nnydusd_path = \"{1}\"\n{builder}\n[log]\nlevel = \"{4}\"\nlog_to_stdout = true\n{2}",
                dir.display(),
                nydusd.display(),
                sections,
                if setup.dedicated { "dedicated" } else { "shared" },
                setup.log_level
            ),
        )?;
        let docker_config = setup.private.as_ref().map(|private| private.docker_config.clone());
        let environment = [&setup.environment[..], &setup.snapshotter_environment].concat();
        let snapshotter = start_snapshotter(
            &program,
            dir,
            &snapshotter_config,
            docker_config.as_deref(),
            &environment,
        )?;
        let differ = setup.differ.then(|| start_differ(dir)).transpose()?;
        let containerd = Containerd::start(
            &dir.join("ctd"),
            &Options {
                cri_snapshotter: setup.cri_snapshotter,
                snapshotter: Some(dir.join("snap.sock")),
                differ: setup.differ.then(|| dir.join("differ.sock")),
                pause: setup.pause.clone(),
                plain_http: if setup.private.is_some() {
                    Vec::new()
                } else {
                    vec![setup.registry.clone()]
                },
                private: setup
                    .private
                    .iter()
                    .map(|private| (setup.registry.clone(), private.ca.clone()))
                    .collect(),
                mirror: setup.member.is_some().then(|| mirror_url.clone()),
                binary: setup.containerd.clone(),
                ..Options::plain(&setup.registry)
            },
        )?;
        Ok(Self {
            containerd,
            snapshotter,
            differ,
            mirror,
            dir: dir.to_owned(),
            mirror_url,

            snapshotter_config,
            docker_config,
            environment,
            program,
        })
    }

    /// Connects to the node's CRI service.
    pub async fn cri(&self) -> Result<cri::Cri> {
        cri::Cri::connect(&self.containerd.socket, &self.dir.join("pods")).await
    }

    /// Restarts the snapshotter with a credential provider that fails without a service account's token.
    pub fn add_provider_with_token_attributes(&mut self, registry: &str) -> Result<()> {
        let provider = json!({
            "name": "false", "matchImages": [registry], "defaultCacheDuration": "0s", "tokenAttributes": {},
            "apiVersion": "credentialprovider.kubelet.k8s.io/v1",
        });
        self.add_provider(&provider)
    }

    /// Restarts the snapshotter with one credential provider, whose program is in `/bin`.
    pub fn add_provider(&mut self, provider: &Value) -> Result<()> {
        let providers = self.dir.join("providers.json");
        std::fs::write(&providers, json!({"providers": [provider]}).to_string())?;
        let section = format!(
            "\n[remote.auth]\nenable_kubelet_credential_providers = true\ncredential_provider_config = {providers:?}\n\
         credential_provider_bin_dir = '/bin'\n"
        );
        self.add_sections(&section)
    }

    /// Restarts the snapshotter with further sections, of which the last is `[remote.auth]`.
    pub fn add_sections(&mut self, section: &str) -> Result<()> {
        let config = self.dir.join("snapshotter.toml");
        let before = std::fs::read_to_string(&config)?;
        let (others, own) = before.split_once("[remote.auth]").unwrap_or((&before, ""));
        std::fs::write(&config, [others, section, own].concat())?;
        self.snapshotter.crash()?;
        self.restart_snapshotter()?;
        let prepare = || {
            run(self
                .containerd
                .ctr()
                .args(["snapshots", "--snapshotter", "nydus", "prepare", "connected"]))
        };
        wait::until_ok("containerd's new connection", prepare)?;
        Ok(())
    }

    /// Restarts the snapshotter after a stop or kill.
    pub fn restart_snapshotter(&mut self) -> Result<()> {
        self.snapshotter = start_snapshotter(
            &self.program,
            &self.dir,
            &self.snapshotter_config,
            self.docker_config.as_deref(),
            &self.environment,
        )?;
        Ok(())
    }

    /// Kills the snapshotter, and starts `program` in its place.
    pub fn replace_snapshotter(&mut self, program: PathBuf) -> Result<()> {
        self.snapshotter.crash()?;
        self.program = program;
        self.restart_snapshotter()?;
        self.wait_for_reconnection()
    }

    /// Waits until containerd, which connects with a backoff, reaches a restarted snapshotter.
    pub fn wait_for_reconnection(&self) -> Result<()> {
        let call = |verb| {
            let mut ctr = self.containerd.ctr();
            run(ctr.args(["snapshots", "--snapshotter", "nydus", verb, "probe"]))
        };
        wait::until_ok("containerd's connection to the snapshotter", || call("prepare"))?;
        call("rm").map(drop)
    }

    /// Returns the log files of all nydusd daemons, joined.
    pub fn nydusd_log(&self) -> String {
        let Ok(dirs) = std::fs::read_dir(self.dir.join("snap/logs")) else {
            return String::new();
        };
        dirs.flatten()
            .filter_map(|dir| std::fs::read_to_string(dir.path().join("nydusd.log")).ok())
            .collect()
    }

    /// Requests `path` from the API of every nydusd, and returns the responses.
    pub fn nydusd(&self, path: &str) -> Result<Vec<Value>> {
        let mut responses = Vec::new();
        for socket in self.nydusd_sockets() {
            let text = run(Command::new("curl")
                .args(["-sS", "--unix-socket"])
                .arg(&socket)
                .arg(format!("http://d{path}")))?;
            responses.push(serde_json::from_str(&text).with_context(|| format!("{path} answered {text:?}"))?);
        }
        Ok(responses)
    }

    /// Returns how many FUSE requests the node's nydusd daemons have counted for their images.
    pub fn fuse_requests(&self) -> Result<u64> {
        let mut requests = 0;
        for metrics in self.fuse_metrics()? {
            let calls = metrics["fop_hits"].as_array().context("the calls are counted")?;
            requests += calls.iter().filter_map(Value::as_u64).sum::<u64>();
        }
        Ok(requests)
    }

    /// Returns how many bytes the kernel has read from those images.
    pub fn fuse_bytes(&self) -> Result<u64> {
        let bytes = |metrics: &Value| metrics["data_read"].as_u64().context("the bytes are counted");
        self.fuse_metrics()?.iter().map(bytes).sum()
    }

    fn fuse_metrics(&self) -> Result<Vec<Value>> {
        let mut all = Vec::new();
        for daemon in self.nydusd("/api/v1/daemon")? {
            for mountpoint in daemon["backend_collection"]
                .as_object()
                .into_iter()
                .flat_map(|all| all.keys())
            {
                all.extend(self.nydusd(&format!("/api/v1/metrics?id={mountpoint}"))?);
            }
        }
        Ok(all)
    }

    /// Returns the API sockets of the node's nydusd daemons.
    pub fn nydusd_sockets(&self) -> Vec<PathBuf> {
        let Ok(dirs) = std::fs::read_dir(self.dir.join("snap/socket")) else {
            return Vec::new();
        };
        dirs.flatten()
            .map(|dir| dir.path().join("api.sock"))
            .filter(|socket| socket.exists())
            .collect()
    }

    /// Returns the process ids of the node's nydusd daemons.
    pub fn nydusd_pids(&self) -> Vec<Pid> {
        crate::process::running_below("nydusd", &self.dir)
    }

    /// Kills the shared nydusd, and waits until its successor has been started.
    pub fn kill_nydusd(&self) -> Result<()> {
        let old = *self.nydusd_pids().first().context("no nydusd runs")?;
        kill(old, Signal::SIGKILL)?;
        wait::until("a successor", || self.nydusd_pids().iter().any(|pid| *pid != old))
    }

    /// Returns the process ids of the failover holders.
    pub fn holder_pids(&self) -> Vec<Pid> {
        let prefix = format!("{}/", self.dir.display());
        let processes = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let holders = processes.filter(|entry| {
            let read = |name| std::fs::read(entry.path().join(name)).unwrap_or_default();
            read("comm") == b"nydus-holder\n" && String::from_utf8_lossy(&read("environ")).contains(&prefix)
        });
        holders
            .filter_map(|entry| Some(Pid::from_raw(entry.file_name().to_str()?.parse().ok()?)))
            .collect()
    }

    /// Waits for a moment at which neither the snapshotter, nor nydusd, nor the mirror has background work.
    pub fn settle(&self) -> Result<()> {
        jobs::settle(|| {
            let mut reports = jobs::of_snapshotter(&self.dir.join("snap"))?;
            reports.push(self.mirror.jobs()?);
            Ok(reports)
        })
    }

    /// Waits until the mirror has completed the pieces of which it has served ranges.
    pub fn wait_for_backfill(&self) -> Result<()> {
        self.mirror.wait_for_metric("nydus_p2p_incomplete_pieces", 0)
    }

    /// Waits until the snapshotter has indexed the layers of a manifest, or has found that they get no index.
    pub fn wait_for_indexes(&mut self, layers: &[Value]) -> Result<()> {
        let path = self.dir.join("snapshotter.log");
        let digests = layers.iter().filter_map(|it| it["digest"].as_str());
        let digests: Vec<&str> = digests.map(|digest| digest.trim_start_matches("sha256:")).collect();
        self.snapshotter.wait_until(|| {
            let log = std::fs::read_to_string(&path).unwrap_or_default();
            let ended = log
                .lines()
                .filter(|line| line.contains("layer indexed") || line.contains("gets no index"));
            digests
                .iter()
                .all(|digest| ended.clone().any(|line| line.contains(digest)))
        })
    }
}

impl Drop for Node {
    /// nydusd outlives the snapshotter by design, so it is killed separately.
    fn drop(&mut self) {
        if let Err(error) = self.containerd.remove_containers() {
            println!("could not remove the containers of {}: {error:#}", self.dir.display());
        }
        for process in [&mut self.containerd.process, &mut self.snapshotter] {
            if let Err(error) = process.stop(Duration::from_secs(10)) {
                println!("could not stop a process of {}: {error}", self.dir.display());
            }
        }
        kill_all_below(&self.dir);
    }
}

/// Starts the workspace's mirror with its data in `dir/p2p`.
pub fn start_mirror(dir: &Path, config: Config, environment: &[(String, String)]) -> Result<Mirror> {
    let mut command = Command::new(bin("nydus-p2p")?);
    command.envs(environment.iter().cloned());
    Mirror::start(command, dir, &config.set("data_dir", dir.join("p2p")))
}

fn mirror_config(setup: &Setup) -> Result<Config> {
    let mut config = Config::stable_ports()?.text(&setup.mirror_sections);
    if let Some(bytes) = setup.mirror_quota {
        config = config.set("quota", bytes.to_string());
    }
    for url in &setup.upstream_mirrors {
        config = config.text(&format!("[[mirror]]\nurl = {url:?}\ntrusted = true"));
    }
    config = match &setup.private {
        None if setup.only_hosts => config.text(&format!("[[registry]]\nname = {:?}", setup.registry)),
        None => config.registry(&setup.registry),
        Some(private) => config.tls_registry(&setup.registry, &private.lazy_ca),
    };
    if let Some(member) = &setup.member {
        config = config.text(&member.section());
    }
    Ok(config)
}

/// Returns a `nydus-image` that never runs at idle priority, for the one beside `snapshotter`.
fn link_eager_builder(dir: &Path, snapshotter: &Path) -> Result<PathBuf> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("harness/node/eager-nydus-image.sh");
    let eager = dir.join("eager-nydus-image");
    for (target, link) in [
        (script, eager.clone()),
        (snapshotter.with_file_name("nydus-image"), dir.join("nydus-image")),
    ] {
        if_exists(std::fs::remove_file(&link))?;
        std::os::unix::fs::symlink(target, link)?;
    }
    Ok(eager)
}

fn start_differ(dir: &Path) -> Result<Process> {
    let socket = dir.join("differ.sock");
    if_exists(std::fs::remove_file(&socket))?;
    let mut command = Command::new(bin("shoal-node")?);
    command.args(["differ", "--listen"]).arg(&socket);
    let mut differ = Process::start("shoal-differ", command, &dir.join("differ.log"))?;
    differ.wait_until(|| socket.exists())?;
    Ok(differ)
}

fn start_snapshotter(
    program: &Path,
    dir: &Path,
    config: &Path,
    docker_config: Option<&Path>,
    environment: &[(String, String)],
) -> Result<Process> {
    let mut command = Command::new(program);
    command.arg("--config").arg(config).envs(environment.iter().cloned());
    if let Some(docker_config) = docker_config {
        command.env("DOCKER_CONFIG", docker_config);
    }
    let mut snapshotter = Process::start("containerd-nydus-grpc", command, &dir.join("snapshotter.log"))?;
    let socket = dir.join("snap.sock");
    snapshotter.wait_until(|| std::os::unix::net::UnixStream::connect(&socket).is_ok())?;
    Ok(snapshotter)
}

/// Returns the nydusd template of the Dragonfly guide, adapted to `setup`.
fn nydusd_config(dir: &Path, mirror: &Mirror, setup: &Setup) -> Value {
    let mut config = json!({
        "device": {
            "backend": {"type": "registry", "config": {
                "mirrors": [{
                    "host": mirror.url(), "auth_through": false,
                    "headers": {"X-Dragonfly-Registry": "https://index.docker.io"},
                    "ping_url": format!("http://{}/healthy", mirror.health_listen),
                }],
                "scheme": "http", "skip_verify": true, "timeout": 10, "connect_timeout": 10, "retry_limit": 2,
            }},
            "cache": {"type": "blobcache", "config": {"work_dir": dir.join("cache"), "keep_free": "0%"}},
        },
        "mode": "direct", "digest_validate": false, "iostats_files": false, "enable_xattr": true,
        "complete_after": setup.complete_after, "erofs": setup.erofs,
        "fs_prefetch": {
            "enable": true, "threads_count": 10, "merging_size": 131_072, "bandwidth_rate": 0,
            "prefetch_all": setup.prefetch,
        },
    });
    if let Some(bytes) = setup.cache_quota {
        config["device"]["cache"]["config"]["quota"] = json!(bytes);
    }
    if setup.direct {
        config["device"]["backend"]["config"]["mirrors"] = json!([]);
    }
    if setup.private.is_some() || setup.only_hosts {
        let backend = &mut config["device"]["backend"]["config"];
        backend["scheme"] = json!("https");
        backend["skip_verify"] = json!(false);
        backend["ca_cert_files"] = setup.private.iter().map(|private| json!(private.lazy_ca)).collect();
    }
    if let Some(seconds) = setup.read_deadline {
        config["read_deadline"] = json!(seconds);
    }
    config
}
