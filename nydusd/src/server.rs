//! The API server.
//!
//! Paths, methods, statuses and messages are upstream's; `Call::parse` lists the routes. Blocking operations run on
//! their own threads, so a slow call does not delay others as it does upstream.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{Method, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use nydus_control::address::Address;
use nydus_control::jobs;
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::{private, text};
use nydusd_api::cache::{CacheChange, Prune, Verify};
use nydusd_api::erofs::ErofsRequest;
use nydusd_api::types::{DaemonChange, ErrorBody, MountRequest, TraceChange};
use serde::Serialize;
use tokio::net::UnixListener;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use crate::daemon::{Daemon, DaemonError, Ending};
use crate::fuse::namespace::TreeError;
use crate::trace::TRACE;

mod connections;
mod metrics;

/// In bytes.
const MAX_BODY_SIZE: usize = 51_200;

const BODY_TIMEOUT: Duration = Duration::from_secs(5);

/// After this time a blocking operation is answered with 503, and continues in the background. A container waits for a
/// mount, which takes as long as its bootstrap is large.
const OPERATION_TIMEOUT: Duration = RUNTIME_REQUEST;

/// How long shutdown waits for calls in progress.
const DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// A running API server. [`Api::close`] removes its socket file.
#[derive(Debug)]
pub struct Api {
    path: PathBuf,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

/// Listens on `path`, replacing a stale socket.
pub fn serve(path: &Path, daemon: Daemon) -> anyhow::Result<Api> {
    let failed = || format!("could not serve the API on {}", path.display());
    match std::fs::symlink_metadata(path) {
        Ok(meta) if !meta.file_type().is_socket() => {
            bail!(
                "{} exists and is not a socket: choose another path for --apisock",
                failed()
            );
        }
        Ok(_) => std::fs::remove_file(path).with_context(failed)?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).with_context(failed),
    }
    let address = Address::of(path).with_context(failed)?;
    let listener = private::listen(address.path())
        .and_then(UnixListener::from_std)
        .with_context(failed)?;
    let stop = CancellationToken::new();
    let task = tokio::spawn(connections::serve(listener, daemon, stop.clone()));
    Ok(Api {
        path: path.to_owned(),
        stop,
        task,
    })
}

impl Api {
    /// Removes the socket and waits briefly for calls in progress.
    pub async fn close(self) {
        let _ = std::fs::remove_file(&self.path);
        self.stop.cancel();
        let _ = tokio::time::timeout(DRAIN_TIMEOUT, self.task).await;
    }
}

enum Reply {
    NoContent,
    Json(Vec<u8>),
}

impl Reply {
    fn json<T: Serialize>(value: &T) -> Result<Self, ApiError> {
        serde_json::to_vec(value)
            .map(Self::Json)
            .map_err(|error| ApiError::internal(format!("Serialize({error})")))
    }
}

/// An error response.
#[derive(Debug, PartialEq, Eq)]
struct ApiError {
    status: StatusCode,
    message: String,
}

impl ApiError {
    fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self {
            status,
            message: message.into(),
        }
    }

    fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }

    fn internal(message: impl Into<String>) -> Self {
        Self::new(StatusCode::INTERNAL_SERVER_ERROR, message)
    }

    /// The error of a mount, remount or unmount.
    fn mount(error: &DaemonError) -> Self {
        let mut text = error.to_string();
        // Upstream's clients may match the quotes and the stray backtick.
        if matches!(error, DaemonError::Instance(_) | DaemonError::Verification { .. }) {
            text.push('`');
        }
        let status = match error {
            DaemonError::Tree(TreeError::Path(_)) => StatusCode::BAD_REQUEST,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, format!("Mount(MountFilesystem(Other({text:?})))"))
    }

    /// The error of a state transition.
    fn event(context: &str, error: &DaemonError) -> Self {
        let (status, text) = match error {
            DaemonError::Unexpected(_) => (StatusCode::BAD_REQUEST, format!("{context}(DaemonAbnormal({error}))")),
            DaemonError::NotReady => (
                StatusCode::SERVICE_UNAVAILABLE,
                format!("{context}(DaemonAbnormal(NotReady))"),
            ),
            DaemonError::Unsupported => (
                StatusCode::NOT_IMPLEMENTED,
                format!("{context}(DaemonAbnormal(Unsupported))"),
            ),
            _ => (StatusCode::INTERNAL_SERVER_ERROR, format!("{context}({error})")),
        };
        Self::new(status, text)
    }
}

/// A parsed request.
#[derive(Debug, PartialEq, Eq)]
enum Call {
    Info { mounts: bool },
    SetLogLevel(String),
    Start,
    Exit,
    SendFd,
    TakeOver,
    Events,
    Backend(String),
    Mount(String, Box<MountRequest>),
    Remount(String, Box<MountRequest>),
    Umount(String),
    FsMetrics(Option<String>),
    FilesMetrics { id: Option<String>, latest: bool },
    Pattern(Option<String>),
    BackendMetrics(Option<String>),
    PrefetchMetrics(Option<String>),
    CacheMetrics(Option<String>),
    Inflight,
    Failures,
    Jobs,
    Config(Option<String>),
    SetConfig(Option<String>, BTreeMap<String, String>),
    PutBlob,
    DeleteBlob,
    Profile(Option<String>),
    Trace,
    SetTrace(bool),
    Cache { contents: bool },
    ChangeCache(CacheChange),
    PruneCache(Prune),
    VerifyCache(Verify),
    MountErofs(ErofsRequest),
}

impl Call {
    /// Routes an HTTP request to its API call, and parses the call's arguments from the query and the body.
    fn parse(method: &Method, path: &str, query: &BTreeMap<String, String>, body: &[u8]) -> Result<Self, ApiError> {
        let bad_request = || ApiError::bad_request("BadRequest");
        let id = || query.get("id").cloned();
        let mountpoint = || {
            let missing = "QueryString(\"'mountpoint' should be specified in query string\")";
            query
                .get("mountpoint")
                .cloned()
                .ok_or_else(|| ApiError::bad_request(missing))
        };
        let without_body = |call| if body.is_empty() { Ok(call) } else { Err(bad_request()) };
        let get = *method == Method::GET;
        let put = *method == Method::PUT;

        match path {
            // These routes control the daemon and its upgrade.
            "/api/v1/daemon" | "/api/v2/daemon" if get => without_body(Self::Info {
                mounts: path == "/api/v1/daemon",
            }),
            "/api/v1/daemon" | "/api/v2/daemon" if put => {
                Ok(Self::SetLogLevel(parse_body::<DaemonChange>(body)?.log_level))
            }
            "/api/v1/daemon/start" if put => without_body(Self::Start),
            "/api/v1/daemon/exit" if put => without_body(Self::Exit),
            "/api/v1/daemon/fuse/sendfd" if put => without_body(Self::SendFd),
            "/api/v1/daemon/fuse/takeover" if put => without_body(Self::TakeOver),
            "/api/v1/daemon/events" if get => without_body(Self::Events),
            "/api/v1/daemon/backend" if get => without_body(Self::Backend(mountpoint()?)),

            // These routes mount and unmount images.
            "/api/v1/mount" if *method == Method::POST => Ok(Self::Mount(mountpoint()?, Box::new(parse_body(body)?))),
            "/api/v1/mount" if put => Ok(Self::Remount(mountpoint()?, Box::new(parse_body(body)?))),
            "/api/v1/mount" if *method == Method::DELETE => without_body(Self::Umount(mountpoint()?)),

            // These routes serve metrics, runtime settings and traces.
            "/api/v1/metrics" if get => without_body(Self::FsMetrics(id())),
            "/api/v1/metrics/files" if get => without_body(Self::FilesMetrics {
                id: id(),
                latest: query.get("latest").is_some_and(|value| value == "true"),
            }),
            "/api/v1/metrics/pattern" if get => without_body(Self::Pattern(id())),
            "/api/v1/metrics/backend" if get => without_body(Self::BackendMetrics(id())),
            "/api/v1/metrics/blobcache" if get => without_body(Self::CacheMetrics(id())),
            "/api/v1/metrics/inflight" if get => without_body(Self::Inflight),
            "/api/v1/metrics/failures" if get => without_body(Self::Failures),
            jobs::ROUTE if get => without_body(Self::Jobs),
            "/api/v1/config" if get => without_body(Self::Config(id())),
            "/api/v1/config" if put => Ok(Self::SetConfig(id(), parse_body(body)?)),
            "/api/v1/metrics/prefetch" if get => without_body(Self::PrefetchMetrics(id())),
            "/api/v1/profile" if get => without_body(Self::Profile(id())),
            "/api/v1/trace" if get => without_body(Self::Trace),
            "/api/v1/trace" if put => Ok(Self::SetTrace(parse_body::<TraceChange>(body)?.enable)),

            // These routes work on cached data.
            "/api/v1/cache" if get => without_body(Self::Cache {
                contents: query.get("contents").is_none_or(|it| it != "false"),
            }),
            "/api/v1/cache" if put => Ok(Self::ChangeCache(parse_body(body)?)),
            "/api/v1/cache/prune" if *method == Method::POST => Ok(Self::PruneCache(parse_body(body)?)),
            "/api/v1/cache/verify" if *method == Method::POST => Ok(Self::VerifyCache(parse_body(body)?)),
            "/api/v1/erofs" if *method == Method::POST => Ok(Self::MountErofs(parse_body(body)?)),
            "/api/v2/blobs" if put && !body.is_empty() => Ok(Self::PutBlob),
            "/api/v2/blobs" if *method == Method::DELETE => without_body(Self::DeleteBlob),

            // A known route with a wrong method or body gets 400, and only an unknown route gets 404.
            "/api/v1/daemon"
            | "/api/v2/daemon"
            | "/api/v1/daemon/start"
            | "/api/v1/daemon/exit"
            | "/api/v1/daemon/fuse/sendfd"
            | "/api/v1/daemon/fuse/takeover"
            | "/api/v1/daemon/events"
            | "/api/v1/daemon/backend"
            | "/api/v1/mount"
            | "/api/v1/metrics"
            | "/api/v1/metrics/files"
            | "/api/v1/metrics/pattern"
            | "/api/v1/metrics/backend"
            | "/api/v1/metrics/blobcache"
            | "/api/v1/metrics/inflight"
            | "/api/v1/metrics/failures"
            | jobs::ROUTE
            | "/api/v1/config"
            | "/api/v1/metrics/prefetch"
            | "/api/v1/profile"
            | "/api/v1/trace"
            | "/api/v1/cache"
            | "/api/v1/cache/prune"
            | "/api/v1/cache/verify"
            | "/api/v1/erofs"
            | "/api/v2/blobs" => Err(bad_request()),
            _ => Err(ApiError::new(StatusCode::NOT_FOUND, "NoRoute")),
        }
    }
}

/// Returns whether a request parses, without executing it. `target` is the path with its query.
pub fn is_valid_request(method: &Method, target: &str, body: &[u8]) -> bool {
    let (path, text) = target.split_once('?').unwrap_or((target, ""));
    Call::parse(method, path, &query(text), body).is_ok()
}

fn parse_body<T: serde::de::DeserializeOwned>(body: &[u8]) -> Result<T, ApiError> {
    if body.is_empty() {
        return Err(ApiError::bad_request("BadRequest"));
    }
    text::from_json(body).map_err(|error| {
        let line = error.line();
        let column = error.column();
        let text = error.to_string();
        let text = text.split(" at line ").next().unwrap_or_default();
        ApiError::bad_request(format!("ParseBody(Error({text:?}, line: {line}, column: {column}))"))
    })
}

/// Parses and percent-decodes a URL's query string.
fn query(text: &str) -> BTreeMap<String, String> {
    url::form_urlencoded::parse(text.as_bytes()).into_owned().collect()
}

/// Parses and executes an API request, and turns its result into the HTTP response.
async fn handle(State(daemon): State<Daemon>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let query = query(parts.uri.query().unwrap_or_default());
    let call = read_body(body)
        .await
        .and_then(|body| Call::parse(&parts.method, parts.uri.path(), &query, &body));
    let result = async { execute(daemon, call?).await }.await;
    if let Err(error) = &result {
        tracing::debug!(method = %parts.method, uri = %parts.uri, status = error.status.as_u16(),
            message = error.message, "API call refused");
    }
    let response = Response::builder().header(header::SERVER, "Nydus API");
    let response = match result {
        Ok(Reply::NoContent) => response.status(StatusCode::NO_CONTENT).body(Body::empty()),
        Ok(Reply::Json(json)) => response
            .header(header::CONTENT_TYPE, "application/json")
            .body(Body::from(json)),
        Err(ApiError { status, message }) => {
            let body = ErrorBody {
                code: "UNDEFINED".to_owned(),
                message,
            };
            let json = serde_json::to_vec(&body).unwrap_or_default();
            response
                .status(status)
                .header(header::CONTENT_TYPE, "application/json")
                .body(Body::from(json))
        }
    };
    response.expect("constant headers are valid")
}

async fn read_body(body: Body) -> Result<Bytes, ApiError> {
    let read = tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, MAX_BODY_SIZE)).await;
    let read =
        read.map_err(|_| ApiError::bad_request(format!("Body(\"not received within {} s\")", BODY_TIMEOUT.as_secs())))?;
    read.map_err(|_| ApiError::bad_request(format!("Body(\"truncated, or more than {MAX_BODY_SIZE} bytes\")")))
}

/// Runs `work` on a blocking thread, and waits for it up to [`OPERATION_TIMEOUT`].
async fn run_with_timeout<T: Send + 'static>(
    daemon: &Daemon,
    work: impl FnOnce(&Daemon) -> Result<T, DaemonError> + Send + 'static,
) -> Result<Result<T, DaemonError>, ApiError> {
    let own = daemon.clone();
    let task = tokio::task::spawn_blocking(daemon.jobs().track_blocking(move || work(&own)));
    let joined = tokio::time::timeout(OPERATION_TIMEOUT, task).await.map_err(|_| {
        // The operation continues, and a retry waits for it.
        let text = format!(
            "Busy(\"still in progress after {} s: retry\")",
            OPERATION_TIMEOUT.as_secs()
        );
        ApiError::new(StatusCode::SERVICE_UNAVAILABLE, text)
    })?;
    joined.map_err(|error| ApiError::internal(format!("Internal(\"{error}\")")))
}

/// Runs `work`, which takes as long as the cache is large, on a blocking thread.
async fn on_cache<T: Serialize>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<Reply, ApiError> {
    let reply = move || Reply::json(&work().map_err(|error| ApiError::internal(error.to_string()))?);
    tokio::task::spawn_blocking(reply)
        .await
        .map_err(|error| ApiError::internal(format!("Internal(\"{error}\")")))?
}

/// Carries out an API call, and turns the daemon's result into the reply or the error of that route.
async fn execute(daemon: Daemon, call: Call) -> Result<Reply, ApiError> {
    let no_content = |()| Reply::NoContent;
    let event = |context, result: Result<(), DaemonError>| {
        result.map(no_content).map_err(|error| ApiError::event(context, &error))
    };
    let mounted = |result: Result<(), DaemonError>| result.map(no_content).map_err(|error| ApiError::mount(&error));

    match call {
        Call::Info { mounts } => Reply::json(&daemon.info(mounts)),
        Call::SetLogLevel(level) => daemon
            .set_log_level(&level)
            .map(no_content)
            .map_err(|_| ApiError::internal("Configure(ResponsePayloadType)")),
        Call::Start => event("Configure", run_with_timeout(&daemon, Daemon::start).await?),
        Call::Exit => {
            daemon.end(Ending::Leave);
            Ok(Reply::NoContent)
        }
        Call::SendFd => event("Upgrade", run_with_timeout(&daemon, Daemon::send_fd).await?),
        Call::TakeOver => event("Upgrade", run_with_timeout(&daemon, Daemon::take_over).await?),
        Call::Events => Reply::json(&daemon.events().snapshot()),
        Call::Failures => Reply::json(&daemon.events().failures()),
        Call::Jobs => Reply::json(&daemon.jobs().report()),
        Call::Backend(mountpoint) => metrics::superblock(&daemon, &mountpoint),

        // These calls change the mounted images.
        Call::Mount(at, request) => {
            mounted(run_with_timeout(&daemon, move |it| it.mount_request(&at, &request)).await?)
        }
        Call::Remount(at, request) => {
            mounted(run_with_timeout(&daemon, move |it| it.remount_request(&at, &request)).await?)
        }
        Call::Umount(at) => mounted(run_with_timeout(&daemon, move |it| it.umount(&at)).await?),

        // These calls serve metrics, traces and runtime settings.
        Call::FsMetrics(id) => metrics::filesystem(&daemon, id.as_deref()),
        Call::FilesMetrics { id, latest } => metrics::files(&daemon, id.as_deref(), latest),
        Call::Pattern(id) => metrics::pattern(&daemon, id.as_deref()),
        Call::BackendMetrics(id) => metrics::backend(&daemon, id.as_deref()),
        Call::CacheMetrics(id) => metrics::cache(&daemon, id.as_deref()),
        Call::PrefetchMetrics(id) => metrics::prefetch(&daemon, id.as_deref()),
        Call::Profile(id) => metrics::profile(&daemon, id.as_deref()).await,
        Call::SetTrace(enable) => {
            TRACE.record(enable);
            Ok(Reply::NoContent)
        }
        Call::Trace => {
            let report = tokio::task::spawn_blocking(|| Reply::json(&TRACE.report())).await;
            report.map_err(|error| ApiError::internal(format!("Internal(\"{error}\")")))?
        }
        Call::Inflight => match daemon.inflight() {
            none if none.is_empty() => Ok(Reply::NoContent),
            some => Reply::json(&some),
        },
        Call::Config(id) => metrics::config(&daemon, id.as_deref()),
        Call::SetConfig(id, values) => metrics::set_config(&daemon, id.as_deref(), &values),

        // These calls work on cached data.
        Call::Cache { contents } => on_cache(move || daemon.cache_report(contents)).await,
        Call::ChangeCache(change) => {
            let change = move |daemon: &Daemon| {
                daemon.change_cache(&change);
                Ok(())
            };
            event("Configure", run_with_timeout(&daemon, change).await?)
        }
        Call::PruneCache(prune) => on_cache(move || daemon.prune_cache(&prune)).await,
        Call::VerifyCache(verify) => on_cache(move || daemon.verify_cache(&verify)).await,
        Call::MountErofs(request) => {
            let result = daemon.mount_erofs(request).await;
            Reply::json(&result.map_err(|error| ApiError::mount(&error))?)
        }
        Call::PutBlob | Call::DeleteBlob => Err(ApiError::new(
            StatusCode::NOT_IMPLEMENTED,
            "BlobObjects(DaemonAbnormal(Unsupported))",
        )),
    }
}

#[cfg(test)]
mod tests;
