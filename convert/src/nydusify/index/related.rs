//! Collects the artifacts of other versions and platforms, so that indexing a release costs only what has changed.

use std::cmp::Reverse;
use std::sync::Arc;

use bytes::Bytes;
use nydus_host::sync::lock;
use nydus_registry::image::Manifest;
use nydus_registry::signed_index::related::Release;

use super::Publisher;

impl Publisher<'_> {
    /// Takes the indexes of shared layers from the artifact of the image with this manifest, if there is one.
    pub(crate) async fn reuse(&self, image: &str) -> anyhow::Result<()> {
        if let Some(artifact) = self.artifact(image).earlier().await? {
            self.add_related(&artifact.bytes);
        }
        Ok(())
    }

    /// What is no manifest has no signature either.
    pub(super) fn add_related(&self, artifact: &[u8]) {
        lock(&self.related).extend(serde_json::from_slice(artifact).ok().map(Arc::new));
    }

    /// Returns the artifacts that may serve a release, those with the most of its layers first.
    pub(super) async fn related_to(&self, release: &Release<'_>) -> Vec<Arc<Manifest>> {
        match self.search(release).await {
            Ok(found) => found.iter().for_each(|artifact| self.add_related(artifact)),
            Err(error) => tracing::warn!("cannot look for the indexes of other versions: {error:#}"),
        }
        let mut related = lock(&self.related).clone();
        related.sort_by_cached_key(|artifact| Reverse(release.bytes_signed_by(artifact)));
        related
    }

    async fn search(&self, release: &Release<'_>) -> anyhow::Result<Vec<Bytes>> {
        if !self.is_apart {
            return self.repository.related_artifacts(release).await;
        }
        let mut found = Vec::new();
        for tag in release.layer_tags() {
            found.extend(self.repository.manifest(&tag).await?.map(|artifact| artifact.bytes));
        }
        Ok(found)
    }
}
