//! The control socket's routes for collections; see [`nydus_control::socket::collections`].

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post, put};
use axum::{Json, Router};
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, StatusCode};
use nydus_backend_core::origin::Listener;
use nydus_control::socket::collections::{Choice, Line, Named, Pin, WithOmissions};
use nydus_control::socket::preheat::PreheatNodes;
use nydus_host::sync::lock;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::collections::{Caller, Collections, Error, Progress};
use crate::mirror::features::Features;
use crate::preheat::Shown;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

pub(super) type Own = State<Arc<Features>>;
pub(super) type Reply = Result<Response, Error>;

#[derive(Deserialize)]
struct Content {
    url: String,
    object: String,
}

#[derive(Deserialize)]
struct Offset {
    #[serde(default)]
    offset: u64,
}

pub(super) fn routes(features: Arc<Features>) -> Router {
    Router::new()
        .route("/files/list", post(list))
        .route("/files/choose", post(choose))
        .route("/files/content", get(content))
        .route("/files/status", post(status))
        .route("/images", post(image))
        .route("/images/layer", get(layer))
        .route("/puts", post(begin_put))
        .route("/puts/{id}", post(finish_put))
        .route("/puts/{id}/{sha256}", put(receive))
        .route("/preheat", post(preheat))
        .route("/preheat/nodes", post(preheat_nodes))
        .route("/providers/question", post(next_question))
        .route("/providers/answer", post(answer))
        .route("/cache/pin", post(pin))
        .route("/cache/unpin", post(|own, body| release(own, body, false)))
        .route("/cache/rm", post(|own, body| release(own, body, true)))
        .with_state(features)
}

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        (self.status(), Json(Line::<()>::Error(self.to_string()))).into_response()
    }
}

pub(super) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T, Error> {
    // The text of an error may repeat a value, which may be a signed URL.
    serde_json::from_slice(body).map_err(|error| {
        Error::Invalid(format!(
            "malformed request: {}",
            nydus_host::text::without_value(&error.to_string())
        ))
    })
}

/// Answers with a line for the progress of a task, again and again, and one for its end. The task ends with the
/// connection.
fn lines<T: Serialize, F: Future<Output = Result<T, Error>> + Send + 'static>(
    task: impl FnOnce(Arc<Progress>) -> F,
) -> Reply {
    let progress = Arc::new(Progress::default());
    follow(task(progress.clone()), move || {
        let (done, total) = progress.get();
        Line::Progress { done, total }
    })
}

fn follow<T: Serialize>(
    task: impl Future<Output = Result<T, Error>> + Send + 'static,
    progress: impl Fn() -> Line<T> + Send + 'static,
) -> Reply {
    let lines = futures::stream::unfold(Some((Box::pin(task), progress)), |running| async move {
        let (mut task, progress) = running?;
        let (line, next) = match tokio::time::timeout(PROGRESS_INTERVAL, &mut task).await {
            Ok(Ok(result)) => (Line::Result(result), None),
            Ok(Err(error)) => (Line::Error(error.to_string()), None),
            Err(_) => (progress(), Some((task, progress))),
        };
        Some((Ok::<_, Infallible>(serde_json::to_string(&line).ok()? + "\n"), next))
    });
    Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
}

async fn list(State(own): Own, headers: HeaderMap, body: Bytes) -> Reply {
    let listing = own
        .collections
        .lister
        .resolve(&parse::<Named>(&body)?.url, &mut Caller::new(&headers, Listener::Node))
        .await?;
    let mut omissions = listing.omissions.clone();
    omissions.lacking_room = own.models.lacking_room(&listing);
    omissions.room_remedy = omissions.lacking_room.map(|_| own.models.room_remedy(&listing));
    Ok(Json(WithOmissions {
        value: listing.describe()?,
        omissions,
    })
    .into_response())
}

async fn choose(State(own): Own, headers: HeaderMap, body: Bytes) -> Reply {
    let Choice { url, paths } = parse(&body)?;
    let url = own
        .collections
        .lister
        .choose(&url, &paths, &mut Caller::new(&headers, Listener::Node))
        .await?;
    Ok(Json(Named { url }).into_response())
}

async fn content(State(own): Own, Query(Content { url, object }): Query<Content>, request: Request) -> Reply {
    let (request, _) = request.into_parts();
    let Collections {
        lister,
        reader,
        providers,
        ..
    } = &own.collections;
    let url = &url;
    let object = &object;
    let request = &request;
    let read = |mut caller: Caller| {
        Box::pin(async move {
            reader
                .content(&*lister.recall(url, &mut caller).await?, object, &caller, request)
                .await
        })
    };
    // A preheat reads the layers that it indexes.
    Ok(providers
        .with_loan(url, Caller::new(&request.headers, Listener::Node), read)
        .await?
        .0)
}

async fn next_question(State(own): Own) -> Reply {
    Ok(Json(own.collections.providers.next_question().await).into_response())
}

async fn answer(State(own): Own, body: Bytes) -> Reply {
    own.collections.providers.answer(parse(&body)?);
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn status(State(own): Own, headers: HeaderMap, body: Bytes) -> Reply {
    let listing = own
        .collections
        .lister
        .recall(&parse::<Named>(&body)?.url, &mut Caller::new(&headers, Listener::Node))
        .await?;
    Ok(Json(own.collections.reader.status(&listing)).into_response())
}

async fn image(State(own): Own, headers: HeaderMap, body: Bytes) -> Reply {
    let Named { url } = parse(&body)?;
    let mut caller = Caller::new(&headers, Listener::Pods);
    let listing = own.collections.lister.resolve(&url, &mut caller).await?;
    lines(|progress| async move {
        let value = own.models.name_image(&url, &listing, &caller, &progress).await?;
        Ok(WithOmissions {
            value,
            omissions: listing.omissions.clone(),
        })
    })
}

async fn layer(State(own): Own, Query(Named { url }): Query<Named>, headers: HeaderMap) -> Reply {
    Ok(own
        .models
        .layer(&url, &mut Caller::new(&headers, Listener::Pods))
        .await?
        .into_response())
}

async fn begin_put(State(own): Own, body: Bytes) -> Reply {
    Ok(Json(own.puts.begin_put(parse(&body)?).await?).into_response())
}

async fn receive(
    State(own): Own,
    Path((id, sha256)): Path<(String, String)>,
    Query(from): Query<Offset>,
    body: Body,
) -> Reply {
    own.puts.receive(&id, &sha256, from.offset, body).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

async fn finish_put(State(own): Own, Path(id): Path<String>) -> Reply {
    lines(|progress| async move { own.puts.finish_put(&id, &progress).await })
}

async fn pin(State(own): Own, headers: HeaderMap, body: Bytes) -> Reply {
    let Pin { url, expires } = parse(&body)?;
    let mut caller = Caller::new(&headers, Listener::Node);
    let listing = own.collections.lister.resolve(&url, &mut caller).await?;
    lines(|progress| async move {
        let value = own.pins.pin(&url, &listing, expires, &caller, &progress).await?;
        Ok(WithOmissions {
            value,
            omissions: listing.omissions.clone(),
        })
    })
}

async fn preheat(State(own): Own, headers: HeaderMap, body: Bytes) -> Reply {
    let nodes = PreheatNodes {
        preheat: parse(&body)?,
        names: Vec::new(),
    };
    begin_preheat(own, &headers, nodes)
}

async fn preheat_nodes(State(own): Own, headers: HeaderMap, body: Bytes) -> Reply {
    begin_preheat(own, &headers, parse(&body)?)
}

fn begin_preheat(own: Arc<Features>, headers: &HeaderMap, PreheatNodes { preheat, names }: PreheatNodes) -> Reply {
    let caller = Caller::new(headers, Listener::Node);
    let report = Shown::default();
    let shown = report.clone();
    follow(
        async move { own.preheater.preheat(&preheat, &names, caller, &report).await },
        move || Line::Update(lock(&shown).clone()),
    )
}

async fn release(State(own): Own, body: Bytes, removes: bool) -> Reply {
    Ok(Json(own.pins.release(&parse::<Named>(&body)?.url, removes).await?).into_response())
}
