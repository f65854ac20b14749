//! Disconnects the stalled callers of a listener.
//!
//! A caller that neither reads nor closes would pin its blob and hold its request slot forever: backpressure stops the
//! upstream reads, so no other timeout fires.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use nydus_host::sockets::unread;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep, sleep};

/// Progress checks of a blocked connection per stall timeout.
const CHECKS: u32 = 10;

/// A connection that fails when its caller reads no byte for `stall`.
#[derive(Debug)]
pub struct StallGuard {
    stream: TcpStream,
    stall: Duration,
    check: Pin<Box<Sleep>>,
    /// Present while the send buffer is full.
    blocked: Option<Blocked>,
}

#[derive(Debug)]
struct Blocked {
    /// The bytes that the caller had not read at the last check, if the kernel reports them.
    unread: Option<u64>,
    /// When that number last changed.
    since: Instant,
}

impl StallGuard {
    pub fn new(stream: TcpStream, stall: Duration) -> Self {
        // With Nagle's algorithm, the end of a response would wait up to 40 ms for a delayed ACK.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, "could not set TCP_NODELAY");
        }
        Self {
            stream,
            stall,
            check: Box::pin(sleep(stall)),
            blocked: None,
        }
    }

    /// Returns the result of a write, or a timeout if it is blocked and the caller has not read for too long.
    fn moved<T>(&mut self, wrote: Poll<io::Result<T>>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if wrote.is_ready() {
            self.blocked = None;
            return wrote;
        }

        let blocked = self.blocked.get_or_insert_with(|| {
            self.check.as_mut().reset(Instant::now() + self.stall / CHECKS);
            Blocked {
                unread: None,
                since: Instant::now(),
            }
        });

        // A socket becomes writable only in large steps, so the kernel's count of unread bytes tells slow from stalled.
        loop {
            ready!(self.check.as_mut().poll(context));
            let unread = unread(self.stream.local_addr()?, self.stream.peer_addr()?)
                .inspect_err(|error| tracing::debug!(%error, "sock_diag failed; a slow caller may count as stalled"))
                .ok();
            if unread.is_some() && unread != blocked.unread {
                *blocked = Blocked {
                    unread,
                    since: Instant::now(),
                };
            } else if blocked.since.elapsed() >= self.stall {
                tracing::debug!(stall = ?self.stall, "caller stalled, closing the connection");
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            self.check.as_mut().reset(Instant::now() + self.stall / CHECKS);
        }
    }
}

impl AsyncRead for StallGuard {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for StallGuard {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let own = self.get_mut();
        let wrote = Pin::new(&mut own.stream).poll_write(context, bytes);
        own.moved(wrote, context)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let own = self.get_mut();
        let wrote = Pin::new(&mut own.stream).poll_write_vectored(context, parts);
        own.moved(wrote, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use tokio::io::AsyncWriteExt as _;
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_stalled_caller_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut caller = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let stall = crate::settings::Timeouts::default().stall;
        let mut connection = StallGuard::new(listener.accept().await.unwrap().0, stall);
        let writing = tokio::spawn(async move {
            loop {
                if let Err(error) = connection.write_all(&[0; 1 << 16]).await {
                    return error.kind();
                }
            }
        });
        for _ in 0..20 {
            sleep(stall / 2).await;
            caller.read_exact(&mut [0]).unwrap();
        }
        assert!(!writing.is_finished());
        assert_eq!(writing.await.unwrap(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn small_writes_are_not_delayed() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let _caller = TcpStream::connect(address).await.unwrap();
        let connection = StallGuard::new(listener.accept().await.unwrap().0, Duration::from_secs(1));
        assert!(connection.stream.nodelay().unwrap());
    }
}
