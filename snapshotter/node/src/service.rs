//! Finds a program's process and systemd unit, and restarts it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nydus_host::input;
use nydus_host::processes::{self, Process};
use nydus_node::programs;
use serde::{Deserialize, Serialize};

pub(crate) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// containerd recovers every container before it answers, which takes minutes on a full node.
const TIMEOUT: Duration = Duration::from_secs(300);
const POLL: Duration = Duration::from_millis(200);
/// A kubelet of a cluster has one of these.
const KUBELET_FLAGS: &[&str] = &["kubeconfig", "config", "config-dir", "container-runtime-endpoint"];
/// How the units begin that write the files of containerd and kubelet, and then run both.
const DISTRIBUTIONS: [&str; 3] = ["k3s", "rke2", "k0s"];

/// A program that runs, or that a unit would start.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Service {
    pub(crate) program: PathBuf,
    pub(crate) args: Vec<String>,
    #[serde(skip)]
    pub(crate) pid: Option<i32>,
    /// May be that of a program that starts this one, such as k3s.
    pub(crate) unit: Option<String>,
    /// Its working directory.
    pub(crate) directory: PathBuf,
}

impl Service {
    /// Prefers the process of `NAME.service` to any other of that name, and that to the unit's command.
    pub(crate) fn find(name: &str) -> Result<Option<Self>> {
        let unit = format!("{name}.service");
        let mut found = Self::running(name)?;
        if let Some(index) = found.iter().position(|service| service.unit.as_ref() == Some(&unit)) {
            return Ok(Some(found.swap_remove(index)));
        }
        found.retain(|service| name != "kubelet" || service.flag(KUBELET_FLAGS).is_some());
        let other_way = if name == "containerd" {
            ", or name the socket with --containerd (in the chart, containerd.socket)"
        } else {
            ""
        };
        ensure!(
            found.len() < 2,
            "{} processes are named {name}, and none is {unit}: stop the others{other_way}",
            found.len()
        );
        if found.is_empty() {
            Self::of_unit(&unit)
        } else {
            Ok(found.pop())
        }
    }

    fn running(name: &str) -> Result<Vec<Self>> {
        let named = processes::named(&[name]).context("reading /proc")?;
        // A process that has exited since it was listed is skipped.
        Ok(named
            .into_iter()
            .flat_map(|process| Self::of_process(process.pid()))
            .filter(|found| !found.is_query())
            .collect())
    }

    /// Whether it only prints its version or settings, as it does for another `shoal-node`.
    fn is_query(&self) -> bool {
        self.args
            .last()
            .is_some_and(|last| ["--version", "dump"].contains(&last.as_str()))
            || self.unit.as_ref().is_some_and(|unit| unit.starts_with("shoal-"))
    }

    /// Returns the process of that name which a distribution runs. Any user can give a unit of their own such a name.
    pub(crate) fn of_distribution(name: &str) -> Result<Option<Self>> {
        let is_meant = |found: &Self| found.distribution().is_some() && found.is_started_by_root().is_ok_and(|is| is);
        Ok(Self::running(name)?.into_iter().find(is_meant))
    }

    /// Returns a process of that name which root has started, and so no rootless one.
    pub(crate) fn of_root(name: &str) -> Result<Option<Self>> {
        let is_roots = |found: &Self| found.is_started_by_root().is_ok_and(|is| is);
        Ok(Self::running(name)?.into_iter().find(is_roots))
    }

    pub(crate) fn of_unit(unit: &str) -> Result<Option<Self>> {
        if !has_systemd() {
            return Ok(None);
        }
        // `{ path=/usr/bin/x ; argv[]=/usr/bin/x --flag ; ignore_errors=no ; ... }`
        let start = property(unit, "ExecStart")?;
        let field = |name: &str| Some(start.split_once(name)?.1.split(" ;").next()?.to_owned());
        Ok(field("path=").map(|program| Self {
            program: program.into(),
            args: field("argv[]=")
                .unwrap_or_default()
                .split_whitespace()
                .skip(1)
                .map(str::to_owned)
                .collect(),
            pid: None,
            unit: Some(unit.to_owned()),
            directory: "/".into(),
        }))
    }

    pub(crate) fn of_process(pid: i32) -> Result<Self> {
        let read = || {
            let process = Process::of(pid)?;
            let program = process.path().join("exe").read_link()?;
            std::io::Result::Ok(Self {
                // After an upgrade, the file at this path is what a restart will run.
                program: program.to_string_lossy().trim_end_matches(" (deleted)").into(),
                args: process.arguments()?,
                pid: Some(pid),
                unit: process.units(".service")?.pop(),
                directory: process.path().join("cwd").read_link()?,
            })
        };
        read().with_context(|| format!("inspecting process {pid}"))
    }

    /// Returns `None` if it has ended, or its parent has.
    pub(crate) fn parent(&self) -> Option<Self> {
        let status = Process::of(self.pid?).ok()?.status().ok()?;
        Self::of_process(status.ppid).ok()
    }

    /// Returns the last value of a flag with one of these names.
    pub(crate) fn flag(&self, names: &[&str]) -> Option<&str> {
        processes::flag_values(&self.args, names).pop()
    }

    pub(crate) fn path_flag(&self, names: &[&str]) -> Option<PathBuf> {
        self.flag(names)
            .filter(|path| !path.is_empty())
            .map(|path| self.directory.join(path))
    }

    /// Whether root has chosen its arguments.
    pub(crate) fn is_started_by_root(&self) -> Result<bool> {
        let Some(pid) = self.pid else { return Ok(true) };
        let is_roots = Process::of(pid).and_then(|process| process.is_started_by_root());
        is_roots.with_context(|| format!("inspecting process {pid}"))
    }

    pub(crate) fn distribution(&self) -> Option<&'static str> {
        let unit = self.unit.as_deref()?;
        DISTRIBUTIONS.into_iter().find(|name| unit.starts_with(name))
    }

    /// Returns the unit that restarts it: its own or its distribution's, but not that of a shell from which it was
    /// started.
    pub(crate) fn own_unit(&self, name: &str) -> Option<&str> {
        self.unit
            .as_deref()
            .filter(|unit| (unit.contains(name) || self.distribution().is_some()) && has_systemd())
    }
}

pub(crate) fn is_installed(program: &str) -> bool {
    let path = std::env::var("PATH").map_or(PATH.to_owned(), |own| format!("{own}:{PATH}"));
    programs::find_program(Path::new(program), None, Some(path.as_ref())).is_some()
}

pub(crate) fn has_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Returns a command's output, or its last complaint as the error.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let words = std::iter::once(command.get_program()).chain(command.get_args());
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    let output = input::run(command, &[], TIMEOUT).with_context(|| format!("running `{line}`"))?;
    let complaint = String::from_utf8_lossy(&output.stderr);
    let complaint: Vec<&str> = complaint
        .lines()
        .filter(|line| !line.contains("level=warning"))
        .collect();
    ensure!(output.status.success(), "`{line}` failed: {}", complaint.join(" "));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(crate) fn systemctl(args: &[&str]) -> Result<String> {
    // A pod that has entered the node still has the PATH of its image.
    let path = std::env::var("PATH").map_or(PATH.to_owned(), |own| format!("{own}:{PATH}"));
    output(Command::new("systemctl").env("PATH", path).args(args))
}

pub(crate) fn property(unit: &str, name: &str) -> Result<String> {
    let line = systemctl(&["show", "--property", name, unit])?;
    Ok(line.split_once('=').map_or("", |(_, value)| value).trim().to_owned())
}

pub(crate) fn is_active(unit: &str) -> Result<bool> {
    Ok(property(unit, "ActiveState")? == "active")
}

pub(crate) fn is_disabled(unit: &str) -> Result<bool> {
    Ok(has_systemd() && property(unit, "UnitFileState")? == "disabled")
}

/// Restarts a unit, and waits until `ready` succeeds. Fails at once if its process ends.
pub(crate) async fn restart(unit: &str, ready: impl AsyncFn() -> Result<()>) -> Result<()> {
    say!("restarting {unit}");
    let hint = || format!("{unit} did not start (see `journalctl -u {unit}`)");
    // Earlier starts may have used up its limit.
    if property(unit, "ActiveState")? != "inactive" {
        systemctl(&["reset-failed", unit])?;
    }
    systemctl(&["restart", unit]).with_context(hint)?;
    let begin = Instant::now();
    let pid = property(unit, "MainPID")?;
    while let Err(error) = ready().await {
        if pid == "0" || property(unit, "MainPID")? != pid || begin.elapsed() > TIMEOUT {
            bail!(error.context(hint()));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Repeats `attempt` while it fails in a way that `is_passing`, for at most `limit`.
pub(crate) async fn retry<T>(
    limit: Duration,
    is_passing: impl Fn(&anyhow::Error) -> bool,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let begin = Instant::now();
    loop {
        match attempt().await {
            Err(error) if is_passing(&error) && begin.elapsed() < limit => tokio::time::sleep(POLL).await,
            outcome => return outcome,
        }
    }
}

/// Returns the kernel's major and minor version.
pub(crate) fn kernel() -> Result<(u32, u32)> {
    let name = nix::sys::utsname::uname()?;
    version(&name.release().to_string_lossy()).context("the kernel's version is unreadable")
}

/// Returns the first major and minor version among the words of `text`.
pub(crate) fn version(text: &str) -> Option<(u32, u32)> {
    text.split_whitespace().find_map(|word| {
        let (major, rest) = word.trim_start_matches('v').split_once('.')?;
        Some((
            major.parse().ok()?,
            rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()?,
        ))
    })
}
