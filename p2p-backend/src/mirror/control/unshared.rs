//! The control socket's routes for the registries that are not shared; see [`nydus_control::socket::unshared`].

use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse as _;
use axum::routing::{get, put};
use axum::{Json, Router};
use bytes::Bytes;
use http::StatusCode;
use nydus_backend_core::status::Status;
use nydus_control::socket::unshared::Pull;

use super::collections::{Reply, parse};

pub(super) fn routes(status: Arc<Status>) -> Router {
    Router::new()
        .route("/status/registries", put(set_pulled))
        .route("/status/pulls", put(set_pulls))
        .route("/status/unshared", get(of_cluster).post(of_node))
        .with_state(status)
}

async fn set_pulled(State(status): State<Arc<Status>>, body: Bytes) -> Reply {
    status.registries.set_pulled(parse(&body)?);
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn set_pulls(State(status): State<Arc<Status>>, body: Bytes) -> Reply {
    status.registries.set_pulls(&parse::<Vec<Pull>>(&body)?);
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn of_cluster(State(status): State<Arc<Status>>) -> Reply {
    Ok(Json(&status.cluster().await.unshared).into_response())
}

async fn of_node(State(status): State<Arc<Status>>, body: Bytes) -> Reply {
    Ok(Json(status.registries.unshared(&parse::<Vec<String>>(&body)?)).into_response())
}
