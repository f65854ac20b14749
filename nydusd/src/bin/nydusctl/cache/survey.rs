//! Asks the snapshotter, its daemons and the mirror what the caches hold. What one of them cannot tell becomes a note.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use hyper::Method;
use nydus_control::socket;
use nydus_host::input::if_exists;
use nydus_host::space::{Disk, Limits, Meter, Role, ThresholdReport};
use nydusd_api::Client;
use nydusd_api::cache::{BlobReport, DirectoryReport};
use nydusd_api::client::ClientError;
use nydusd_api::failures::Failure;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::places::{Daemons, Places};
use crate::mount::host;

const MAX_CONCURRENT_CALLS: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Survey {
    pub(super) images: Vec<Image>,
    /// nydusd's directories, the mirror's, then those of host mounts.
    pub(super) caches: Vec<Cache>,
    /// The blobs that are files of each of the mirror's sources.
    pub(super) sources: BTreeMap<String, BTreeSet<String>>,
    pub(super) items: Vec<socket::collections::Item>,
    pub(super) notes: Vec<Note>,
    /// The number of programs that answered.
    pub(super) answered: usize,
    /// The sockets of the daemons among them.
    pub(super) daemons: Vec<PathBuf>,
    /// Whether an image with containers may be missing from `images`.
    pub(super) hidden_images: bool,
}

#[derive(Debug, Default, Clone)]
pub(crate) struct Image {
    /// Its bootstrap snapshot, or without a snapshotter its mountpoint.
    pub(super) id: String,
    pub(crate) names: Vec<String>,
    pub(super) digests: Vec<String>,
    pub(super) blobs: BTreeSet<String>,
    /// Plain bytes, if it is mounted.
    pub(crate) size: Option<u64>,
    /// Whether nydusd has all of it; `None` if it is unknown.
    pub(crate) complete: Option<bool>,
    /// Plain bytes that it has copied from other versions since its mount; `None` if it is unknown.
    pub(super) reused: Option<u64>,
    /// `None` if it is unknown.
    pub(crate) containers: Option<u32>,
    /// The snapshot keys of its containers.
    pub(super) snapshots: Vec<String>,
    /// The socket of the daemon that has mounted it, and its mountpoint there.
    pub(crate) mount: Option<(PathBuf, String)>,
}

impl Image {
    pub(super) fn is_in_use(&self) -> bool {
        self.containers != Some(0)
    }

    /// Returns its first name and its id.
    pub(super) fn title(&self) -> String {
        self.names
            .first()
            .map_or_else(|| format!("ID {}", self.id), |name| format!("{name} (ID {})", self.id))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub(super) enum Kind {
    Nydusd,
    Mirror,
}

/// One cache directory.
#[derive(Debug)]
pub(super) struct Cache {
    pub(super) kind: Kind,
    pub(super) path: PathBuf,
    pub(super) limits: Option<Limits>,
    pub(super) disk: Disk,
    /// `None` if the disk cannot be measured.
    pub(super) thresholds: Option<ThresholdReport>,
    pub(super) used: u64,
    pub(super) blobs: BTreeMap<String, BlobReport>,
    /// The programs that have reported it. If there is none, the directory was read directly.
    pub(super) servers: Vec<Server>,
}

#[derive(Debug)]
pub(super) struct Server {
    /// Without a timeout: verifying takes as long as reading the whole cache.
    pub(super) client: Client,
    /// The blobs of its images.
    pub(super) blobs: BTreeSet<String>,
}

impl Cache {
    /// Whether a blob is the concern of the server with this index. The first also gets the blobs of no server.
    pub(super) fn concerns(&self, server: usize, blob: &str) -> bool {
        self.servers[server].blobs.contains(blob)
            || (server == 0 && !self.servers.iter().any(|server| server.blobs.contains(blob)))
    }
}

#[derive(Debug)]
pub(super) struct Note {
    pub(super) text: String,
    pub(super) severity: Severity,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    Remark,
    /// There is data that cannot be verified, because its program is stopped or old.
    Unchecked,
    Failed,
}

/// The snapshotter's response to `GET /api/v1/images`.
#[derive(Deserialize)]
struct Inventory {
    root: PathBuf,
    cache: PathBuf,
    limits: Limits,
    images: Vec<PulledImage>,
}

#[derive(Deserialize)]
struct PulledImage {
    id: u64,
    names: Vec<String>,
    digests: Vec<String>,
    blobs: BTreeSet<String>,
    containers: Vec<String>,
}

/// Why a program did not answer.
enum Silence {
    Stopped,
    Failed(String),
}

impl From<ClientError> for Silence {
    fn from(error: ClientError) -> Self {
        match &error.cause {
            nydus_control::client::Error::Connect(source) => match source.kind() {
                ErrorKind::NotFound | ErrorKind::ConnectionRefused => Self::Stopped,
                ErrorKind::PermissionDenied => Self::Failed(format!("{error}; run this command as root")),
                _ => Self::Failed(error.to_string()),
            },
            _ => Self::Failed(error.to_string()),
        }
    }
}

/// Calls the snapshotter or the mirror.
pub(super) async fn call<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    body: Option<serde_json::Value>,
) -> Result<T, ClientError> {
    let method = if body.is_some() { Method::POST } else { Method::GET };
    let body = body.map_or_else(Bytes::new, |body| body.to_string().into());
    client.call(method, path, body).await
}

/// Turns nydusd's description of a repository into a name that can be typed.
fn name_of(source: &str) -> String {
    match source
        .strip_prefix("registry ")
        .and_then(|rest| rest.split_once(", repository "))
    {
        Some((host, repository)) => format!("{}/{repository}", host.replace("index.docker.io", "docker.io")),
        None => source.to_owned(),
    }
}

impl Survey {
    pub(crate) async fn take(places: &Places) -> Self {
        let mut survey = Self::default();
        match &places.daemons {
            Daemons::Single(socket) => survey.ask_daemons(vec![socket.clone()], true).await,
            Daemons::Snapshotter { root, system, cache } => {
                survey.ask_node(root, system.as_deref(), cache.as_deref()).await;
            }
        }
        survey
            .images
            .sort_by_key(|image| (image.id.parse::<u64>().ok(), image.id.clone()));
        if let Some(dir) = &places.mirror {
            survey.ask_mirror(dir).await;
        }
        survey
    }

    /// Adds the mounts of `nydusctl mount`, each of which has a daemon and a cache of its own.
    pub(super) async fn add_host_mounts(&mut self, work_dir: &Path) {
        let states = match host::states(work_dir) {
            Ok(states) => states,
            Err(error) if error.kind() == ErrorKind::NotFound => return,
            Err(error) => {
                return self.note(
                    Severity::Failed,
                    format!("cannot list the mounts in {}: {error}", work_dir.display()),
                );
            }
        };
        // A mount that a reboot has ended hides no image with containers.
        let hidden_images = self.hidden_images;
        self.ask_daemons(states.iter().map(|state| state.join("api.sock")).collect(), false)
            .await;
        self.hidden_images = hidden_images;
        for state in &states {
            self.read_directory(&state.join("cache"), None);
        }
    }

    /// Asks the daemons that have answered for their recent failed reads.
    pub(crate) async fn failures(&mut self) -> Vec<Failure> {
        let calls = futures::stream::iter(&self.daemons).map(async |socket| Client::new(socket).failures().await);
        let answers: Vec<_> = calls.buffered(MAX_CONCURRENT_CALLS).collect().await;
        let mut recent = Vec::new();
        for answer in answers {
            match answer.map_err(Silence::from) {
                Ok(all) => {
                    recent.extend(
                        all.into_iter()
                            .filter(|failure| failure.age < socket::status::RECENT_FAILURE),
                    );
                }
                Err(Silence::Stopped) => {}
                Err(Silence::Failed(why)) => self.note(Severity::Failed, format!("cannot query nydusd: {why}")),
            }
        }
        recent
    }

    /// Returns nydusd's images, each with the bytes that it has cached, and what could not be asked.
    pub(crate) fn into_images(self) -> (Vec<(Image, u64)>, Vec<String>) {
        let blobs = || {
            self.caches
                .iter()
                .filter(|cache| cache.kind == Kind::Nydusd)
                .flat_map(|cache| &cache.blobs)
        };
        let cached = |image: &Image| {
            blobs()
                .filter(|(id, _)| image.blobs.contains(*id))
                .map(|(_, blob)| blob.used)
                .sum()
        };
        let notes = self
            .notes
            .iter()
            .filter(|note| note.severity > Severity::Remark)
            .map(|note| note.text.clone());
        (
            self.images.iter().map(|image| (image.clone(), cached(image))).collect(),
            notes.collect(),
        )
    }

    /// Returns the images that a user means by `typed`.
    pub(crate) fn named(&self, typed: &str) -> anyhow::Result<Vec<&Image>> {
        let ids = super::select::select(self, typed)?.images;
        Ok(self.images.iter().filter(|image| ids.contains(&image.id)).collect())
    }

    /// Prints what could not be asked.
    pub(crate) fn print_notes(&self) {
        for note in &self.notes {
            super::terminal::note(&format!("Note: {}", note.text));
        }
    }

    /// Whether there is a note of at least this severity.
    pub(super) fn lacks(&self, severity: Severity) -> bool {
        self.notes.iter().any(|note| note.severity >= severity)
    }

    fn note(&mut self, severity: Severity, text: String) {
        self.notes.push(Note { text, severity });
    }

    /// Adds the images that the snapshotter at `root` has pulled, and the caches of its daemons. `system` is a second
    /// socket to try.
    async fn ask_node(&mut self, root: &Path, system: Option<&Path>, cache: Option<&Path>) {
        let ask = async |socket: &Path| call::<Inventory>(&Client::new(socket), "/api/v1/images", None).await;
        let mut answer = ask(&root.join("socket/own.sock")).await;
        if let (Err(_), Some(system)) = (&answer, system) {
            answer = ask(system).await.or(answer);
        }

        // If the snapshotter does not answer, the survey notes why, and still reads the daemons and the cache
        // directory.
        let inventory = match answer {
            Ok(inventory) => inventory,
            Err(error) => {
                let at = root.display();
                let effect = "only mounted images are known, and not by their full names";
                let (severity, text) = match error.into() {
                    Silence::Stopped if !root.exists() => {
                        (Severity::Remark, format!("no snapshotter at {at} (--root)"))
                    }
                    Silence::Stopped => (
                        Severity::Remark,
                        format!("the snapshotter of {at} is not running: {effect}"),
                    ),
                    Silence::Failed(why) => (Severity::Failed, format!("cannot query the snapshotter: {why}")),
                };
                self.note(severity, text);
                self.ask_root(root).await;
                return self.read_directory(cache.unwrap_or(&root.join("cache")), None);
            }
        };

        self.answered += 1;
        self.images.extend(inventory.images.into_iter().map(|pulled| Image {
            id: pulled.id.to_string(),
            names: pulled.names,
            digests: pulled.digests,
            blobs: pulled.blobs,
            containers: Some(pulled.containers.len() as u32),
            snapshots: pulled.containers,
            ..Image::default()
        }));
        self.ask_root(&inventory.root).await;
        // A daemon that has not answered may have other limits, or none.
        self.read_directory(&inventory.cache, (!self.hidden_images).then_some(inventory.limits));

        // The snapshotter has listed all images, including those of such a daemon.
        self.hidden_images = false;
    }

    async fn ask_root(&mut self, root: &Path) {
        let directory = root.join("socket");
        match std::fs::read_dir(&directory).and_then(Iterator::collect::<Result<Vec<_>, _>>) {
            Ok(entries) => {
                let sockets = entries.iter().map(|entry| entry.path().join("api.sock"));
                self.ask_daemons(sockets.filter(|socket| socket.exists()).collect(), false)
                    .await;
            }
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => {
                self.hidden_images = true;
                self.note(
                    Severity::Failed,
                    format!("cannot list the daemons in {}: {error}", directory.display()),
                );
            }
        }
    }

    /// Adds the cache report of each nydusd, or a note on why there is none. `single` means that the user has named the
    /// socket, so a stopped daemon is a failure.
    async fn ask_daemons(&mut self, mut sockets: Vec<PathBuf>, single: bool) {
        sockets.sort();
        let calls = futures::stream::iter(sockets).map(async |socket| (Client::new(&socket).cache().await, socket));
        let mut answers = calls.buffered(MAX_CONCURRENT_CALLS);
        while let Some((answer, socket)) = answers.next().await {
            let at = socket.display();
            let (severity, text) = match answer.map_err(Silence::from) {
                Ok(report) => {
                    self.answered += 1;
                    for directory in report.directories {
                        let thresholds = report.thresholds.get(&directory.path).cloned();
                        self.add(&socket, single, directory, thresholds, &report.reused);
                    }
                    self.daemons.push(socket);
                    continue;
                }
                Err(Silence::Stopped) if single => (Severity::Failed, format!("no nydusd listens on {at}")),
                // Its holder may be starting a successor.
                Err(Silence::Stopped) => (Severity::Remark, format!("the nydusd of {at} is not running")),
                Err(Silence::Failed(why)) => (Severity::Failed, format!("cannot query nydusd: {why}")),
            };

            // This daemon may serve containers whose images the survey lacks.
            self.hidden_images = true;
            self.note(severity, text);
        }
    }

    /// Adds one daemon's view of a directory.
    fn add(
        &mut self,
        socket: &Path,
        single: bool,
        directory: DirectoryReport,
        thresholds: Option<ThresholdReport>,
        reused: &BTreeMap<String, u64>,
    ) {
        let mut server = Server {
            client: Client::new(socket).with_timeout(Duration::MAX),
            blobs: BTreeSet::new(),
        };

        for (mountpoint, mounted) in directory.images {
            // The snapshotter mounts image N at `/N`, or at `/` in the daemon `image-N`.
            // A host mount goes by the name of its directory.
            let dedicated = || {
                let daemon = socket.parent()?.file_name()?.to_str()?;
                daemon
                    .strip_prefix("image-")
                    .or(daemon.starts_with(host::STATE_PREFIX).then_some(daemon))
            };
            let id = if single {
                &mountpoint
            } else {
                dedicated().unwrap_or(mountpoint.trim_start_matches('/'))
            };

            let at = self.images.iter().position(|image| image.id == id).unwrap_or_else(|| {
                let id = id.to_owned();
                let names = vec![name_of(&mounted.source)];
                let containers = mounted.containers;
                self.images.push(Image {
                    id,
                    names,
                    containers,
                    ..Image::default()
                });
                self.images.len() - 1
            });
            let image = &mut self.images[at];
            image.size = Some(mounted.blobs.values().fold(0, |sum, size| sum.saturating_add(*size)));
            image.mount = Some((socket.to_owned(), mountpoint.clone()));
            image.complete = directory.complete.get(&mountpoint).copied();
            image.reused = reused.get(&mountpoint).copied();
            image.blobs.extend(mounted.blobs.keys().cloned());
            server.blobs.extend(mounted.blobs.into_keys());
        }

        // Several daemons may share a directory. The first describes it, and the others add their blobs and read times.
        let Some(cache) = self.caches.iter_mut().find(|cache| cache.path == directory.path) else {
            return self.caches.push(Cache {
                kind: Kind::Nydusd,
                path: directory.path,
                limits: Some(directory.limits),
                disk: directory.disk,
                thresholds,
                used: directory.used,
                blobs: directory.blobs,
                servers: vec![server],
            });
        };
        for (id, blob) in directory.blobs {
            let known = cache.blobs.entry(id).or_insert_with(|| blob.clone());
            known.last_read = known.last_read.max(blob.last_read);
        }
        cache.servers.push(server);
    }

    /// Adds a cache directory that no daemon has reported.
    fn read_directory(&mut self, path: &Path, limits: Option<Limits>) {
        let read = || -> anyhow::Result<Option<Cache>> {
            let Some(path) = if_exists(path.canonicalize())? else {
                return Ok(None);
            };
            let is_same = |cache: &Cache| cache.path.canonicalize().is_ok_and(|known| known == path);
            if self.caches.iter().any(is_same) {
                return Ok(None);
            }

            let files = nydusd_api::cache_files::usage(&path)?.into_iter();
            let unread = |used| BlobReport { used, last_read: None };
            let blobs = BTreeMap::from_iter(files.map(|files| (files.blob, unread(files.bytes))));
            let disk = Disk::of(&path)?;
            let used = blobs.values().map(|blob| blob.used).sum();
            Ok(Some(Cache {
                thresholds: Some(Meter::new(&path, Role::Member).report()?),
                kind: Kind::Nydusd,
                path,
                limits,
                disk,
                used,
                blobs,
                servers: Vec::new(),
            }))
        };

        match read() {
            Ok(cache) => self.caches.extend(cache),
            Err(error) => self.note(Severity::Failed, format!("cannot read {}: {error}", path.display())),
        }
    }

    /// Adds the cache of the mirror whose socket is in `dir`, or a note that says why it is left out.
    async fn ask_mirror(&mut self, dir: &Path) {
        let client = Client::new(dir.join(socket::SOCKET));
        let at = dir.display();
        let answer = call::<socket::Cache>(&client, "/cache", None).await;
        let (severity, text) = match answer.map_err(Silence::from) {
            Ok(cache) => {
                self.sources = cache.sources;
                self.items = cache.items;
                let report = |blob: socket::CachedBlob| BlobReport {
                    used: blob.used,
                    last_read: blob.last_read,
                };
                let servers = vec![Server {
                    client: client.with_timeout(Duration::MAX),
                    blobs: BTreeSet::new(),
                }];
                self.answered += 1;
                return self.caches.push(Cache {
                    kind: Kind::Mirror,
                    path: cache.path,
                    limits: Some(cache.limits),
                    disk: cache.disk,
                    thresholds: cache.thresholds,
                    used: cache.used,
                    blobs: cache.blobs.into_iter().map(|(id, blob)| (id, report(blob))).collect(),
                    servers,
                });
            }
            Err(Silence::Stopped) if std::fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) => (
                Severity::Unchecked,
                format!("the mirror of {at} is not running: its cache is left out"),
            ),
            Err(Silence::Stopped) => (Severity::Remark, format!("no mirror at {at} (--mirror-dir)")),
            Err(Silence::Failed(why)) => (Severity::Failed, format!("cannot query the mirror: {why}")),
        };
        self.note(severity, text);
    }
}

#[cfg(test)]
impl Survey {
    /// Returns images with a name, blobs and containers, and two caches that have 1 MiB of each of the blobs `a` to
    /// `e`.
    pub(super) fn example(images: &[(&str, &str, u32)]) -> Self {
        let images = images.iter().zip(1_u32..).map(|((name, blobs, containers), id)| Image {
            id: id.to_string(),
            names: name.split(' ').map(str::to_owned).collect(),
            digests: vec![format!("sha256:{}", id.to_string().repeat(64))],
            blobs: blobs.chars().map(|blob| blob.to_string().repeat(64)).collect(),
            containers: Some(*containers),
            ..Image::default()
        });
        let blob = |id: char| {
            (
                id.to_string().repeat(64),
                BlobReport {
                    used: 1 << 20,
                    last_read: Some(1000),
                },
            )
        };
        let caches = [Kind::Nydusd, Kind::Mirror].map(|kind| Cache {
            kind,
            path: format!("/{kind}").into(),
            limits: Some(Limits::default()),
            disk: Disk {
                size: 4 << 30,
                available: 1 << 30,
            },
            thresholds: None,
            used: 5 << 20,
            blobs: ('a'..='e').map(blob).collect(),
            servers: Vec::new(),
        });
        Self {
            images: images.collect(),
            caches: caches.into(),
            ..Self::default()
        }
    }
}
