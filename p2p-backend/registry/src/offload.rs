//! The protocol by which a mirror reads pieces from the cache of its node's nydusd, so that it need not keep a copy.
//!
//! nydusd listens on an abstract Unix socket, which reaches a mirror in any container of the same network, and names it in the
//! [`HEADER`] of its requests. A connection carries one [`Request`] as JSON and one response; each ends when its sender shuts down.

use std::io::{self, Write as _};
use std::net::Shutdown;
use std::ops::Range;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixStream};
use std::time::Duration;

use nix::sys::socket::{getsockopt, sockopt};
use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::http::is_loopback;
use crate::input;

/// Has the [`Name`] of the caller's socket.
pub const HEADER: &str = "x-shoal-offload";
/// The size of a piece. A shorter one, at the end of a blob, is not offloaded.
pub const PIECE: u64 = 1 << 20;
/// For each step of an exchange. nydusd may have to load an idle image.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes of a request.
pub const MAX_REQUEST: u64 = 1024;
const MAX_RESPONSE: u64 = 16 << 20;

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

impl Name {
    /// Returns the address of its socket.
    pub fn address(self) -> io::Result<SocketAddr> {
        SocketAddr::from_abstract_name(format!("shoal-offload-{}", self.0))
    }

    /// Has it sent to the mirrors of `backend` that are on this machine; returns whether there is one.
    pub fn announce(self, backend: &mut Config) -> bool {
        let Config::Registry(registry) = backend else { return false };
        let local = registry.mirrors.iter_mut().filter(|mirror| mirror.url().is_ok_and(|url| is_loopback(&url)));
        local.map(|mirror| mirror.headers.insert(HEADER.to_owned(), self.0.to_string())).count() > 0
    }

    /// Returns the response to `request`. Blocks.
    pub fn ask(self, request: &Request) -> io::Result<Vec<u8>> {
        let mut stream = UnixStream::connect_addr(&self.address()?)?;
        // Any user can take a free name.
        if ![0, nix::unistd::geteuid().as_raw()].contains(&getsockopt(&stream, sockopt::PeerCredentials)?.uid()) {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, "another user listens on nydusd's socket"));
        }
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(&serde_json::to_vec(request)?)?;
        stream.shutdown(Shutdown::Write)?;
        input::read_stream(stream, MAX_RESPONSE)
    }
}
