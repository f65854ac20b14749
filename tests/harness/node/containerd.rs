//! A private containerd, with root, state and socket in one directory.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use nydus_test_support::wait;

use crate::needs::program;
use crate::process::{Process, run};

/// Returns the binaries in the colon-separated `SHOAL_CONTAINERD`. Tests run them in addition to the installed
/// containerd, or instead of it if they start only one.
pub fn custom_binaries() -> Vec<PathBuf> {
    let all = std::env::var_os("SHOAL_CONTAINERD").unwrap_or_default();
    std::env::split_paths(&all)
        .filter(|path| !path.as_os_str().is_empty())
        .collect()
}

const TUNING: &str = "
  max_concurrent_downloads = 16
  concurrent_layer_fetch_buffer = 16777216
  max_concurrent_unpacks = 4";

/// The configuration of a containerd.
#[derive(Debug, Clone)]
pub struct Options {
    /// The snapshotter that CRI uses: `nydus` or `overlayfs`.
    pub cri_snapshotter: &'static str,
    /// Socket of the proxy snapshotter `nydus`, if there is one.
    pub snapshotter: Option<PathBuf>,
    /// Socket of Shoal's differ, if that snapshotter has one. CRI's local pulls use it too.
    pub differ: Option<PathBuf>,
    /// Image of the pod's pause process.
    pub pause: String,
    /// Registries (`host:port`) that use plain HTTP.
    pub plain_http: Vec<String>,
    /// Registries (`host:port`) that use TLS, each with its CA file.
    pub private: Vec<(String, PathBuf)>,
    /// URL of a mirror that is tried before the registries.
    pub mirror: Option<String>,
    /// The binary; `None` searches `PATH`.
    pub binary: Option<PathBuf>,
    /// The network namespace of containerd and `ctr`; `None` is that of this process.
    pub network: Option<PathBuf>,
    /// Whether it downloads ranges and unpacks layers in parallel, with pigz if that is installed. This needs version
    /// 2.2.
    pub is_tuned: bool,
    /// Further variables of its process.
    pub environment: Vec<(String, String)>,
    /// Further tables of its configuration.
    pub more_config: String,
}

impl Options {
    /// Returns options for the installed containerd with overlayfs, and a plain HTTP `registry`.
    pub fn plain(registry: impl Into<String>) -> Self {
        Self {
            cri_snapshotter: "overlayfs",
            snapshotter: None,
            differ: None,
            pause: String::new(),
            plain_http: vec![registry.into()],
            private: Vec::new(),
            mirror: None,
            binary: None,
            network: None,
            is_tuned: false,
            environment: Vec::new(),
            more_config: String::new(),
        }
    }
}

/// A running containerd. Dropping it stops the process and all containers.
#[derive(Debug)]
pub struct Containerd {
    /// The process.
    pub process: Process,
    /// Its socket.
    pub socket: PathBuf,
    /// Its directory.
    pub dir: PathBuf,
    binary: PathBuf,
    /// The directory of a custom binary.
    custom_dir: Option<PathBuf>,
    network: Option<PathBuf>,
    environment: Vec<(String, String)>,
}

impl Containerd {
    /// Starts containerd in `dir`.
    pub fn start(dir: &Path, options: &Options) -> Result<Self> {
        std::fs::create_dir_all(dir)?;
        let binary = match &options.binary {
            Some(binary) => binary.clone(),
            None => program("containerd").context("containerd is not installed")?,
        };
        let socket = dir.join("c.sock");
        let plain = options.plain_http.iter().map(|host| (host, "http", String::new()));
        let private = options
            .private
            .iter()
            .map(|(host, ca)| (host, "https", format!("  ca = {ca:?}\n")));
        for (host, scheme, ca) in plain.chain(private) {
            let certs = dir.join("certs.d").join(host);
            std::fs::create_dir_all(&certs)?;
            // The mirror forwards the token realm, so containerd looks for the token service's CA in the mirror's
            // section.
            let mirror = options
                .mirror
                .as_ref()
                .map(|url| format!("[host.\"{url}\"]\n  capabilities = [\"pull\"]\n{ca}"));
            let text = format!(
                "server = \"{scheme}://{host}\"\n{}[host.\"{scheme}://{host}\"]\n  \
                 capabilities = [\"pull\", \"resolve\", \"push\"]\n{ca}",
                mirror.unwrap_or_default()
            );
            std::fs::write(certs.join("hosts.toml"), text)?;
        }
        std::fs::write(
            dir.join("config.toml"),
            toml(dir, &socket, options) + &options.more_config,
        )?;
        let custom_dir = options
            .binary
            .as_ref()
            .and_then(|binary| binary.parent())
            .map(Path::to_owned);
        let network = options.network.clone();
        let environment = options.environment.clone();
        let process = launch(
            dir,
            &binary,
            &socket,
            custom_dir.as_deref(),
            network.as_deref(),
            &environment,
        )?;
        Ok(Self {
            process,
            socket,
            dir: dir.to_owned(),
            binary,
            custom_dir,
            network,
            environment,
        })
    }

    /// Restarts it after a stop or kill. Its containers keep running.
    pub fn restart(&mut self) -> Result<()> {
        self.process = launch(
            &self.dir,
            &self.binary,
            &self.socket,
            self.custom_dir.as_deref(),
            self.network.as_deref(),
            &self.environment,
        )?;
        Ok(())
    }

    /// Returns a `ctr` command for this containerd.
    pub fn ctr(&self) -> Command {
        let mut command = within(self.network.as_deref(), &self.binary.with_file_name("ctr"));
        command.arg("-a").arg(&self.socket);
        command
    }

    /// Returns a `ctr` command that is ended after this time.
    pub fn limited_ctr(&self, seconds: u64) -> Command {
        let ctr = self.ctr();
        let mut command = Command::new("timeout");
        command
            .args(["-k", "1", &seconds.to_string()])
            .arg(ctr.get_program())
            .args(ctr.get_args());
        command
    }

    /// Returns the output of `containerd --version`, reduced to the version.
    pub fn version(&self) -> String {
        let line = run(Command::new(&self.binary).arg("--version")).unwrap_or_default();
        line.split_whitespace().nth(2).unwrap_or("unknown").to_owned()
    }

    /// Kills and removes all containers. A failure for one does not skip the others.
    pub fn remove_containers(&self) -> Result<()> {
        /// A containerd that a test has broken fails every time.
        const MAX_LISTINGS: u32 = 10;
        // Removing a task fails if it exits at the same moment; the next listing no longer has it.
        let mut outcome = Ok(());
        let mut listings = 0;
        wait::until("the removal of all containers", || {
            outcome = self.remove_listed();
            listings += 1;
            outcome.is_ok() || listings == MAX_LISTINGS
        })?;
        outcome
    }

    /// Removes all containers, and the images and leases of CRI's namespace, and collects the garbage.
    pub fn remove_everything(&self) -> Result<()> {
        self.remove_containers()?;
        let ctr = |words: &[&str]| run(self.limited_ctr(60).args(["-n", "k8s.io"]).args(words));
        for kind in ["images", "leases"] {
            for name in ctr(&[kind, "ls", "-q"])?.split_whitespace() {
                ctr(&[kind, "rm", name])?;
            }
        }
        // A synchronous removal ensures that garbage collection has run after all the others.
        let last = ctr(&["leases", "create"])?;
        ctr(&["leases", "rm", "--sync", last.trim()]).map(drop)
    }

    fn remove_listed(&self) -> Result<()> {
        let mut outcome = Ok(());
        for namespace in run(self.ctr().args(["namespaces", "ls", "-q"]))?.split_whitespace() {
            for (kind, end) in [("tasks", &["rm", "-f"][..]), ("containers", &["rm"])] {
                for name in run(self.ctr().args(["-n", namespace, kind, "ls", "-q"]))?.split_whitespace() {
                    // `ctr` hangs if it misses the exit event of the process.
                    let ended = run(self.limited_ctr(20).args(["-n", namespace, kind]).args(end).arg(name));
                    outcome = outcome.and(ended.map(drop));
                }
            }
        }
        outcome
    }
}

impl Drop for Containerd {
    fn drop(&mut self) {
        if !self.process.is_running() {
            return;
        }
        if let Err(error) = self.remove_containers() {
            println!("could not remove the containers of {}: {error:#}", self.dir.display());
        }
    }
}

/// Returns a command that runs in the given network namespace.
fn within(network: Option<&Path>, program: &Path) -> Command {
    let Some(network) = network else {
        return Command::new(program);
    };
    let mut command = Command::new("nsenter");
    command.arg(format!("--net={}", network.display())).arg(program);
    command
}

fn launch(
    dir: &Path,
    binary: &Path,
    socket: &Path,
    custom_dir: Option<&Path>,
    network: Option<&Path>,
    environment: &[(String, String)],
) -> Result<Process> {
    let mut command = within(network, binary);
    command.arg("-c").arg(dir.join("config.toml"));
    // Prefer the shim and runc next to a custom containerd, so that the versions match.
    let mut path = std::env::var_os("PATH").unwrap_or_default();
    path.push(":/usr/sbin:/usr/bin:/sbin:/bin");
    if let Some(custom_dir) = custom_dir {
        let mut first = custom_dir.as_os_str().to_owned();
        first.push(":");
        first.push(&path);
        path = first;
    }
    command.env("PATH", path).envs(environment.iter().cloned());
    // The result for a corrupt layer must not depend on the installed gunzip.
    if !std::fs::read_to_string(dir.join("config.toml"))?.contains(TUNING) {
        command.env("CONTAINERD_DISABLE_PIGZ", "1");
    }
    let mut process = Process::start("containerd", command, &dir.join("containerd.log"))?;
    let ctr = binary.with_file_name("ctr");
    process.wait_until(|| socket.exists() && run(Command::new(&ctr).arg("-a").arg(socket).arg("version")).is_ok())?;
    Ok(process)
}

fn toml(dir: &Path, socket: &Path, options: &Options) -> String {
    let dir = dir.display();
    let socket = socket.display();
    let cri = options.cri_snapshotter;
    let pause = &options.pause;
    let architecture = if cfg!(target_arch = "aarch64") {
        "arm64"
    } else {
        "amd64"
    };
    let tuning = if options.is_tuned { TUNING } else { "" };
    // Version 2 is read by containerd 1.6 to 2.x. `opt` is moved and NRI is off, so that nothing outside `dir` is
    // touched.
    let mut text = format!(
        r#"version = 2
root = "{dir}/root"
state = "{dir}/state"
[grpc]
  address = "{socket}"
[ttrpc]
  address = "{socket}.ttrpc"
[plugins."io.containerd.internal.v1.opt"]
  path = "{dir}/opt"
[plugins."io.containerd.nri.v1.nri"]
  disable = true
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{pause}"
  disable_apparmor = true
  restrict_oom_score_adj = true
  disable_tcp_service = true
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "{cri}"
    disable_snapshot_annotations = false
    default_runtime_name = "runc"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = "{dir}/certs.d"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "/usr/lib/cni"
    conf_dir = "{dir}/cni.d"
[plugins."io.containerd.transfer.v1.local"]{tuning}
  config_path = "{dir}/certs.d"
  [[plugins."io.containerd.transfer.v1.local".unpack_config]]
    platform = "linux/{architecture}"
    snapshotter = "overlayfs"
"#
    );
    if let Some(nydus) = &options.snapshotter {
        let differ = options.differ.as_ref().map_or_else(String::new, |socket| {
            format!(
                r#"    differ = "shoal-differ"
[plugins."io.containerd.service.v1.diff-service"]
  default = ["shoal-differ", "walking"]
[proxy_plugins.shoal-differ]
  type = "diff"
  address = {socket:?}
  platform = "unknown/unknown"
"#
            )
        });
        text.push_str(&format!(
            r#"  [[plugins."io.containerd.transfer.v1.local".unpack_config]]
    platform = "linux/{architecture}"
    snapshotter = "nydus"
{differ}[proxy_plugins.nydus]
  type = "snapshot"
  address = "{}"
  capabilities = ["remap-ids"]
  [proxy_plugins.nydus.exports]
    enable_remote_snapshot_annotations = "true"
"#,
            nydus.display()
        ));
    }
    text
}

/// Runs `ctr run --rm ARGUMENTS`, and returns both output streams of the container.
///
/// The shim writes them to a file, because `ctr` sometimes loses the output of a short-lived container.
pub fn container_output(mut ctr: Command, arguments: &[&str]) -> Result<String> {
    let log = tempfile::NamedTempFile::new()?;
    let uri = format!("file://{}", log.path().display());
    let ended = run(ctr.args(["run", "--rm", "--log-uri", &uri]).args(arguments));
    let output = String::from_utf8_lossy(&std::fs::read(log.path())?).into_owned();
    match ended {
        Ok(_) => Ok(output),
        Err(error) => Err(error.context(output)),
    }
}
