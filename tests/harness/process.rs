//! Programs that run beside a test, and what they wrote.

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

/// How long a program may take until it is ready: on a machine that is busy with something else, too.
pub const READY: Duration = Duration::from_secs(120);

/// A running program; ended when dropped.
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
            // Ctrl-C is for the one that started it: it takes this down in the right order.
            .process_group(0)
            .spawn()
            .with_context(|| format!("starting {name} ({:?})", command.get_program()))?;
        Ok(Self { name: name.to_owned(), child, log: log.to_owned() })
    }

    /// Returns its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(i32::try_from(self.child.id()).expect("process ids fit an i32"))
    }

    /// Returns whether it has not ended.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns what it wrote.
    pub fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until `ready` says yes. Fails when the program ends first or `limit` passes, with the end of its log.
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

    /// Kills it as a crash would.
    pub fn crash(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Asks it to stop and waits; kills it after `limit`. Returns whether it stopped by itself.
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

/// Returns the processor time that a process has used.
pub fn cpu_seconds(pid: Pid) -> Result<f64> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let fields = stat.rsplit(") ").next().unwrap_or_default();
    let ticks: Vec<f64> = fields.split(' ').skip(11).take(2).filter_map(|field| field.parse().ok()).collect();
    // The kernel tells times to programs in hundredths of a second, whatever it counts in itself.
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

/// Ends the processes that the programs of a test started: those whose command line names something below `dir`, holders of nydusd, and those
/// whose root file system is made of something below it, which are the containers.
pub fn end_all_below(dir: &Path) {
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

/// Returns whether a process would start another nydusd in the place of one that was started for something below `dir`.
fn is_holder_below(process: &Path, dir: &str) -> bool {
    let read = |name| fs::read(process.join(name)).unwrap_or_default();
    read("comm") == b"nydus-holder\n" && String::from_utf8_lossy(&read("environ")).contains(dir)
}

/// Returns whether what a process has mounted at `/` names `dir`, as the overlay of a container does.
fn has_root_below(process: &Path, dir: &str) -> bool {
    let table = fs::read_to_string(process.join("mountinfo")).unwrap_or_default();
    table.lines().any(|line| line.split(' ').nth(4) == Some("/") && line.contains(dir))
}

/// Returns a binary of this workspace, built beside the running one.
pub fn shoal(name: &str) -> Result<PathBuf> {
    let me = std::env::current_exe()?;
    let found = me.ancestors().skip(1).take(2).map(|dir| dir.join(name)).find(|file| file.is_file());
    found.with_context(|| format!("`{name}` is not built; run `cargo build --workspace --bins` first"))
}

/// Returns the folder of this workspace's binaries.
pub fn programs() -> Result<PathBuf> {
    Ok(shoal("nydus-p2p")?.parent().context("a program lies in a folder")?.to_owned())
}

/// Returns the name of cargo's folder for the profile that the binaries were built with: `debug`, `release`, `demo`.
pub fn profile() -> Result<String> {
    let program = shoal("nydusd")?;
    let folder = program.parent().and_then(Path::file_name).context("a program lies in a folder")?;
    Ok(folder.to_string_lossy().into_owned())
}

/// Runs a command to its end and returns what it printed.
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

/// Returns a port that stays free for its program, also across restarts: it lies below those that the kernel hands out, in a block that
/// this process has reserved against other tests.
pub fn free_port() -> io::Result<u16> {
    const BLOCK: u16 = 64;
    static RESERVED: Mutex<(Vec<UnixListener>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));
    let (locks, ports) = &mut *RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    let mut blocks = (12_000..32_000).step_by(BLOCK.into());
    loop {
        // Not by listening: a child that another thread forks just then would hold the port for a moment.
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
