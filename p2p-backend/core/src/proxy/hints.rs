//! Keeps [hints](Hint) as documents, for the snapshotter and the nydusd of every node.
//!
//! A caller that may read a blob of the repository may read and replace one. The mirror does not look inside: a profile
//! only orders downloads, and an artifact has signatures.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::Response;
use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_registry::registry::head::MAX_HINT;
use nydus_registry::route::Hint;

use super::admission::{Admission, ContentRequest};
use super::failure::Failure;
use super::request::Refused;
use crate::cache::document::{Document, Head, seconds_since_1970};
use crate::documents::Documents;
use crate::services::Services;
use crate::settings::Settings;

/// Answers requests for hints.
#[derive(Debug)]
pub(super) struct Hints {
    documents: Arc<Documents>,
    admission: Arc<Admission>,
    stall: Duration,
}

impl Hints {
    pub(crate) fn new(services: &Services, settings: &Settings, admission: &Arc<Admission>) -> Arc<Self> {
        Arc::new(Self {
            documents: services.documents.clone(),
            admission: admission.clone(),
            stall: settings.timeouts.stall,
        })
    }

    /// Answers with the newest hint that the cluster has, or with an empty body.
    pub(crate) async fn get(&self, hint: Hint, blob: &ContentRequest) -> Result<Response, Failure> {
        let lookup = async { Ok(newest(&self.documents, key_of(hint, blob)).await) };
        let (_, body) = tokio::try_join!(self.admission.admit(blob, None), lookup)?;
        Ok(Response::new(body.into()))
    }

    pub(crate) async fn put(&self, hint: Hint, blob: &ContentRequest, body: Body) -> Result<Response, Failure> {
        self.admission.admit(blob, None).await?;
        let body = tokio::time::timeout(self.stall, to_bytes(body, MAX_HINT)).await;
        let body = body.ok().and_then(Result::ok).ok_or(Refused::Hint)?;
        // Public among the members, which may read every cached piece too.
        let head = Head {
            fetched: seconds_since_1970(),
            is_public: true,
            status: 200,
            ..Head::default()
        };
        self.documents
            .keep(
                key_of(hint, blob),
                &Document {
                    head,
                    body,
                    ..Document::default()
                },
                None,
            )
            .await;
        Ok(Response::new(Body::empty()))
    }
}

/// Returns the newest hint that the cluster has under `key`, which is empty if there is none.
pub async fn newest(documents: &Arc<Documents>, key: Digest) -> Bytes {
    let (own, theirs) = tokio::join!(documents.get(key), documents.of_peers(key));
    let newest = theirs
        .into_iter()
        .chain(own)
        .max_by_key(|document| document.head.fetched);
    let body = newest.map(|document| document.body);
    body.filter(|body| body.len() <= MAX_HINT).unwrap_or_default()
}

fn key_of(hint: Hint, blob: &ContentRequest) -> Digest {
    let origin = blob.context.origin();
    match hint {
        Hint::Profile => profile_key(origin),
        Hint::Artifact => {
            let layer = format!("{origin}@{}", blob.context.stated_digest());
            Digest(blake3::derive_key(
                "shoal documents: an artifact of a layer",
                layer.as_bytes(),
            ))
        }
    }
}

/// `origin` is `REGISTRY/REPOSITORY`.
pub fn profile_key(origin: &str) -> Digest {
    Digest(blake3::derive_key(
        "shoal documents: a startup profile",
        origin.as_bytes(),
    ))
}
