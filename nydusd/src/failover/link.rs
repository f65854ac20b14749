//! nydusd's side: it has a holder as long as it serves.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{getsockopt, sockopt};

use super::message::{FromHolder, Inheritance, ToHolder, pair, receive, send};
use super::{HOLDER, HOLDER_NAME as NAME, VARIABLE, broken};
use crate::fuse::requests::Requests;
use crate::sys::shared;

/// How long to wait before another holder is started, where that did not work.
const PAUSE: Duration = Duration::from_secs(1);

/// Milliseconds after which the holder is shown again that this process is not stopped.
const PULSE: u16 = 1000;

/// How long an outdated holder is kept after a takeover: the client that asked for the upgrade still polls it.
const HANDOVER: Duration = Duration::from_millis(200);

/// How long [`Link::wait_for_holder`] waits.
const RESTART: Duration = Duration::from_secs(5);

/// The tie to a holder.
#[derive(Debug)]
pub(crate) struct Link {
    socket: Mutex<Arc<OwnedFd>>,
    path: Option<PathBuf>,
    layout: u64,
    ending: AtomicBool,
    /// The holder may be of layout 1: it knows only the first slots, and ends on SIGTERM. It is replaced.
    outdated: AtomicBool,
    serving_since: OnceLock<Instant>,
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
        let socket = held.start(None)?;
        Self::watch(held, socket, false)
    }

    /// Goes on with the holder that handed over the connection.
    pub(crate) fn resume(
        inherited: Inheritance,
        requests: &Arc<Requests>,
        socket: Option<PathBuf>,
        starts: bool,
    ) -> io::Result<Arc<Self>> {
        Self::watch(
            Held::new(&inherited.device, requests, socket, starts)?,
            inherited.socket,
            starts && !inherited.extended,
        )
    }

    fn watch(held: Held, socket: OwnedFd, outdated: bool) -> io::Result<Arc<Self>> {
        let link = Arc::new(Self {
            socket: Mutex::new(Arc::new(socket)),
            path: held.socket.clone(),
            layout: held.requests.layout(),
            ending: AtomicBool::new(false),
            outdated: AtomicBool::new(outdated),
            serving_since: OnceLock::new(),
        });
        let watching = link.clone();
        std::thread::Builder::new().name("holder_watch".to_owned()).spawn(move || watching.look_after(&held))?;
        Ok(link)
    }

    /// Says that this process serves.
    pub(crate) fn serving(&self) {
        self.tell(&ToHolder::Serving);
        self.serving_since.get_or_init(Instant::now);
    }

    /// Returns the layout of the connection.
    pub(crate) fn layout(&self) -> u64 {
        self.layout
    }

    /// Waits until there is a holder that outlives SIGTERM; false if none can be started.
    pub(crate) fn wait_for_holder(&self) -> bool {
        let begun = Instant::now();
        while self.outdated.load(Ordering::Acquire) || self.has_news(0) {
            if begun.elapsed() > RESTART {
                return false;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        true
    }

    /// Waits so many milliseconds for a message of the holder, or its death.
    fn has_news(&self, milliseconds: u16) -> bool {
        poll(&mut [PollFd::new(self.socket().as_fd(), PollFlags::POLLIN)], PollTimeout::from(milliseconds)) != Ok(0)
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

    /// Starts another holder whenever there is none, or an outdated one.
    fn look_after(&self, held: &Held) {
        loop {
            held.requests.beat();
            let outdated = self.outdated.load(Ordering::Acquire);
            let replaces = if self.has_news(if outdated { PULSE / 20 } else { PULSE }) {
                match receive::<FromHolder>(&self.socket()) {
                    Ok((Some(_), _)) => continue,
                    Ok((None, _)) => {}
                    Err(error) => tracing::warn!(%error, "invalid message from nydus-holder"),
                }
                None
            } else if outdated && self.serving_since.get().is_some_and(|since| since.elapsed() >= HANDOVER) {
                // The holder made the pair of sockets.
                match getsockopt(&*self.socket(), sockopt::PeerCredentials) {
                    Ok(holder) if holder.pid() > 1 => Some(holder.pid()),
                    found => {
                        tracing::warn!(?found, "cannot find the outdated nydus-holder; it stays");
                        self.outdated.store(false, Ordering::Release);
                        continue;
                    }
                }
            } else {
                continue;
            };
            if self.ending.load(Ordering::Acquire) {
                return;
            }
            match held.start(replaces) {
                Ok(socket) => {
                    *self.socket.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(socket);
                    self.outdated.store(false, Ordering::Release);
                    // A supervisor may bring a successor of layout 1 at any time.
                    if held.starts {
                        held.requests.extend();
                    }
                    match replaces {
                        Some(pid) => tracing::info!(pid, "outdated nydus-holder replaced"),
                        None => tracing::warn!("nydus-holder died and was restarted"),
                    }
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
    fn start(&self, replaces: Option<i32>) -> io::Result<OwnedFd> {
        let (ours, theirs) = pair()?;
        let program = File::open("/proc/self/exe")?;
        // A group of its own: what a terminal sends is not for it.
        let holder = Command::new("/proc/self/exe")
            // At shutdown systemd neither signals nor waits for a process whose name begins so. The holder ends with nydusd.
            .arg0(format!("@{NAME}"))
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
            replaces,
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
