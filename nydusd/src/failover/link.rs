//! nydusd's connection to its holder, and the thread that restarts the holder.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nydus_host::sync::lock;
use nydusd_api::holder::{HOLDER_NAME as NAME, VARIABLE, protocol_error, send};

use super::HOLDER;
use super::message::{FromHolder, Inheritance, ToHolder, receive, socket_pair};
use crate::fuse::Session;
use crate::fuse::requests::Requests;
use crate::sys::shared;

/// The delay after a failed attempt to start a holder.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Milliseconds between heartbeats.
const HEARTBEAT_MS: u16 = 1000;

/// How long [`Link::wait_for_holder`] waits.
const RESTART_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Link {
    socket: Mutex<Arc<OwnedFd>>,
    path: Option<PathBuf>,
    layout: u64,
    ending: AtomicBool,
}

/// The state that is passed to each new holder.
#[derive(Debug)]
struct HolderSpec {
    device: File,
    requests: Arc<Requests>,
    noxattr: Option<(File, Arc<Requests>)>,
    /// The holder's control socket.
    socket: Option<PathBuf>,
    /// Whether the holder starts successors.
    starts: bool,
}

impl Link {
    /// Starts a holder for the connections of a session.
    pub(crate) fn start(session: &Session, socket: Option<PathBuf>, starts: bool) -> io::Result<Arc<Self>> {
        let spec = HolderSpec::new(session, socket, starts)?;
        let socket = spec.start()?;
        Self::watch(spec, socket)
    }

    /// Continues with the holder that handed over the connection.
    pub(crate) fn resume(
        inherited: Inheritance,
        session: &Session,
        socket: Option<PathBuf>,
        starts: bool,
    ) -> io::Result<Arc<Self>> {
        Self::watch(HolderSpec::new(session, socket, starts)?, inherited.socket)
    }

    fn watch(spec: HolderSpec, socket: OwnedFd) -> io::Result<Arc<Self>> {
        let link = Arc::new(Self {
            socket: Mutex::new(Arc::new(socket)),
            path: spec.socket.clone(),
            layout: spec.requests.layout(),
            ending: AtomicBool::new(false),
        });
        let watching = link.clone();
        std::thread::Builder::new()
            .name("holder_watch".to_owned())
            .spawn(move || watching.supervise(&spec))?;
        Ok(link)
    }

    /// Reports that this process serves.
    pub(crate) fn serving(&self) {
        self.send_message(&ToHolder::Serving);
    }

    /// Returns the layout of the connection.
    pub(crate) fn layout(&self) -> u64 {
        self.layout
    }

    /// Waits until there is a holder; returns false if none can be started.
    pub(crate) fn wait_for_holder(&self) -> bool {
        let started = Instant::now();
        while self.poll_holder(0) {
            if started.elapsed() > RESTART_TIMEOUT {
                return false;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        true
    }

    /// Waits for a message from the holder, or for its exit.
    fn poll_holder(&self, milliseconds: u16) -> bool {
        poll(
            &mut [PollFd::new(self.socket().as_fd(), PollFlags::POLLIN)],
            PollTimeout::from(milliseconds),
        ) != Ok(0)
    }

    /// Returns the holder's control socket.
    pub(crate) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Reports that this process exits, and that a supervisor starts the successor.
    pub(crate) fn leave(&self) {
        self.ending.store(true, Ordering::Release);
        self.send_message(&ToHolder::Leaving);
    }

    /// Makes the holder exit.
    pub(crate) fn close(&self) {
        self.ending.store(true, Ordering::Release);
        self.send_message(&ToHolder::Closing);
    }

    fn send_message(&self, message: &ToHolder) {
        if let Err(error) = send(&self.socket(), message, &[]) {
            tracing::debug!(%error, ?message, "nydus-holder unreachable");
        }
    }

    fn socket(&self) -> Arc<OwnedFd> {
        lock(&self.socket).clone()
    }

    /// Sends heartbeats, and replaces a dead holder.
    fn supervise(&self, spec: &HolderSpec) {
        loop {
            spec.requests.heartbeat();
            if !self.poll_holder(HEARTBEAT_MS) {
                continue;
            }
            match receive::<FromHolder>(&self.socket()) {
                Ok((Some(_), _)) => continue,
                Ok((None, _)) => {}
                Err(error) => tracing::warn!(%error, "invalid message from nydus-holder"),
            }

            if self.ending.load(Ordering::Acquire) {
                return;
            }
            match spec.start() {
                Ok(socket) => {
                    *lock(&self.socket) = Arc::new(socket);
                    tracing::warn!("nydus-holder died and was restarted");
                }
                Err(error) => {
                    tracing::error!(%error, "cannot restart nydus-holder; retrying");
                    std::thread::sleep(RETRY_INTERVAL);
                }
            }
        }
    }
}

impl HolderSpec {
    fn new(session: &Session, socket: Option<PathBuf>, starts: bool) -> io::Result<Self> {
        let mut connections = session.connections()?.into_iter();
        let (device, requests) = connections.next().expect("a session has a connection");
        Ok(Self {
            device,
            requests,
            noxattr: connections.next(),
            socket,
            starts,
        })
    }

    /// Starts a holder and waits for its acknowledgement.
    fn start(&self) -> io::Result<OwnedFd> {
        let (local, remote) = socket_pair()?;
        let program = File::open("/proc/self/exe")?;
        // A separate process group keeps terminal signals away.
        let holder = Command::new("/proc/self/exe")
            // At shutdown systemd neither signals nor waits for a process whose name starts with `@`. The holder exits
            // with nydusd.
            .arg0(format!("@{NAME}"))
            // Shows in `ps` which daemon the holder belongs to.
            .args(&self.socket)
            .env(VARIABLE, HOLDER)
            .stdin(Stdio::from(remote))
            .process_group(0)
            .spawn()?;

        // The holder gets what it needs to watch this process and to start a successor.
        let pid = std::process::id().cast_signed();
        let message = ToHolder::Hold {
            arguments: std::env::args_os()
                .map(|argument| argument.as_bytes().to_vec())
                .collect(),
            socket: self.socket.as_ref().map(|path| path.as_os_str().as_bytes().to_vec()),
            pid,
            starts: self.starts,
        };
        let process = shared::pidfd_open(pid)?;
        let mut given: Vec<&dyn AsFd> = vec![&self.device, self.requests.file(), &process, &program];
        if let Some((device, requests)) = &self.noxattr {
            given.extend([device as &dyn AsFd, requests.file()]);
        }
        send(&local, &message, &given)?;

        match receive(&local)? {
            (Some(FromHolder::Held), _) => {
                reap(holder);
                Ok(local)
            }
            _ => Err(protocol_error("nydus-holder exited immediately")),
        }
    }
}

/// Reaps the holder in a background thread.
fn reap(mut holder: std::process::Child) {
    let waiting = move || {
        if let Err(error) = holder.wait() {
            tracing::debug!(%error, "cannot reap nydus-holder");
        }
    };
    if let Err(error) = std::thread::Builder::new()
        .name("holder_wait".to_owned())
        .spawn(waiting)
    {
        tracing::debug!(%error, "cannot start the thread that reaps nydus-holder");
    }
}
