//! The holder: keeps the FUSE connection open, watches nydusd and starts its successors.

use std::collections::VecDeque;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::time::{Duration, Instant};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::signal::{SigSet, Signal, kill};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::Pid;
use nydus_control::address::Address;
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::input::if_exists;
use nydus_host::private;
use nydusd_api::holder::{HolderStatus, Request, Takeover, VARIABLE, protocol_error, send};

use super::message::{Connection, FromHolder, ToHolder, receive, socket_pair};
use super::scanners::ScannerWatch;
use super::{SUCCESSOR, program};
use crate::crashed::restore_parent_dir;
use crate::fuse::requests::Observer;
use crate::sys::shared;

/// For how long successors are started. When the last has failed, readers get errors.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the first successor may take to start, before another is tried or an upgrade is rolled back.
const FIRST_START_TIMEOUT: Duration = Duration::from_secs(30);

/// nydusd counts as hung if a request is overdue by more milliseconds.
const MAX_OVERDUE_MS: u64 = 10_000;

/// Between checks for a hung nydusd.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// nydusd counts as stopped after this many checks without a heartbeat. Its pending requests may still be unread.
const MAX_MISSED_HEARTBEATS: u32 = 5;

/// The first and the longest delay before a short-lived successor is restarted.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(2));

const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

/// Runs the holder process.
pub fn run() -> ExitCode {
    super::set_process_name(c"nydus-holder");
    // The holder logs to stderr.
    if let Err(error) = crate::log::init("info", None, 0) {
        tracing::debug!(%error, "cannot open the holder's log");
    }
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT]);
    let signals = signals
        .thread_block()
        .and_then(|()| SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC));
    match signals
        .map_err(io::Error::from)
        .and_then(|signals| Holder::begin()?.hold(&signals))
    {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!(%error, "nydus-holder failed");
            ExitCode::FAILURE
        }
    }
}

/// A nydusd process.
#[derive(Debug)]
struct Server {
    pid: Pid,
    process: OwnedFd,
    socket: OwnedFd,
    /// The other end of `socket` is closed.
    disconnected: bool,
    /// It announced its exit.
    leaving: bool,
    /// It was killed for an upgrade.
    replaced: bool,
    serving: bool,
    since: Instant,
}

impl Server {
    fn new(pid: i32, process: OwnedFd, socket: OwnedFd) -> Self {
        let pid = Pid::from_raw(pid);
        let since = Instant::now();
        Self {
            pid,
            process,
            socket,
            disconnected: false,
            leaving: false,
            replaced: false,
            serving: false,
            since,
        }
    }
}

/// A FUSE connection, and the view of its requests.
#[derive(Debug)]
struct Held {
    connection: Connection,
    observer: Observer,
}

impl Held {
    fn new(connection: Connection) -> io::Result<Self> {
        Ok(Self {
            observer: Observer::new(connection.memory.try_clone()?)?,
            connection,
        })
    }
}

#[derive(Debug)]
struct Holder {
    main: Held,
    noxattr: Option<Held>,
    scanners: ScannerWatch,
    arguments: Vec<OsString>,
    program: File,
    /// The program to roll back to during an upgrade.
    fallback: Option<File>,
    takeover: Takeover,
    path: Option<PathBuf>,
    listener: Option<UnixListener>,
    server: Option<Server>,
    /// Whether the holder starts successors, instead of a supervisor.
    starts: bool,
    /// Successors started by a supervisor, in order of arrival.
    waiting: VecDeque<Server>,
    /// The last heartbeat, and the number of checks since it changed.
    last_heartbeat: (u64, u32),
    by_fault: bool,
    failing_since: Option<Instant>,
    /// Exit with nydusd instead of starting a successor.
    closing: bool,
    next: Instant,
    backoff: Duration,
}

enum Next {
    Hold,
    End,
}

impl Holder {
    /// Receives the FUSE connection from the nydusd that started this holder.
    fn begin() -> io::Result<Self> {
        let socket = shared::standard_input()?;
        let (message, descriptors) = receive(&socket)?;
        let Some(ToHolder::Hold {
            arguments,
            socket: path,
            pid,
            starts,
        }) = message
        else {
            return Err(protocol_error(
                "no FUSE connection received: only nydusd can start nydus-holder",
            ));
        };
        let mut descriptors = descriptors.into_iter();
        let main = Connection::take(&mut descriptors);
        let (Some(main), Some(process), Some(program)) = (main, descriptors.next(), descriptors.next()) else {
            return Err(protocol_error("too few file descriptors received from nydusd"));
        };

        let noxattr = Connection::take(&mut descriptors);
        let mut holder = Self {
            scanners: ScannerWatch::start([&main].into_iter().chain(&noxattr), Pid::from_raw(pid))?,
            main: Held::new(main)?,
            noxattr: noxattr.map(Held::new).transpose()?,
            arguments: arguments.into_iter().map(OsString::from_vec).collect(),
            program: program.into(),
            fallback: None,
            takeover: Takeover::default(),
            path: path.map(|path| OsString::from_vec(path).into()),
            listener: None,
            server: None,
            starts,
            waiting: VecDeque::new(),
            last_heartbeat: (0, 0),
            by_fault: false,
            failing_since: None,
            closing: false,
            next: Instant::now(),
            backoff: BACKOFF.0,
        };

        holder.listen();

        // If nydusd has died meanwhile, the main loop handles that.
        if let Err(error) = send(&socket, &FromHolder::Held, &[]) {
            tracing::debug!(%error, "nydusd has already exited");
        }
        let server = Server {
            serving: true,
            ..Server::new(pid, process, socket)
        };
        Ok(Self {
            server: Some(server),
            ..holder
        })
    }

    /// Runs the holder's event loop, which watches nydusd and replaces it when it dies, until shutdown or a failed
    /// failover.
    ///
    /// With `starts`, the holder starts each successor itself. Otherwise it admits one that a supervisor has started.
    fn hold(mut self, signals: &SignalFd) -> io::Result<()> {
        let mut checked = Instant::now();
        loop {
            let [process, socket, signal, listener] = self.wait(signals)?;
            if signal {
                signals.read_signal()?;
                // nydusd may get the same signal, and decides whether containers still need both processes.
                if self.server.is_none() && !self.starts {
                    break;
                }
                tracing::info!("signal ignored: nydus-holder ends with its nydusd");
            }
            // All of nydusd's messages are read before its exit is handled: the last may forbid a successor.
            if socket {
                match self.on_message()? {
                    Next::Hold => continue,
                    Next::End => break,
                }
            }
            if process {
                self.on_exit();
            }
            if listener {
                self.respond();
            }

            if self.server.is_none() && self.closing {
                break;
            }
            if self.server.is_none() && Instant::now() >= self.next {
                if self
                    .failing_since
                    .is_some_and(|since| since.elapsed() > FAILOVER_TIMEOUT)
                {
                    tracing::error!(
                        after = ?FAILOVER_TIMEOUT,
                        "nydusd failover failed: containers that use its images get I/O errors and must be restarted"
                    );
                    break;
                }
                self.start_successor();
            }

            if checked.elapsed() >= CHECK_INTERVAL {
                checked = Instant::now();
                self.check_health();
                if self.path.as_ref().is_some_and(|path| !path.exists()) {
                    self.listen();
                }
            }
        }

        if let Some(path) = &self.path
            && let Err(error) = std::fs::remove_file(path)
        {
            tracing::debug!(%error, path = %path.display(), "cannot delete socket");
        }
        Ok(())
    }

    /// Binds the control socket, replacing that of an earlier holder. Failover works without it.
    fn listen(&mut self) {
        let Some(path) = &self.path else { return };
        match listen(path) {
            Ok(listener) => self.listener = Some(listener),
            Err(error) => tracing::warn!(%error, path = %path.display(), "cannot listen; upgrades are not possible"),
        }
    }

    /// Polls nydusd's pidfd, its socket, the signalfd and the listener; returns their readiness in this order.
    fn wait(&self, signals: &SignalFd) -> io::Result<[bool; 4]> {
        let timeout = match &self.server {
            Some(_) => CHECK_INTERVAL,
            None => self.next.saturating_duration_since(Instant::now()).min(CHECK_INTERVAL) + Duration::from_millis(1),
        };
        let mut watched = vec![(2, PollFd::new(signals.as_fd(), PollFlags::POLLIN))];
        if let Some(server) = &self.server {
            watched.push((0, PollFd::new(server.process.as_fd(), PollFlags::POLLIN)));
            if !server.disconnected {
                watched.push((1, PollFd::new(server.socket.as_fd(), PollFlags::POLLIN)));
            }
        }
        if let Some(listener) = &self.listener {
            watched.push((3, PollFd::new(listener.as_fd(), PollFlags::POLLIN)));
        }
        let mut polled: Vec<PollFd<'_>> = watched.iter().map(|(_, descriptor)| descriptor.clone()).collect();
        match poll(&mut polled, PollTimeout::try_from(timeout).unwrap_or(PollTimeout::MAX)) {
            Ok(_) | Err(nix::errno::Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut ready = [false; 4];
        for ((which, _), descriptor) in watched.iter().zip(&polled) {
            ready[*which] = descriptor.any().unwrap_or(false);
        }
        Ok(ready)
    }

    fn on_message(&mut self) -> io::Result<Next> {
        let Some(server) = &mut self.server else {
            return Ok(Next::Hold);
        };
        match receive(&server.socket)?.0 {
            Some(ToHolder::Closing) => return Ok(Next::End),
            Some(ToHolder::Leaving) => server.leaving = true,
            Some(ToHolder::Serving) if server.replaced => {}
            Some(ToHolder::Serving) => {
                server.serving = true;
                self.failing_since = None;
                self.fallback = None;
                tracing::info!(pid = server.pid.as_raw(), after = ?server.since.elapsed(), "new nydusd is serving");
                self.scanners.set_server(Some(server.pid));
                self.held().for_each(|held| held.observer.occupy());
            }
            Some(ToHolder::Hold { .. }) => tracing::warn!("duplicate handover from nydusd ignored"),
            None => server.disconnected = true,
        }
        Ok(Next::Hold)
    }

    /// Reaps a nydusd that has exited, logs why, and decides when its successor starts.
    fn on_exit(&mut self) {
        let Some(server) = self.server.take() else { return };
        self.held().for_each(|held| held.observer.vacate());
        self.scanners.set_server(None);

        // The exit status is available only for the holder's own children.
        let died = waitpid(server.pid, Some(WaitPidFlag::WNOHANG));
        let faults = [
            Signal::SIGSEGV,
            Signal::SIGBUS,
            Signal::SIGABRT,
            Signal::SIGILL,
            Signal::SIGFPE,
        ];
        // The successor fails requests that were pending at too many deaths, and weighs a crash more than a kill.
        self.by_fault = matches!(died, Ok(WaitStatus::Signaled(_, signal, _)) if faults.contains(&signal));
        let how = match died {
            Ok(WaitStatus::Signaled(_, signal, _)) => signal.to_string(),
            Ok(WaitStatus::Exited(_, code)) => format!("exit code {code}"),
            _ => "unknown".to_owned(),
        };
        let lived = server.since.elapsed();

        if !self.starts {
            // The supervisor starts the successor.
            tracing::info!(
                pid = server.pid.as_raw(),
                died = how,
                left = server.leaving,
                "nydusd exited; reads wait for its successor"
            );
            self.failing_since.get_or_insert_with(Instant::now);
            return;
        }
        if server.replaced {
            tracing::info!(pid = server.pid.as_raw(), "nydusd stopped for an upgrade");
            return;
        }

        if server.serving {
            self.takeover = Takeover::Failover;
            tracing::warn!(
                pid = server.pid.as_raw(),
                died = how,
                "nydusd died; restarting it while reads wait"
            );
        } else {
            tracing::error!(
                pid = server.pid.as_raw(),
                died = how,
                ?lived,
                "new nydusd died during takeover"
            );
            self.failing_since.get_or_insert(server.since);
            // If this was an upgrade, the next successor runs the previous program.
            self.roll_back();
        }

        // Only a failed takeover delays the next start. A nydusd that has served for a while resets that delay.
        if server.serving && lived > BACKOFF.1 {
            self.backoff = BACKOFF.0;
            self.next = Instant::now();
        } else {
            let delay = if server.serving { Duration::ZERO } else { self.backoff };
            self.next = Instant::now() + delay;
            // Backoff does not help against an external kill.
            if !matches!(died, Ok(WaitStatus::Signaled(_, Signal::SIGKILL, _))) {
                self.backoff = (self.backoff * 2).min(BACKOFF.1);
            }
        }
    }

    fn held(&self) -> impl Iterator<Item = &Held> {
        std::iter::once(&self.main).chain(&self.noxattr)
    }

    /// Sends a successor the FUSE device and the request memory of each connection.
    fn hand_over(&self, socket: &OwnedFd) -> io::Result<()> {
        let descriptors: Vec<&dyn AsFd> = self
            .held()
            .flat_map(|Held { connection, .. }| [&connection.device as &dyn AsFd, &connection.memory])
            .collect();
        let message = FromHolder::Take {
            by_fault: self.by_fault,
            extended: true,
        };
        send(socket, &message, &descriptors)
    }

    /// Returns to the previous program if an upgrade is in progress.
    fn roll_back(&mut self) {
        if let Some(fallback) = self.fallback.take() {
            tracing::error!("nydusd upgrade failed; rolling back");
            self.program = fallback;
            self.takeover = Takeover::Rollback;
        }
    }

    /// Starts or admits a successor, and passes it the connection.
    fn start_successor(&mut self) {
        if !self.starts {
            return self.admit();
        }
        match self.start() {
            Ok(server) => self.server = Some(server),
            Err(error) => {
                tracing::error!(%error, "cannot restart nydusd");
                self.roll_back();
                self.failing_since.get_or_insert_with(Instant::now);
                self.next = Instant::now() + self.backoff;
                self.backoff = (self.backoff * 2).min(BACKOFF.1);
            }
        }
    }

    /// Hands the connection to the first waiting successor that is alive.
    fn admit(&mut self) {
        while let Some(successor) = self.waiting.pop_front() {
            match self.hand_over(&successor.socket) {
                Ok(()) => {
                    self.server = Some(Server {
                        since: Instant::now(),
                        ..successor
                    });
                    return;
                }
                Err(error) => tracing::debug!(%error, pid = successor.pid.as_raw(), "waiting successor has exited"),
            }
        }
        self.next = Instant::now() + BACKOFF.0;
    }

    /// Starts a successor with nydusd's command line, and passes it the FUSE device and the pending requests.
    fn start(&self) -> io::Result<Server> {
        let (local, remote) = socket_pair()?;
        self.hand_over(&local)?;
        let (name, rest) = self
            .arguments
            .split_first()
            .ok_or_else(|| protocol_error("nydusd's command line is empty"))?;

        // The descriptor works even if the executable has been deleted.
        let program = format!("/proc/self/fd/{}", self.program.as_raw_fd());
        let mut command = Command::new(program);
        command
            .arg0(name)
            .args(rest)
            .env(VARIABLE, SUCCESSOR)
            .stdin(Stdio::from(remote))
            .process_group(0);
        let pid = command.spawn()?.id().cast_signed();
        Ok(Server::new(pid, shared::pidfd_open(pid)?, local))
    }

    /// Kills a nydusd that hangs, is stopped, or takes too long to start.
    fn check_health(&mut self) {
        let Some(server) = &self.server else { return };
        let overdue = self.held().map(|held| held.observer.overdue()).max();
        let overdue = overdue.filter(|_| server.serving).unwrap_or(0);
        let (last, missed) = self.last_heartbeat;
        let last_heartbeat = self.main.observer.last_heartbeat();
        self.last_heartbeat = (
            last_heartbeat,
            if server.serving && last_heartbeat == last {
                missed + 1
            } else {
                0
            },
        );
        let stopped = self.last_heartbeat.1 >= MAX_MISSED_HEARTBEATS;

        // After a failure this successor may be the last, and without it the containers lose their files.
        let start_timeout = match self.failing_since {
            Some(_) => RUNTIME_REQUEST,
            None => FIRST_START_TIMEOUT,
        };
        if overdue > MAX_OVERDUE_MS || stopped || (!server.serving && server.since.elapsed() > start_timeout) {
            let killed = kill(server.pid, Signal::SIGKILL);
            tracing::error!(
                pid = server.pid.as_raw(),
                overdue_ms = overdue,
                stopped,
                ?killed,
                "nydusd is not responding; killing it"
            );
            self.last_heartbeat.1 = 0;
        }
    }

    /// Serves one request on the holder's socket. The reply is the holder's status, with the error if there was one.
    fn respond(&mut self) {
        let Some(listener) = &self.listener else { return };
        let received = listener.accept().and_then(|(stream, _)| {
            // On some systems the stream inherits the listener's non-blocking mode.
            stream.set_nonblocking(false)?;
            stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
            stream.set_write_timeout(Some(REQUEST_TIMEOUT))?;
            let stream = OwnedFd::from(stream);
            let (request, descriptors) = receive(&stream)?;
            Ok((
                UnixStream::from(stream),
                request.ok_or(io::ErrorKind::UnexpectedEof)?,
                descriptors,
            ))
        });
        let (mut stream, request, descriptors): (_, Request, _) = match received {
            Ok(received) => received,
            Err(error) => {
                tracing::debug!(%error, "invalid request to the holder");
                return;
            }
        };

        let mut error = None;
        match request {
            Request::Status => {}
            // The holder then exits with nydusd instead of starting a successor.
            Request::Close => self.closing = true,
            Request::Apply { pid } => {
                error = self
                    .enqueue_successor(pid, descriptors)
                    .err()
                    .map(|error| error.to_string());
            }
            // An upgrade kills the running nydusd, and its successor runs `program`.
            Request::Replace { program } => error = self.replace(&program).err().map(|error| error.to_string()),
        }

        let server = self.server.as_ref();
        let mut status = HolderStatus::new(
            server.map(|server| server.pid.as_raw()),
            server.is_some_and(|it| it.serving),
            self.takeover,
        );
        status.error = error;
        if let Err(error) = send_message(&mut stream, &status) {
            tracing::debug!(%error, "cannot send the holder's response");
        }
    }

    fn enqueue_successor(&mut self, pid: i32, descriptors: Vec<OwnedFd>) -> io::Result<()> {
        let socket = descriptors
            .into_iter()
            .next()
            .ok_or_else(|| protocol_error("takeover request without a socket"))?;
        self.waiting
            .push_back(Server::new(pid, shared::pidfd_open(pid)?, socket));
        self.next = Instant::now();
        Ok(())
    }

    /// Starts an upgrade, provided that `program` can take over.
    fn replace(&mut self, program: &Path) -> io::Result<()> {
        // nydusd is not monitored while the program is probed.
        let new = program::open(program, self.main.observer.layout())?;
        let previous = std::mem::replace(&mut self.program, new);
        // The fallback stays the last program that served.
        self.fallback.get_or_insert(previous);
        (self.takeover, self.failing_since, self.next, self.backoff) =
            (Takeover::Upgrade, None, Instant::now(), BACKOFF.0);
        if let Some(server) = &mut self.server {
            server.replaced = true;
            server.serving = false;
            match kill(server.pid, Signal::SIGKILL) {
                Ok(()) | Err(nix::errno::Errno::ESRCH) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

fn send_message(stream: &mut UnixStream, status: &HolderStatus) -> io::Result<()> {
    let mut line = serde_json::to_vec(status)?;
    line.push(b'\n');
    stream.write_all(&line)
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    restore_parent_dir(path)?;
    if_exists(std::fs::remove_file(path))?;
    private::listen(Address::of(path)?.path())
}
