//! A mock registry: the pull side of the distribution spec, with faults on demand and a record of its traffic. With a
//! [`Profile`] it imitates a real service, and takes pushes.
//!
//! It validates nothing, so it also serves images that a real registry would reject when they are pushed.

mod access;
mod content;
mod mode;
mod profile;
mod request;
mod response;
mod server;
mod uploads;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use tokio::sync::watch;

use self::access::Access;
use self::content::{BLOB, Content, INDEX, MANIFEST};
pub use self::content::{Repository, blob_path, descriptor, digest};
pub use self::mode::Mode;
use self::profile::Service;
pub use self::profile::{LOGIN, Profile};
pub use self::request::Request;
use self::server::{Addresses, Server};
use self::uploads::Uploads;
use crate::process::free_port;

/// In place of a repository's name: every repository.
pub const ANY: &str = "*";

/// A registry with plain HTTP, and its token service on another port. It has its own thread, and stops when dropped.
#[derive(Debug)]
pub struct MockRegistry {
    /// `host:port`.
    pub host: String,
    addresses: Addresses,
    shared: Arc<Shared>,
    server: Option<Server>,
}

/// A part of a body that a socket has accepted. It crosses no multiple of 64 KiB.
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
    mode: watch::Sender<Mode>,
    is_gate_open: watch::Sender<bool>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    content: Content,
    access: Access,
    /// The only repository to which the mode applies.
    confined_to: Option<String>,
    service: Option<Service>,
    uploads: Uploads,
    requests: Vec<Request>,
    token_requests: Vec<Request>,
    stalled: Vec<Request>,
    lengths: Vec<usize>,
    sent: Vec<Sent>,
    open_bodies: usize,
    finished_bodies: usize,
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

impl MockRegistry {
    /// Starts an empty one on loopback.
    pub fn start() -> Self {
        Self::start_at(Ipv4Addr::LOCALHOST).expect("loopback has free ports")
    }

    /// Starts an empty one on free ports of `ip`.
    pub fn start_at(ip: Ipv4Addr) -> io::Result<Self> {
        // Another test could take an ephemeral port while this registry is stopped.
        let addresses = Addresses {
            registry: SocketAddr::from((ip, free_port()?)),
            tokens: SocketAddr::from((ip, free_port()?)),
        };
        let shared = Arc::<Shared>::default();
        let server = Server::start(addresses, shared.clone())?;
        shared.state().access.realm = format!("http://{}/token", addresses.tokens);
        Ok(Self {
            host: addresses.registry.to_string(),
            addresses,
            shared,
            server: Some(server),
        })
    }

    /// Starts one that has this blob in every repository.
    pub fn with_blob(bytes: &[u8]) -> Self {
        let registry = Self::start();
        registry.blob(ANY, bytes);
        registry
    }

    /// Starts one that has the files of `dir` as blobs. A file's name is the hex of its digest.
    pub fn with_files(repository: &str, dir: &Path) -> io::Result<Self> {
        let registry = Self::start();
        for file in dir.read_dir()? {
            let file = file?;
            let place = format!("blobs/sha256:{}", file.file_name().to_string_lossy());
            registry
                .repository(repository)
                .insert(&place, BLOB, std::fs::read(file.path())?.into());
        }
        Ok(registry)
    }

    /// Closes all connections, and refuses new ones.
    pub fn stop(&mut self) {
        self.server = None;
        let mut state = self.shared.state();
        state.stalled.clear();
        state.open_bodies = 0;
    }

    /// Listens again, at the same addresses.
    pub fn restart(&mut self) -> io::Result<()> {
        self.stop();
        self.server = Some(Server::start(self.addresses, self.shared.clone())?);
        Ok(())
    }

    /// Returns where it listens.
    pub fn address(&self) -> SocketAddr {
        self.addresses.registry
    }

    /// Returns `http://HOST:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.host)
    }

    /// Returns a handle that builds images from descriptors.
    pub fn repository(&self, name: &str) -> Repository {
        Repository {
            name: name.to_owned(),
            shared: self.shared.clone(),
        }
    }

    /// Adds a blob; returns its path.
    pub fn blob(&self, repository: &str, bytes: &[u8]) -> String {
        self.repository(repository)
            .insert(&format!("blobs/{}", digest(bytes)), BLOB, Bytes::copy_from_slice(bytes))
    }

    /// Adds a manifest under a tag and its digest; returns the path with the digest.
    pub fn manifest(&self, repository: &str, tag: &str, body: &str) -> String {
        let repository = self.repository(repository);
        let body = Bytes::from(body.to_owned());
        repository.insert(&format!("manifests/{tag}"), MANIFEST, body.clone());
        repository.insert(&format!("manifests/{}", digest(&body)), MANIFEST, body)
    }

    /// Lists no referrers of a digest; returns the path.
    pub fn referrers(&self, repository: &str, digest: &str) -> String {
        self.repository(repository)
            .insert(&format!("referrers/{digest}"), INDEX, "{}".into())
    }

    /// Adds a blob to every repository, without a copy; returns its digest.
    pub fn put(&self, bytes: Bytes) -> String {
        let digest = digest(&bytes);
        self.repository(ANY).insert(&format!("blobs/{digest}"), BLOB, bytes);
        digest
    }

    /// Deletes what [`Self::put`] has added.
    pub fn remove(&self, digest: &str) {
        self.shared.state().content.remove(ANY, &format!("blobs/{digest}"));
    }

    /// Sends these bytes for every blob that it does not have.
    pub fn answer_any_digest(&self, bytes: &[u8]) {
        self.repository(ANY)
            .insert(&format!("blobs/{ANY}"), BLOB, Bytes::copy_from_slice(bytes));
    }

    /// Makes a repository private: it accepts this `Authorization` and no other.
    pub fn only(&self, repository: &str, authorization: &str) {
        self.shared
            .state()
            .access
            .accepted
            .insert(repository.into(), vec![authorization.into()]);
    }

    /// Accepts one more `Authorization`.
    pub fn also(&self, repository: &str, authorization: &str) {
        self.shared
            .state()
            .access
            .accepted
            .entry(repository.into())
            .or_default()
            .push(authorization.into());
    }

    /// Has the token service give `token` to all, or to those whose `Authorization` is `login`. Until then it
    /// answers 503.
    pub fn issue_token(&self, token: &str, login: Option<&str>) {
        let access = &mut self.shared.state().access;
        access.token = Some(token.into());
        access.login = login.map(str::to_owned);
    }

    /// Answers a wrong login with an anonymous token, and that token with 404.
    pub fn hide_private_content(&self) {
        self.shared.state().access.hides = true;
    }

    /// Asks callers for a password instead of a token.
    pub fn ask_for_password(&self) {
        self.shared.state().access.asks_for_password = true;
    }

    /// Returns the `WWW-Authenticate` that a refused caller gets.
    pub fn challenge(&self, repository: &str) -> String {
        self.shared.state().access.challenge(Some(repository))
    }

    /// Behaves as this service from now on, in place of its access rules. Anyone may pull, and [`LOGIN`] may push.
    pub fn imitate(&self, profile: Profile) {
        self.shared.state().service = Some(Service {
            profile,
            addresses: self.addresses,
        });
    }

    /// Returns the `host:port` to which a [`Profile`] redirects. Its requests are among [`Self::token_requests`].
    pub fn other_host(&self) -> String {
        self.addresses.tokens.to_string()
    }

    /// Keeps only so many bytes of the next PATCH that has more, and answers it with 502.
    pub fn interrupt_upload(&self, after: usize) {
        self.shared.state().uploads.interruption = Some(after);
    }

    /// Sets how it treats new and stalled requests.
    pub fn set(&self, mode: Mode) {
        self.shared.mode.send_replace(mode);
    }

    /// Applies all modes to this repository alone. The others are served as the spec says.
    pub fn confine_modes(&self, repository: &str) {
        self.shared.state().confined_to = Some(repository.to_owned());
    }

    /// Lets the bodies of [`Mode::Gated`] flow, for good.
    pub fn open_gate(&self) {
        self.shared.is_gate_open.send_replace(true);
    }

    /// Returns the requests so far.
    pub fn requests(&self) -> Vec<Request> {
        self.shared.state().requests.clone()
    }

    /// The same, and forgets them.
    pub fn take_requests(&self) -> Vec<Request> {
        std::mem::take(&mut self.shared.state().requests)
    }

    /// Returns the requests to the token service.
    pub fn token_requests(&self) -> Vec<Request> {
        self.shared.state().token_requests.clone()
    }

    /// Returns the requests that wait for another mode.
    pub fn stalled(&self) -> Vec<Request> {
        self.shared.state().stalled.clone()
    }

    /// Counts the requests with this method.
    pub fn count(&self, method: &str) -> usize {
        self.shared
            .state()
            .requests
            .iter()
            .filter(|request| request.method == method)
            .count()
    }

    /// Returns the [ranges](Request::range) that were requested with GET.
    pub fn gets(&self) -> Vec<(u64, u64)> {
        self.requests()
            .iter()
            .filter(|request| request.method == "GET")
            .filter_map(Request::range)
            .collect()
    }

    /// Returns the length of the body of each response with content, which is 0 for HEAD.
    pub fn lengths(&self) -> Vec<usize> {
        self.shared.state().lengths.clone()
    }

    /// Returns the bytes of content that it has sent. A client that hangs up was sent what fits into the sockets'
    /// buffers.
    pub fn sent(&self) -> usize {
        self.shared.state().sent.iter().map(|sent| sent.length).sum()
    }

    /// Returns them in detail, and forgets them.
    pub fn take_sent(&self) -> Vec<Sent> {
        std::mem::take(&mut self.shared.state().sent)
    }

    /// Counts the bodies that are being sent.
    pub fn open_bodies(&self) -> usize {
        self.shared.state().open_bodies
    }

    /// Counts the bodies of content that were sent to their last byte.
    pub fn finished_bodies(&self) -> usize {
        self.shared.state().finished_bodies
    }
}
