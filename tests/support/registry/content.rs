//! The blobs and manifests of the mock registry.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};

use super::{ANY, Request, Shared};

pub(super) const BLOB: &str = "application/octet-stream";
pub(super) const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
pub(super) const INDEX: &str = "application/vnd.oci.image.index.v1+json";

/// One repository of a mock registry.
#[derive(Debug)]
pub struct Repository {
    pub(super) name: String,
    pub(super) shared: Arc<Shared>,
}

impl Repository {
    /// Returns its name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Adds a blob; returns its descriptor.
    pub fn blob(&self, media_type: &str, bytes: &[u8]) -> Value {
        let descriptor = descriptor(media_type, bytes);
        self.blob_as(&descriptor, bytes);
        descriptor
    }

    /// Serves `bytes` under the digest of `descriptor`.
    pub fn blob_as(&self, descriptor: &Value, bytes: &[u8]) {
        let digest = descriptor["digest"].as_str().unwrap_or_default();
        self.insert(&format!("blobs/{digest}"), BLOB, Bytes::copy_from_slice(bytes));
    }

    /// Adds a manifest or an index; returns its descriptor.
    pub fn document(&self, media_type: &str, document: &Value) -> Value {
        let bytes = Bytes::from(document.to_string());
        self.insert(&format!("manifests/{}", digest(&bytes)), media_type, bytes.clone());
        descriptor(media_type, &bytes)
    }

    /// Serves a document also under a tag or an arbitrary digest.
    pub fn document_as(&self, target: &str, media_type: &str, document: &Value) {
        self.document(media_type, document);
        self.insert(&format!("manifests/{target}"), media_type, document.to_string().into());
    }

    /// Returns the path.
    pub(super) fn insert(&self, place: &str, media_type: &str, bytes: Bytes) -> String {
        self.shared.state().content.insert(&self.name, place, media_type, bytes)
    }
}

#[derive(Debug)]
pub(super) struct Object {
    pub(super) media_type: String,
    pub(super) bytes: Bytes,
}

/// Objects by their paths.
#[derive(Debug, Default)]
pub(super) struct Content(HashMap<String, Object>);

impl Content {
    pub(super) fn find(&self, request: &Request) -> Option<&Object> {
        let (repository, place) = request.subject()?;
        let (kind, _) = place.split_once('/')?;
        let paths = [
            path(repository, place),
            path(ANY, place),
            path(ANY, &format!("{kind}/{ANY}")),
        ];
        paths.iter().find_map(|path| self.0.get(path))
    }

    /// Returns the path.
    pub(super) fn insert(&mut self, repository: &str, place: &str, media_type: &str, bytes: Bytes) -> String {
        let path = path(repository, place);
        self.0.insert(
            path.clone(),
            Object {
                media_type: media_type.to_owned(),
                bytes,
            },
        );
        path
    }

    pub(super) fn remove(&mut self, repository: &str, place: &str) {
        self.0.remove(&path(repository, place));
    }
}

fn path(repository: &str, place: &str) -> String {
    format!("/v2/{repository}/{place}")
}

/// Returns `sha256:HEX`.
pub fn digest(bytes: &[u8]) -> String {
    format!(
        "sha256:{}",
        hex::encode(ring::digest::digest(&ring::digest::SHA256, bytes))
    )
}

/// Returns the path at which a registry has this blob.
pub fn blob_path(repository: &str, bytes: &[u8]) -> String {
    path(repository, &format!("blobs/{}", digest(bytes)))
}

/// Returns the correct descriptor of `bytes`.
pub fn descriptor(media_type: &str, bytes: &[u8]) -> Value {
    json!({"mediaType": media_type, "digest": digest(bytes), "size": bytes.len()})
}
