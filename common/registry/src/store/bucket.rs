//! Reads and writes whole objects, for the programs that make images.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use http::StatusCode;
use nydus_host::backoff::doubling;
use nydus_host::{input, text};

use crate::config::Backend;
use crate::registry::objects::Objects;
use crate::registry::objects::refusal::{self, is_denial};
use crate::registry::{Client, ClientOptions, RegistryError};

/// The default of `retry_limit`; the waits add up to 43 s, which outlasts the restart of a server.
const RETRIES: u64 = 9;
/// The first and the longest wait between attempts.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// The bytes of one request of [`Bucket::pieces`].
const PIECE: u64 = 8 << 20;
/// Concurrent requests for one object.
pub(super) const PARALLEL: usize = 4;

/// Why a bucket cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The configuration is invalid.
    #[error("{0}")]
    Config(String),
    /// A request failed, after retries if those could help.
    #[error("cannot {action} {name} in {place}: {cause}{}", advice(cause))]
    Request {
        /// `read` or `write`.
        action: &'static str,
        /// The object, without the prefix.
        name: String,
        /// The bucket.
        place: String,
        /// The last error.
        cause: Box<RegistryError>,
    },
    /// A local file failed.
    #[error("cannot {action} {}: {cause}", path.display())]
    File {
        /// `read` or `write`.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The error.
        cause: io::Error,
    },
}

impl StoreError {
    fn file(action: &'static str, path: &Path, cause: io::Error) -> Self {
        let path = path.to_owned();
        Self::File { action, path, cause }
    }
}

fn advice(error: &RegistryError) -> &'static str {
    match (error, error.code()) {
        (RegistryError::Token { .. }, _) => "; check the role and its token",
        _ if refusal::has_code(error, "NoSuchBucket") => "; check `bucket_name`, or create the bucket",
        (_, Some(404)) => "; check `bucket_name` and `object_prefix`",
        (_, status) if is_denial(error) || matches!(status, Some(401 | 403)) => crate::error::STORE_DENIED,
        _ => crate::error::store_advice(error),
    }
}

/// A bucket of S3 or OSS, or a directory. Objects are named without `object_prefix`. Cheap to clone.
#[derive(Clone, derive_more::Debug)]
#[debug("Bucket({:?})", self.place())]
pub struct Bucket {
    backend: Backend,
    place: Place,
}

#[derive(Clone)]
enum Place {
    Directory(PathBuf),
    Remote(Box<Remote>),
}

#[derive(Clone)]
pub(super) struct Remote {
    pub(super) client: Client,
    pub(super) objects: Objects,
    retries: u64,
}

impl Bucket {
    /// Opens the bucket of `--backend-type` and the JSON of `--backend-config`.
    pub fn parse(kind: &str, json: &str) -> Result<Self, StoreError> {
        let invalid = |why: String| StoreError::Config(format!("the configuration of backend `{kind}` {why}"));
        let table: serde_json::Value =
            text::from_json(json).map_err(|error| invalid(format!("is not JSON: {error}")))?;
        if !table.is_object() {
            return Err(invalid("is not a JSON object".to_owned()));
        }
        let backend =
            Backend::from_parts(kind, table.clone()).map_err(|error| StoreError::Config(error.to_string()))?;
        for key in backend.unknown_keys(&table) {
            tracing::warn!(?key, "unknown key of the backend's configuration ignored");
        }
        Self::open(backend)
    }

    /// Checks the settings; opens no connection. `mirrors` and `proxy` are for routes, and not used here.
    pub(crate) fn open(backend: Backend) -> Result<Self, StoreError> {
        let kind = backend.kind().name();
        let invalid = |why: String| StoreError::Config(format!("backend `{kind}`: {why}"));
        let objects = Objects::of(&backend).map_err(|(key, why)| invalid(format!("`{key}` {why}")))?;
        let place = match (&backend, objects) {
            (Backend::LocalFs(local), _) if local.dir.is_empty() => return Err(invalid("`dir` is missing".to_owned())),
            (Backend::LocalFs(local), _) => Place::Directory(local.dir.clone().into()),
            (Backend::S3(store) | Backend::Oss(store), Some(objects)) => {
                let connection = store.connection();
                let timeouts = connection.lowered(crate::http::Timeouts::REGISTRY);
                let options = ClientOptions {
                    tls: connection.tls(),
                    timeouts,
                    ..ClientOptions::default()
                };
                let client = Client::of_store(objects.clone(), options).map_err(|error| invalid(error.to_string()))?;
                let retries = store.retry_limit.filter(|limit| *limit > 0).unwrap_or(RETRIES);
                Place::Remote(Box::new(Remote {
                    client,
                    objects,
                    retries,
                }))
            }
            _ => {
                return Err(invalid(
                    "it cannot be written to: use `s3`, `oss` or `localfs`".to_owned(),
                ));
            }
        };
        Ok(Self { backend, place })
    }

    /// Returns its configuration, for a [`Route`](crate::Route) or for nydusd.
    pub fn backend(&self) -> &Backend {
        &self.backend
    }

    /// Describes it, for messages.
    pub fn place(&self) -> String {
        match &self.place {
            Place::Directory(dir) => format!("directory {}", dir.display()),
            Place::Remote(remote) => remote.objects.place.clone(),
        }
    }

    /// Returns the URL or the path of an object, without a credential.
    pub fn url(&self, name: &str) -> String {
        match &self.place {
            Place::Directory(dir) => dir.join(name).display().to_string(),
            Place::Remote(remote) => remote.objects.url(name).into(),
        }
    }

    /// Returns the size of an object, or `None` if it does not exist.
    pub async fn size(&self, name: &str) -> Result<Option<u64>, StoreError> {
        match self.checked(name)? {
            Place::Directory(dir) => match input::open(&dir.join(name)) {
                Ok((_, size)) => Ok(Some(size)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                Err(cause) => Err(StoreError::file("read", &dir.join(name), cause)),
            },
            Place::Remote(remote) => remote
                .size(name)
                .await
                .map_err(|error| remote.failed("read", name, error)),
        }
    }

    /// Returns exactly the bytes `range` of an object.
    pub async fn read(&self, name: &str, range: Range<u64>) -> Result<Bytes, StoreError> {
        match self.checked(name)? {
            Place::Directory(dir) => read_range(&dir.join(name), range).await,
            Place::Remote(remote) => {
                let read = remote
                    .retried(|| remote.client.blob_range("", name, range.clone()))
                    .await;
                read.map_err(|error| remote.failed("read", name, error))
            }
        }
    }

    /// Streams an object of `size` bytes in order. Several pieces are read at once, each with its own retries.
    pub fn pieces(&self, name: &str, size: u64) -> impl Stream<Item = Result<Bytes, StoreError>> + Send + use<> {
        let bucket = self.clone();
        let name = name.to_owned();
        let read = move |index: u64| {
            let bucket = bucket.clone();
            let name = name.clone();
            let start = index * PIECE;
            async move { bucket.read(&name, start..size.min(start.saturating_add(PIECE))).await }
        };
        futures::stream::iter(0..size.div_ceil(PIECE))
            .map(read)
            .buffered(PARALLEL)
    }

    /// Stores a file as an object, which appears whole or not at all. `progress` gets the size of each part that has
    /// been stored.
    pub async fn put(&self, name: &str, file: &Path, progress: &(dyn Fn(u64) + Sync)) -> Result<(), StoreError> {
        let (opened, size) = input::open(file).map_err(|cause| StoreError::file("read", file, cause))?;
        match self.checked(name)? {
            Place::Directory(dir) => {
                let path = dir.join(name);
                let target = path.clone();
                let copied = blocking(move || copy(opened, &target)).await;
                copied
                    .map(|()| progress(size))
                    .map_err(|cause| StoreError::file("write", &path, cause))
            }
            Place::Remote(remote) => remote.upload(name, file, size, progress).await,
        }
    }

    fn checked(&self, name: &str) -> Result<&Place, StoreError> {
        if name.split('/').any(|part| matches!(part, "" | "." | "..")) {
            return Err(StoreError::Config(format!(
                "`{name}` is not the name of an object: use a relative path"
            )));
        }
        Ok(&self.place)
    }
}

impl Remote {
    pub(super) async fn size(&self, name: &str) -> Result<Option<u64>, RegistryError> {
        match self.retried(|| self.client.blob_size("", name)).await {
            Err(error @ RegistryError::Refused(_)) if error.status() == Some(StatusCode::NOT_FOUND) => Ok(None),
            size => size.map(Some),
        }
    }

    pub(super) async fn retried<T, F: Future<Output = Result<T, RegistryError>>>(
        &self,
        attempt: impl Fn() -> F,
    ) -> Result<T, RegistryError> {
        let mut left = self.retries;
        let mut backoff = doubling(BACKOFF);
        loop {
            match attempt().await {
                // S3 gives up on a slow upload with status 400.
                Err(error) if left > 0 && (error.is_transient() || refusal::has_code(&error, "RequestTimeout")) => {
                    let wait = error.retry_after().unwrap_or(backoff.delay()).min(BACKOFF.1);
                    tracing::warn!(%error, "{} failed, retrying in {:.1} s", self.objects.place, wait.as_secs_f32());
                    tokio::time::sleep(wait).await;
                    left -= 1;
                }
                outcome => return outcome,
            }
        }
    }

    pub(super) fn failed(&self, action: &'static str, name: &str, cause: RegistryError) -> StoreError {
        StoreError::Request {
            action,
            name: name.to_owned(),
            place: self.objects.place.clone(),
            cause: Box::new(cause),
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other)?
}

pub(super) async fn read_range(path: &Path, range: Range<u64>) -> Result<Bytes, StoreError> {
    let owned = path.to_owned();
    let read = blocking(move || {
        let (file, size) = input::open(&owned)?;
        if range.end > size {
            return Err(io::Error::other(format!(
                "it has {size} bytes, but bytes {range:?} were requested"
            )));
        }
        let mut bytes = vec![0; usize::try_from(range.end.saturating_sub(range.start)).map_err(io::Error::other)?];
        file.read_exact_at(&mut bytes, range.start).map(|()| bytes.into())
    });
    read.await.map_err(|cause| StoreError::file("read", path, cause))
}

fn copy(mut from: File, to: &Path) -> io::Result<()> {
    static COPIES: AtomicU64 = AtomicU64::new(0);
    let dir = to.parent().unwrap_or(Path::new("."));
    std::fs::create_dir_all(dir)?;
    let partial = dir.join(format!(
        ".partial-{}-{}",
        std::process::id(),
        COPIES.fetch_add(1, Ordering::Relaxed)
    ));
    let mut file = File::create_new(&partial)?;
    let written = io::copy(&mut from, &mut file).and_then(|_| file.sync_all());
    // The error of the copy is the one to report.
    written
        .and_then(|()| std::fs::rename(&partial, to))
        .inspect_err(|_| drop(std::fs::remove_file(&partial)))?;
    File::open(dir)?.sync_all()
}
