//! nydusd's side: it has a holder as long as it serves.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::message::{FromHolder, Inheritance, ToHolder, pair, receive, send};
use super::{HOLDER, HOLDER_NAME as NAME, VARIABLE, broken};
use crate::fuse::requests::Requests;
use crate::sys::shared;

/// How long to wait before another holder is started, where that did not work.
const PAUSE: Duration = Duration::from_secs(1);

/// Milliseconds after which the holder is shown again that this process is not stopped.
const PULSE: u16 = 1000;

/// The tie to a holder.
#[derive(Debug)]
pub(crate) struct Link {
    socket: Mutex<Arc<OwnedFd>>,
    path: Option<PathBuf>,
    ending: AtomicBool,
}

/// What a holder is given.
#[derive(Debug)]
struct Held {
    device: File,
    requests: Arc<Requests>,
    /// Where the holder answers.
    socket: Option<PathBuf>,
    /// Whether it starts successors.
    starts: bool,
}

impl Link {
    /// Starts a holder for a connection.
    pub(crate) fn start(
        device: &File,
        requests: &Arc<Requests>,
        socket: Option<PathBuf>,
        starts: bool,
    ) -> io::Result<Arc<Self>> {
        let held = Held::new(device, requests, socket, starts)?;
        let socket = held.start()?;
        Self::watch(held, socket)
    }

    /// Goes on with the holder that handed over the connection.
    pub(crate) fn resume(
        inherited: Inheritance,
        requests: &Arc<Requests>,
        socket: Option<PathBuf>,
        starts: bool,
    ) -> io::Result<Arc<Self>> {
        Self::watch(Held::new(&inherited.device, requests, socket, starts)?, inherited.socket)
    }

    fn watch(held: Held, socket: OwnedFd) -> io::Result<Arc<Self>> {
        let (path, ending) = (held.socket.clone(), AtomicBool::new(false));
        let link = Arc::new(Self { socket: Mutex::new(Arc::new(socket)), path, ending });
        let watching = link.clone();
        std::thread::Builder::new().name("holder_watch".to_owned()).spawn(move || watching.look_after(&held))?;
        Ok(link)
    }

    /// Says that this process serves.
    pub(crate) fn serving(&self) {
        self.tell(&ToHolder::Serving);
    }

    /// Returns where the holder answers.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Says that this process ends, and another one will apply.
    pub(crate) fn leave(&self) {
        self.ending.store(true, Ordering::Release);
        self.tell(&ToHolder::Leaving);
    }

    /// Says that there is nothing to hold any more.
    pub(crate) fn close(&self) {
        self.ending.store(true, Ordering::Release);
        self.tell(&ToHolder::Closing);
    }

    fn tell(&self, message: &ToHolder) {
        if let Err(error) = send(&self.socket(), message, &[]) {
            tracing::debug!(%error, ?message, "nydus-holder unreachable");
        }
    }

    fn socket(&self) -> Arc<OwnedFd> {
        self.socket.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Starts another holder whenever there is none.
    fn look_after(&self, held: &Held) {
        loop {
            held.requests.beat();
            let socket = self.socket();
            if poll(&mut [PollFd::new(socket.as_fd(), PollFlags::POLLIN)], PollTimeout::from(PULSE)) == Ok(0) {
                continue;
            }
            match receive(&socket) {
                Ok((Some(FromHolder::Leaving), _)) => {
                    tracing::info!("nydus-holder was stopped; failover is disabled");
                    return;
                }
                Ok((Some(_), _)) => continue,
                Ok((None, _)) => {}
                Err(error) => tracing::warn!(%error, "invalid message from nydus-holder"),
            }
            if self.ending.load(Ordering::Acquire) {
                return;
            }
            match held.start() {
                Ok(socket) => {
                    *self.socket.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(socket);
                    tracing::warn!("nydus-holder died and was restarted");
                }
                Err(error) => {
                    tracing::error!(%error, "cannot restart nydus-holder; retrying");
                    std::thread::sleep(PAUSE);
                }
            }
        }
    }
}

impl Held {
    fn new(device: &File, requests: &Arc<Requests>, socket: Option<PathBuf>, starts: bool) -> io::Result<Self> {
        Ok(Self { device: device.try_clone()?, requests: requests.clone(), socket, starts })
    }

    /// Starts a holder, and returns once it holds.
    fn start(&self) -> io::Result<OwnedFd> {
        let (ours, theirs) = pair()?;
        let program = File::open("/proc/self/exe")?;
        // A group of its own: what a terminal sends is not for it.
        let holder = Command::new("/proc/self/exe")
            .arg0(NAME)
            // So that one sees whose holder it is.
            .args(&self.socket)
            .env(VARIABLE, HOLDER)
            .stdin(Stdio::from(theirs))
            .process_group(0)
            .spawn()?;
        let pid = std::process::id().cast_signed();
        let message = ToHolder::Hold {
            arguments: std::env::args_os().map(|argument| argument.as_bytes().to_vec()).collect(),
            socket: self.socket.as_ref().map(|path| path.as_os_str().as_bytes().to_vec()),
            pid,
            starts: self.starts,
        };
        let process = shared::process(pid)?;
        let given: [&dyn AsFd; 4] = [&self.device, self.requests.file(), &process, &program];
        send(&ours, &message, &given)?;
        match receive(&ours)? {
            (Some(FromHolder::Held), _) => {
                reap(holder);
                Ok(ours)
            }
            _ => Err(broken("nydus-holder exited immediately")),
        }
    }
}

/// Waits for the end of a holder, which would stay a zombie.
fn reap(mut holder: std::process::Child) {
    let waiting = move || {
        if let Err(error) = holder.wait() {
            tracing::debug!(%error, "cannot reap nydus-holder");
        }
    };
    if let Err(error) = std::thread::Builder::new().name("holder_wait".to_owned()).spawn(waiting) {
        tracing::debug!(%error, "cannot start the thread that reaps nydus-holder");
    }
}
