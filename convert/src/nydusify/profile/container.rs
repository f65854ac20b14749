//! Runs the command of an image with an OCI runtime, with about the rights that Docker gives it.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nydus_host::{input, private};
use serde_json::{Value, json};
use tokio::io::AsyncReadExt as _;
use tokio::net::unix::pipe;
use tokio::process::{Child, Command};

use crate::prefetch::predict::DEFAULT_PATH;

/// What entry points need to prepare directories and to change their user.
const CAPABILITIES: [&str; 10] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_NET_BIND_SERVICE",
    "CAP_SETGID",
    "CAP_SETPCAP",
    "CAP_SETUID",
    "CAP_SYS_CHROOT",
];
const HOSTNAME: &str = "profile";

/// How a container differs from its image's configuration.
#[derive(Debug)]
pub struct Container {
    /// runc, or a runtime with its command line.
    pub runtime: PathBuf,
    /// Replaces entry point and command, unless it is empty.
    pub command: Vec<String>,
    /// Further variables, as `NAME=VALUE`.
    pub env: Vec<String>,
    /// Files and directories of this machine.
    pub volumes: Vec<Volume>,
    /// Otherwise it has only a loopback interface.
    pub host_network: bool,
    /// The text that it prints when it is ready.
    pub until: Option<String>,
}

/// A bind mount: `SOURCE:DESTINATION`, with `:ro` if it is read-only.
#[derive(Debug, Clone)]
pub struct Volume {
    source: PathBuf,
    destination: PathBuf,
    is_read_only: bool,
}

impl FromStr for Volume {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (source, destination, is_read_only) = match Vec::from_iter(text.split(':'))[..] {
            [source, destination] | [source, destination, "rw"] if destination.starts_with('/') => {
                (source, destination, false)
            }
            [source, destination, "ro"] if destination.starts_with('/') => (source, destination, true),
            _ => return Err("write it as ./models:/models or ./models:/models:ro".into()),
        };
        let source = Path::new(source).canonicalize().map_err(|error| format!("{source}: {error}"))?;
        Ok(Self { source, destination: destination.into(), is_read_only })
    }
}

impl Volume {
    fn mount(&self) -> Value {
        let options = ["rbind", if self.is_read_only { "ro" } else { "rw" }];
        json!({"type": "bind", "source": self.source, "destination": self.destination, "options": options})
    }
}

/// A container, which is removed when this is dropped.
pub(super) struct Running<'c> {
    container: &'c Container,
    bundle: PathBuf,
    id: String,
    runtime: Child,
    output: pipe::Receiver,
}

impl Container {
    /// Starts it on the files in `root`. The runtime keeps its own in `bundle`.
    pub(super) async fn start(&self, config: &Value, root: &Path, bundle: &Path) -> anyhow::Result<Running<'_>> {
        let starting = || format!("starting {}; install it, or name another with --runtime", self.runtime.display());
        let made = Command::new(&self.runtime).arg("spec").current_dir(bundle).output().await.with_context(starting)?;
        ensure!(made.status.success(), "{} spec: {}", self.runtime.display(), String::from_utf8_lossy(&made.stderr));
        let path = bundle.join("config.json");
        let mut spec: Value = serde_json::from_str(&input::read_text(&path, input::MAX_CONFIG)?)?;
        spec["process"] = self.process(&config["config"], root)?;
        spec["root"] = json!({"path": root});
        spec["hostname"] = HOSTNAME.into();
        let volumes = self.network_files(bundle)?.into_iter().chain(self.volumes.iter().cloned());
        spec["mounts"].as_array_mut().context("the runtime's spec has no mounts")?.extend(volumes.map(|it| it.mount()));
        if let Some(namespaces) = spec["linux"]["namespaces"].as_array_mut().filter(|_| self.host_network) {
            namespaces.retain(|namespace| namespace["type"] != "network");
        }
        private::write(&path, spec.to_string()).with_context(|| format!("writing {}", path.display()))?;

        // IDs name cgroups, and so are machine-wide.
        let id = format!("nydusify-{:016x}", getrandom::u64().map_err(io::Error::other)?);
        let (reader, writer) = io::pipe()?;
        let mut command = Command::new(&self.runtime);
        command.arg("--root").arg(bundle.join("state")).arg("run").arg(&id).current_dir(bundle).process_group(0);
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).kill_on_drop(true);
        let output = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
        tracing::info!(command = %spec["process"]["args"], "recording a start");
        Ok(Running {
            container: self,
            bundle: bundle.to_owned(),
            id,
            runtime: command.spawn().with_context(starting)?,
            output,
        })
    }

    fn process(&self, config: &Value, root: &Path) -> anyhow::Result<Value> {
        let list = |key: &str| config[key].as_array().into_iter().flatten().filter_map(Value::as_str);
        let mut args = Vec::from_iter(self.command.iter().map(String::as_str));
        if args.is_empty() {
            args.extend(list("Entrypoint").chain(list("Cmd")));
        }
        ensure!(!args.is_empty(), "it has no command: give one after --");
        let path = format!("PATH={DEFAULT_PATH}");
        let mut env = Vec::<&str>::new();
        for variable in [path.as_str()].into_iter().chain(list("Env")).chain(self.env.iter().map(String::as_str)) {
            env.retain(|earlier| earlier.split('=').next() != variable.split('=').next());
            env.push(variable);
        }
        let (uid, gid) = user(config["User"].as_str().unwrap_or_default(), root)?;
        Ok(json!({
            "args": args,
            "env": env,
            "cwd": Path::new("/").join(config["WorkingDir"].as_str().unwrap_or_default()),
            "user": {"uid": uid, "gid": gid},
            "capabilities": {"bounding": CAPABILITIES, "effective": CAPABILITIES, "permitted": CAPABILITIES},
            "noNewPrivileges": true,
        }))
    }

    fn network_files(&self, bundle: &Path) -> anyhow::Result<Vec<Volume>> {
        let hosts = bundle.join("hosts");
        let write = || {
            std::fs::write(&hosts, format!("127.0.0.1 localhost {HOSTNAME}\n::1 localhost\n"))?;
            std::fs::set_permissions(&hosts, std::os::unix::fs::PermissionsExt::from_mode(0o644))
        };
        write().with_context(|| format!("writing {}", hosts.display()))?;
        let resolver = Some(PathBuf::from("/etc/resolv.conf")).filter(|path| self.host_network && path.exists());
        let files = [(hosts, "/etc/hosts".into())].into_iter().chain(resolver.map(|path| (path.clone(), path)));
        Ok(files.map(|(source, destination)| Volume { source, destination, is_read_only: true }).collect())
    }
}

/// Returns the IDs for an image's `USER` or `USER:GROUP`.
fn user(named: &str, root: &Path) -> anyhow::Result<(u32, u32)> {
    let (user, group) = named.split_once(':').unwrap_or((named, ""));
    let user = if user.is_empty() { "0" } else { user };
    let unknown = || format!("its user {named:?} is not in its /etc/passwd and /etc/group");
    let number = |fields: &Option<Vec<String>>, at: usize| fields.as_ref()?.get(at)?.parse().ok();
    // Runtimes read both files for any user, so they belong into the profile.
    let (account, members) = (entry(root, "etc/passwd", user)?, entry(root, "etc/group", group)?);
    let uid = user.parse().ok().or(number(&account, 2)).with_context(unknown)?;
    let gid = match group {
        "" => number(&account, 3).unwrap_or(0),
        group => group.parse().ok().or(number(&members, 2)).with_context(unknown)?,
    };
    Ok((uid, gid))
}

/// Returns the fields of the line with this name or ID. The image is untrusted, so its links must not lead out of `root`.
fn entry(root: &Path, file: &str, wanted: &str) -> anyhow::Result<Option<Vec<String>>> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let found = match openat2(File::open(root)?, file, how) {
        Err(nix::errno::Errno::ENOENT) => return Ok(None),
        found => found.with_context(|| format!("opening its /{file}"))?,
    };
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found));
    let bytes = input::read(path.as_ref(), input::MAX_LIST).with_context(|| format!("reading its /{file}"))?;
    let text = String::from_utf8_lossy(&bytes);
    let mut lines = text.lines().map(|line| Vec::from_iter(line.split(':').map(str::to_owned)));
    Ok(lines.find(|fields| [0, 2].iter().any(|at| fields.get(*at).is_some_and(|field| field == wanted))))
}

impl Running<'_> {
    /// Passes the output on, until the container prints the awaited text or exits.
    pub(super) async fn until_ready(&mut self) -> anyhow::Result<()> {
        let awaited = self.container.until.as_deref();
        let mut recent = Vec::<u8>::new();
        let mut part = vec![0; 16 << 10];
        loop {
            let length = self.output.read(&mut part).await.context("reading the container's output")?;
            if length == 0 {
                break;
            }
            io::stderr().write_all(&part[..length]).context("printing the container's output")?;
            if let Some(text) = awaited {
                recent.extend(&part[..length]);
                if recent.windows(text.len().max(1)).any(|window| window == text.as_bytes()) {
                    return Ok(());
                }
                recent.drain(..recent.len().saturating_sub(text.len()));
            }
        }
        let status = self.runtime.wait().await.context("waiting for the container")?;
        ensure!(
            status.success(),
            "the container has failed ({status}): see its output above. If it cannot run on this machine, run it on a node, \
             and use --from-node or --from-file"
        );
        match awaited {
            Some(text) => bail!("the container has exited without printing {text:?}"),
            None => Ok(()),
        }
    }
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if self.runtime.try_wait().is_ok_and(|status| status.is_some()) {
            return;
        }
        let mut command = std::process::Command::new(&self.container.runtime);
        command.arg("--root").arg(self.bundle.join("state")).args(["delete", "--force", &self.id]);
        match command.output() {
            Ok(output) if output.status.success() => {}
            failure => tracing::warn!(id = self.id, ?failure, "cannot remove the container"),
        }
    }
}
