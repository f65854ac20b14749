//! A listener that disconnects stalled callers.
//!
//! A caller that neither reads nor closes would pin its blob and hold its request slot forever: backpressure stops the
//! upstream reads, so no other timeout fires.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::serve::Listener;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep, sleep};

/// Closes connections that accept no byte for `stall`.
#[derive(Debug)]
pub(crate) struct StallListener {
    pub(crate) listener: TcpListener,
    pub(crate) stall: Duration,
}

impl Listener for StallListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, from) = Listener::accept(&mut self.listener).await;
        // With Nagle's algorithm, the end of a response would wait up to 40 ms for a delayed ACK.
        if let Err(error) = stream.set_nodelay(true) {
            tracing::debug!(%error, %from, "could not set TCP_NODELAY");
        }
        (Connection { stream, stall: self.stall, full: Box::pin(sleep(self.stall)), is_full: false }, from)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

/// A connection with a write timeout.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    stall: Duration,
    /// Fires when the send buffer has been full for `stall`.
    full: Pin<Box<Sleep>>,
    is_full: bool,
}

impl Connection {
    /// Returns the result of a write, or a timeout if it has been blocked for too long.
    fn moved<T>(&mut self, wrote: Poll<io::Result<T>>, context: &mut Context<'_>) -> Poll<io::Result<T>> {
        if wrote.is_ready() {
            self.is_full = false;
            return wrote;
        }
        if !self.is_full {
            self.is_full = true;
            self.full.as_mut().reset(Instant::now() + self.stall);
        }
        ready!(self.full.as_mut().poll(context));
        tracing::debug!(stall = ?self.stall, "caller stalled, closing the connection");
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Connection {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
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
    use super::*;

    #[tokio::test]
    async fn small_parts_of_answers_are_sent_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut listener = StallListener { listener, stall: Duration::from_secs(1) };
        let _caller = TcpStream::connect(address).await.unwrap();
        let (connection, _) = listener.accept().await;
        assert!(connection.stream.nodelay().unwrap());
    }
}
