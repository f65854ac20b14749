//! The API client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use nydus_control::client::{self, Error as Cause};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::Value;

use super::types::{
    BackendMetrics, CacheMetrics, DaemonChange, DaemonInfo, ErrorBody, Events, FsMetrics, Inflight, MountRequest,
    PrefetchMetrics, TraceChange,
};

/// The default timeout of a call.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// A failed call.
#[derive(Debug, thiserror::Error)]
#[error("{}", self.describe())]
pub struct ClientError {
    socket: PathBuf,
    /// Method, path and query.
    request: String,
    /// What went wrong.
    pub cause: Cause,
}

impl ClientError {
    /// Returns the daemon's message, if it has refused the call.
    pub fn refusal(&self) -> Option<String> {
        let Cause::Refused { body, .. } = &self.cause else {
            return None;
        };
        Some(serde_json::from_slice(body).map_or_else(|_| client::quote(body), |body: ErrorBody| body.message))
    }

    /// Returns whether a mount failed because the mountpoint is in use.
    pub fn already_mounted(&self) -> bool {
        self.refusal().is_some_and(|message| message.contains("already exists"))
    }

    /// Returns whether an unmount failed because nothing is mounted there.
    pub fn not_mounted(&self) -> bool {
        self.refusal().is_some_and(|message| message.contains("doesn't exist"))
    }

    /// Returns whether the service lacks the route.
    pub fn is_not_found(&self) -> bool {
        self.cause.status() == Some(StatusCode::NOT_FOUND)
    }

    /// Returns whether connecting to the socket failed.
    pub fn is_unreachable(&self) -> bool {
        matches!(self.cause, Cause::Connect(_))
    }

    /// Returns whether the service is unreachable, or has gone during the call.
    pub fn is_lost(&self) -> bool {
        matches!(self.cause, Cause::Connect(_) | Cause::Broken(_))
    }

    fn describe(&self) -> String {
        let request = &self.request;
        let socket = self.socket.display();
        match &self.cause {
            Cause::Connect(error) => format!("cannot connect to {socket}: {error}"),
            Cause::Timeout(after) => format!("{request} on {socket} timed out after {} s", after.as_secs()),
            Cause::Refused { status, .. } => {
                format!("{request} returned {status}: {}", self.refusal().unwrap_or_default())
            }
            Cause::Answer(error) => format!("invalid response to {request}: {error}"),
            error => format!("connection to {socket} lost: {error}"),
        }
    }
}

/// A client of one daemon. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Client {
    socket: PathBuf,
    timeout: Duration,
}

impl Client {
    /// Creates a client without connecting.
    pub fn new(socket: impl Into<PathBuf>) -> Self {
        Self {
            socket: socket.into(),
            timeout: TIMEOUT,
        }
    }

    /// Sets the timeout of each call.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Returns the socket.
    pub fn socket(&self) -> &Path {
        &self.socket
    }

    /// Returns the daemon's version, state and mounts.
    pub async fn info(&self) -> Result<DaemonInfo, ClientError> {
        self.get("/api/v1/daemon").await
    }

    /// Fails if the daemon is too old for a live upgrade. One that does not answer may be replaced, to repair it.
    pub async fn check_upgrade(&self) -> Result<(), String> {
        match self.info().await.map(|info| info.version.package_ver) {
            Ok(version) if version.starts_with("v0.1.") => Err(format!(
                "the running nydusd is {version}: upgrade to 0.2.0 first, or stop its containers and nydusd"
            )),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Changes the log level: `off`, `error`, `warn`, `info`, `debug`, `trace`.
    pub async fn set_log_level(&self, level: &str) -> Result<(), ClientError> {
        let body = DaemonChange {
            log_level: level.to_owned(),
        };
        self.send(Method::PUT, "/api/v1/daemon", json(&body)).await
    }

    /// Moves the daemon from READY to RUNNING.
    pub async fn start(&self) -> Result<(), ClientError> {
        self.send(Method::PUT, "/api/v1/daemon/start", Bytes::new()).await
    }

    /// Makes the daemon exit without unmounting.
    pub async fn exit(&self) -> Result<(), ClientError> {
        self.send(Method::PUT, "/api/v1/daemon/exit", Bytes::new()).await
    }

    /// Makes the daemon send its state to the supervisor.
    pub async fn send_fd(&self) -> Result<(), ClientError> {
        self.send(Method::PUT, "/api/v1/daemon/fuse/sendfd", Bytes::new()).await
    }

    /// Makes the daemon load its state from the supervisor.
    pub async fn take_over(&self) -> Result<(), ClientError> {
        self.send(Method::PUT, "/api/v1/daemon/fuse/takeover", Bytes::new())
            .await
    }

    /// Mounts an image at a path inside the daemon's tree.
    pub async fn mount(&self, mountpoint: &str, request: &MountRequest) -> Result<(), ClientError> {
        let path = with_query("/api/v1/mount", &[("mountpoint", mountpoint)]);
        self.send(Method::POST, &path, json(request)).await
    }

    /// Replaces the image at `mountpoint`.
    pub async fn remount(&self, mountpoint: &str, request: &MountRequest) -> Result<(), ClientError> {
        let path = with_query("/api/v1/mount", &[("mountpoint", mountpoint)]);
        self.send(Method::PUT, &path, json(request)).await
    }

    /// Unmounts the image at `mountpoint`.
    pub async fn umount(&self, mountpoint: &str) -> Result<(), ClientError> {
        let path = with_query("/api/v1/mount", &[("mountpoint", mountpoint)]);
        self.send(Method::DELETE, &path, Bytes::new()).await
    }

    /// Returns the counters of a mount. `id` may be omitted if there is only one.
    pub async fn fs_metrics(&self, id: Option<&str>) -> Result<FsMetrics, ClientError> {
        self.get(&with_id("/api/v1/metrics", id)).await
    }

    /// Returns the counters of a backend (`id` is the mountpoint).
    pub async fn backend_metrics(&self, id: Option<&str>) -> Result<BackendMetrics, ClientError> {
        self.get(&with_id("/api/v1/metrics/backend", id)).await
    }

    /// Returns the counters of a cache (`id` is the id of the configuration).
    pub async fn cache_metrics(&self, id: Option<&str>) -> Result<CacheMetrics, ClientError> {
        self.get(&with_id("/api/v1/metrics/blobcache", id)).await
    }

    /// Returns the hits and unused bytes of prefetch (`id` is the mountpoint).
    pub async fn prefetch_metrics(&self, id: Option<&str>) -> Result<PrefetchMetrics, ClientError> {
        self.get(&with_id("/api/v1/metrics/prefetch", id)).await
    }

    /// Returns the FUSE requests in progress.
    pub async fn inflight(&self) -> Result<Vec<Inflight>, ClientError> {
        let requests: Option<_> = self.get("/api/v1/metrics/inflight").await?;
        Ok(requests.unwrap_or_default())
    }

    /// Returns the recent errors.
    pub async fn events(&self) -> Result<Events, ClientError> {
        self.get("/api/v1/daemon/events").await
    }

    /// Changes runtime settings of a mount, such as `registry_auth` (base64 of `user:password`).
    pub async fn set_config(&self, id: Option<&str>, values: &BTreeMap<String, String>) -> Result<(), ClientError> {
        self.send(Method::PUT, &with_id("/api/v1/config", id), json(values))
            .await
    }

    /// Returns the files in an image's startup profile, in the format of `nydusify optimize --prefetch-files`.
    pub async fn profile(&self, id: Option<&str>) -> Result<Value, ClientError> {
        self.get(&with_id("/api/v1/profile", id)).await
    }

    /// Starts or stops tracing reads.
    pub async fn record_trace(&self, enable: bool) -> Result<(), ClientError> {
        self.send(Method::PUT, "/api/v1/trace", json(&TraceChange { enable }))
            .await
    }

    /// Returns the trace events; `otherData` has the totals.
    pub async fn trace(&self) -> Result<Value, ClientError> {
        self.get("/api/v1/trace").await
    }

    /// Sends any request and returns the JSON response. An empty one is `null`.
    pub async fn call<T: DeserializeOwned>(&self, method: Method, path: &str, body: Bytes) -> Result<T, ClientError> {
        let client = client::Client::unix(&self.socket).with_timeout(self.timeout);
        let response = client.call(method.clone(), path, body).await;
        let parse = |body: &[u8]| serde_json::from_slice(if body.is_empty() { b"null" } else { body });
        let parsed = response.and_then(|(_, body)| parse(&body).map_err(Cause::Answer));
        parsed.map_err(|cause| ClientError {
            socket: self.socket.clone(),
            request: format!("{method} {path}"),
            cause,
        })
    }

    /// The same for a `GET`.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        self.call(Method::GET, path, Bytes::new()).await
    }

    pub(super) async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<(), ClientError> {
        self.call::<IgnoredAny>(method, path, body).await.map(drop)
    }
}

pub(super) fn json<T: serde::Serialize>(value: &T) -> Bytes {
    serde_json::to_vec(value)
        .expect("these types have only string keys")
        .into()
}

pub fn with_id(path: &str, id: Option<&str>) -> String {
    match id {
        Some(id) => with_query(path, &[("id", id)]),
        None => path.to_owned(),
    }
}

/// Appends a percent-encoded query.
pub fn with_query(path: &str, pairs: &[(&str, &str)]) -> String {
    let query = url::form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish();
    if query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{query}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_is_encoded() {
        assert_eq!(
            with_query("/a", &[("mountpoint", "/x y&z")]),
            "/a?mountpoint=%2Fx+y%26z"
        );
    }

    #[tokio::test]
    async fn connect_error_names_socket() {
        let error = Client::new("/nonexistent/api.sock").info().await.unwrap_err();
        assert!(error.is_unreachable());
        assert!(error.to_string().contains("/nonexistent/api.sock"), "{error}");
    }
}
