//! The sockets of the mock registry. It writes HTTP itself, to count what a socket accepts and to cut a body at any
//! byte.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread::JoinHandle;

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::oneshot;

use super::response::{Framing, Response, as_sent};
use super::{Mode, Request, Sent, Shared};

/// Bodies are written in parts that do not cross a multiple of this.
const PART: usize = 64 << 10;
/// The bytes of a body that pass a closed gate.
const BEFORE_GATE: usize = 64 << 10;
/// What waits in this buffer counts as sent, and the kernel would let it grow to 4 MiB. A link with latency needs that.
const LOOPBACK_SEND_BUFFER: u32 = 256 << 10;
/// A crowd connects at once.
const BACKLOG: u32 = 1024;
/// The first byte of a TLS connection (RFC 8446, 5.1).
const TLS_HANDSHAKE: u8 = 22;

#[derive(Debug, Clone, Copy)]
pub(super) struct Addresses {
    pub(super) registry: SocketAddr,
    pub(super) tokens: SocketAddr,
}

/// The thread that serves. Dropping it closes all its sockets.
#[derive(Debug)]
pub(super) struct Server {
    alive: oneshot::Receiver<()>,
    thread: Option<JoinHandle<()>>,
}

impl Server {
    pub(super) fn start(addresses: Addresses, shared: Arc<Shared>) -> io::Result<Self> {
        let registry = bind(addresses.registry)?;
        let tokens = bind(addresses.tokens)?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let context = runtime.enter();
        runtime.spawn(accept(
            registry.listen(BACKLOG)?,
            shared.clone(),
            Connection::serve_registry,
        ));
        runtime.spawn(accept(tokens.listen(BACKLOG)?, shared, Connection::serve_tokens));
        drop(context);
        let (mut owner, alive) = oneshot::channel();
        let thread = std::thread::spawn(move || runtime.block_on(owner.closed()));
        Ok(Self {
            alive,
            thread: Some(thread),
        })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.alive.close();
        drop(self.thread.take().map(JoinHandle::join));
    }
}

fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.set_nodelay(true)?;
    if address.ip().is_loopback() {
        socket.set_send_buffer_size(LOOPBACK_SEND_BUFFER)?;
    }
    socket.bind(address)?;
    Ok(socket)
}

async fn accept<F>(listener: TcpListener, shared: Arc<Shared>, serve: fn(Connection) -> F)
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    loop {
        if let Ok((stream, client)) = listener.accept().await {
            // An error means that the client has left, or that a fault has ended the connection.
            tokio::spawn(serve(Connection {
                stream: BufReader::new(stream),
                client,
                shared: shared.clone(),
            }));
        }
    }
}

struct Connection {
    stream: BufReader<TcpStream>,
    client: SocketAddr,
    shared: Arc<Shared>,
}

impl Connection {
    async fn serve_tokens(mut self) -> io::Result<()> {
        loop {
            let request = Request::read(&mut self.stream).await?;
            self.shared.state().token_requests.push(request.clone());
            let response = self.shared.state().answer_at_other_host(&request);
            self.send(&request, &response, &Mode::Plain).await?;
        }
    }

    async fn serve_registry(mut self) -> io::Result<()> {
        // Clients that try HTTPS first recognize a plain server by this answer.
        if self.stream.fill_buf().await?.first() == Some(&TLS_HANDSHAKE) {
            return self.stream.write_all(Response::new(400).head().as_bytes()).await;
        }
        loop {
            let request = Request::read(&mut self.stream).await?;
            let mode = self.admit(&request).await;
            if mode == Mode::Silent {
                // Until the client hangs up.
                return self.stream.fill_buf().await.map(drop);
            }
            if let Mode::Late(delay) = mode
                && request.is_for_blob()
                && !request.is_head()
                && tokio::time::timeout(delay, self.stream.fill_buf()).await.is_ok()
            {
                // The client has hung up.
                return Ok(());
            }
            let response = self.shared.state().answer(&request, &mode);
            self.send(&request, &response, &mode).await?;
            if response.framing == Framing::Close || request.header("connection") == "close" {
                return Ok(());
            }
        }
    }

    /// Records a request, and returns the first mode that does not stall it.
    async fn admit(&self, request: &Request) -> Mode {
        let stalls = |mode: &Mode| match mode {
            Mode::Stall => request.is_for_blob(),
            Mode::StallHead => request.is_head(),
            _ => false,
        };
        // In this order: a test that has seen the request may set the mode for the next one.
        let mode = self.shared.mode.borrow().clone();
        self.shared.state().requests.push(request.clone());
        let confined_to = self.shared.state().confined_to.clone();
        if confined_to.is_some_and(|repository| !request.is_for(&repository)) {
            return Mode::Plain;
        }
        if !stalls(&mode) {
            return mode;
        }
        self.shared.state().stalled.push(request.clone());
        let mut modes = self.shared.mode.subscribe();
        let mode = modes
            .wait_for(|mode| !stalls(mode))
            .await
            .expect("the sender is shared")
            .clone();
        self.shared.state().stalled.retain(|other| other != request);
        mode
    }

    async fn send(&mut self, request: &Request, response: &Response, mode: &Mode) -> io::Result<()> {
        if response.offset.is_some() {
            self.shared
                .state()
                .lengths
                .push(if request.is_head() { 0 } else { response.body.len() });
        }
        self.stream.write_all(response.head().as_bytes()).await?;
        if request.is_head() {
            return Ok(());
        }
        let Some(offset) = response.offset else {
            return self.stream.write_all(&response.body).await;
        };
        let mode = if *mode == Mode::Gated && !request.is_for_blob() {
            &Mode::Plain
        } else {
            mode
        };
        self.shared.state().open_bodies += 1;
        let outcome = self.send_content(response, offset, mode).await;
        self.shared.state().open_bodies -= 1;
        outcome
    }

    async fn send_content(&mut self, response: &Response, offset: usize, mode: &Mode) -> io::Result<()> {
        let size = response.body.len();
        let mut done = 0;
        while done < size {
            let part_end = done + PART - (offset + done) % PART;
            let end = self.limit(done, mode).await?.min(part_end).min(size);
            self.frame(response, &format!("{:x}\r\n", end - done)).await?;
            self.write_counted(
                &as_sent(&response.body.slice(done..end), mode),
                offset + done,
                end == size,
            )
            .await?;
            self.frame(response, "\r\n").await?;
            done = end;
            // A client that keeps up must not starve the others.
            tokio::task::yield_now().await;
        }
        self.frame(response, "0\r\n\r\n").await
    }

    /// Waits until a body may continue after `done` bytes, and returns up to which byte.
    async fn limit(&self, done: usize, mode: &Mode) -> io::Result<usize> {
        match *mode {
            Mode::CutAfter(bytes) if done < bytes => return Ok(bytes),
            Mode::CutAfter(_) => return Err(io::ErrorKind::ConnectionAborted.into()),
            Mode::Gated if done < BEFORE_GATE => return Ok(BEFORE_GATE),
            Mode::Gated => drop(self.shared.is_gate_open.subscribe().wait_for(|is_open| *is_open).await),
            Mode::Pausing(pause) if (1..=PART).contains(&done) => tokio::time::sleep(pause).await,
            Mode::Throttled(pause) => tokio::time::sleep(pause).await,
            _ => {}
        }
        Ok(usize::MAX)
    }

    /// Writes `text` if the body goes in chunks.
    async fn frame(&mut self, response: &Response, text: &str) -> io::Result<()> {
        if response.framing == Framing::Chunks {
            self.stream.write_all(text.as_bytes()).await
        } else {
            Ok(())
        }
    }

    async fn write_counted(&self, mut bytes: &[u8], mut offset: usize, ends_body: bool) -> io::Result<()> {
        let socket = self.stream.get_ref();
        while !bytes.is_empty() {
            socket.writable().await?;
            // Locked during the write, so that a test which has received bytes finds them counted.
            let mut state = self.shared.state();
            let length = match socket.try_write(bytes) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
                written => written?,
            };
            state.sent.push(Sent {
                to: self.client.ip(),
                offset,
                length,
            });
            state.finished_bodies += usize::from(ends_body && length == bytes.len());
            bytes = &bytes[length..];
            offset += length;
        }
        Ok(())
    }
}
