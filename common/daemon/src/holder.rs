//! Requests to a holder, from the snapshotter and `nydusctl`: one JSON value each way over a unix socket.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IoSlice};
use std::os::fd::{AsFd, AsRawFd as _, OwnedFd, RawFd};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use nydus_control::address::Address;
use nydus_host::input;
use serde::{Deserialize, Serialize};

/// The environment variable that selects a process's role: [`ON`], or one of two internal values.
pub const VARIABLE: &str = "NYDUSD_FAILOVER";

/// The value of [`VARIABLE`] that enables failover.
pub const ON: &str = "on";

/// The holder's process name. Its command line is `@`, this name, and its [socket](holder_socket).
pub const HOLDER_NAME: &str = "nydus-holder";

/// In bytes. This limits the command line of a successor.
pub const MAX_MESSAGE: usize = 128 << 10;

/// A holder responds at once, unless it probes a new program, which takes at most 5 s.
const TIMEOUT: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long an upgrade tolerates a missing holder: nydusd replaces one that died.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to the holder.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    Status,
    /// Start no successor.
    Close,
    /// Queue the sender as the next server. Carries the socket for the handover.
    Apply {
        pid: i32,
    },
    /// Upgrade to another program.
    Replace {
        program: PathBuf,
    },
}

/// The holder's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HolderStatus {
    /// The process that serves, or is starting.
    pub pid: Option<i32>,
    /// Whether it serves.
    pub serving: bool,
    /// The error of this request.
    pub error: Option<String>,
    /// Why the last successor was started.
    pub takeover: Takeover,
}

/// The reason for starting a successor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Takeover {
    /// The previous process died.
    #[default]
    Failover,
    /// A new program was requested.
    Upgrade,
    /// The new program failed, so the previous one was started again.
    Rollback,
}

impl HolderStatus {
    pub fn new(pid: Option<i32>, serving: bool, takeover: Takeover) -> Self {
        Self {
            pid,
            serving,
            error: None,
            takeover,
        }
    }
}

/// A blocking client of one nydusd's holder. All calls fail if there is no holder.
#[derive(Debug, Clone)]
pub struct HolderClient(PathBuf);

impl HolderClient {
    /// Creates a client for the nydusd with this API socket.
    pub fn of(apisock: &Path) -> Self {
        Self(holder_socket(apisock))
    }

    /// Returns which process serves.
    pub fn status(&self) -> io::Result<HolderStatus> {
        self.request(&Request::Status)
    }

    /// Makes the holder exit with its nydusd instead of starting a successor.
    pub fn close(&self) -> io::Result<HolderStatus> {
        self.request(&Request::Close)
    }

    /// Starts an upgrade to `program`. If that cannot take over, the call fails and the running nydusd is not affected.
    pub fn replace(&self, program: &Path) -> io::Result<HolderStatus> {
        let status = self.request(&Request::Replace {
            program: program.to_owned(),
        })?;
        match status.error {
            Some(error) => Err(io::Error::other(error)),
            None => Ok(status),
        }
    }

    /// As [`Self::replace`], but blocks until the new program serves. Also fails if the upgrade was rolled back.
    pub fn upgrade(&self, program: &Path) -> io::Result<()> {
        let status = self.replace(program)?;
        if self.wait_for_successor(status.pid, program)? {
            return Ok(());
        }
        let program = program.display();
        Err(io::Error::other(format!(
            "{program} failed during takeover and was rolled back: see nydusd's log"
        )))
    }

    /// Waits until a process other than `previous` serves; returns whether it runs `program`.
    fn wait_for_successor(&self, previous: Option<i32>, program: &Path) -> io::Result<bool> {
        let mut answered = Instant::now();
        loop {
            let serves = self.status().and_then(|status| match status.pid {
                // The holder responds before it handles the exit of the previous process.
                Some(pid) if status.serving && status.pid != previous => match runs(pid, program) {
                    // A caller in another PID namespace cannot see the process, and relies on the holder's status.
                    Err(error)
                        if error.kind() == io::ErrorKind::NotFound && answered.elapsed() > RESTART_TIMEOUT / 2 =>
                    {
                        Ok(Some(status.takeover != Takeover::Rollback))
                    }
                    runs => runs.map(Some),
                },
                _ => Ok(None),
            });
            match serves {
                Ok(Some(serves)) => return Ok(serves),
                Ok(None) => answered = Instant::now(),
                Err(error) if answered.elapsed() > RESTART_TIMEOUT => {
                    return Err(protocol_error(format!("nydusd exited during the upgrade: {error}")));
                }
                Err(_) => {}
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Creates a client from the holder's socket path.
    pub fn at(socket: PathBuf) -> Self {
        Self(socket)
    }

    /// Asks to be the next nydusd. The holder sends the state through `socket` when the current one has exited.
    pub fn apply(&self, socket: &OwnedFd) -> io::Result<()> {
        let pid = std::process::id().cast_signed();
        let status = self.request_with(&Request::Apply { pid }, &[socket])?;
        status.error.map_or(Ok(()), |error| Err(io::Error::other(error)))
    }

    fn request(&self, request: &Request) -> io::Result<HolderStatus> {
        self.request_with(request, &[])
    }

    fn request_with(&self, request: &Request, descriptors: &[&dyn AsFd]) -> io::Result<HolderStatus> {
        let stream = UnixStream::connect(Address::of(&self.0)?.path())?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_write_timeout(Some(TIMEOUT))?;
        let stream = OwnedFd::from(stream);
        send(&stream, request, descriptors)?;
        let stream = UnixStream::from(stream);
        let mut line = String::new();
        BufReader::new(io::Read::take(stream, input::MAX_CONFIG)).read_line(&mut line)?;
        serde_json::from_str(&line)
            .map_err(|error| protocol_error(format!("invalid response from nydus-holder `{}`: {error}", line.trim())))
    }
}

/// Returns the holder's socket path for an API socket.
pub fn holder_socket(apisock: &Path) -> PathBuf {
    let mut name = apisock.as_os_str().to_owned();
    name.push(".holder");
    name.into()
}

/// Returns whether a process runs the program at `path`, or a copy of it. It compares the files, because two builds of
/// one commit have the same version. Fails if the process has exited.
pub fn runs(pid: i32, path: &Path) -> io::Result<bool> {
    let running = File::open(format!("/proc/{pid}/exe"))?;
    let installed = File::open(path)?;
    let one = running.metadata()?;
    let other = installed.metadata()?;
    if (one.dev(), one.ino()) == (other.dev(), other.ino()) || one.len() != other.len() {
        return Ok(one.len() == other.len());
    }
    let [mut running, mut installed] = [running, installed].map(|file| BufReader::with_capacity(256 << 10, file));
    loop {
        let one = running.fill_buf()?;
        let other = installed.fill_buf()?;
        let common = one.len().min(other.len());
        if common == 0 || one[..common] != other[..common] {
            return Ok(one.is_empty() && other.is_empty());
        }
        running.consume(common);
        installed.consume(common);
    }
}

/// Sends one JSON packet with descriptors.
pub fn send(socket: &OwnedFd, message: &impl Serialize, descriptors: &[&dyn AsFd]) -> io::Result<()> {
    let bytes = serde_json::to_vec(message).map_err(io::Error::other)?;
    if bytes.len() > MAX_MESSAGE {
        return Err(protocol_error(format!(
            "the command line of nydusd has more than {MAX_MESSAGE} bytes"
        )));
    }
    let numbers: Vec<RawFd> = descriptors
        .iter()
        .map(|descriptor| descriptor.as_fd().as_raw_fd())
        .collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    let with = if numbers.is_empty() { &[] } else { &rights[..] };
    sendmsg::<()>(
        socket.as_raw_fd(),
        &[IoSlice::new(&bytes)],
        with,
        MsgFlags::MSG_NOSIGNAL,
        None,
    )?;
    Ok(())
}

pub fn protocol_error(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}
