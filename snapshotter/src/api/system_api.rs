//! The HTTP endpoints: metrics over TCP, the system API over a Unix socket, and the backends of images for nydusd over
//! a root-only socket.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, Query, State};
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use nydus_control::unpacking::{self, Applied, Apply};
use nydus_node::jobs;
use nydus_node::layout::Layout;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::images;
use crate::api::metrics::{CONTENT_TYPE, Metrics, Usage};
use crate::blocking;
use crate::daemons::{Daemons, cache, failures};
use crate::meta::Meta;
use crate::snapshots::Snapshots;
use crate::snapshots::cache::Cache;
use crate::status::SnapshotError;

/// The state that the handlers read.
#[derive(Debug, Clone)]
pub(crate) struct Sources {
    /// The daemons.
    pub daemons: Daemons,
    /// The snapshot database.
    pub meta: Arc<Meta>,
    /// The paths.
    pub layout: Layout,
    /// The metrics.
    pub metrics: Arc<Metrics>,
    /// The blob cache, for its metrics.
    pub cache: Arc<Cache>,
    pub snapshots: Snapshots,
}

/// Serves `GET /v1/metrics`.
pub(crate) fn metrics(sources: Sources) -> Router {
    Router::new()
        .route("/v1/metrics", get(show_metrics))
        .with_state(sources)
}

/// Serves `GET /api/v1/daemons`, `PUT /api/v1/daemons/upgrade`, `GET /api/v1/images` and the metrics. The rest of
/// upstream's API returns 501.
pub(crate) fn system(sources: Sources) -> Router {
    Router::new()
        .route("/api/v1/daemons", get(show_daemons))
        .route("/api/v1/daemons/upgrade", put(upgrade))
        .route("/api/v1/images", get(show_images))
        .route("/v1/metrics", get(show_metrics))
        .fallback(async |uri: Uri| unknown_route(&uri))
        .with_state(sources)
}

/// Serves `GET /api/v1/daemons/ID/backend` and the routes below it. The responses contain credentials, so this must not
/// use the system API's socket, which other users may own.
pub(crate) fn private(daemons: Daemons) -> Router {
    Router::new()
        .route("/api/v1/daemons/{id}/backend", get(show_backend))
        .route("/api/v1/daemons/{id}/backend/alternatives", get(show_alternatives))
        .route("/api/v1/daemons/{id}/backend/credential", get(show_credential))
        .route("/api/v1/daemons/{id}/backend/candidates", get(show_candidates))
        .route("/api/v1/daemons/{id}/backend/blobs", get(show_blobs))
        .with_state(daemons)
}

/// Serves the routes of [`private`], the jobs, the daemons and the images: `nydusctl` and `doctor` need them also where
/// the system API is disabled.
pub(crate) fn own(sources: Sources) -> Router {
    let private = private(sources.daemons.clone());
    Router::new()
        .route("/api/v1/daemons", get(show_daemons))
        .route("/api/v1/images", get(show_images))
        .route(unpacking::ROUTE, axum::routing::post(apply))
        .route(
            nydus_control::jobs::ROUTE,
            get(async || axum::Json(jobs::JOBS.report())),
        )
        .with_state(sources)
        .merge(private)
}

async fn apply(State(sources): State<Sources>, body: Bytes) -> Result<axum::Json<Option<Applied>>, StatusCode> {
    let request: Apply = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
    Ok(axum::Json(sources.snapshots.unpacking().apply(request).await))
}

async fn show_images(State(sources): State<Sources>) -> Response {
    let names = sources.daemons.repositories().names().await;
    match blocking::spawn(move || images::list(&sources, names)).await {
        Ok(Ok(images)) => axum::Json(images).into_response(),
        Ok(Err(error)) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error.full_text()),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

async fn show_backend(
    State(daemons): State<Daemons>,
    Path(id): Path<String>,
    Query(query): Query<BTreeMap<String, String>>,
) -> Response {
    let mountpoint = query.get("mountpoint").cloned().unwrap_or_default();
    image_response(daemons.credentials().renew(id, mountpoint).await)
}

#[derive(Deserialize)]
struct AlternativesQuery {
    mountpoint: String,
}

async fn show_alternatives(
    State(daemons): State<Daemons>,
    Path(id): Path<String>,
    Query(query): Query<AlternativesQuery>,
) -> Response {
    image_response(daemons.locations().alternatives_at(id, query.mountpoint).await)
}

#[derive(Deserialize)]
struct CredentialQuery {
    mountpoint: String,
    repository: String,
    refused: bool,
}

async fn show_credential(
    State(daemons): State<Daemons>,
    Path(id): Path<String>,
    Query(query): Query<CredentialQuery>,
) -> Response {
    let credentials = daemons.credentials();
    let found = credentials.credential(id, query.mountpoint, query.repository, query.refused);
    image_response(found.await)
}

#[derive(Deserialize)]
struct CandidatesQuery {
    mountpoint: String,
    repository: Option<String>,
}

async fn show_candidates(
    State(daemons): State<Daemons>,
    Path(id): Path<String>,
    Query(query): Query<CandidatesQuery>,
) -> Response {
    let credentials = daemons.credentials();
    image_response(credentials.candidates_at(id, query.mountpoint, query.repository).await)
}

async fn show_blobs(State(daemons): State<Daemons>) -> Response {
    match daemons.listed_blobs().await {
        Ok(Some(blobs)) => axum::Json(blobs).into_response(),
        Ok(None) => error_response(StatusCode::INTERNAL_SERVER_ERROR, "the blobs of an image are unknown"),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error.full_text()),
    }
}

fn image_response(result: Result<Option<Value>, SnapshotError>) -> Response {
    match result {
        Ok(Some(section)) => axum::Json(section).into_response(),
        Ok(None) => error_response(StatusCode::NOT_FOUND, "this daemon serves no such image"),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error.full_text()),
    }
}

/// The body of an upgrade request, in upstream's format.
#[derive(Debug, Deserialize)]
struct UpgradeRequest {
    nydusd_path: PathBuf,
}

/// Responds with an empty body once all daemons are replaced.
async fn upgrade(State(sources): State<Sources>, body: Bytes) -> Response {
    let request: UpgradeRequest = match nydus_host::text::from_json(&body) {
        Ok(request) => request,
        Err(error) => {
            let message = format!("invalid body, expected {{\"nydusd_path\": PATH}}: {error}");
            return error_response(StatusCode::BAD_REQUEST, &message);
        }
    };
    match sources.daemons.upgrade(&request.nydusd_path).await {
        Ok(()) => StatusCode::OK.into_response(),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error),
    }
}

async fn show_metrics(State(sources): State<Sources>) -> Response {
    let (counters, failures) = tokio::join!(
        cache::all_counters(sources.daemons.report()),
        failures::failed_reads(&sources.daemons)
    );
    let text = blocking::spawn(move || {
        let complete = sources.daemons.caches().completeness(&counters);
        let complete = complete.unwrap_or_else(|error| {
            tracing::warn!(error = error.full_text(), "cannot name the complete images");
            Default::default()
        });
        sources.metrics.text(
            &sources.daemons.report(),
            &counters,
            &failures,
            &complete,
            &sources.cache,
            Usage::of(std::process::id().cast_signed()),
        )
    })
    .await;
    match text {
        Ok(text) => ([(header::CONTENT_TYPE, CONTENT_TYPE)], text).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn show_daemons(State(sources): State<Sources>) -> Response {
    match blocking::spawn(move || daemons(&sources)).await {
        Ok(list) => axum::Json(list).into_response(),
        Err(error) => error_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

fn daemons(sources: &Sources) -> Value {
    let describe = |daemon: crate::daemons::Report| {
        let instances: serde_json::Map<String, Value> = daemon
            .images
            .iter()
            .map(|image| (image.to_string(), describe_instance(sources, *image)))
            .collect();
        let memory = daemon.pid.map_or(0, |pid| Usage::of(pid).memory_kb);
        json!({
            "id": daemon.name,
            "pid": daemon.pid.unwrap_or(0),
            "api_socket": daemon.socket,
            "supervisor_path": "",
            "reference": daemon.images.len(),
            "mountpoint": daemon.mountpoint,
            "startup_cpu_utilization": 0.0,
            "memory_rss_kb": memory,
            "read_data_kb": 0,
            "instances": instances,
        })
    };
    sources.daemons.report().into_iter().map(describe).collect()
}

fn describe_instance(sources: &Sources, image: u64) -> Value {
    let instance = sources.meta.instance(image).ok().flatten();
    let reference = instance.and_then(|instance| instance.image);
    json!({
        "snapshot_id": image.to_string(),
        "snapshot_dir": sources.layout.snapshot(image),
        "mountpoint": sources.layout.rafs(image),
        "image_id": reference.unwrap_or_default(),
    })
}

fn unknown_route(uri: &Uri) -> Response {
    let known = uri.path().starts_with("/api/v1/daemons") || uri.path() == "/api/v1/prefetch";
    if known {
        return error_response(StatusCode::NOT_IMPLEMENTED, "this call is not supported yet");
    }
    error_response(
        StatusCode::NOT_FOUND,
        "unknown route; GET /api/v1/daemons lists the daemons",
    )
}

fn error_response(status: StatusCode, message: &str) -> Response {
    (status, axum::Json(json!({ "code": "Unknown", "message": message }))).into_response()
}
