//! Reads what is attached to an image in a registry.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_registry::image::{self, Manifest};
use nydus_registry::registry::{Client, Manifest as Document};
use nydus_registry::signed_index::related::Release;
use nydus_registry::signed_index::{self, ARTIFACT_TYPE};
use tokio::time::Instant;

use super::location::{Location, LocationError, status_of};
use super::retry::with_retry;
use crate::oci::Descriptor;

/// Signed indexes of one image that are searched for a startup profile.
const MAX_SEARCHED: usize = 8;
/// For the search among other versions, which only saves work.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);

/// A location that can have referrers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Repository<'r> {
    client: &'r Client,
    name: &'r str,
}

impl<'r> Repository<'r> {
    pub(crate) fn of(location: &'r Location) -> anyhow::Result<Self> {
        let Location::Repository { client, name } = location else {
            bail!("{location} is a file, and referrers are read and written only in registries");
        };
        Ok(Self { client, name })
    }

    pub(crate) async fn referrers(self, subject: &str, kind: Option<&str>) -> anyhow::Result<Vec<image::Descriptor>> {
        with_retry("listing referrers", async || {
            Ok(self.client.referrers(self.name, subject, kind).await?)
        })
        .await
    }

    pub(crate) async fn has_referrers_api(self, subject: &str) -> anyhow::Result<bool> {
        with_retry("listing referrers", async || {
            Ok(self.client.has_referrers_api(self.name, subject).await?)
        })
        .await
    }

    /// Returns the blob of the latest startup profile among the signed indexes of `subject`, whichever key has signed
    /// it.
    pub(crate) async fn startup_profile(self, subject: &str) -> anyhow::Result<Option<Descriptor>> {
        let listed = self.referrers(subject, Some(ARTIFACT_TYPE)).await?;
        let mut candidates = Vec::new();
        for entry in listed {
            let revision = signed_index::revision(entry.annotation(signed_index::REVISION));
            // A revision above 0 announces a profile. An entry without a key may have one too, because not every
            // registry lists annotations.
            if revision > 0 || !entry.annotations.contains_key(signed_index::KEY) {
                candidates.push((Reverse(revision), entry.digest));
            }
        }

        candidates.sort();
        for (_, digest) in candidates.iter().take(MAX_SEARCHED) {
            let Some(document) = self.manifest(digest).await? else {
                continue;
            };
            let artifact: Manifest =
                serde_json::from_slice(&document.bytes).with_context(|| format!("reading {digest}"))?;
            // Of its layers, only the profile has a revision.
            if let Some(layer) = artifact
                .layers
                .iter()
                .find(|layer| layer.annotation(signed_index::REVISION).is_some())
            {
                return Ok(Some(Descriptor::new(
                    &layer.media_type,
                    &layer.digest,
                    layer.size.unwrap_or_default(),
                )));
            }
        }
        Ok(None)
    }

    /// Asks with HEAD, which registries do not count as a pull.
    pub(crate) async fn has_manifest(self, target: &str) -> anyhow::Result<bool> {
        let ask = async || Ok(self.client.has_manifest(self.name, target).await?.is_some());
        with_retry("looking for a manifest", ask).await
    }

    /// Asks once with HEAD. Returns `None` without such a manifest, and else its digest if the registry states that.
    pub(crate) async fn digest_of(self, target: &str) -> anyhow::Result<Option<Option<String>>> {
        let stated = self.client.has_manifest(self.name, target).await;
        Ok(stated.map_err(LocationError::from)?)
    }

    pub(crate) async fn tags(self) -> anyhow::Result<Vec<String>> {
        with_retry("listing tags", async || Ok(self.client.tags(self.name).await?)).await
    }

    /// Deletes a manifest, which has some of `tags`.
    pub(crate) async fn delete(self, digest: &str, tags: &[String]) -> anyhow::Result<()> {
        let delete = async |target: &str| {
            with_retry("deleting a manifest", async || {
                Ok(self.client.delete_manifest(self.name, target).await?)
            })
            .await
        };
        match delete(digest).await {
            // Google's registry keeps a manifest for as long as it has a tag.
            Err(error) if status_of(&error) == Some(400) => {
                for tag in tags {
                    if self.digest_of(tag).await?.flatten().as_deref() == Some(digest) {
                        delete(tag).await?;
                    }
                }
                delete(digest).await
            }
            outcome => outcome,
        }
    }

    /// None if there is no such tag or digest.
    pub(crate) async fn manifest(self, target: &str) -> anyhow::Result<Option<Document>> {
        let read = async || Ok(self.client.find_manifest(self.name, target).await?);
        with_retry("reading a manifest", read).await
    }

    /// Returns the artifacts of other versions that are attached to them.
    pub(crate) async fn related_artifacts(self, release: &Release<'_>) -> anyhow::Result<Vec<Bytes>> {
        let deadline = Instant::now() + SEARCH_TIMEOUT;
        let found = self.client.related_artifacts(self.name, release, deadline).await?;
        Ok(found.unwrap_or_default())
    }
}
