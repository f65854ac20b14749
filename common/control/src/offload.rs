//! The protocol by which a mirror reads pieces from the cache of its node's nydusd, so that it need not keep a copy.
//! The snapshotter serves containerd's content store in the same way.
//!
//! nydusd listens on an abstract Unix socket, which reaches a mirror in any container of the same network, and names it
//! in the [`HEADER`] of its requests. A connection carries one [`Message`] as JSON and one response; each ends when its
//! sender shuts down.

use std::io::{self, Read as _, Write as _};
use std::net::Shutdown;
use std::ops::Range;
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::sys::socket::{AddressFamily, SockFlag, SockType, UnixAddr, connect, getsockopt, socket, sockopt};
use nydus_host::input;
use nydus_rafs::Algorithm;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Semaphore;

/// Has the [`Name`] of the caller's socket.
pub const HEADER: &str = "x-shoal-offload";
/// As the value of [`HEADER`] in a mirror's entry of nydusd's configuration, this leaves that mirror its own copy.
pub const OFF: &str = "off";
/// The size of a piece. nydusd supplies no shorter one, at the end of a blob.
pub const PIECE: u64 = 1 << 20;
/// For each step of an exchange. nydusd may have to load an idle image.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes of a request.
pub(crate) const MAX_REQUEST: u64 = 1024;
/// Pieces of an [`Inquiry`]. So many numbers fit into a request.
pub const MAX_INQUIRED: usize = 96;
const MAX_RESPONSE: u64 = 16 << 20;
/// Each may hold a piece.
const MAX_CONNECTIONS: usize = 32;
/// A predecessor may still have the socket.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// Identifies a nydusd, also after a restart.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Name(pub u64);

/// Any process of the network may connect, so bytes are given only to a caller that knows their hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Answered by a [`Listing`] as JSON.
    List { blob: String, unless_version: Option<u64> },
    /// Answered by the piece if it has this BLAKE3 hash, and otherwise by nothing.
    Read { blob: String, piece: u64, sum: [u8; 32] },
}

/// Asks about pieces that the mirror has yet to write. It is answered by a list of [`Presence`] as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inquiry {
    pub blob: String,
    pub pieces: Vec<u64>,
}

/// Whether nydusd can stand in for the mirror's copy of a piece.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Presence {
    /// It can supply the piece, and has room to keep it.
    Cached,
    /// It has or is fetching a part of the piece.
    Expected,
    /// It does not want the piece, caches it in another form, or lacks room.
    Absent,
}

/// What a mirror sends.
#[derive(Debug, Deserialize)]
#[serde(untagged)]
pub enum Message {
    Request(Request),
    Inquiry(Inquiry),
}

/// What nydusd has of a blob.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listing {
    /// Changes with the cache file.
    pub version: u64,
    /// The pieces that it can supply, sorted; none if the caller has this version.
    pub pieces: Option<Vec<Range<u64>>>,
    /// It has evicted from this blob, so the mirror's copy is of use.
    pub evicts: bool,
}

/// A configuration that may name mirrors on this machine.
pub trait LocalMirrors {
    /// Has a header sent to each of them; returns whether there is one.
    fn set_header(&mut self, name: &str, value: &str) -> bool;
}

impl Name {
    /// Returns the name of the program that owns `path`.
    pub fn of(path: &Path) -> Self {
        let digest = Algorithm::Blake3.digest(path.as_os_str().as_encoded_bytes());
        Self(u64::from_le_bytes(std::array::from_fn(|at| digest.0[at])))
    }

    /// Answers requests until it is dropped. `respond` may block.
    pub async fn serve(self, respond: impl Fn(Request) -> io::Result<Vec<u8>> + Clone + Send + 'static) {
        let respond = move |message| match message {
            Message::Request(request) => respond(request),
            Message::Inquiry(inquiry) => Ok(serde_json::to_vec(&vec![Presence::Absent; inquiry.pieces.len()])?),
        };
        self.serve_messages(respond).await;
    }

    /// Like [`Self::serve`], for a program that caches what it gets from the mirror.
    pub async fn serve_messages(self, respond: impl Fn(Message) -> io::Result<Vec<u8>> + Clone + Send + 'static) {
        loop {
            let Err(error) = self.accept(respond.clone()).await;
            tracing::debug!(%error, "cannot serve the mirror; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Listens for the mirror's requests, one JSON message per connection, and runs `respond` on a blocking thread.
    async fn accept(
        self,
        respond: impl Fn(Message) -> io::Result<Vec<u8>> + Clone + Send + 'static,
    ) -> io::Result<std::convert::Infallible> {
        let listener = std::os::unix::net::UnixListener::bind_addr(&self.address()?)?;
        listener.set_nonblocking(true)?;
        let listener = tokio::net::UnixListener::from_std(listener)?;
        let connections = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        loop {
            let permit = connections.clone().acquire_owned().await;
            let mut stream = listener.accept().await?.0;
            let respond = respond.clone();
            let answer = async move {
                let mut request = Vec::new();
                (&mut stream).take(MAX_REQUEST).read_to_end(&mut request).await?;
                let request = serde_json::from_slice(&request)?;
                stream
                    .write_all(&tokio::task::spawn_blocking(move || respond(request)).await??)
                    .await
            };
            tokio::spawn(async move {
                if let Err(error) = tokio::time::timeout(TIMEOUT, answer)
                    .await
                    .unwrap_or_else(|late| Err(late.into()))
                {
                    tracing::debug!(%error, "request of the mirror failed");
                }
                drop(permit);
            });
        }
    }

    /// Returns the address of its socket.
    pub fn address(self) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(self.socket_name())
    }

    fn socket_name(self) -> String {
        format!("shoal-offload-{}", self.0)
    }

    /// Has it sent to the mirrors of `backend` that are on this machine; returns whether there is one.
    pub fn announce(self, backend: &mut impl LocalMirrors) -> bool {
        backend.set_header(HEADER, &self.0.to_string())
    }

    /// Returns the response to `request`. Blocks.
    pub fn ask(self, request: &Request) -> io::Result<Vec<u8>> {
        let stream = self.send(&serde_json::to_vec(request)?)?;
        input::read_stream(stream, MAX_RESPONSE)
    }

    /// Like [`Self::ask`], for a response that must fill `buffer`.
    pub fn ask_into(self, request: &Request, buffer: &mut [u8]) -> io::Result<()> {
        self.send(&serde_json::to_vec(request)?)?.read_exact(buffer)
    }

    /// Returns an answer for each piece. Blocks.
    pub fn inquire(self, inquiry: &Inquiry) -> io::Result<Vec<Presence>> {
        let stream = self.send(&serde_json::to_vec(inquiry)?)?;
        let response = input::read_stream(stream, MAX_RESPONSE)?;
        let answers: Vec<Presence> = serde_json::from_slice(&response)?;
        if answers.len() != inquiry.pieces.len() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the answer is about other pieces",
            ));
        }
        Ok(answers)
    }

    /// Returns the connection, from which the response can be read.
    fn send(self, message: &[u8]) -> io::Result<UnixStream> {
        // Any user can take a free name. A blocking call would wait forever for a listener that accepts nothing.
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let socket = socket(AddressFamily::Unix, SockType::Stream, flags, None)?;
        connect(
            socket.as_raw_fd(),
            &UnixAddr::new_abstract(self.socket_name().as_bytes())?,
        )?;
        let mut stream = UnixStream::from(socket);
        if ![0, nix::unistd::geteuid().as_raw()].contains(&getsockopt(&stream, sockopt::PeerCredentials)?.uid()) {
            return Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                "another user listens on nydusd's socket",
            ));
        }
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(message)?;
        stream.shutdown(Shutdown::Write)?;
        Ok(stream)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    use nydus_test_support::needs::{self, Need};

    use super::*;

    /// The system's, which every user may run.
    const PYTHON: &str = "/usr/bin/python3";
    /// Takes the name, accepts nothing, and ends with its input.
    const SQUAT: &str = "import socket, sys
taken = socket.socket(socket.AF_UNIX); taken.bind('\\0' + sys.argv[1]); taken.listen(0)
print(flush=True); sys.stdin.read()";

    #[test]
    fn listener_of_another_user_cannot_hang_a_request() {
        if !needs::met(&[Need::Root, Need::Program(PYTHON)]) {
            return;
        }
        let name = Name::of(Path::new(&format!("/squatted/{}", std::process::id())));
        let mut squatter = Command::new(PYTHON);
        squatter.args(["-c", SQUAT, &name.socket_name()]).uid(65534);
        let mut squatter = squatter.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut ready = BufReader::new(squatter.stdout.take().unwrap());
        ready.read_line(&mut String::new()).unwrap();

        // The first connection fills its queue.
        for kind in [io::ErrorKind::PermissionDenied, io::ErrorKind::WouldBlock] {
            assert_eq!(name.send(b"{}").unwrap_err().kind(), kind);
        }
        drop(squatter.stdin.take());
        squatter.wait().unwrap();
    }
}
