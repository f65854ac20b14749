//! The blob endpoints of a registry, served from memory. It uses little CPU and records which bytes each client received.

use std::collections::HashMap;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, Ipv4Addr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use nydus_rafs::Algorithm;

use crate::registry::lock;

/// Bodies are written and recorded in parts that do not cross a multiple of this.
const PART: usize = 64 << 10;

/// A part of a body that a socket accepted.
#[derive(Debug, Clone, Copy)]
pub struct Sent {
    /// The client.
    pub to: IpAddr,
    /// Its offset in the blob.
    pub offset: usize,
    /// Its length.
    pub length: usize,
}

#[derive(Debug, Default)]
struct Shared {
    blobs: Mutex<HashMap<String, Bytes>>,
    sent: Mutex<Vec<Sent>>,
    closed: AtomicBool,
}

/// The server. It stops listening when dropped.
#[derive(Debug)]
pub struct BlobServer {
    /// `host:port` that clients use.
    pub host: String,
    shared: Arc<Shared>,
}

impl BlobServer {
    /// Listens on a free port of `address`.
    pub fn start(address: Ipv4Addr) -> io::Result<Self> {
        let listener = TcpListener::bind((address, 0))?;
        // Many clients connect at the same time.
        socket2::SockRef::from(&listener).listen(1024)?;
        let server = Self { host: listener.local_addr()?.to_string(), shared: Arc::default() };
        let shared = Arc::clone(&server.shared);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !shared.closed.load(Ordering::Relaxed)) {
                let shared = Arc::clone(&shared);
                // Errors are expected: clients cancel reads or are killed.
                std::thread::spawn(move || drop(shared.serve(&client)));
            }
        });
        Ok(server)
    }

    /// Serves `bytes` in every repository; returns their digest.
    pub fn put(&self, bytes: Bytes) -> String {
        let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
        lock(&self.shared.blobs).insert(digest.clone(), bytes);
        digest
    }

    /// Deletes a blob.
    pub fn remove(&self, digest: &str) {
        lock(&self.shared.blobs).remove(digest);
    }

    /// Returns what was sent since the last call.
    pub fn take_sent(&self) -> Vec<Sent> {
        std::mem::take(&mut lock(&self.shared.sent))
    }
}

impl Drop for BlobServer {
    fn drop(&mut self) {
        self.shared.closed.store(true, Ordering::Relaxed);
        // Wakes the accept thread.
        drop(TcpStream::connect(&self.host));
    }
}

impl Shared {
    fn serve(&self, mut client: &TcpStream) -> io::Result<()> {
        client.set_nodelay(true)?;
        let to = client.peer_addr()?.ip();
        let mut lines = BufReader::new(client).lines();
        while let Some(request) = lines.next().transpose()? {
            let mut range = None;
            while let Some(header) = lines.next().transpose()?.filter(|line| !line.is_empty()) {
                range = range.or_else(|| parse_range(&header));
            }
            let digest = request.split([' ', '/', '?']).find(|word| word.starts_with("sha256:"));
            let Some(blob) = digest.and_then(|digest| lock(&self.blobs).get(digest).cloned()) else {
                client.write_all(b"HTTP/1.1 404 Not Found\r\nContent-Length: 0\r\n\r\n")?;
                continue;
            };
            let size = blob.len();
            let (mut offset, end) = range.map_or((0, size), |(start, end)| (start, end.min(size)));
            let status = match range {
                None => "200 OK".to_owned(),
                Some(_) if offset >= end => format!("416 Range Not Satisfiable\r\nContent-Range: bytes */{size}"),
                Some(_) => format!("206 Partial Content\r\nContent-Range: bytes {offset}-{}/{size}", end - 1),
            };
            let head = format!("HTTP/1.1 {status}\r\nContent-Length: {}\r\n\r\n", end.saturating_sub(offset));
            client.write_all(head.as_bytes())?;
            while offset < end && request.starts_with("GET") {
                let length = (PART - offset % PART).min(end - offset);
                client.write_all(&blob[offset..offset + length])?;
                lock(&self.sent).push(Sent { to, offset, length });
                offset += length;
            }
        }
        Ok(())
    }
}

/// Returns the start and the exclusive end of a `Range` header.
fn parse_range(header: &str) -> Option<(usize, usize)> {
    let header = header.to_ascii_lowercase();
    let (start, last) = header.strip_prefix("range: bytes=")?.split_once('-')?;
    Some((start.parse().ok()?, last.parse().map_or(usize::MAX, |last: usize| last.saturating_add(1))))
}
