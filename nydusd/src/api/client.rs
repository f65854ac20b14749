//! The API client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use hyper::{Method, StatusCode};
use nydus_control::client;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::types::{
    BackendMetrics, CacheMetrics, DaemonChange, DaemonInfo, ErrorBody, Events, FsMetrics, Inflight, MountRequest,
    PrefetchMetrics, TraceChange,
};

/// The default timeout of a call.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A failed call.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The socket has no listener.
    #[error("cannot connect to {socket}: {source}")]
    Connect {
        /// The socket.
        socket: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The call timed out.
    #[error("{method} {path} on {socket} timed out after {} s", after.as_secs())]
    Timeout {
        /// The socket.
        socket: PathBuf,
        /// The HTTP method.
        method: Method,
        /// Path and query.
        path: String,
        /// The timeout.
        after: Duration,
    },
    /// The daemon returned an error.
    #[error("{method} {path} returned {status}: {}", body.message)]
    Refused {
        /// The HTTP method.
        method: Method,
        /// Path and query.
        path: String,
        /// The status.
        status: StatusCode,
        /// The response body.
        body: ErrorBody,
    },
    /// The connection broke.
    #[error("connection to {socket} lost: {source}")]
    Broken {
        /// The socket.
        socket: PathBuf,
        /// The cause.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The response cannot be parsed.
    #[error("invalid response to {method} {path}: {source}")]
    Answer {
        /// The HTTP method.
        method: Method,
        /// Path and query.
        path: String,
        /// The cause.
        source: serde_json::Error,
    },
}

impl ClientError {
    /// Returns whether a mount failed because the mountpoint is in use.
    pub fn already_mounted(&self) -> bool {
        matches!(self, Self::Refused { body, .. } if body.message.contains("already exists"))
    }

    /// Returns whether an unmount failed because nothing is mounted there.
    pub fn not_mounted(&self) -> bool {
        matches!(self, Self::Refused { body, .. } if body.message.contains("doesn't exist"))
    }

    /// Returns whether connecting to the socket failed.
    pub fn is_unreachable(&self) -> bool {
        matches!(self, Self::Connect { .. })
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
            Ok(version) if matches!(&*version, "v0.1.0" | "v0.1.1" | "v0.1.2" | "v0.1.3") => Err(format!(
                "the running nydusd is {version}: upgrade to 0.1.4 first, or stop its containers and nydusd"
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
        let path = "/api/v1/metrics/inflight";
        let (_, body) = self.call(Method::GET, path, Bytes::new()).await?;
        if body.is_empty() {
            Ok(Vec::new())
        } else {
            self.parse(Method::GET, path, &body)
        }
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

    /// Sends any request and returns the JSON response, or `Null` for an empty one.
    pub async fn raw(&self, method: Method, path: &str, body: Bytes) -> Result<Value, ClientError> {
        let (_, body) = self.call(method.clone(), path, body).await?;
        if body.is_empty() {
            Ok(Value::Null)
        } else {
            self.parse(method, path, &body)
        }
    }

    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, ClientError> {
        let (_, body) = self.call(Method::GET, path, Bytes::new()).await?;
        self.parse(Method::GET, path, &body)
    }

    pub(super) async fn post<T: DeserializeOwned>(&self, path: &str, body: Bytes) -> Result<T, ClientError> {
        let (_, body) = self.call(Method::POST, path, body).await?;
        self.parse(Method::POST, path, &body)
    }

    pub(super) async fn send(&self, method: Method, path: &str, body: Bytes) -> Result<(), ClientError> {
        self.call(method, path, body).await.map(drop)
    }

    fn parse<T: DeserializeOwned>(&self, method: Method, path: &str, body: &[u8]) -> Result<T, ClientError> {
        serde_json::from_slice(body).map_err(|source| ClientError::Answer {
            method,
            path: path.to_owned(),
            source,
        })
    }

    /// Returns status and body of a successful response.
    pub(crate) async fn call(
        &self,
        method: Method,
        path: &str,
        body: Bytes,
    ) -> Result<(StatusCode, Bytes), ClientError> {
        let client = client::Client::unix(&self.socket).with_timeout(self.timeout);
        client
            .call(method.clone(), path, body)
            .await
            .map_err(|error| self.describe(method, path.to_owned(), error))
    }

    fn describe(&self, method: Method, path: String, error: client::Error) -> ClientError {
        let socket = self.socket.clone();
        match error {
            client::Error::Connect(source) => ClientError::Connect { socket, source },
            client::Error::Timeout(after) => ClientError::Timeout {
                socket,
                method,
                path,
                after,
            },
            client::Error::Malformed(error) => ClientError::Broken {
                socket,
                source: error.into(),
            },
            client::Error::Broken(source) => ClientError::Broken { socket, source },
            client::Error::Refused { status, body } => {
                let plain = |_| ErrorBody {
                    code: String::new(),
                    message: client::quote(&body),
                };
                ClientError::Refused {
                    method,
                    path,
                    status,
                    body: serde_json::from_slice(&body).unwrap_or_else(plain),
                }
            }
        }
    }
}

pub(super) fn json<T: serde::Serialize>(value: &T) -> Bytes {
    serde_json::to_vec(value)
        .expect("these types have only string keys")
        .into()
}

pub(crate) fn with_id(path: &str, id: Option<&str>) -> String {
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
