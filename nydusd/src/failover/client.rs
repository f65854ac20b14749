//! Requests to a holder, from the snapshotter and `nydusctl`: one JSON value each way over a unix socket.

use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nydus_host::input;
use serde::{Deserialize, Serialize};

use super::message::{Inheritance, send, socket_pair};
use super::{holder_socket, protocol_error, runs};
use nydus_control::address::Address;

/// A holder responds at once, unless it probes a new program, which takes at most 5 s.
const TIMEOUT: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long an upgrade tolerates a missing holder: nydusd replaces one that died.
const RESTART_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to the holder.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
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
    pub(super) fn new(pid: Option<i32>, serving: bool, takeover: Takeover) -> Self {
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
    pub(crate) fn at(socket: PathBuf) -> Self {
        Self(socket)
    }

    /// Blocks until the current nydusd has exited, and receives its state.
    pub(crate) fn wait_for_handover(&self) -> io::Result<Inheritance> {
        let (local, remote) = socket_pair()?;
        let pid = std::process::id().cast_signed();
        let status = self.request_with(&Request::Apply { pid }, &[&remote])?;
        match status.error {
            Some(error) => Err(io::Error::other(error)),
            None => Inheritance::wait(local),
        }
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
