//! The control socket's routes for the program that tries registries; see [`nydus_control::socket::tag_check`].

use std::sync::Arc;

use axum::extract::State;
use axum::response::IntoResponse as _;
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use http::StatusCode;
use nydus_backend_core::proxy::Proxy;

use super::collections::{Reply, parse};

pub(super) fn routes(proxy: Arc<Proxy>) -> Router {
    Router::new()
        .route("/witness/question", post(next_question))
        .route("/witness/answer", post(answer))
        .with_state(proxy)
}

async fn next_question(State(proxy): State<Arc<Proxy>>) -> Reply {
    Ok(Json(proxy.stale.tag_check.next().await).into_response())
}

async fn answer(State(proxy): State<Arc<Proxy>>, body: Bytes) -> Reply {
    let (id, objects) = parse(&body)?;
    proxy.stale.tag_check.answer(id, objects);
    Ok(StatusCode::NO_CONTENT.into_response())
}
