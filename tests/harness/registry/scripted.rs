//! A registry proxy that forwards, rejects or modifies each request as a callback of the test decides.
//!
//! The callback sees the requests in order of arrival.

use std::sync::Arc;

use anyhow::Result;
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::header::{AUTHORIZATION, LOCATION, TRANSFER_ENCODING};
use axum::http::{HeaderValue, Method, StatusCode, Uri};
use axum::response::{IntoResponse as _, Response};
use tokio::net::TcpListener;

/// What the proxy does with a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Forwards it.
    Forward,
    /// Responds with this status and header, without reading the body.
    Refuse(StatusCode, Option<(&'static str, String)>),
    /// Responds with this status and an error of the protocol, with its code and message.
    Explain(u16, &'static str, &'static str),
    /// Forwards it without its query, which turns a blob mount into an upload.
    DropQuery,
    /// Forwards it, and flips one bit of the response body.
    Corrupt,
    /// Forwards it, and aborts a 200 response of more than 1 MiB halfway.
    Truncate,
    /// Forwards it, and adds this header to the response.
    AddHeader(&'static str, &'static str),
}

/// A request as the callback sees it.
#[derive(Debug)]
pub struct RequestInfo<'r> {
    /// The method.
    pub method: &'r Method,
    /// The path and query.
    pub uri: &'r Uri,
    /// The body length; `u64::MAX` for a chunked body.
    pub length: u64,
    /// Whether it has an `Authorization` header.
    pub has_login: bool,
    /// That header, or nothing.
    pub login: &'r str,
}

type Decide = dyn Fn(&RequestInfo<'_>) -> Action + Send + Sync;

/// The proxy. It stops with its runtime.
#[derive(Debug)]
pub struct ScriptedRegistry {
    /// `host:port`, plain HTTP.
    pub host: String,
}

struct Inner {
    upstream: String,
    http: reqwest::Client,
    decide: Box<Decide>,
}

impl ScriptedRegistry {
    /// Starts a proxy for the registry at `upstream` (`host:port`, plain HTTP). It makes upload locations relative, as
    /// some registries do.
    pub async fn start(
        upstream: &str,
        decide: impl Fn(&RequestInfo<'_>) -> Action + Send + Sync + 'static,
    ) -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let host = listener.local_addr()?.to_string();
        drop(tokio_rustls::rustls::crypto::ring::default_provider().install_default());
        let http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        let inner = Arc::new(Inner {
            upstream: upstream.to_owned(),
            http,
            decide: Box::new(decide),
        });
        let router = Router::new().fallback(serve).with_state(inner);
        tokio::spawn(async move { axum::serve(listener, router).await });
        Ok(Self { host })
    }
}

async fn serve(State(inner): State<Arc<Inner>>, request: Request) -> Response {
    let length = request
        .headers()
        .get("content-length")
        .and_then(|value| value.to_str().ok()?.parse().ok());
    let unknown = if request.headers().contains_key(TRANSFER_ENCODING) {
        u64::MAX
    } else {
        0
    };
    let info = RequestInfo {
        method: request.method(),
        uri: request.uri(),
        length: length.unwrap_or(unknown),
        has_login: request.headers().contains_key(AUTHORIZATION),
        login: request
            .headers()
            .get(AUTHORIZATION)
            .and_then(|it| it.to_str().ok())
            .unwrap_or_default(),
    };
    let action = (inner.decide)(&info);
    match &action {
        Action::Refuse(status, header) => {
            let mut response = status.into_response();
            if let Some((name, value)) = header {
                response
                    .headers_mut()
                    .insert(*name, HeaderValue::try_from(value).expect("the test gives a header"));
            }
            response
        }
        Action::Explain(status, code, message) => {
            let status = StatusCode::from_u16(*status).expect("the test gives a status");
            let body = serde_json::json!({"errors": [{"code": code, "message": message}]}).to_string();
            // A server that leaves a body unread may reset the connection.
            drop(to_bytes(request.into_body(), usize::MAX).await);
            (status, body).into_response()
        }
        Action::Forward | Action::DropQuery | Action::Corrupt | Action::Truncate | Action::AddHeader(..) => {
            forward(&inner.http, &inner.upstream, request, &action)
                .await
                .unwrap_or_else(|_| StatusCode::BAD_GATEWAY.into_response())
        }
    }
}

/// Forwards a request to `upstream` and returns the response.
pub(crate) async fn forward(
    http: &reqwest::Client,
    upstream: &str,
    request: Request,
    action: &Action,
) -> Result<Response> {
    let (head, body) = request.into_parts();
    let path = match action {
        Action::DropQuery => head.uri.path(),
        _ => head.uri.path_and_query().map_or("", |path| path.as_str()),
    };
    let sent = http
        .request(head.method, format!("http://{upstream}{path}"))
        .headers(head.headers);
    let answer = sent
        .body(reqwest::Body::wrap_stream(body.into_data_stream()))
        .send()
        .await?;
    let mut response = Response::new(Body::empty());
    *response.status_mut() = answer.status();
    *response.headers_mut() = answer.headers().clone();
    response.headers_mut().remove(TRANSFER_ENCODING);
    if let Some(location) = response.headers().get(LOCATION).and_then(|value| value.to_str().ok()) {
        let path = location.split_once("://").and_then(|(_, rest)| rest.split_once('/'));
        let relative = path.map_or_else(|| location.to_owned(), |(_, path)| format!("/{path}"));
        response
            .headers_mut()
            .insert(LOCATION, HeaderValue::try_from(relative)?);
    }
    if let Action::AddHeader(name, value) = action {
        response.headers_mut().insert(*name, HeaderValue::from_static(value));
    }
    if *action == Action::Truncate && answer.status() == StatusCode::OK && answer.content_length() > Some(1 << 20) {
        let bytes = answer.bytes().await?;
        let parts = [
            Ok(bytes.slice(..bytes.len() / 2)),
            Err(std::io::Error::other("truncated")),
        ];
        *response.body_mut() = Body::from_stream(futures::stream::iter(parts));
        return Ok(response);
    }
    *response.body_mut() = Body::from_stream(answer.bytes_stream());
    if *action == Action::Corrupt {
        let mut bytes = to_bytes(std::mem::take(response.body_mut()), usize::MAX)
            .await?
            .to_vec();
        let middle = bytes.len() / 2;
        if let Some(byte) = bytes.get_mut(middle) {
            *byte ^= 1;
        }
        *response.body_mut() = Body::from(bytes);
    }
    Ok(response)
}
