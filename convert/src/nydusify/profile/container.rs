//! Runs the command of an image with an OCI runtime, with the capabilities that containerd gives it.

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

use super::bundle::Bundle;
use crate::prefetch::predict::DEFAULT_PATH;

const CAPABILITIES: [&str; 14] = [
    "CAP_AUDIT_WRITE",
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_KILL",
    "CAP_MKNOD",
    "CAP_NET_BIND_SERVICE",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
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

/// A container. Its [`Bundle`] removes it.
pub(super) struct Running<'c> {
    container: &'c Container,
    runtime: Child,
    output: pipe::Receiver,
}

impl Container {
    /// Starts it on the files in `root`.
    pub(super) async fn start(&self, config: &Value, root: &Path, bundle: &Bundle) -> anyhow::Result<Running<'_>> {
        let (id, bundle) = (&bundle.id, &bundle.path);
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

        let (reader, writer) = io::pipe()?;
        let mut command = Command::new(&self.runtime);
        command.arg("--root").arg(bundle.join("state")).arg("run").arg(id).current_dir(bundle).process_group(0);
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
        let output = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
        tracing::info!(command = %spec["process"]["args"], until = self.until, "recording a start");
        Ok(Running { container: self, runtime: command.spawn().with_context(starting)?, output })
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
        Ok(json!({
            "args": args,
            "env": env,
            "cwd": Path::new("/").join(config["WorkingDir"].as_str().unwrap_or_default()),
            "user": user(config["User"].as_str().unwrap_or_default(), root)?,
            "capabilities": {"bounding": CAPABILITIES, "effective": CAPABILITIES, "permitted": CAPABILITIES},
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

/// Returns the IDs for an image's `USER` or `USER:GROUP`, as a runtime takes them.
fn user(named: &str, root: &Path) -> anyhow::Result<Value> {
    let (user, group) = named.split_once(':').unwrap_or((named, ""));
    let user = if user.is_empty() { "0" } else { user };
    let unknown = || format!("its user {named:?} is not in its /etc/passwd and /etc/group");
    let (accounts, groups) = (lines(root, "etc/passwd")?, lines(root, "etc/group")?);
    let number = |fields: Option<&Vec<String>>, at: usize| fields?.get(at)?.parse::<u32>().ok();
    let account = accounts.iter().find(|fields| fields[0] == user || fields.get(2).is_some_and(|id| id == user));
    let uid = user.parse().ok().or(number(account, 2)).with_context(unknown)?;
    let gid = match group {
        "" => number(account, 3).unwrap_or(0),
        _ => group.parse().ok().or(number(groups.iter().find(|fields| fields[0] == group), 2)).with_context(unknown)?,
    };
    let has_member = |fields: &&Vec<String>| {
        fields.get(3).zip(account).is_some_and(|(members, account)| members.split(',').any(|name| name == account[0]))
    };
    let others = groups.iter().filter(has_member).filter_map(|fields| number(Some(fields), 2));
    Ok(json!({"uid": uid, "gid": gid, "additionalGids": Vec::from_iter(others)}))
}

/// Returns the fields of each line of a file. The image is untrusted, so its links must not lead out of `root`.
fn lines(root: &Path, file: &str) -> anyhow::Result<Vec<Vec<String>>> {
    let how = OpenHow::new().flags(OFlag::O_PATH | OFlag::O_CLOEXEC).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let found = match openat2(File::open(root)?, file, how) {
        Err(nix::errno::Errno::ENOENT) => return Ok(Vec::new()),
        found => found.with_context(|| format!("opening its /{file}"))?,
    };
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found));
    let bytes = input::read(path.as_ref(), input::MAX_LIST).with_context(|| format!("reading its /{file}"))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text.lines().map(|line| line.split(':').map(str::to_owned).collect()).collect())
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
