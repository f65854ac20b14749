//! Child processes of tests, and their logs.

pub mod kill_times;
pub mod memory;

use std::fs::{self, File};
use std::io;
use std::net::TcpStream;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

/// How long a program may take to become ready, even on a loaded machine.
pub const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// A running program. Dropping it stops the process.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` with its output in the file `log`.
    pub fn start(name: &str, mut command: Command, log: &Path) -> Result<Self> {
        let out = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("opening {}", log.display()))?;
        let child = command
            .stdin(Stdio::null())
            .stdout(out.try_clone()?)
            .stderr(out)
            // Only the parent gets Ctrl-C, so that it can stop its children in order.
            .process_group(0)
            .spawn()
            .with_context(|| format!("starting {name} ({:?})", command.get_program()))?;
        Ok(Self { name: name.to_owned(), child, log: log.to_owned() })
    }

    /// Returns its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).expect("process ids fit an i32"))
    }

    /// Returns whether it is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns its output so far.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until `ready` returns true. Fails with the tail of the log if the program exits or `limit` passes.
    pub fn wait_until(&mut self, limit: Duration, mut ready: impl FnMut() -> bool) -> Result<()> {
        let begin = Instant::now();
        loop {
            if ready() {
                return Ok(());
            }
            if let Some(status) = self.child.try_wait()? {
                bail!("{} ended with {status} before it was ready:\n{}", self.name, self.tail());
            }
            if begin.elapsed() > limit {
                bail!("{} was not ready within {limit:?}:\n{}", self.name, self.tail());
            }
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Kills it with SIGKILL.
    pub fn crash(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Sends SIGTERM, and SIGKILL after `limit`. Returns whether SIGTERM was enough.
    pub fn stop(&mut self, limit: Duration) -> io::Result<bool> {
        if self.child.try_wait()?.is_some() {
            return Ok(true);
        }
        kill(self.pid(), Signal::SIGTERM)?;
        let begin = Instant::now();
        while begin.elapsed() < limit {
            if self.child.try_wait()?.is_some() {
                return Ok(true);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        self.crash()?;
        Ok(false)
    }

    fn tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Err(error) = self.stop(Duration::from_secs(10)) {
            println!("could not stop {}: {error}", self.name);
        }
    }
}

/// Returns the CPU time that a process has used.
pub fn cpu_seconds(pid: Pid) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default();
    let ticks: Vec<f64> = fields.split(' ').skip(11).take(2).filter_map(|field| field.parse().ok()).collect();
    // `USER_HZ` is 100 regardless of the kernel's tick rate.
    Ok(ticks.iter().sum::<f64>() / 100.0)
}

/// Returns the processes of `program` that have an argument below `dir`.
pub(crate) fn running_below(program: &str, dir: &Path) -> Vec<Pid> {
    let dir = format!("{}/", dir.display());
    let found = crate::procfs::find(|words| {
        Path::new(words[0]).ends_with(program) && words[1..].iter().any(|word| word.contains(&dir))
    });
    found.into_iter().map(Pid::from_raw).collect()
}

/// Kills the processes that belong to `dir`: those with a path below it on their command line, their failover holders, and containers whose
/// root file system is built from it.
pub fn kill_all_below(dir: &Path) {
    let dir = format!("{}/", dir.display());
    let me = std::process::id().to_string();
    for _ in 0..50 {
        let mut left = 0;
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            let Some(pid) = entry.file_name().to_str().filter(|name| **name != *me).and_then(|name| name.parse().ok())
            else {
                continue;
            };
            let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
            let named = String::from_utf8_lossy(&line).contains(&dir) || is_holder_below(&entry.path(), &dir);
            if (named || has_root_below(&entry.path(), &dir)) && kill(Pid::from_raw(pid), Signal::SIGKILL).is_ok() {
                left += 1;
            }
        }
        if left == 0 {
            return;
        }
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// Returns whether a process is the failover holder of a nydusd below `dir`.
fn is_holder_below(process: &Path, dir: &str) -> bool {
    let read = |name| fs::read(process.join(name)).unwrap_or_default();
    read("comm") == b"nydus-holder\n" && String::from_utf8_lossy(&read("environ")).contains(dir)
}

/// Returns whether a process's root mount refers to `dir`, as the overlay of a container does.
fn has_root_below(process: &Path, dir: &str) -> bool {
    let table = fs::read_to_string(process.join("mountinfo")).unwrap_or_default();
    table.lines().any(|line| line.split(' ').nth(4) == Some("/") && line.contains(dir))
}

/// Returns the path of a workspace binary, next to the running executable.
pub fn bin(name: &str) -> Result<PathBuf> {
    let me = std::env::current_exe()?;
    let found = me.ancestors().skip(1).take(2).map(|dir| dir.join(name)).find(|file| file.is_file());
    found.with_context(|| format!("`{name}` is not built; run `cargo build --workspace --bins` first"))
}

/// Returns the command `nydusify VERB` from `source` to `target`, with the work directory `work`.
pub fn nydusify(verb: &str, source: &str, target: &str, work: &Path) -> Result<Command> {
    let mut command = Command::new(bin("nydusify")?);
    command.args([verb, "--source", source, "--target", target, "--work-dir"]).arg(work);
    Ok(command)
}

/// Returns the directory of the workspace's binaries.
pub fn programs() -> Result<PathBuf> {
    Ok(bin("nydus-p2p")?.parent().context("a binary has a parent directory")?.to_owned())
}

/// Returns the directory name of the binaries' cargo profile: `debug`, `release` or `demo`.
pub fn profile() -> Result<String> {
    let program = bin("nydusd")?;
    let dir = program.parent().and_then(Path::file_name).context("a binary has a parent directory")?;
    Ok(dir.to_string_lossy().into_owned())
}

/// Runs a command and returns its standard output. Fails unless it succeeds.
pub fn run(command: &mut Command) -> Result<String> {
    let output =
        command.stdin(Stdio::null()).output().with_context(|| format!("starting {:?}", command.get_program()))?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    if !output.status.success() {
        bail!("{command:?} ended with {}:\n{printed}{}", output.status, String::from_utf8_lossy(&output.stderr));
    }
    Ok(printed)
}

/// Reserves `name` among all test processes until the result is dropped; `None` if it is taken.
pub(crate) fn reserve(name: &str) -> Option<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!("shoal-{name}")).ok()?).ok()
}

/// Returns a port that stays free even while its program restarts: it is below the ephemeral range, in a block that this process has
/// reserved.
pub fn free_port() -> io::Result<u16> {
    const BLOCK: u16 = 64;
    static RESERVED: Mutex<(Vec<UnixListener>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));
    let (locks, ports) = &mut *RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    let mut blocks = (12_000..32_000).step_by(BLOCK.into());
    loop {
        // Probe by connecting: a listener could leak into a child that another thread is forking, and block the port briefly.
        if let Some(port) = ports.find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err()) {
            return Ok(port);
        }
        let first = blocks.next().ok_or_else(|| io::Error::other("other tests have reserved all ports"))?;
        if let Some(lock) = reserve(&format!("ports-{first}")) {
            locks.push(lock);
            *ports = first..first + BLOCK;
        }
    }
}
