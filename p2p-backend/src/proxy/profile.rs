//! Keeps the startup profile of each repository as a document, for the nydusd of every node.
//!
//! A caller that may read a blob of the repository may read and replace it. The mirror does not look inside: nydusd
//! treats it as a hint.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::Response;
use bytes::Bytes;
use nydus_rafs::Digest;
use nydus_registry::registry::head::MAX_PROFILE;

use super::admission::{Admission, ContentRequest};
use super::failure::Failure;
use super::request::Refused;
use crate::cache::document::{Document, Head, seconds_since_1970};
use crate::documents::Documents;
use crate::services::Services;
use crate::settings::Settings;

/// Answers requests for startup profiles.
#[derive(Debug)]
pub(super) struct Profiles {
    documents: Arc<Documents>,
    admission: Arc<Admission>,
    stall: Duration,
}

impl Profiles {
    pub(super) fn new(services: &Services, settings: &Settings, admission: &Arc<Admission>) -> Arc<Self> {
        Arc::new(Self {
            documents: services.documents.clone(),
            admission: admission.clone(),
            stall: settings.timeouts.stall,
        })
    }

    /// Answers with the newest profile that the cluster has, or with an empty body.
    pub(super) async fn profile(&self, blob: &ContentRequest) -> Result<Response, Failure> {
        let lookup = async { Ok(newest(&self.documents, blob.context.origin()).await) };
        let (_, profile) = tokio::try_join!(self.admission.admit(blob, None), lookup)?;
        Ok(Response::new(profile.into()))
    }

    pub(super) async fn put_profile(&self, blob: &ContentRequest, body: Body) -> Result<Response, Failure> {
        self.admission.admit(blob, None).await?;
        let body = tokio::time::timeout(self.stall, to_bytes(body, MAX_PROFILE)).await;
        let body = body.ok().and_then(Result::ok).ok_or(Refused::Profile)?;
        // Public among the members, which may read every cached piece too.
        let head = Head {
            fetched: seconds_since_1970(),
            is_public: true,
            status: 200,
            ..Head::default()
        };
        self.documents
            .keep(
                key_of(blob.context.origin()),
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

/// Returns the newest profile that the cluster has of `REGISTRY/REPOSITORY`, which is empty if there is none.
pub(crate) async fn newest(documents: &Arc<Documents>, origin: &str) -> Bytes {
    let key = key_of(origin);
    let (own, theirs) = tokio::join!(documents.get(key), documents.of_peers(key));
    let newest = theirs
        .into_iter()
        .chain(own)
        .max_by_key(|document| document.head.fetched);
    let body = newest.map(|document| document.body);
    body.filter(|body| body.len() <= MAX_PROFILE).unwrap_or_default()
}

fn key_of(origin: &str) -> Digest {
    Digest(blake3::derive_key(
        "shoal documents: a startup profile",
        origin.as_bytes(),
    ))
}
