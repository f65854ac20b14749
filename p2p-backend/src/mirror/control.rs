//! The operator API, on an owner-only Unix socket in the data directory.
//!
//! | request | what it does |
//! | --- | --- |
//! | `GET /swarm/blobs` | lists all cached blobs, of which the metrics listener shows only the public ones |
//! | `POST /swarm/forget/sha256:…` | deletes a blob on all members, with a tombstone for 24 h; returns how many it reaches |
//! | `/cache`, `/cache/prune`, `/cache/refute`, `/cache/verify` | see [`nydus_control::socket`] |
//! | `/files`, `/images`, `/puts`, `/cache/pin`, `/cache/unpin`, `/cache/rm` | see [`nydus_control::socket::collections`] |
//! | `PUT /hosts`, `GET /hosts` | replaces the [hosts of registries](nydus_registry::hosts); returns the sha256 of those in force |
//! | `/status`, `/status/failures`, `/status/reports` | see [`nydus_control::socket::status`] |
//! | `/status/registries`, `/status/unshared` | see [`nydus_control::socket::unshared`] |
//! | `GET /profiles/REGISTRY/REPOSITORY` | returns the cluster's [startup profile](nydus_rafs::profile), or nothing |
//! | `GET /v2/…` | reads from a registry for the indexer |
//! | `/witness` | see [`nydus_control::socket::tag_check`] |
//! | `/providers` | see [`nydus_control::socket::providers`] |
//! | `/indexes`, `/pulls`, `/store` | see [`nydus_control::socket::layers`] |

mod collections;
mod layers;
mod registry;
mod tag_check;
mod unshared;

use std::collections::{HashMap, HashSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, Path as Part, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bytes::Bytes;
use http::StatusCode;
use nydus_backend_core::cache::store::Inspector;
use nydus_backend_core::origin::parse_digest;
use nydus_backend_core::proxy::hints;
use nydus_backend_core::services::Services;
use nydus_backend_core::transfer::refutation;
use nydus_control::socket::{Cache, Prune, Pruned, Refute, SOCKET, Verify};
use nydus_host::input::if_exists;
use nydus_host::private;
use nydus_rafs::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::net::UnixListener;

use super::features::Features;
use super::hosts::HostsFile;
use crate::pins::Pins;

/// Interval between checks that the socket exists.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Bytes of a request: a million digests.
const MAX_BODY: usize = 64 << 20;

type Reply = Result<Response, (StatusCode, String)>;

/// The control socket; removed on drop.
#[derive(Debug)]
pub(crate) struct Control {
    /// None while it cannot be made.
    listener: Option<UnixListener>,
    path: PathBuf,
    in_cluster: bool,
}

impl Control {
    /// Listens in `data_dir`, which this daemon has locked. Only a cluster node refuses to run without the socket.
    pub(crate) fn bind(data_dir: &Path, in_cluster: bool) -> io::Result<Self> {
        let path = data_dir.join(SOCKET);
        let listener = match listen(&path) {
            Err(error) if private::is_full(&error) => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "disk full: nydusctl reaches this node when there is room; free some space"
                );
                None
            }
            Err(error) if !in_cluster => {
                tracing::warn!(
                    path = %path.display(),
                    %error,
                    "no control socket, so `nydusctl cache` does not see the mirror; is data_dir shorter than 90 bytes?"
                );
                None
            }
            listener => Some(listener?),
        };
        Ok(Self {
            listener,
            path,
            in_cluster,
        })
    }

    /// Serves until dropped, and makes the socket again if it is deleted.
    pub(super) async fn run(mut self, services: Services, features: Arc<Features>) {
        let router = self.routes(&services, features);
        loop {
            if let Some(listener) = self.listener.take() {
                tokio::select! {
                    Err(error) = axum::serve(listener, router.clone()) => {
                        tracing::error!(%error, "control socket failed");
                    }
                    () = deleted(&self.path) => {}
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
            if services.store.owns_dir() {
                self.listener = listen(&self.path)
                    .inspect_err(|error| tracing::debug!(%error, "no control socket yet"))
                    .ok();
            }
        }
    }

    /// Builds the operator API of the control socket.
    fn routes(&self, services: &Services, features: Arc<Features>) -> Router {
        let listed = features.pins.clone();
        let status = features.status.clone();
        let informed = status.clone();
        let failures = async move |body: Bytes| parse(&body).map(|reported| informed.update_failures(reported));
        let told = status.clone();
        let reports = async move |body: Bytes| parse(&body).map(|report| told.note_report(report));

        // The epoch changes with each start and each prune, which tells the snapshotter that blobs may be gone.
        let epoch = Arc::new(AtomicU64::new(rand::random::<u32>().into()));
        let asked = epoch.clone();
        let raised = epoch;
        let prune = async move |services, body| {
            let pruned = prune(services, body).await;
            raised.fetch_add(1, Ordering::Relaxed);
            pruned
        };

        let mut router = Router::new()
            .route("/cache", get(move |services| list(services, listed)))
            .route(
                "/status",
                get(async move || Json(&status.cluster().await.full).into_response()),
            )
            .route(
                "/hosts",
                get(hosts_sha256).put(replace_hosts).with_state(features.hosts.clone()),
            )
            .route("/status/failures", post(failures))
            .route("/status/reports", post(reports))
            .route("/cache/prune", post(prune))
            .route("/store/epoch", post(async move || Json(asked.load(Ordering::Relaxed))))
            .route("/profiles/{*origin}", get(startup_profile))
            .route("/cache/refute", post(refute))
            .route("/cache/verify", post(verify));
        if self.in_cluster {
            let overview = features.status.overview.clone();
            let blobs = move || json_from_blocking(move || overview.blobs());
            router = router
                .route("/swarm/blobs", get(blobs))
                .route("/swarm/forget/{digest}", post(forget));
        }
        router
            .with_state(services.clone())
            .merge(layers::routes(services, features.clone()))
            .merge(registry::routes(features.clone()))
            .merge(unshared::routes(features.status.clone()))
            .merge(tag_check::routes(features.proxy.clone()))
            .merge(collections::routes(features))
            .layer(DefaultBodyLimit::max(MAX_BODY))
    }
}

async fn deleted(path: &Path) {
    while tokio::fs::try_exists(path).await.unwrap_or(false) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn startup_profile(State(services): State<Services>, Part(origin): Part<String>) -> Bytes {
    hints::newest(&services.documents, hints::profile_key(&origin)).await
}

async fn hosts_sha256(State(hosts): State<Arc<HostsFile>>) -> String {
    hosts.sha256()
}

async fn replace_hosts(State(hosts): State<Arc<HostsFile>>, body: Bytes) -> Reply {
    match tokio::task::spawn_blocking(move || hosts.replace(&body)).await {
        Ok(Ok(())) => Ok(StatusCode::NO_CONTENT.into_response()),
        Ok(Err(error)) => Err((StatusCode::BAD_REQUEST, format!("malformed request: {error}"))),
        Err(error) => Err((StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
    }
}

async fn forget(State(services): State<Services>, Part(digest): Part<String>) -> Reply {
    let fix = "give a digest: sha256: and 64 hex digits";
    let digest = parse_digest(&digest).ok_or((StatusCode::BAD_REQUEST, fix.into()))?;
    Ok((StatusCode::ACCEPTED, Json(services.driver.eraser().forget(digest))).into_response())
}

async fn list(State(services): State<Services>, pins: Arc<Pins>) -> Reply {
    json_from_blocking(move || {
        let (items, sources) = pins.items();
        let cache = Cache {
            items,
            sources,
            thresholds: services.store.space().thresholds(),
            ..Inspector::of(&services.store).describe()
        };
        by_digests(cache, &services)
    })
    .await
}

/// Returns the digests of the scoped blobs by their names. Blocks.
fn stated(services: &Services) -> HashMap<Digest, Digest> {
    let of_file = |document| Some((services.scopes.object_of(&document)?.0, document.object()?.0));
    let mut stated = services.store.stated_digests();
    stated.extend(
        services
            .documents
            .disk()
            .files()
            .filter_map(of_file)
            .filter(|(name, digest)| name != digest),
    );
    stated
}

/// Returns the digest under which a blob is listed.
fn listed_as(name: String, stated: &HashMap<Digest, Digest>) -> String {
    name.parse()
        .ok()
        .and_then(|name| stated.get(&name))
        .map_or(name, Digest::to_string)
}

/// Renames the blobs of a cache report to the digests by which images and indexes know them.
///
/// A blob from an untrusted origin is cached under a name scoped to that origin. The disk usage of such copies adds up.
fn by_digests(mut cache: Cache, services: &Services) -> Cache {
    let stated = stated(services);
    for (name, digest) in &stated {
        let name = name.to_string();
        let Some(mut copy) = cache.blobs.remove(&name) else {
            continue;
        };
        if let Some(other) = cache.blobs.get(&digest.to_string()) {
            copy.used += other.used;
            copy.cached = copy.cached.max(other.cached);
            copy.last_read = copy.last_read.max(other.last_read);
        }
        cache.blobs.insert(digest.to_string(), copy);
    }

    for blobs in cache
        .items
        .iter_mut()
        .map(|item| &mut item.blobs)
        .chain(cache.sources.values_mut())
    {
        *blobs = std::mem::take(blobs)
            .into_iter()
            .map(|name| listed_as(name, &stated))
            .collect();
    }
    cache
}

/// Adds the scoped blobs that are listed under these digests.
fn with_copies(mut digests: HashSet<Digest>, stated: &HashMap<Digest, Digest>) -> HashSet<Digest> {
    let copies = Vec::from_iter(
        stated
            .iter()
            .filter(|(_, digest)| digests.contains(digest))
            .map(|(name, _)| *name),
    );
    digests.extend(copies);
    digests
}

/// Evicts the named blobs, or prunes the whole cache, and reports the freed bytes and the blobs that had to stay.
async fn prune(State(services): State<Services>, body: Bytes) -> Reply {
    let Prune { blobs, to } = parse(&body)?;
    let blobs = digests(blobs)?;
    json_from_blocking(move || {
        // The operator names blobs by digest, but copies from untrusted origins are cached under other names.
        let stated = stated(&services);
        let blobs = blobs.map(|blobs| with_copies(blobs, &stated));
        // A prune of the whole cache also frees unused download spools and cached metadata.
        services.upstreams.close_idle(blobs.is_none());
        let documents = if blobs.is_none() {
            services.documents.disk().prune(to)
        } else {
            0
        };
        let pruned = Inspector::of(&services.store).prune(blobs.as_ref(), to);
        let kept = pruned
            .kept
            .into_iter()
            .map(|(name, reason)| (listed_as(name, &stated), reason))
            .collect();
        Pruned {
            freed: pruned.freed + documents,
            kept,
        }
    })
    .await
}

async fn verify(State(services): State<Services>, body: Bytes) -> Reply {
    let blobs = digests(parse::<Verify>(&body)?.blobs)?;
    json_from_blocking(move || {
        services
            .driver
            .checker()
            .verify_cache(blobs.map(|blobs| with_copies(blobs, &stated(&services))))
    })
    .await
}

async fn refute(State(services): State<Services>, body: Bytes) -> Reply {
    let object = digest(&parse::<Refute>(&body)?.object)?;
    refutation::drop_for_caller(&services.driver, object).await;
    Ok(Json(()).into_response())
}

fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, (StatusCode, String)> {
    serde_json::from_slice(body).map_err(|error| (StatusCode::BAD_REQUEST, format!("malformed request: {error}")))
}

fn digest(hex: &str) -> Result<Digest, (StatusCode, String)> {
    let message = || format!("{hex:?} is not a digest: give 64 hex digits");
    hex.parse().map_err(|_| (StatusCode::BAD_REQUEST, message()))
}

fn digests(blobs: Option<Vec<String>>) -> Result<Option<HashSet<Digest>>, (StatusCode, String)> {
    blobs
        .map(|blobs| blobs.iter().map(|hex| digest(hex)).collect())
        .transpose()
}

async fn json_from_blocking<T: Serialize>(work: impl FnOnce() -> T + Send + 'static) -> Reply {
    let done = tokio::task::spawn_blocking(move || Json(work()).into_response()).await;
    done.map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

fn listen(path: &Path) -> io::Result<UnixListener> {
    path.parent().map_or(Ok(()), private::create_dir)?;
    let new = path.with_extension("new");
    // Remove stale sockets of an earlier process.
    for left in [path, &new] {
        if_exists(std::fs::remove_file(left))?;
    }
    let listener = UnixListener::from_std(private::listen(&new)?)?;
    std::fs::rename(&new, path)?;
    Ok(listener)
}

impl Drop for Control {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "could not remove the control socket");
        }
    }
}
