//! Exchanges hints with the first healthy mirror, which shares it with its cluster.
//!
//! A request names a blob of the image, and is authorized like a read of it. It changes the health of no source.

use bytes::Bytes;
use http::{Method, StatusCode};
use nydus_rafs::BlobId;

use super::{Avoid, Route};
use crate::registry::head::MAX_HINT;
use crate::registry::{Access, Call, RegistryError, name};

/// What one node learns for the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hint {
    /// The startup profile of the blob's repository.
    Profile,
    /// The manifest of an artifact that has a signed index of the blob.
    Artifact,
}

impl Hint {
    /// Returns its part of `/v2/REPOSITORY/VERB/sha256:…`.
    pub fn verb(self) -> &'static str {
        match self {
            Self::Profile => "profiles",
            Self::Artifact => "artifacts",
        }
    }

    /// Returns the hint that the path of a request is for.
    pub fn in_path(path: &str) -> Option<Self> {
        let verb = path.rsplit('/').nth(1)?;
        [Self::Profile, Self::Artifact]
            .into_iter()
            .find(|hint| hint.verb() == verb)
    }
}

impl Route {
    /// Returns the cluster's hint, which is empty if there is none yet. `None` without a mirror; other mirrors than
    /// Shoal's refuse.
    pub async fn hint(&self, hint: Hint, blob: &BlobId) -> Result<Option<Bytes>, RegistryError> {
        self.exchange_hint(hint, blob, None).await
    }

    /// Replaces the cluster's hint.
    pub async fn share_hint(&self, hint: Hint, blob: &BlobId, body: Bytes) -> Result<(), RegistryError> {
        self.exchange_hint(hint, blob, Some(body)).await.map(drop)
    }

    async fn exchange_hint(
        &self,
        hint: Hint,
        blob: &BlobId,
        body: Option<Bytes>,
    ) -> Result<Option<Bytes>, RegistryError> {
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
            "v2/{}/{}/sha256:{}",
            name(&sources.repository)?,
            hint.verb(),
            name(blob.as_str())?
        );
        let call = Call {
            body,
            ..Call::new(method, client.url(&path).await?, &sources.repository, Access::Pull)
        };

        let response = client
            .expect(&call.method, client.call(&call).await?, &[StatusCode::OK])
            .await?;
        let (bytes, is_whole) = client.http().body(response).beginning(MAX_HINT).await;
        Ok(is_whole.then_some(bytes))
    }
}
