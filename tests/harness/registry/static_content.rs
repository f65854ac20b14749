//! A registry that serves a fixed table without validation, for inconsistent manifests and missing blobs.
//!
//! A real registry would reject such images when they are pushed.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::Result;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use nydus_rafs::Algorithm;
use serde_json::{Value, json};
use tokio::net::TcpListener;

/// Content type and body, by path.
type Responses = Arc<Mutex<HashMap<String, (String, Vec<u8>)>>>;

/// The registry. It stops with its runtime.
#[derive(Debug)]
pub struct StaticRegistry {
    /// `host:port`, plain HTTP.
    pub host: String,
    responses: Responses,
}

impl StaticRegistry {
    /// Starts an empty registry.
    pub async fn start() -> Result<Self> {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await?;
        let host = listener.local_addr()?.to_string();
        let responses = Responses::default();
        let router = Router::new().fallback(serve).with_state(Arc::clone(&responses));
        tokio::spawn(async move { axum::serve(listener, router).await });
        Ok(Self { host, responses })
    }

    /// Returns a handle for adding content to the repository `name`.
    pub fn repository(&self, name: &str) -> StaticRepo {
        StaticRepo { name: name.to_owned(), responses: Arc::clone(&self.responses) }
    }
}

/// One repository of a [`StaticRegistry`].
#[derive(Debug)]
pub struct StaticRepo {
    name: String,
    responses: Responses,
}

impl StaticRepo {
    /// Returns the repository's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    fn insert(&self, place: &str, media_type: &str, bytes: &[u8]) {
        let path = format!("/v2/{}/{place}", self.name);
        let mut responses = self.responses.lock().unwrap_or_else(PoisonError::into_inner);
        responses.insert(path, (media_type.to_owned(), bytes.to_vec()));
    }

    /// Adds a blob; returns its descriptor.
    pub fn blob(&self, media_type: &str, bytes: &[u8]) -> Value {
        let descriptor = descriptor(media_type, bytes);
        self.insert(&format!("blobs/{}", text(&descriptor["digest"])), "application/octet-stream", bytes);
        descriptor
    }

    /// Serves `bytes` under the digest of `descriptor`.
    pub fn blob_as(&self, descriptor: &Value, bytes: &[u8]) {
        self.insert(&format!("blobs/{}", text(&descriptor["digest"])), "application/octet-stream", bytes);
    }

    /// Adds a manifest or index; returns its descriptor.
    pub fn document(&self, media_type: &str, document: &Value) -> Value {
        let bytes = document.to_string();
        let descriptor = descriptor(media_type, bytes.as_bytes());
        self.insert(&format!("manifests/{}", text(&descriptor["digest"])), media_type, bytes.as_bytes());
        descriptor
    }

    /// Serves a document under a tag or an arbitrary digest.
    pub fn document_as(&self, target: &str, media_type: &str, document: &Value) {
        self.document(media_type, document);
        self.insert(&format!("manifests/{target}"), media_type, document.to_string().as_bytes());
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the correct descriptor of `bytes`.
pub fn descriptor(media_type: &str, bytes: &[u8]) -> Value {
    let digest = format!("sha256:{}", Algorithm::Sha256.digest(bytes));
    json!({"mediaType": media_type, "digest": digest, "size": bytes.len()})
}

async fn serve(State(responses): State<Responses>, request: Request) -> Response {
    let path = request.uri().path();
    if path == "/v2/" {
        return StatusCode::OK.into_response();
    }
    let answer = responses.lock().unwrap_or_else(PoisonError::into_inner).get(path).cloned();
    let Some((media_type, bytes)) = answer else { return StatusCode::NOT_FOUND.into_response() };
    let Ok(kind) = HeaderValue::try_from(media_type) else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let digest = format!("sha256:{}", Algorithm::Sha256.digest(&bytes));
    let mut response = bytes.into_response();
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response.headers_mut().insert("docker-content-digest", HeaderValue::try_from(digest).expect("hexadecimal digits"));
    response
}
