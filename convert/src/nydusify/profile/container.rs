//! Runs the command of an image with an OCI runtime, in a container like those of nerdctl and containerd's CRI.
//!
//! The runtime's default spec has their namespaces, devices and kernel file systems.

use std::collections::BTreeSet;
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::str::FromStr;

use anyhow::{Context as _, bail, ensure};
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, openat2};
use nix::sys::resource::{Resource, getrlimit};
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
/// The kernel's default of `fs.nr_open`. Some programs loop over all possible descriptors, so a higher limit stalls
/// them.
const MAX_OPEN_FILES: u64 = 1 << 20;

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
        let source = Path::new(source)
            .canonicalize()
            .map_err(|error| format!("{source}: {error}"))?;
        Ok(Self {
            source,
            destination: destination.into(),
            is_read_only,
        })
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
    /// Starts the container with the OCI runtime, on the files in `root` and with the image's `config`.
    pub(super) async fn start(&self, config: &Value, root: &Path, bundle: &Bundle) -> anyhow::Result<Running<'_>> {
        let id = &bundle.id;
        let bundle = &bundle.path;
        let starting = || {
            format!(
                "starting {}; install it, or name another with --runtime",
                self.runtime.display()
            )
        };
        let made = Command::new(&self.runtime)
            .arg("spec")
            .current_dir(bundle)
            .output()
            .await
            .with_context(starting)?;
        ensure!(
            made.status.success(),
            "{} spec: {}",
            self.runtime.display(),
            String::from_utf8_lossy(&made.stderr)
        );

        // The runtime's default spec is completed with the image's process, mounts and network.
        let path = bundle.join("config.json");
        let mut spec: Value = serde_json::from_str(&input::read_text(&path, input::MAX_CONFIG)?)?;
        spec["process"] = self.process(&config["config"], root)?;
        spec["root"] = json!({"path": root});
        spec["hostname"] = HOSTNAME.into();
        let mounts = self.mounts(&config["config"], root, bundle)?;
        spec["mounts"]
            .as_array_mut()
            .context("the runtime's spec has no mounts")?
            .extend(mounts);
        if !self.host_network {
            spec["linux"]["sysctl"] = network_sysctls()?;
        }
        if let Some(namespaces) = spec["linux"]["namespaces"].as_array_mut().filter(|_| self.host_network) {
            namespaces.retain(|namespace| namespace["type"] != "network");
        }
        private::write(&path, spec.to_string()).with_context(|| format!("writing {}", path.display()))?;

        let (reader, writer) = io::pipe()?;
        let mut command = Command::new(&self.runtime);
        command
            .arg("--root")
            .arg(bundle.join("state"))
            .arg("run")
            .arg(id)
            .current_dir(bundle)
            .process_group(0);
        command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
        let output = pipe::Receiver::from_owned_fd(OwnedFd::from(reader))?;
        tracing::info!(command = %spec["process"]["args"], until = self.until, "recording a start");
        Ok(Running {
            container: self,
            runtime: command.spawn().with_context(starting)?,
            output,
        })
    }

    /// Builds the `process` section of the runtime spec from the image's configuration and the user's overrides.
    fn process(&self, config: &Value, root: &Path) -> anyhow::Result<Value> {
        let list = |key: &str| config[key].as_array().into_iter().flatten().filter_map(Value::as_str);
        let mut args = Vec::from_iter(self.command.iter().map(String::as_str));
        if args.is_empty() {
            // `ENTRYPOINT [""]` resets that of the base image.
            args.extend(list("Entrypoint").skip_while(|word| word.is_empty()));
            args.extend(list("Cmd"));
        }
        ensure!(!args.is_empty(), "it has no command: give one after --");

        // A later variable replaces an earlier one: the defaults come first, then the image's, then the user's.
        let path = format!("PATH={DEFAULT_PATH}");
        let hostname = format!("HOSTNAME={HOSTNAME}");
        let mut env = Vec::<&str>::new();
        for variable in [path.as_str(), hostname.as_str()]
            .into_iter()
            .chain(list("Env"))
            .chain(self.env.iter().map(String::as_str))
        {
            env.retain(|earlier| earlier.split('=').next() != variable.split('=').next());
            // A name without a value unsets the variable.
            if variable.contains('=') {
                env.push(variable);
            }
        }

        // A container inherits the limit of containerd's unit, while that of a shell is often 1,024.
        let (_, hard_limit) = getrlimit(Resource::RLIMIT_NOFILE).context("reading the limit of open files")?;
        let open_files = hard_limit.min(MAX_OPEN_FILES);
        Ok(json!({
            "args": args,
            "env": env,
            "cwd": Path::new("/").join(config["WorkingDir"].as_str().unwrap_or_default()),
            "user": user(config["User"].as_str().unwrap_or_default(), root)?,
            "rlimits": [{"type": "RLIMIT_NOFILE", "soft": open_files, "hard": open_files}],
            "capabilities": {"bounding": CAPABILITIES, "effective": CAPABILITIES, "permitted": CAPABILITIES},
        }))
    }

    /// Returns the mounts beyond the runtime's own.
    fn mounts(&self, config: &Value, root: &Path, bundle: &Path) -> anyhow::Result<Vec<Value>> {
        let mut mounts = Vec::new();
        // A `VOLUME` exists even if no layer has it. One that a layer has is writable as it is.
        for (path, _) in config["Volumes"].as_object().into_iter().flatten() {
            let path = path.trim_start_matches('/');
            if !path.is_empty() && find(root, path)?.is_none() {
                let destination = format!("/{path}");
                mounts.push(
                    json!({"type": "tmpfs", "source": "tmpfs", "destination": destination, "options": ["mode=755"]}),
                );
            }
        }
        let mut volumes = self.volumes.clone();
        // An outer mount would hide an earlier inner one.
        volumes.sort_by_key(|volume| volume.destination.components().count());
        mounts.extend(self.network_files(bundle)?.iter().chain(&volumes).map(Volume::mount));
        Ok(mounts)
    }

    /// Returns the files in `/etc` that an engine provides. They are copies, because entry points may write to them.
    fn network_files(&self, bundle: &Path) -> anyhow::Result<Vec<Volume>> {
        let known_hosts = self.host_file("/etc/hosts")?.unwrap_or_default();
        let resolver = self.host_file("/etc/resolv.conf")?;
        let files = [
            ("hostname", format!("{HOSTNAME}\n")),
            (
                "hosts",
                format!("127.0.0.1 localhost {HOSTNAME}\n::1 localhost\n{known_hosts}"),
            ),
            (
                "resolv.conf",
                resolver.unwrap_or_else(|| "nameserver 127.0.0.1\n".to_owned()),
            ),
        ];
        let mut volumes = Vec::new();
        for (name, text) in files {
            let source = bundle.join(name);
            let writing = || format!("writing {}", source.display());
            std::fs::write(&source, text).with_context(writing)?;
            std::fs::set_permissions(&source, Permissions::from_mode(0o644)).with_context(writing)?;
            volumes.push(Volume {
                source,
                destination: Path::new("/etc").join(name),
                is_read_only: false,
            });
        }
        Ok(volumes)
    }

    /// Returns the text of a file of this machine, if the container shares its network.
    fn host_file(&self, path: &str) -> anyhow::Result<Option<String>> {
        if !self.host_network || !Path::new(path).exists() {
            return Ok(None);
        }
        input::read_text(Path::new(path), input::MAX_LIST)
            .map(Some)
            .with_context(|| format!("reading {path}"))
    }
}

/// Returns the settings that let any user listen on a port below 1024, and send pings.
fn network_sysctls() -> anyhow::Result<Value> {
    let mut sysctls = json!({"net.ipv4.ip_unprivileged_port_start": "0"});
    // The kernel refuses a range with groups that the user namespace lacks.
    let has_all_groups = match std::fs::read_to_string("/proc/self/gid_map") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => true,
        map => map
            .context("reading /proc/self/gid_map")?
            .split_whitespace()
            .eq(["0", "0", "4294967295"]),
    };
    if has_all_groups {
        sysctls["net.ipv4.ping_group_range"] = "0 2147483647".into();
    }
    Ok(sysctls)
}

/// Returns the IDs for an image's `USER` or `USER:GROUP`, as a runtime takes them.
fn user(named: &str, root: &Path) -> anyhow::Result<Value> {
    let (user, group) = named.split_once(':').unwrap_or((named, ""));
    let user = if user.is_empty() { "0" } else { user };
    let unknown = || format!("its user {named:?} is not in its /etc/passwd and /etc/group");
    let accounts = lines(root, "etc/passwd")?;
    let groups = lines(root, "etc/group")?;
    let number = |fields: Option<&Vec<String>>, at: usize| fields?.get(at)?.parse::<u32>().ok();

    // The fields are `name:password:uid:gid` in passwd, and `name:password:gid:members` in group.
    let account = accounts
        .iter()
        .find(|fields| fields[0] == user || fields.get(2).is_some_and(|id| id == user));
    let uid = user.parse().ok().or(number(account, 2)).with_context(unknown)?;
    let gid = match group {
        "" => number(account, 3).unwrap_or(0),
        _ => group
            .parse()
            .ok()
            .or(number(groups.iter().find(|fields| fields[0] == group), 2))
            .with_context(unknown)?,
    };

    let has_member = |fields: &&Vec<String>| {
        fields
            .get(3)
            .zip(account)
            .is_some_and(|(members, account)| members.split(',').any(|name| name == account[0]))
    };
    let others = groups
        .iter()
        .filter(has_member)
        .filter_map(|fields| number(Some(fields), 2));
    Ok(json!({"uid": uid, "gid": gid, "additionalGids": BTreeSet::from_iter(others.chain([gid]))}))
}

/// Looks up a path of the image. That is untrusted, so its links must not lead out of `root`.
fn find(root: &Path, path: &str) -> anyhow::Result<Option<OwnedFd>> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT);
    match openat2(File::open(root)?, path, how) {
        Err(nix::errno::Errno::ENOENT) => Ok(None),
        found => found.map(Some).with_context(|| format!("opening its /{path}")),
    }
}

/// Returns the fields of each line of a file.
fn lines(root: &Path, file: &str) -> anyhow::Result<Vec<Vec<String>>> {
    let Some(found) = find(root, file)? else {
        return Ok(Vec::new());
    };
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&found));
    let bytes = input::read(path.as_ref(), input::MAX_LIST).with_context(|| format!("reading its /{file}"))?;
    let text = String::from_utf8_lossy(&bytes);
    Ok(text
        .lines()
        .map(|line| line.split(':').map(str::to_owned).collect())
        .collect())
}

impl Running<'_> {
    /// Passes the output on, until the container prints the awaited text or exits.
    pub(super) async fn until_ready(&mut self) -> anyhow::Result<()> {
        let awaited = self.container.until.as_deref();
        let mut recent = Vec::<u8>::new();
        let mut part = vec![0; 16 << 10];
        loop {
            let length = self
                .output
                .read(&mut part)
                .await
                .context("reading the container's output")?;
            if length == 0 {
                break;
            }
            io::stderr()
                .write_all(&part[..length])
                .context("printing the container's output")?;

            // The text may span two reads, so the end of the earlier output is kept.
            if let Some(text) = awaited {
                recent.extend(&part[..length]);
                if recent
                    .windows(text.len().max(1))
                    .any(|window| window == text.as_bytes())
                {
                    return Ok(());
                }
                recent.drain(..recent.len().saturating_sub(text.len()));
            }
        }

        let status = self.runtime.wait().await.context("waiting for the container")?;
        ensure!(
            status.success(),
            "the container has failed ({status}): see its output above. If it cannot run on this machine, run it on \
             a node, and use --from-node or --from-file"
        );
        match awaited {
            Some(text) => bail!("the container has exited without printing {text:?}"),
            None => Ok(()),
        }
    }
}
