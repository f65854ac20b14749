//! Child processes of tests, their logs and their ports.

use std::fs::{self, File};
use std::io;
use std::net::TcpStream;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener};
use std::os::unix::process::CommandExt;
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_host::sync::lock;

use crate::wait::{self, Outcome};

/// How long a dropped process may take to end before it is killed.
const GRACE: Duration = Duration::from_secs(10);
const TAIL_LINES: usize = 60;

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
        Self::spawn(name, &mut command, log)
    }

    pub(crate) fn spawn(name: &str, command: &mut Command, log: &Path) -> Result<Self> {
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
        Ok(Self {
            name: name.to_owned(),
            child,
            log: log.to_owned(),
        })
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

    /// Waits until `condition` holds. Fails with the tail of the log if the program ends first.
    #[track_caller]
    pub fn wait_until<O: Outcome>(&mut self, mut condition: impl FnMut() -> O) -> Result<O::Found> {
        let what = format!("the condition at {}", Location::caller());
        let found = wait::until(&what, || self.poll(&mut condition));
        found.with_context(|| self.tail())
    }

    /// Evaluates `condition` once. Fails if it does not hold and the program has ended.
    pub(crate) fn poll<O: Outcome>(&mut self, condition: impl FnOnce() -> O) -> Result<Option<O::Found>> {
        let ended = self.child.try_wait()?;
        match (condition().found()?, ended) {
            (None, Some(status)) => bail!("{} ended with {status}", self.name),
            (found, _) => Ok(found),
        }
    }

    /// Sends `signal`, unless it has ended, and waits for its end.
    pub fn end(&mut self, signal: Signal) -> Result<ExitStatus> {
        if self.is_running() {
            kill(self.pid(), signal)?;
        }
        wait::until(&format!("the end of {}", self.name), || {
            anyhow::Ok(self.child.try_wait()?)
        })
    }

    /// Kills it with SIGKILL.
    pub fn crash(&mut self) -> io::Result<()> {
        self.child.kill()?;
        self.child.wait().map(drop)
    }

    /// Sends SIGTERM, and SIGKILL after `limit`. Returns whether SIGTERM was enough.
    pub fn stop(&mut self, limit: Duration) -> Result<bool> {
        if self.child.try_wait()?.is_some() {
            return Ok(true);
        }
        kill(self.pid(), Signal::SIGTERM)?;
        let begin = Instant::now();
        let what = format!("the end of {}", self.name);
        let waited = wait::until(&what, || !self.is_running() || begin.elapsed() > limit);
        let has_ended = waited.is_ok() && !self.is_running();
        self.crash()?;
        Ok(has_ended)
    }

    pub(crate) fn tail(&self) -> String {
        let log = self.log();
        let lines: Vec<&str> = log.lines().collect();
        let tail = lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n");
        format!("the end of {}:\n{tail}", self.log.display())
    }
}

impl Drop for Process {
    #[expect(clippy::print_stdout, reason = "the test runner shows it")]
    fn drop(&mut self) {
        if let Err(error) = self.stop(GRACE) {
            println!("could not stop {}: {error}", self.name);
        }
    }
}

/// Reserves `name` among all test processes until the result is dropped; `None` if it is taken.
pub fn reserve(name: &str) -> Option<UnixListener> {
    UnixListener::bind_addr(&SocketAddr::from_abstract_name(format!("shoal-{name}")).ok()?).ok()
}

/// Returns a port that stays free even while its program restarts: it is below the ephemeral range, in a block that
/// this process has reserved.
pub fn free_port() -> io::Result<u16> {
    const BLOCK: u16 = 64;
    static RESERVED: Mutex<(Vec<UnixListener>, Range<u16>)> = Mutex::new((Vec::new(), 0..0));
    let (locks, ports) = &mut *lock(&RESERVED);
    let all = (12_000..32_000).step_by(BLOCK.into());
    // Processes begin at different blocks, so that a test does not get the ports of the one that has just ended.
    let offset = std::process::id() as usize % all.len();
    let mut blocks = all.clone().skip(offset).chain(all.take(offset));
    loop {
        // Probe by connecting: a listener could leak into a child that another thread is forking, and block the port
        // briefly.
        if let Some(port) = ports.find(|port| TcpStream::connect(("127.0.0.1", *port)).is_err()) {
            return Ok(port);
        }
        let first = blocks
            .next()
            .ok_or_else(|| io::Error::other("other tests have reserved all ports"))?;
        if let Some(lock) = reserve(&format!("ports-{first}")) {
            locks.push(lock);
            *ports = first..first + BLOCK;
        }
    }
}

/// Stops a process, and waits until none of its threads can run. They go on until the one that takes the signal is
/// scheduled.
pub fn suspend(pid: Pid) -> Result<()> {
    kill(pid, Signal::SIGSTOP)?;
    let can_run = |thread: fs::DirEntry| {
        // A thread may have ended meanwhile.
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ")
            .is_some_and(|(_, fields)| fields.starts_with(['R', 'S']))
    };
    let threads = format!("/proc/{pid}/task");
    wait::until("the stop of all threads", || {
        fs::read_dir(&threads).is_ok_and(|all| !all.flatten().any(can_run))
    })
}
