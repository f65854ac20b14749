//! What a connection is doing, and when it times out.
//!
//! hyper's own timeout for headers covers neither the detection of the protocol nor HTTP/2, and is also its timeout for
//! idle connections.

use std::net::IpAddr;
use std::os::fd::RawFd;
use std::sync::Mutex;
use std::time::Duration;

use nix::sys::socket::{MsgFlags, recv};
use nydus_host::sync::lock;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// For the line and headers of a request.
pub(super) const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two requests. Our own clients close after 45 s, so none of their requests meets a closing connection.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Activity {
    pub(super) from: IpAddr,
    pub(super) displaced: CancellationToken,
    state: Mutex<State>,
}

#[derive(Debug, smart_default::SmartDefault)]
struct State {
    #[default(Phase::Head)]
    phase: Phase,
    /// The last progress. Further bytes of an unfinished head are none.
    #[default(Instant::now())]
    since: Instant,
    requests: usize,
    /// The end of a response may wait in hyper's buffer after its request is over.
    is_write_blocked: bool,
    first_read: Option<Instant>,
    /// A thread works for the connection, and may hold a request that is not counted yet, or an unwritten response.
    is_polled: bool,
    /// While it is open.
    socket: Option<RawFd>,
}

/// What a connection does apart from its open requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Head,
    KeepAlive,
    Tunnel,
}

impl State {
    fn is_busy(&self) -> bool {
        self.requests > 0 || self.is_write_blocked
    }

    fn idle_since(&self) -> Option<Instant> {
        /// A caller needs a moment to send its request.
        const GRACE: Duration = Duration::from_millis(100);
        /// A silent tunnel may be waiting for the registry.
        const TUNNEL_GRACE: Duration = Duration::from_secs(3);
        let grace = if self.phase == Phase::Tunnel {
            TUNNEL_GRACE
        } else {
            GRACE
        };
        let since = self.first_read.map_or(self.since, |read| read.max(self.since));
        (!self.is_busy() && !self.is_polled).then(|| since + grace)
    }
}

impl Activity {
    pub(super) fn new(from: IpAddr) -> Self {
        Self {
            from,
            displaced: CancellationToken::new(),
            state: Mutex::default(),
        }
    }

    /// Returns the number of requests that were open already.
    pub(super) fn begin_request(&self) -> usize {
        let mut state = lock(&self.state);
        if state.phase == Phase::Head {
            state.phase = Phase::KeepAlive;
        }
        state.since = Instant::now();
        state.requests += 1;
        state.requests - 1
    }

    pub(super) fn end_request(&self) {
        let mut state = lock(&self.state);
        state.since = Instant::now();
        state.requests -= 1;
    }

    pub(super) fn begin_tunnel(&self) {
        lock(&self.state).phase = Phase::Tunnel;
    }

    pub(super) fn set_socket(&self, socket: Option<RawFd>) {
        lock(&self.state).socket = socket;
    }

    /// Drives the connection's future. The connection is not idle while a thread is in it, however long that thread
    /// waits for a processor.
    pub(super) async fn drive<T>(&self, serving: impl Future<Output = T>) -> T {
        let mut serving = std::pin::pin!(serving);
        std::future::poll_fn(|context| {
            lock(&self.state).is_polled = true;
            let outcome = serving.as_mut().poll(context);
            lock(&self.state).is_polled = false;
            outcome
        })
        .await
    }

    /// Whether it is idle, and the caller has sent no bytes that this process has yet to read. One lock covers both
    /// looks, or a request that is read between them would escape both.
    pub(super) fn can_be_closed(&self) -> bool {
        let state = lock(&self.state);
        let has_unread = |socket| recv(socket, &mut [0], MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT) == Ok(1);
        state.idle_since().is_some_and(|since| since <= Instant::now()) && !state.socket.is_some_and(has_unread)
    }

    pub(super) fn note_read(&self) {
        let mut state = lock(&self.state);
        state.first_read.get_or_insert_with(Instant::now);
        match state.phase {
            Phase::KeepAlive if !state.is_busy() => state.phase = Phase::Head,
            Phase::Tunnel => {}
            Phase::Head | Phase::KeepAlive => return,
        }
        state.since = Instant::now();
    }

    pub(super) fn note_write(&self, is_blocked: bool) {
        let mut state = lock(&self.state);
        state.is_write_blocked = is_blocked;
        if !is_blocked {
            state.since = Instant::now();
        }
    }

    /// Returns since when closing it would interrupt nothing; that may be in the future.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        lock(&self.state).idle_since()
    }

    pub(super) async fn timed_out(&self, silence: Duration) {
        while let Some(left) = self.time_left(silence) {
            // The phase may change to the one with the shortest timeout.
            tokio::time::sleep(left.min(HEAD_TIMEOUT)).await;
        }
    }

    fn time_left(&self, silence: Duration) -> Option<Duration> {
        let state = lock(&self.state);
        let limit = match state.phase {
            _ if state.is_busy() => silence,
            Phase::Tunnel => silence,
            Phase::Head => HEAD_TIMEOUT,
            Phase::KeepAlive => IDLE_TIMEOUT,
        };
        limit.checked_sub(state.since.elapsed()).filter(|left| !left.is_zero())
    }
}
