//! A registry with TLS, one tag in each repository, and faults down to the connection.

use std::collections::HashMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nydus_host::sync::lock;
use nydus_rafs::Algorithm;
use nydus_test_support::authority::Authority;
use nydus_test_support::wait;
use nydus_tests::image::Layer;
use nydus_tests::image::rawtar::file;
use nydus_tests::process::free_port;
use serde_json::json;
use tokio::io::{AsyncBufRead, AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

pub(super) const USER: &str = "user";
pub(super) const PASSWORD: &str = "example";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Repository {
    pub(super) name: &'static str,
    pub(super) is_private: bool,
    has_tokens: bool,
}

pub(super) const REPOSITORIES: [Repository; 4] = [
    Repository {
        name: "open",
        is_private: false,
        has_tokens: false,
    },
    Repository {
        name: "public",
        is_private: false,
        has_tokens: true,
    },
    Repository {
        name: "basic",
        is_private: true,
        has_tokens: false,
    },
    Repository {
        name: "private",
        is_private: true,
        has_tokens: true,
    },
];

/// Without a status, the connection is dropped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fault {
    #[default]
    None,
    Once(Option<u16>),
    Lasting(Option<u16>),
    /// Lasting, but only for these seconds.
    Brief(u64, Option<u16>),
    /// Lasting, but only for blobs.
    Blobs(u16),
    Refused,
    BadCertificate,
    /// As behind a firewall that lets only root out.
    DropsMirror,
    /// As with a limit for each client.
    FailsMirror(u16),
    /// The mirror's next connection stays open, and answers only with 503.
    SickReplica,
    /// The first of two does not answer.
    DeadNameServer,
    SlowNameServers,
    /// Blobs are redirected to loopback, where a private address may not send containerd.
    StorageOnLoopback,
    /// A tag takes longer than the mirror usually waits.
    Slow,
}

/// The requests that a registry holds against its user.
#[derive(Debug, Clone, Default)]
pub(super) struct Cost {
    /// Downloads of manifests, which Docker Hub counts.
    pub(super) manifests: u32,
    /// They may lock an account.
    pub(super) wrong_logins: u32,
    /// The requests that got a 4xx other than 429, each with its path at the end.
    pub(super) refusals: Vec<String>,
}

#[derive(Default)]
struct State {
    fault: Fault,
    fault_began: Option<Instant>,
    content: HashMap<String, Vec<u8>>,
    /// By repository.
    tags: HashMap<&'static str, String>,
    versions: u32,
    cost: Cost,
    blobs_of_containerd: u32,
    /// Blobs are redirected to a storage that wants a `Referer`.
    has_storage: bool,
}

struct Request {
    method: String,
    path: String,
    headers: HashMap<String, String>,
    body: String,
}

/// The status, further header lines, and the body.
type Answer = (u16, String, Vec<u8>);

pub(super) struct Registry {
    pub(super) address: SocketAddr,
    /// With the trusted certificate, and with the other.
    acceptors: [TlsAcceptor; 2],
    state: Arc<Mutex<State>>,
    listener: Option<JoinHandle<()>>,
}

impl Registry {
    pub(super) async fn start([good, bad]: &[Authority; 2], ip: Ipv4Addr) -> Result<Self> {
        let acceptors = [good.acceptor(&[])?, bad.acceptor(&[])?];
        let address = (ip, free_port()?).into();
        let state = State {
            has_storage: !ip.is_loopback(),
            ..State::default()
        };
        let mut registry = Self {
            address,
            acceptors,
            state: Arc::new(state.into()),
            listener: None,
        };
        registry.set(Fault::None).await?;
        Ok(registry)
    }

    pub(super) async fn set(&mut self, fault: Fault) -> Result<()> {
        if let Some(listener) = self.listener.take() {
            listener.abort();
            drop(listener.await);
        }
        // A program that another test is starting holds a copy of the socket for a moment.
        wait::until_async("the port to close", async || {
            TcpStream::connect(self.address).await.is_err()
        })
        .await?;
        lock(&self.state).fault = fault;
        lock(&self.state).fault_began = Some(Instant::now());
        if fault == Fault::Refused {
            return Ok(());
        }
        let listener = match fault {
            Fault::StorageOnLoopback => TcpListener::bind(("0.0.0.0", self.address.port())).await?,
            _ => TcpListener::bind(self.address).await?,
        };
        let acceptor = self.acceptors[usize::from(fault == Fault::BadCertificate)].clone();
        let state = self.state.clone();
        self.listener = Some(tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, acceptor.clone(), state.clone()));
            }
        }));
        Ok(())
    }

    /// Points the tag at a new image. Two registries with the same history have the same digests.
    pub(super) fn push(&self, repository: Repository) -> Result<()> {
        let mut state = lock(&self.state);
        state.versions += 1;
        let layer = Layer::of(&[file("version", state.versions.to_string())])?;
        let architecture = if cfg!(target_arch = "aarch64") {
            "arm64"
        } else {
            "amd64"
        };
        let rootfs = json!({"type": "layers", "diff_ids": [format!("sha256:{}", layer.diff_id)]});
        let config = json!({"architecture": architecture, "os": "linux", "rootfs": rootfs});
        let mut add = |kind: &str, bytes: Vec<u8>| {
            let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
            let descriptor = json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": bytes.len()});
            state.content.insert(digest, bytes);
            descriptor
        };
        let config = add("config.v1+json", config.to_string().into());
        let layer = add("layer.v1.tar+gzip", layer.gzip);
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]});
        let manifest = add("manifest.v1+json", manifest.to_string().into());
        state.tags.insert(
            repository.name,
            manifest["digest"].as_str().context("a digest")?.to_owned(),
        );
        Ok(())
    }

    pub(super) fn delete(&self, repository: Repository) {
        lock(&self.state).tags.remove(repository.name);
    }

    pub(super) fn digest(&self, repository: Repository) -> Option<String> {
        lock(&self.state).tags.get(repository.name).cloned()
    }

    /// Returns the cost of a pull from `repository`. Seconds after a pull, the mirror asks whether the node's images are
    /// public, so refusals for other images do not count.
    pub(super) fn take_cost(&self, repository: Repository) -> Cost {
        let own = format!("/v2/{}/", repository.name);
        let current = self.digest(repository);
        let is_of_other_image = |refusal: &str| {
            let is_other_repository = refusal.contains("/v2/") && !refusal.contains(&own);
            let is_current = current.as_ref().is_some_and(|digest| refusal.ends_with(digest));
            is_other_repository || (refusal.contains("/manifests/sha256:") && !is_current)
        };
        let mut cost = std::mem::take(&mut lock(&self.state).cost);
        cost.refusals.retain(|refusal| !is_of_other_image(refusal));
        cost
    }

    pub(super) fn blobs_of_containerd(&self) -> u32 {
        lock(&self.state).blobs_of_containerd
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        self.listener.iter().for_each(JoinHandle::abort);
    }
}

async fn read_request(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<Request> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        anyhow::ensure!(stream.read_line(&mut head).await? > 0, "the client has left");
    }
    let mut words = head.split([' ', '?']).map(str::to_owned);
    let pairs = head.lines().filter_map(|line| line.split_once(": "));
    let headers: HashMap<_, _> = pairs
        .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
        .collect();
    let mut body = vec![0; headers.get("content-length").map_or(Ok(0), |length| length.parse())?];
    stream.read_exact(&mut body).await?;
    Ok(Request {
        method: words.next().context("a method")?,
        path: words.next().context("a path")?,
        headers,
        body: String::from_utf8(body)?,
    })
}

/// Serves one request, so that each meets the current fault.
async fn serve(stream: TcpStream, acceptor: TlsAcceptor, state: Arc<Mutex<State>>) -> Result<()> {
    let mut stream = BufReader::new(acceptor.accept(stream).await?);
    let request = read_request(&mut stream).await?;
    if lock(&state).fault == Fault::SickReplica && request.is_of_mirror() {
        lock(&state).fault = Fault::None;
        loop {
            stream
                .write_all(b"HTTP/1.1 503 Sick\r\nContent-Length: 0\r\n\r\n")
                .await?;
            read_request(&mut stream).await?;
        }
    }
    if lock(&state).fault == Fault::Slow && request.path.ends_with("/latest") {
        tokio::time::sleep(Duration::from_secs(12)).await;
    }
    let answer = lock(&state).answer(&request);
    if let Some((status, lines, body)) = answer {
        if (400..429).contains(&status) {
            let refusal = format!(
                "{status} {} {} {}",
                request.header("user-agent"),
                request.method,
                request.path
            );
            lock(&state).cost.refusals.push(refusal);
        }
        let head = format!(
            "HTTP/1.1 {status} Status\r\nConnection: close\r\nContent-Length: {}\r\n{lines}\r\n",
            body.len()
        );
        let body = if request.method == "HEAD" { &[][..] } else { &body };
        stream.write_all(&[head.as_bytes(), body].concat()).await?;
    }
    Ok(stream.shutdown().await?)
}

impl Request {
    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    fn is_of_mirror(&self) -> bool {
        self.header("user-agent").starts_with("nydus-p2p")
    }

    fn has_wrong_password(&self) -> bool {
        let has_login = self.header("authorization").starts_with("Basic") || self.body.contains("password=");
        has_login && !self.has_password()
    }

    fn has_password(&self) -> bool {
        self.header("authorization") == format!("Basic {}", STANDARD.encode(format!("{USER}:{PASSWORD}")))
            || self.body.split('&').any(|pair| pair == format!("password={PASSWORD}"))
    }
}

impl State {
    fn answer(&mut self, request: &Request) -> Option<Answer> {
        let bare = |status| (status, String::new(), Vec::new());
        self.cost.wrong_logins += u32::from(request.has_wrong_password());
        let is_younger = |seconds| {
            self.fault_began
                .is_some_and(|began| began.elapsed().as_secs() < seconds)
        };
        match self.fault {
            _ if request.path.starts_with("/storage/") => return Some(self.store(request).unwrap_or(bare(403))),
            // A front end answers other paths itself.
            _ if !request.path.starts_with("/v2/") && request.path != "/token" => return Some(bare(404)),
            Fault::Brief(seconds, status) if is_younger(seconds) => return status.map(bare),
            Fault::FailsMirror(status) if request.is_of_mirror() => return Some(bare(status)),
            Fault::Once(status) => {
                self.fault = Fault::None;
                return status.map(bare);
            }
            Fault::Lasting(status) => return status.map(bare),
            Fault::Blobs(status) if request.path.contains("/blobs/") => return Some(bare(status)),
            Fault::DropsMirror if request.is_of_mirror() => return None,
            _ => {}
        }
        Some(if request.path == "/token" {
            token(request)
        } else {
            self.read(request).unwrap_or(bare(404))
        })
    }

    fn read(&mut self, request: &Request) -> Option<Answer> {
        let ["", "v2", name, kind, reference] = request.path.split('/').collect::<Vec<_>>()[..] else {
            return None;
        };
        let repository = REPOSITORIES.into_iter().find(|repository| repository.name == name)?;
        if let Some(challenge) = challenge(request, repository) {
            return Some((401, format!("WWW-Authenticate: {challenge}\r\n"), Vec::new()));
        }
        let digest = if reference.starts_with("sha256:") {
            reference
        } else {
            self.tags.get(name)?
        };
        let bytes = self.content.get(digest)?.clone();
        let is_download = request.method == "GET";
        let lines = format!("Docker-Content-Digest: {digest}\r\n");
        match kind {
            "manifests" => {
                self.cost.manifests += u32::from(is_download);
                Some((200, format!("{lines}Content-Type: {MANIFEST}\r\n"), bytes))
            }
            "blobs" => {
                self.blobs_of_containerd +=
                    u32::from(is_download && request.header("user-agent").starts_with("containerd"));
                if !self.has_storage {
                    return Some(blob(request, &lines, bytes));
                }
                let (host, port) = request.header("host").split_once(':')?;
                let is_local = self.fault == Fault::StorageOnLoopback;
                let host = if is_local { "localhost" } else { host };
                Some((
                    307,
                    format!("Location: https://{host}:{port}/storage/{digest}\r\n"),
                    Vec::new(),
                ))
            }
            _ => None,
        }
    }

    fn store(&self, request: &Request) -> Option<Answer> {
        let bytes = self.content.get(request.path.strip_prefix("/storage/")?)?;
        let is_referred = request.header("referer").contains("/blobs/sha256:");
        is_referred.then(|| blob(request, "", bytes.clone()))
    }
}

fn blob(request: &Request, lines: &str, bytes: Vec<u8>) -> Answer {
    let lines = format!("{lines}Content-Type: application/octet-stream\r\n");
    // Each blob is smaller than any range that is asked for.
    if request.method == "GET" && request.header("range").starts_with("bytes=0-") {
        let range = format!("Content-Range: bytes 0-{}/{}\r\n", bytes.len() - 1, bytes.len());
        return (206, lines + &range, bytes);
    }
    (200, lines, bytes)
}

fn challenge(request: &Request, repository: Repository) -> Option<String> {
    if !repository.has_tokens {
        return (repository.is_private && !request.has_password()).then(|| "Basic realm=\"test\"".to_owned());
    }
    let host = request.header("host");
    let name = repository.name;
    let challenge = format!("Bearer realm=\"https://{host}/token\",service=\"test\",scope=\"repository:{name}:pull\"");
    match request.header("authorization") {
        "Bearer account" => None,
        token if token.starts_with("Bearer anonymous") => repository
            .is_private
            .then(|| format!("{challenge},error=\"insufficient_scope\"")),
        _ => Some(challenge),
    }
}

fn token(request: &Request) -> Answer {
    let is_anonymous = request.header("authorization").is_empty() && !request.body.contains("password=");
    if !is_anonymous && !request.has_password() {
        return (401, String::new(), Vec::new());
    }
    // As at most registries, no two anonymous tokens are the same.
    let token = if is_anonymous {
        format!("anonymous-{}", fastrand::u64(..))
    } else {
        "account".to_owned()
    };
    (
        200,
        "Content-Type: application/json\r\n".into(),
        json!({"token": token, "access_token": token}).to_string().into(),
    )
}
