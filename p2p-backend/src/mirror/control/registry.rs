//! Reads from registries for the indexer, whose pod does not reach `listen`: with its own token, or with the identity of
//! the node, whose password it never gets.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use http::header::{AUTHORIZATION, LINK, WWW_AUTHENTICATE};
use http::{HeaderValue, StatusCode};
use nydus_backend_core::proxy::ping;
use nydus_control::socket::providers::AS_NODE;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;

use super::super::features::Features;

/// A password that is refused is replaced if it is older than this.
const FRESH: Duration = Duration::from_secs(1);
const MAX_PASSWORDS: usize = 1024;

struct Reader {
    features: Arc<Features>,
    /// By repository, each with the time of its issue.
    passwords: Mutex<Lru<String, (Instant, HeaderValue), MAX_PASSWORDS>>,
}

pub(super) fn routes(features: Arc<Features>) -> Router {
    let passwords = Mutex::default();
    Router::new()
        .route("/v2/", get(async || ping()))
        .route("/v2/{*path}", get(read))
        .with_state(Arc::new(Reader { features, passwords }))
}

async fn read(State(reader): State<Arc<Reader>>, request: Request) -> Response {
    let Features { proxy, logins, .. } = &*reader.features;
    let parsed = proxy.parser.read(request.method(), request.uri(), request.headers());
    let image = parsed
        .ok()
        .and_then(|it| Some(format!("{}/{}", it.registry?, it.target.repo()?)));
    let Some(image) = image.filter(|_| request.headers().contains_key(AS_NODE)) else {
        return proxy.clone().answer(request).await;
    };

    let (request, _) = request.into_parts();
    let read_with = async |password: HeaderValue| {
        let mut request = Request::from_parts(request.clone(), Body::empty());
        request.headers_mut().insert(AUTHORIZATION, password);
        let mut answer = Box::pin(logins.answer(request, proxy)).await;
        // The caller has nothing with which to meet a challenge.
        answer.headers_mut().remove(WWW_AUTHENTICATE);
        // ECR names the next page of tags with its own host, which the caller does not reach this way.
        let next = answer
            .headers()
            .get(LINK)
            .and_then(|link| link.to_str().ok()?.split_once("/v2/"));
        if let Some(Ok(next)) = next.map(|(_, rest)| format!("</v2/{rest}").parse()) {
            answer.headers_mut().insert(LINK, next);
        }
        answer
    };
    let known = lock(&reader.passwords).get(&image).cloned();
    if let Some((issued, password)) = known {
        let answer = read_with(password).await;
        // Some registries hide a private repository behind 404.
        if !matches!(answer.status().as_u16(), 401 | 403 | 404) || issued.elapsed() < FRESH {
            return answer;
        }
    }
    match reader.features.collections.providers.issue(&image).await {
        Ok(Some(password)) => {
            lock(&reader.passwords).insert(image, (Instant::now(), password.clone()));
            read_with(password).await
        }
        Ok(None) => (
            StatusCode::UNAUTHORIZED,
            "no credential provider of the node has a password",
        )
            .into_response(),
        Err(why) => (StatusCode::FAILED_DEPENDENCY, why).into_response(),
    }
}
