//! Exchanges a repository's startup profile with the first healthy mirror, which shares it with its cluster.
//!
//! A request names a blob of the image, and is authorized like a read of it. It changes the health of no source.

use bytes::Bytes;
use http::{Method, StatusCode};
use nydus_rafs::BlobId;

use super::{Avoid, Route};
use crate::registry::head::MAX_PROFILE;
use crate::registry::{Access, Call, RegistryError, name};

impl Route {
    /// Returns the shared profile, which is empty if there is none yet. `None` without a mirror; other mirrors than
    /// Shoal's refuse.
    pub async fn shared_profile(&self, blob: &BlobId) -> Result<Option<Bytes>, RegistryError> {
        self.exchange_profile(blob, None).await
    }

    /// Replaces the shared profile.
    pub async fn share_profile(&self, blob: &BlobId, profile: Bytes) -> Result<(), RegistryError> {
        self.exchange_profile(blob, Some(profile)).await.map(drop)
    }

    /// Gets the repository's startup profile from the first healthy mirror, or replaces it with `body`. The request
    /// names `blob`, because it is authorized like a read of that blob.
    async fn exchange_profile(&self, blob: &BlobId, body: Option<Bytes>) -> Result<Option<Bytes>, RegistryError> {
        let Some(sources) = self.registry() else {
            return Ok(None);
        };
        let mut healthy = sources
            .choose(Avoid::Nothing)
            .into_iter()
            .filter(|source| source.down_since().is_none());
        let Some(mirror) = healthy.find(|source| source.kind == super::source::Kind::Mirror) else {
            return Ok(None);
        };

        let client = &mirror.client;
        let method = if body.is_some() { Method::PUT } else { Method::GET };
        let path = format!(
            "v2/{}/profiles/sha256:{}",
            name(&sources.repository)?,
            name(blob.as_str())?
        );
        let call = Call {
            body,
            ..Call::new(method, client.url(&path).await?, &sources.repository, Access::Pull)
        };

        let response = client
            .expect(&call.method, client.call(&call).await?, &[StatusCode::OK])
            .await?;
        let (profile, is_whole) = client.http().body(response).beginning(MAX_PROFILE).await;
        Ok(is_whole.then_some(profile))
    }
}
