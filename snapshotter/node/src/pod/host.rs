//! The node, as a privileged pod with `hostPID` reaches it.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sched::{CloneFlags, setns, unshare};
use nydus_host::{input, private};

use super::files;
use crate::service::PATH;

/// The chart's own directory on the node.
const STATE: &str = "/var/lib/shoal-chart";
const UNIT: &str = "shoal-chart.service";
/// The output of that unit. In memory, so that a full disk cannot hide its own error.
const LOG: &str = "/run/shoal-chart.log";
const STEP_POLL: Duration = Duration::from_millis(200);

/// Runs `work` on a thread that sees the node's files. The pod's stay below `/proc/self/root`.
pub(super) async fn enter<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    let (sender, result) = tokio::sync::oneshot::channel();
    // Not of the runtime's pool, because the thread cannot return to the pod.
    std::thread::spawn(move || {
        let join = || {
            unshare(CloneFlags::CLONE_FS)?;
            anyhow::Ok(setns(File::open("/proc/1/ns/mnt")?, CloneFlags::CLONE_NEWNS)?)
        };
        let joined = join().context("entering the node's mount namespace; the pod must be privileged, with hostPID");
        // The receiver is gone if the pod is stopping.
        drop(sender.send(joined.and_then(|()| work())));
    });
    result.await.context("the thread that works on the node has ended")?
}

/// Runs `work` to its end from within [`enter`]. The threads of the pod's runtime do not see the node's sockets.
pub(super) fn block_on<T: Send>(work: impl AsyncFnOnce() -> Result<T> + Send) -> Result<T> {
    // A new thread shares the namespace of this one, which may be in a runtime already.
    let run = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?
            .block_on(work())
    };
    std::thread::scope(|scope| scope.spawn(run).join())
        .map_err(|_| anyhow!("the thread that calls containerd has ended"))?
}

/// Returns the path by which the pod's other threads reach a file of the node. Runs on the node.
pub(super) fn from_pod(path: &Path) -> Result<PathBuf> {
    let real = path
        .canonicalize()
        .with_context(|| format!("finding {}", path.display()))?;
    Ok(Path::new("/proc/1/root").join(real.strip_prefix("/")?))
}

/// Returns a path in the chart's directory, which is the directory itself for an empty name.
pub(super) fn state(name: &str) -> PathBuf {
    Path::new(STATE).join(name).components().collect()
}

/// Returns a command of the node, without the pod's environment.
pub(super) fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().env("PATH", PATH).env("HOME", "/root");
    command
}

/// Returns systemd's `ActiveState` of a unit.
pub(super) fn unit_state(unit: &str) -> Result<String> {
    let output = command("systemctl").args(["is-active", unit]).output();
    let output =
        output.context("running systemctl; the chart needs nodes with systemd, or snapshotter.enabled=false")?;
    let state = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    ensure!(
        !state.is_empty(),
        "systemctl failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(state)
}

/// Prints the end of a unit's log, which kubectl does not show.
pub(super) fn print_log(unit: &str) {
    match command("journalctl")
        .args(["--quiet", "--no-pager", "--output=cat", "--lines=12", "--unit", unit])
        .output()
    {
        Ok(output) => {
            for line in String::from_utf8_lossy(&output.stdout).lines() {
                say!("{unit}: {line}");
            }
        }
        Err(error) => say!("cannot read the log of {unit}: {error}"),
    }
}

/// Prints the lines that a step adds to [`LOG`] for as long as it `is_running`. Returns whether there were any.
fn follow_step(mut is_running: impl FnMut() -> Result<bool>) -> Result<bool> {
    let mut printed = 0;
    loop {
        let has_ended = !is_running()?;
        let log = match input::read(Path::new(LOG), input::MAX_LIST) {
            // The pod that has started the step has seen its end.
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            other => other.with_context(|| format!("reading {LOG}"))?,
        };
        let lines = log.split_inclusive(|byte| *byte == b'\n').skip(printed);
        for line in lines.filter(|line| has_ended || line.ends_with(b"\n")) {
            say!("{}", String::from_utf8_lossy(line).trim_end());
            printed += 1;
        }
        if has_ended {
            files::remove(Path::new(LOG))?;
            return Ok(printed > 0);
        }
        std::thread::sleep(STEP_POLL);
    }
}

/// Waits for a step that an earlier pod has started.
pub(super) fn await_earlier_step() -> Result<()> {
    let is_running = || anyhow::Ok(unit_state(UNIT)?.ends_with("ating"));
    if is_running()? {
        say!("waiting for {UNIT}, which an earlier pod has started");
        follow_step(is_running)?;
    }
    Ok(())
}

/// Runs a command as a transient unit, which goes on if this pod or containerd ends, and prints its output.
pub(super) fn step(program: &Path, arguments: &[OsString]) -> Result<()> {
    let words = [program.as_os_str()]
        .into_iter()
        .chain(arguments.iter().map(OsString::as_os_str));
    let line = words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ");
    say!("running {line}");
    let log = Path::new(LOG);
    private::write(log, "").with_context(|| format!("writing {}", log.display()))?;
    crate::selinux::label_as_output(log)?;
    let mut run = command("systemd-run")
        .args([
            "--quiet",
            "--collect",
            "--unit",
            UNIT,
            "--property=Type=oneshot",
            "--property=StandardError=inherit",
        ])
        .arg(format!("--property=StandardOutput=append:{}", log.display()))
        .arg(program)
        .args(arguments)
        .stderr(Stdio::piped())
        .spawn()
        .context("running systemd-run")?;
    let has_output = follow_step(|| Ok(run.try_wait()?.is_none()))?;
    let started = run.wait_with_output().context("running systemd-run")?;
    // systemd-run has something to say only if the command never ran.
    for line in String::from_utf8_lossy(&started.stderr).lines().filter(|_| !has_output) {
        say!("{line}");
    }
    ensure!(
        started.status.success(),
        "`{line}` failed on the node; its output is above"
    );
    Ok(())
}

/// The directories that the chart has made for one program. A change of values does not lose the earlier ones.
#[derive(Debug, Clone, Copy)]
pub(super) struct Directories(pub(super) &'static str);

impl Directories {
    pub(super) fn list(self) -> Result<BTreeSet<PathBuf>> {
        match fs::read_to_string(state(self.0)) {
            Ok(text) => Ok(text.lines().map(PathBuf::from).collect()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
            Err(error) => Err(error).with_context(|| format!("reading {}", state(self.0).display())),
        }
    }

    pub(super) fn add(self, directory: &Path) -> Result<()> {
        let mut all = self.list()?;
        all.insert(directory.to_owned());
        let text: String = all.iter().map(|path| format!("{}\n", path.display())).collect();
        files::write(&state(self.0), text.as_bytes(), 0o600)
    }
}
