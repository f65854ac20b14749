//! A mock registry with one blob.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use sha2::Digest as _;

/// The `Authorization` that a private registry requires.
pub(crate) const TOKEN: &str = "Bearer only-the-callers-have-it";

/// The registry's behavior.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Good,
    /// Accepts, and never answers.
    Hung,
    /// Cuts every body after this many bytes.
    Cut(usize),
    /// 503 for everything.
    Down,
    /// Requires [`TOKEN`], and otherwise sends a challenge.
    Private,
    /// Pauses after each block of this many bytes, for this many milliseconds.
    Slow(usize, u64),
    /// Ignores ranges, as pull-through caches do.
    NoRanges {
        says_size: bool,
        private: bool,
    },
    /// Like [`Private`](Self::Private), but delays HEAD until the mode changes.
    DelayedHead,
}

/// A recorded request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) head: bool,
    /// Its `Authorization`, or empty.
    pub(crate) shown: String,
}

/// A registry of one blob on plain threads; counts the bytes of bodies.
pub(crate) struct Registry {
    pub(crate) name: String,
    pub(crate) sent: Arc<AtomicUsize>,
    /// Blobs sent whole to their last byte. A client that disconnects earlier was still sent what fits into the socket buffers.
    pub(crate) sent_whole: Arc<AtomicUsize>,
    requests: Arc<Mutex<Vec<Request>>>,
    mode: Arc<Mutex<Mode>>,
}

impl Registry {
    pub(crate) fn start(content: Arc<Vec<u8>>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let name = listener.local_addr().unwrap().to_string();
        let (sent, mode) = (Arc::new(AtomicUsize::new(0)), Arc::new(Mutex::new(Mode::Good)));
        let sent_whole = Arc::new(AtomicUsize::new(0));
        let requests = Arc::new(Mutex::new(Vec::new()));
        let (counted, wanted, seen, ended) = (sent.clone(), mode.clone(), requests.clone(), sent_whole.clone());
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let (content, sent, mode, seen) = (content.clone(), counted.clone(), wanted.clone(), seen.clone());
                let ended = ended.clone();
                std::thread::spawn(move || {
                    // A daemon that was killed is no failure of the registry.
                    let _ = answer(&stream.unwrap(), &content, (&sent, &ended), &mode, &seen);
                });
            }
        });
        Self { name, sent, sent_whole, requests, mode }
    }

    /// Returns the requests since the last call.
    pub(crate) fn requests(&self) -> Vec<Request> {
        std::mem::take(&mut *self.requests.lock().unwrap())
    }

    pub(crate) fn set(&self, mode: Mode) {
        *self.mode.lock().unwrap() = mode;
    }
}

fn answer(
    mut stream: &TcpStream,
    content: &[u8],
    (sent, sent_whole): (&AtomicUsize, &AtomicUsize),
    mode: &Mutex<Mode>,
    seen: &Mutex<Vec<Request>>,
) -> std::io::Result<()> {
    let (mut head, mut range, mut shown) = (false, None, String::new());
    let mut is_ping = false;
    for (number, line) in BufReader::new(stream).lines().map_while(Result::ok).enumerate() {
        if number == 0 {
            head = line.starts_with("HEAD");
            is_ping = line.starts_with("GET /v2/ ");
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("range: bytes=") {
            let (first, last) = value.split_once('-').unwrap();
            range = Some((first.parse::<usize>().unwrap(), last.parse::<usize>().unwrap().min(content.len() - 1)));
        }
        if let Some((name, value)) = line.split_once(": ")
            && name.eq_ignore_ascii_case("authorization")
        {
            shown = value.to_owned();
        }
        if line.is_empty() {
            break;
        }
    }
    seen.lock().unwrap().push(Request { head, shown: shown.clone() });
    while head && *mode.lock().unwrap() == Mode::DelayedHead {
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
    let (size, mut cut, mut pause) = (content.len(), usize::MAX, None);
    // Not in the match, which would hold the lock for the whole transfer.
    let mode = *mode.lock().unwrap();
    match mode {
        Mode::Private | Mode::DelayedHead | Mode::NoRanges { private: true, .. } if shown != TOKEN => {
            return write!(
                stream,
                "HTTP/1.1 401 x\r\nWWW-Authenticate: Bearer realm=\"http://127.0.0.1:1/token\"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            );
        }
        Mode::NoRanges { says_size, .. } => {
            let length = if says_size { format!("Content-Length: {size}\r\n") } else { String::new() };
            write!(stream, "HTTP/1.1 200 OK\r\n{length}Connection: close\r\n\r\n")?;
            for part in content.chunks(64 << 10).take_while(|_| !head) {
                stream.write_all(part)?;
                sent.fetch_add(part.len(), Ordering::SeqCst);
            }
            sent_whole.fetch_add(usize::from(!head), Ordering::SeqCst);
            return Ok(());
        }
        Mode::Private | Mode::Good | Mode::DelayedHead => {}
        Mode::Slow(bytes, milliseconds) => pause = Some((bytes, std::time::Duration::from_millis(milliseconds))),
        // Until the client disconnects.
        Mode::Hung => return stream.read(&mut [0]).map(drop),
        Mode::Down => return write!(stream, "HTTP/1.1 503 x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"),
        Mode::Cut(bytes) => cut = bytes,
    }
    let Some((first, last)) = range.filter(|_| !head) else {
        let size = if is_ping { 0 } else { size };
        return write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {size}\r\nConnection: close\r\n\r\n");
    };
    let length = last + 1 - first;
    write!(
        stream,
        "HTTP/1.1 206 Partial Content\r\nContent-Length: {length}\r\nContent-Range: bytes {first}-{last}/{size}\r\nConnection: close\r\n\r\n"
    )?;
    let part = &content[first..first + length.min(cut)];
    let (bytes, pause) = pause.unwrap_or((part.len().max(1), std::time::Duration::ZERO));
    for part in part.chunks(bytes) {
        stream.write_all(part)?;
        sent.fetch_add(part.len(), Ordering::SeqCst);
        std::thread::sleep(pause);
    }
    Ok(())
}

/// Bytes without a period.
pub(crate) fn random_bytes(size: u32) -> Arc<Vec<u8>> {
    Arc::new((0..size).flat_map(|at| at.wrapping_mul(2_654_435_761).to_be_bytes()).take(size as usize).collect())
}

pub(crate) fn blob(repository: &str, content: &[u8]) -> String {
    format!("/v2/{repository}/blobs/sha256:{}", hex::encode(sha2::Sha256::digest(content)))
}
