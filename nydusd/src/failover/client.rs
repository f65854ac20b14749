//! Requests to a holder, from the snapshotter and `nydusctl`.
//!
//! One JSON value each way over a unix socket beside that of the API.

use std::io::{self, BufRead, BufReader};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nydus_registry::input;
use serde::{Deserialize, Serialize};

use super::message::{Inheritance, pair, send};
use super::{broken, holder_socket, runs};
use crate::api::address::Address;

/// How long a question may take. A holder answers at once, unless it waits for a new program to say what it can take over: 5 s at most.
const PATIENCE: Duration = Duration::from_secs(8);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long a holder may be missing before an upgrade gives up: nydusd replaces one that died or is outdated.
const RESTART: Duration = Duration::from_secs(2);

/// A request to the holder.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Question {
    /// Which process serves.
    Status,
    /// To give the mount up.
    Close,
    /// To serve next. The socket for the handover comes with it.
    Apply {
        /// The process.
        pid: i32,
    },
    /// To have another program serve.
    Replace {
        /// Its path.
        program: PathBuf,
    },
}

/// The holder's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HolderStatus {
    /// The process that serves, or is about to.
    pub pid: Option<i32>,
    /// Whether it serves.
    pub serving: bool,
    /// Why the last thing that was asked for was not done.
    pub error: Option<String>,
    /// Why the last successor was started. Holders outlive upgrades, and older ones do not send this.
    #[serde(default)]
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
        Self { pid, serving, error: None, takeover }
    }
}

/// The holder of one nydusd. Its calls block for a moment.
#[derive(Debug, Clone)]
pub struct HolderClient(PathBuf);

impl HolderClient {
    /// Names the nydusd by its API socket.
    pub fn of(apisock: &Path) -> Self {
        Self(holder_socket(apisock))
    }

    /// Asks which process serves.
    ///
    /// # Errors
    /// When there is no holder.
    pub fn status(&self) -> io::Result<HolderStatus> {
        self.ask(&Question::Status)
    }

    /// Makes the holder give the mount up: when its nydusd ends, no other one is started.
    ///
    /// # Errors
    /// When there is no holder.
    pub fn close(&self) -> io::Result<HolderStatus> {
        self.ask(&Question::Close)
    }

    /// Has another program take over from the one that serves.
    ///
    /// # Errors
    /// When there is no holder, or the program cannot take over. Then the one that serves is left alone.
    pub fn replace(&self, program: &Path) -> io::Result<HolderStatus> {
        let status = self.ask(&Question::Replace { program: program.to_owned() })?;
        match status.error {
            Some(error) => Err(io::Error::other(error)),
            None => Ok(status),
        }
    }

    /// As [`Self::replace`], but blocks until the new program serves.
    ///
    /// # Errors
    /// Also when the new program failed and the previous one serves again.
    pub fn upgrade(&self, program: &Path) -> io::Result<()> {
        // A holder of layout 1 rolls back at once if it is asked while a successor starts. It is asked again then.
        for _ in 0..2 {
            let asked = self.replace(program)?;
            if self.serves_next(asked.pid, program)? {
                return Ok(());
            }
            if asked.serving || asked.takeover == Takeover::Upgrade {
                break;
            }
        }
        let program = program.display();
        Err(io::Error::other(format!("{program} failed during takeover and was rolled back: see nydusd's log")))
    }

    /// Waits until another process serves than `previous`; returns whether it runs `program`.
    fn serves_next(&self, previous: Option<i32>, program: &Path) -> io::Result<bool> {
        let mut answered = Instant::now();
        loop {
            let serves = self.status().and_then(|status| match status.pid {
                // The holder responds before it handles the exit of the previous process.
                Some(pid) if status.serving && status.pid != previous => match runs(pid, program) {
                    // A caller in another PID namespace has only the holder's word.
                    Err(error) if error.kind() == io::ErrorKind::NotFound && answered.elapsed() > RESTART / 2 => {
                        Ok(Some(status.takeover != Takeover::Rollback))
                    }
                    runs => runs.map(Some),
                },
                _ => Ok(None),
            });
            match serves {
                Ok(Some(serves)) => return Ok(serves),
                Ok(None) => answered = Instant::now(),
                Err(error) if answered.elapsed() > RESTART => {
                    return Err(broken(format!("nydusd exited during the upgrade: {error}")));
                }
                Err(_) => {}
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Names a holder by its own socket.
    pub(crate) fn at(socket: PathBuf) -> Self {
        Self(socket)
    }

    /// Waits until the process that serves has ended, and takes over. Blocks for as long as that takes.
    pub(crate) fn apply(&self) -> io::Result<Inheritance> {
        let (ours, theirs) = pair()?;
        let pid = std::process::id().cast_signed();
        let status = self.ask_with(&Question::Apply { pid }, &[&theirs])?;
        match status.error {
            Some(error) => Err(io::Error::other(error)),
            None => Inheritance::wait(ours),
        }
    }

    fn ask(&self, question: &Question) -> io::Result<HolderStatus> {
        self.ask_with(question, &[])
    }

    fn ask_with(&self, question: &Question, descriptors: &[&dyn AsFd]) -> io::Result<HolderStatus> {
        let stream = UnixStream::connect(Address::of(&self.0)?.path())?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_write_timeout(Some(PATIENCE))?;
        let stream = OwnedFd::from(stream);
        send(&stream, question, descriptors)?;
        let stream = UnixStream::from(stream);
        let mut answer = String::new();
        BufReader::new(io::Read::take(stream, input::MAX_CONFIG)).read_line(&mut answer)?;
        serde_json::from_str(&answer)
            .map_err(|error| broken(format!("invalid response from nydus-holder `{}`: {error}", answer.trim())))
    }
}
