//! An HTTP/1.1 server of blobs that answers late and paces each connection. It copies no byte of a body.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::sys::sendfile::sendfile;
use nix::sys::socket::{Backlog, listen};
use nydus_host::sync::lock;
use serde_json::Value;

/// The header in which a proxy names its client's connection.
pub(super) const CONNECTION_HEADER: &str = "x-connection";
/// The link time of one write.
const SLICE: Duration = Duration::from_millis(5);
/// How much a response may catch up after its thread has waited for a core.
const SLACK: Duration = Duration::from_millis(50);

const TOKEN: &str = r#"{"token": "granted", "expires_in": 300}"#;

/// It stops accepting when dropped.
pub(crate) struct PacedServer {
    pub(crate) address: SocketAddr,
    shared: Arc<Shared>,
}

/// What a server has seen since its last reset.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Counts {
    pub(super) requests: u64,
    pub(super) peak_open: u64,
    /// Those that have carried a body.
    pub(super) connections: usize,
    pub(crate) bytes: u64,
    /// When the last of them was sent.
    pub(crate) ended: Option<Instant>,
}

/// What a server has.
pub(crate) enum Storage {
    /// A directory of blobs, named by their IDs.
    Blobs(PathBuf),
    /// The files of a `docker-registry`, which include manifests.
    Registry(PathBuf),
}

struct Shared {
    storage: Storage,
    first_byte: Duration,
    bytes_per_second: f64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    counts: Counts,
    open: u64,
    is_unpaced: bool,
    /// Set if it asks for a token, and redirects to a store.
    hosts: Option<Hosts>,
    /// By connection.
    busy_until: HashMap<usize, Instant>,
}

/// The two addresses at which a TLS proxy serves a hosted registry.
#[derive(Clone)]
pub(super) struct Hosts {
    pub(super) registry: String,
    pub(super) store: String,
}

struct Request {
    is_head: bool,
    has_token: bool,
    path: String,
    range: Option<Range<u64>>,
    connection: usize,
}

impl PacedServer {
    pub(crate) fn start(storage: Storage, first_byte: Duration, bytes_per_second: f64) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        listen(&listener, Backlog::MAXCONN)?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            storage,
            first_byte,
            bytes_per_second,
            state: Mutex::default(),
        });
        let weak = Arc::downgrade(&shared);
        thread::spawn(move || {
            for (connection, stream) in listener.incoming().flatten().enumerate() {
                let Some(shared) = weak.upgrade() else { break };
                // An error means that the client has left.
                thread::spawn(move || shared.serve(&stream, connection));
            }
        });
        Ok(Self { address, shared })
    }

    pub(super) fn act_as_hosted(&self, hosts: Hosts) {
        self.shared.state().hosts = Some(hosts);
    }

    pub(crate) fn counts(&self) -> Counts {
        let state = self.shared.state();
        Counts {
            connections: state.busy_until.len(),
            ..state.counts
        }
    }

    /// Runs a preparation without the delay and the limit.
    pub(super) fn unpaced<T>(&self, prepare: impl FnOnce() -> T) -> T {
        self.shared.state().is_unpaced = true;
        let prepared = prepare();
        self.shared.state().is_unpaced = false;
        prepared
    }

    /// Brings the layers of an image into the page cache, so that the origin does not compete for the disk.
    pub(crate) fn load(&self, image: &str) -> Result<()> {
        let (_, name) = image.split_once('/').context("an image without a host")?;
        let storage = &self.shared.storage;
        let found = storage.manifest(&format!("/v2/{}", name.replace(':', "/manifests/")));
        let (_, manifest, _) = found.with_context(|| format!("the origin lacks {image}"))?;
        for digest in manifest["layers"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|layer| layer["digest"].as_str())
        {
            std::io::copy(
                &mut storage.open(digest).context("a layer is missing")?,
                &mut std::io::sink(),
            )?;
        }
        Ok(())
    }

    pub(crate) fn reset(&self) {
        let mut state = self.shared.state();
        state.counts = Counts::default();
        state.busy_until.clear();
    }
}

impl Storage {
    fn open(&self, digest: &str) -> Option<File> {
        let id = digest
            .strip_prefix("sha256:")
            .filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
        let path = match self {
            Self::Blobs(dir) => dir.join(id),
            Self::Registry(root) => root.join(format!("blobs/sha256/{id:.2}/{id}/data")),
        };
        File::open(path).ok()
    }

    /// Returns the digest, the fields and the bytes of the manifest that a request's path names.
    fn manifest(&self, path: &str) -> Option<(String, Value, Vec<u8>)> {
        let Self::Registry(root) = self else { return None };
        let (repository, target) = path.strip_prefix("/v2/")?.split_once("/manifests/")?;
        let link = root.join(format!(
            "repositories/{repository}/_manifests/tags/{target}/current/link"
        ));
        let digest = std::fs::read_to_string(link).unwrap_or_else(|_| target.to_owned());
        let mut bytes = Vec::new();
        self.open(&digest)?.read_to_end(&mut bytes).ok()?;
        Some((digest, serde_json::from_slice(&bytes).ok()?, bytes))
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    fn pause(&self, time: Duration) {
        if !self.state().is_unpaced {
            thread::sleep(time);
        }
    }

    fn serve(&self, stream: &TcpStream, connection: usize) -> Result<()> {
        stream.set_nodelay(true)?;
        let mut reader = BufReader::new(stream);
        loop {
            let request = Request::read(&mut reader, connection)?;
            self.state().count_request();
            self.pause(self.first_byte);
            let answered = self.answer(stream, &request);
            self.state().open -= 1;
            answered?;
        }
    }

    fn answer(&self, mut stream: &TcpStream, request: &Request) -> Result<()> {
        let mut head = |status: &str, length: u64| {
            stream.write_all(format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n").as_bytes())
        };
        let hosts = self.state().hosts.clone();
        if let Some(Hosts { registry, store }) = hosts.filter(|_| !request.path.starts_with("/store/")) {
            if request.path == "/token" {
                head("200 OK\r\nContent-Type: application/json", TOKEN.len() as u64)?;
                return Ok(stream.write_all(TOKEN.as_bytes())?);
            }
            if !request.has_token {
                let challenge = format!(r#"Bearer realm="https://{registry}/token",service="bench""#);
                return Ok(head(&format!("401 Unauthorized\r\nWWW-Authenticate: {challenge}"), 0)?);
            }
            if request.path.contains("/blobs/") && !request.is_head {
                let url = format!(
                    "https://{store}/store{}?X-Amz-Expires=900&X-Amz-Signature=0",
                    request.path
                );
                return Ok(head(&format!("307 Temporary Redirect\r\nLocation: {url}"), 0)?);
            }
        }
        if let Some((digest, manifest, bytes)) = self.storage.manifest(&request.path) {
            let kind = manifest["mediaType"]
                .as_str()
                .unwrap_or("application/vnd.oci.image.manifest.v1+json");
            head(
                &format!("200 OK\r\nContent-Type: {kind}\r\nDocker-Content-Digest: {digest}"),
                bytes.len() as u64,
            )?;
            return Ok(stream.write_all(if request.is_head { &[] } else { &bytes })?);
        }
        let Some(file) = request
            .path
            .split_once("/blobs/")
            .and_then(|(_, digest)| self.storage.open(digest))
        else {
            return Ok(head("404 Not Found", 0)?);
        };
        let size = file.metadata()?.len();
        let range = request
            .range
            .as_ref()
            .map_or(0..size, |range| range.start.min(size)..range.end.min(size));
        let status = match request.range {
            None => "200 OK\r\nAccept-Ranges: bytes".to_owned(),
            Some(_) if range.is_empty() => format!("416 Range Not Satisfiable\r\nContent-Range: bytes */{size}"),
            Some(_) => format!(
                "206 Partial Content\r\nContent-Range: bytes {}-{}/{size}",
                range.start,
                range.end - 1
            ),
        };
        head(&status, range.end.saturating_sub(range.start))?;
        if request.is_head {
            Ok(())
        } else {
            self.send(stream, &file, range, request.connection)
        }
    }

    fn send(&self, stream: &TcpStream, file: &File, range: Range<u64>, connection: usize) -> Result<()> {
        let begin = Instant::now();
        let slice = (self.bytes_per_second * SLICE.as_secs_f64()) as u64;
        for start in range.clone().step_by(slice as usize) {
            let length = slice.min(range.end - start);
            let due = self.reserve(connection, begin.max(Instant::now() - SLACK), length);
            self.pause(due.saturating_duration_since(Instant::now()));
            let mut offset = i64::try_from(start)?;
            let mut left = length as usize;
            while left > 0 {
                let sent = sendfile(stream, file, Some(&mut offset), left)?;
                ensure!(sent > 0, "the blob has shrunk");
                left -= sent;
            }
        }
        Ok(())
    }

    /// Books the connection for `length` bytes, and returns when they have passed.
    fn reserve(&self, connection: usize, earliest: Instant, length: u64) -> Instant {
        let mut state = self.state();
        state.counts.bytes += length;
        let until = state.busy_until.entry(connection).or_insert(earliest);
        *until = earliest.max(*until) + Duration::from_secs_f64(length as f64 / self.bytes_per_second);
        let due = *until;
        state.counts.ended = state.counts.ended.max(Some(due));
        due
    }
}

impl State {
    fn count_request(&mut self) {
        self.open += 1;
        self.counts.requests += 1;
        self.counts.peak_open = self.counts.peak_open.max(self.open);
    }
}

impl Request {
    fn read(reader: &mut impl BufRead, connection: usize) -> Result<Self> {
        let mut lines = reader.lines();
        let first = lines.next().context("the connection has ended")??;
        let path = first
            .split([' ', '?'])
            .nth(1)
            .context("a request without a path")?
            .to_owned();
        let mut request = Self {
            is_head: first.starts_with("HEAD "),
            has_token: false,
            path,
            range: None,
            connection,
        };
        for line in lines {
            match line?.to_ascii_lowercase().split_once(": ") {
                Some(("range", value)) => request.range = parse_range(value),
                Some((CONNECTION_HEADER, value)) => request.connection = value.parse()?,
                Some(("authorization", value)) => request.has_token = value.starts_with("bearer "),
                Some(_) => {}
                None => break,
            }
        }
        Ok(request)
    }
}

fn parse_range(value: &str) -> Option<Range<u64>> {
    let (first, last) = value.strip_prefix("bytes=")?.split_once('-')?;
    Some(first.parse().ok()?..last.parse().unwrap_or(u64::MAX).saturating_add(1))
}
