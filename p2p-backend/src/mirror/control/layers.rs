//! The control socket's routes for unconverted images; see [`nydus_control::socket::layers`].

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::response::IntoResponse as _;
use axum::routing::{get, post, put};
use axum::{Json, Router};
use bytes::Bytes;
use http::header::RANGE;
use http::request::Parts;
use http::{HeaderValue, StatusCode};
use nydus_backend_core::services::Services;
use nydus_control::socket::layers::Claim;

use super::collections::{Own, Reply, parse};
use crate::collections::Error;
use crate::layers::content_store::{Adoption, ContentStore};
use crate::mirror::features::Features;

pub(super) fn routes(services: &Services, features: Arc<Features>) -> Router {
    Router::new()
        .route("/indexes/find", post(find))
        .route("/indexes/content/{start}/{end}", get(content))
        .route("/indexes/{layer}/{diff_id}/{sha256}/{size}", put(publish))
        .route("/indexes/refute", post(refute))
        .route("/pulls/next", post(next_pull))
        .route("/store/blobs", post(share_blob).with_state(ContentStore::new(services)))
        .route("/store/images", post(share_image))
        .with_state(features)
}

#[derive(serde::Deserialize)]
struct Pull {
    registry: Option<String>,
}

async fn find(State(own): Own, Query(pull): Query<Pull>, body: Bytes) -> Reply {
    Ok(Json(
        own.indexes
            .find_indexes(&parse(&body)?, pull.registry.as_deref())
            .await?,
    )
    .into_response())
}

async fn next_pull(State(own): Own) -> Reply {
    Ok(Json(own.proxy.announcements.next().await).into_response())
}

async fn content(State(own): Own, Path((start, end)): Path<(u64, u64)>, mut request: Parts, body: Bytes) -> Reply {
    let range = HeaderValue::try_from(format!("bytes={start}-{}", end.saturating_sub(1)));
    request.headers.insert(RANGE, range.expect("numbers are visible ASCII"));
    own.indexes.index_content(&parse(&body)?, &request).await
}

async fn publish(State(own): Own, Path(names): Path<(String, String, String, u64)>, body: Body) -> Reply {
    let (layer, diff_id, sha256, size) = names;
    own.indexes
        .publish_index(
            &Claim {
                layer,
                diff_id,
                sha256,
                size,
                signer: None,
                is_held: true,
            },
            body,
        )
        .await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn refute(State(own): Own, body: Bytes) -> Reply {
    own.indexes.refute_index(&parse(&body)?).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn share_blob(State(store): State<Arc<ContentStore>>, body: Bytes) -> Reply {
    let adoption = store.adopt(parse(&body)?).await;
    let needs_sums = adoption.map(|adoption| adoption == Adoption::NeedsSums);
    Ok(Json(needs_sums.map_err(|error| Error::Invalid(error.to_string()))?).into_response())
}

async fn share_image(State(own): Own, body: Bytes) -> Reply {
    Ok(Json(own.proxy.records.record_if_public(&parse(&body)?).await).into_response())
}
