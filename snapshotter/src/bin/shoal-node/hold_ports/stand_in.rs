//! Answers on `pod_listen` while the mirror restarts, so that downloads in pods go on by themselves.
//!
//! `hf` resumes a broken download, but gives up at a refused connection. It repeats a request that is answered with 429,
//! and so do pip and uv. Each does that only a few times, so the answer is held back.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_host::{ports, sockets};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{Reservation, reserve};

/// After this, the mirror counts as down, and connections are refused.
const MAX_ABSENCE: Duration = Duration::from_secs(180);
/// Below the 10 s that `hf` waits for an answer.
const HOLD: Duration = Duration::from_secs(8);
const MAX_CONNECTIONS: usize = 512;
const MAX_REQUEST: usize = 16 << 10;
const ANSWER: &[u8] =
    b"HTTP/1.1 429 Too Many Requests\r\nRetry-After: 1\r\nConnection: close\r\nContent-Length: 35\r\n\r\n\
    this node's mirror is not running.\n";

#[derive(Debug, Default)]
pub(super) struct StandIn {
    /// When the mirror was last seen listening.
    seen: Option<Instant>,
    /// The address on which it listens until the guard is dropped.
    serving: Option<(SocketAddr, DropGuard)>,
}

impl StandIn {
    /// Listens on `pod_listen` if the mirror has just stopped doing so, and otherwise does not.
    pub(super) fn follow(&mut self, pod_listen: Option<Reservation>) -> io::Result<()> {
        self.serving
            .take_if(|(own, _)| pod_listen.is_none_or(|(address, _)| address != *own));
        let Some((address, owner)) = pod_listen else {
            return Ok(());
        };
        let has_mirror = self.sees_mirror(address)?;
        if has_mirror {
            self.seen = Some(Instant::now());
        }
        if has_mirror || self.seen.is_none_or(|seen| seen.elapsed() > MAX_ABSENCE) {
            self.serving = None;
        } else if self.serving.is_none() {
            let socket = reserve(address, owner)?;
            // The accepted connections belong to root. Without this they would keep the mirror's user from the port.
            socket.set_reuseaddr(true)?;
            let listener = socket.listen(MAX_CONNECTIONS as u32)?;
            let ended = CancellationToken::new();
            tokio::spawn(serve(listener, ended.clone()));
            self.serving = Some((address, ended.drop_guard()));
        }
        Ok(())
    }

    fn sees_mirror(&self, address: SocketAddr) -> io::Result<bool> {
        let own_listeners = usize::from(self.serving.is_some());
        // The tables in /proc take milliseconds, so they decide only if this quick way finds no mirror or is closed.
        if own_listeners == 0 && matches!(sockets::is_listening(address), Ok(true)) {
            return Ok(true);
        }
        Ok(ports::owners(address)?.len() > own_listeners)
    }
}

async fn serve(listener: TcpListener, ended: CancellationToken) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Some(accepted) = ended.run_until_cancelled(listener.accept()).await {
        // A connection without a slot is closed, which is no worse than a refusal.
        if let (Ok((stream, _)), Ok(slot)) = (accepted, slots.clone().try_acquire_owned()) {
            let ended = ended.clone();
            tokio::spawn(async move {
                // Its caller learns of a failure by the closed connection.
                drop(timeout(2 * HOLD, answer(stream, ended)).await);
                drop(slot);
            });
        }
    }
}

async fn answer(mut stream: TcpStream, ended: CancellationToken) -> io::Result<()> {
    let mut request = Vec::with_capacity(MAX_REQUEST);
    stream.read_buf(&mut request).await?;
    // A builder asks the registry itself as soon as the mirror fails.
    let path = request.split(|byte| *byte == b' ').nth(1).unwrap_or_default();
    if path.starts_with(b"/v2/") {
        return Ok(());
    }
    ended.run_until_cancelled(tokio::time::sleep(HOLD)).await;
    stream.write_all(ANSWER).await?;
    stream.shutdown().await
}
