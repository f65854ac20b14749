//! Queries the snapshotter for an image's current pull credential and its alternative sources.
//!
//! [`nydusd_api::backend_source`] describes the routes and parses the answers.

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_registry::registry::pauses;
use nydus_registry::route::{Alternative, Candidates};
use nydus_registry::{CredentialSource, hosts};
use nydusd_api::backend_source::{alternatives, candidates, credential};
use nydusd_api::client::{Client, ClientError, with_query};
use serde_json::Value;
use tokio::time::Instant;

/// How long a failing read waits for a snapshotter that is down, to ask it for other sources.
const RESTART_TIMEOUT: Duration = Duration::from_secs(8);
/// The snapshotter may be busy, or have to run a credential helper that calls a cloud service. The read's deadline ends
/// the wait earlier.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(100);

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The snapshotter endpoint that returns the current backend section of each image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendSource {
    socket: PathBuf,
    path: String,
}

/// An address that is not of the form `SOCKET/api/v1/...`.
#[derive(Debug, Clone, thiserror::Error)]
#[error("invalid backend source `{0}`: expected a socket path followed by /api/v1/daemons/ID/backend")]
pub struct InvalidSource(String);

impl std::str::FromStr for BackendSource {
    type Err = InvalidSource;

    fn from_str(text: &str) -> Result<Self, InvalidSource> {
        let plain = text.strip_prefix("unix://").unwrap_or(text);
        let found = plain.rfind("/api/v1/").filter(|at| *at > 0 && plain.starts_with('/'));
        let (socket, path) = found
            .map(|at| plain.split_at(at))
            .ok_or_else(|| InvalidSource(text.to_owned()))?;
        Ok(Self {
            socket: socket.into(),
            path: path.to_owned(),
        })
    }
}

/// The latest responses for one image, by route and repository. A successor inherits them.
pub(crate) type Responses = BTreeMap<String, Value>;

/// Called with the key and the value of each response.
type OnResponse = Box<dyn Fn(&str, &Value) + Send + Sync>;

impl BackendSource {
    /// Has this process reach registries at the hosts that the snapshotter has found. They are in a file, which
    /// outlasts the snapshotter. So are the passwords that registries have refused.
    pub(crate) fn use_registry_hosts_file(&self) {
        hosts::follow(self.socket.with_file_name(hosts::FILE));
        pauses::remember_in(self.socket.with_file_name(pauses::FILE));
    }

    /// Returns the blobs of all images of the snapshotter.
    pub(crate) async fn listed_blobs(&self) -> Result<HashSet<String>, String> {
        match Client::new(&self.socket).get(&format!("{}/blobs", self.path)).await {
            // Other snapshotters have no such route.
            Err(error) if error.is_not_found() => Ok(HashSet::new()),
            listed => listed.map_err(|error| error.to_string()),
        }
    }

    /// Returns a source that asks the snapshotter for the credentials of the image at `mountpoint`, and for its other
    /// locations. Each response `inherited` from the previous nydusd is used once if the snapshotter is down.
    pub(crate) fn of_mount(&self, mountpoint: &str, inherited: Responses, on_response: OnResponse) -> CredentialSource {
        let mountpoint = mountpoint.to_owned();
        let inherited = Mutex::new(inherited);
        let mount = Arc::new(ImageClient {
            source: self.clone(),
            mountpoint,
            inherited,
            on_response,
        });
        let renewing = mount.clone();
        let own = CredentialSource::new(move || {
            let mount = renewing.clone();
            async move {
                credential(
                    &mount
                        .get_with_retry("", &[], RESPONSE_TIMEOUT)
                        .await
                        .map_err(|error| error.to_string())?,
                )
            }
        });
        let listing = mount.clone();
        own.with_candidates(move || listing.clone().candidates(None))
            .with_alternatives(move || mount.clone().alternatives())
    }
}

/// The snapshotter client of one image.
struct ImageClient {
    source: BackendSource,
    mountpoint: String,
    inherited: Mutex<Responses>,
    on_response: OnResponse,
}

impl ImageClient {
    async fn get(&self, route: &str, query: &[(&str, &str)]) -> Result<Value, ClientError> {
        // The first parameter is the repository.
        let key = format!("{route} {}", query.first().map_or("", |(_, value)| value));
        let query = [&[("mountpoint", self.mountpoint.as_str())], query].concat();
        let path = with_query(&format!("{}{route}", self.source.path), &query);
        let response = Client::new(&self.source.socket)
            .with_timeout(RESPONSE_TIMEOUT)
            .get(&path)
            .await;
        let inherited = lock(&self.inherited).remove(&key);
        match response {
            Err(error) if error.is_lost() => inherited.ok_or(error),
            response => response.inspect(|response| (self.on_response)(&key, response)),
        }
    }

    /// As [`Self::get`], but waits up to `downtime` for a restarting snapshotter: the read would fail without the
    /// response.
    async fn get_with_retry(
        &self,
        route: &str,
        query: &[(&str, &str)],
        downtime: Duration,
    ) -> Result<Value, ClientError> {
        let deadline = Instant::now() + downtime;
        loop {
            match self.get(route, query).await {
                Err(error) if error.is_lost() && Instant::now() < deadline => {
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
                response => return response,
            }
        }
    }

    async fn alternatives(self: Arc<Self>) -> Result<Vec<Alternative>, String> {
        match self.get_with_retry("/alternatives", &[], RESTART_TIMEOUT).await {
            Ok(list) => alternatives(list, |repository| self.clone().credentials_of(repository)),
            // Other snapshotters have no such route.
            Err(error) if error.is_not_found() => Ok(Vec::new()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn candidates(self: Arc<Self>, repository: Option<String>) -> Result<Candidates, String> {
        let query = repository.as_deref().map(|name| ("repository", name));
        match self
            .get_with_retry("/candidates", query.as_slice(), RESPONSE_TIMEOUT)
            .await
        {
            Ok(list) => candidates(&list),
            // Other snapshotters have no such route.
            Err(error) if error.is_not_found() => Ok(Candidates::default()),
            Err(error) => Err(error.to_string()),
        }
    }

    /// Returns a source that asks the snapshotter for this image's credentials in `repository`.
    fn credentials_of(self: Arc<Self>, repository: String) -> CredentialSource {
        let answered = Arc::new(AtomicBool::new(false));
        let listing = self.clone();
        let name = repository.clone();
        CredentialSource::new(move || {
            let mount = self.clone();
            let repository = repository.clone();
            let answered = answered.clone();
            async move {
                // Every request but the first follows a rejected credential.
                let refused = if answered.load(Ordering::Relaxed) {
                    "true"
                } else {
                    "false"
                };
                let query = [("repository", repository.as_str()), ("refused", refused)];
                let section = mount
                    .get_with_retry("/credential", &query, RESPONSE_TIMEOUT)
                    .await
                    .map_err(|error| error.to_string())?;
                answered.store(true, Ordering::Relaxed);
                credential(&section)
            }
        })
        .with_candidates(move || listing.clone().candidates(Some(name.clone())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn address_splits_into_socket_and_path() {
        let expected = BackendSource {
            socket: "/run/s.sock".into(),
            path: "/api/v1/daemons/x/backend".into(),
        };
        for text in [
            "/run/s.sock/api/v1/daemons/x/backend",
            "unix:///run/s.sock/api/v1/daemons/x/backend",
        ] {
            assert_eq!(text.parse::<BackendSource>().unwrap(), expected);
        }
        for bad in [
            "",
            "/run/s.sock",
            "/api/v1/daemons/x/backend",
            "http://h/api/v1/daemons/x/backend",
        ] {
            let error = bad.parse::<BackendSource>().unwrap_err().to_string();
            assert!(error.contains("/api/v1/daemons/ID/backend"), "{error}");
        }
    }

    #[tokio::test]
    #[ignore = "slow: the snapshotter answers after 10 s"]
    async fn slow_snapshotter_names_alternatives() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s.sock");
        let listener = tokio::net::UnixListener::bind(&socket).unwrap();
        let respond = || async {
            tokio::time::sleep(RESTART_TIMEOUT + Duration::from_secs(2)).await;
            json!([{"type": "localfs", "config": {"dir": "/blobs"}}]).to_string()
        };
        tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let service = hyper::service::service_fn(|_| async move {
                Ok::<_, std::convert::Infallible>(hyper::Response::new(respond().await))
            });
            let connection = hyper_util::rt::TokioIo::new(stream);
            hyper::server::conn::http1::Builder::new()
                .serve_connection(connection, service)
                .await
        });
        let client = ImageClient {
            source: BackendSource {
                socket,
                path: "/api/v1/daemons/x/backend".into(),
            },
            mountpoint: "/1".into(),
            inherited: Mutex::default(),
            on_response: Box::new(|_, _| ()),
        };
        assert_eq!(Arc::new(client).alternatives().await.unwrap().len(), 1);
    }
}
