//! Carries startup profiles into artifacts.

use std::path::Path;

use anyhow::{Context as _, ensure};
use nydus_rafs::profile;
use nydus_registry::image::Manifest;
use nydus_registry::signed_index::{self, StartupFiles, StartupProfile, Statement};
use serde_json::json;

use super::run::Run;
use super::{Publisher, descriptor, manifest_of};
use crate::nydusify::transfer::fetch;

impl Publisher<'_> {
    /// Returns the runs of an artifact of the image with this manifest.
    async fn runs(&self, artifact: &Manifest, image: &str) -> anyhow::Result<Vec<profile::Run>> {
        let Some(known) = StartupProfile::verified(artifact, image, &[self.key.public()]) else {
            return Ok(Vec::new());
        };
        let bytes = fetch::blob(&self.destination.location, &descriptor(known.blob), known.blob.size).await?;
        Ok(profile::decode(&bytes).unwrap_or_default())
    }

    /// Returns the profile for a new version. It goes through the `earlier` images in order, and takes the recorded
    /// starts of the first one that has any for this architecture.
    pub(crate) async fn inherited_profile(
        &self,
        earlier: &[&String],
        architecture: &str,
    ) -> anyhow::Result<Option<Vec<u8>>> {
        for image in earlier {
            let artifact = manifest_of(self.artifact(image).earlier().await?.as_ref());
            let mut runs = self.runs(&artifact, image).await?;
            runs.retain(|run| profile::suits(run, architecture));
            if !runs.is_empty() {
                return Ok(Some(profile::encode(&runs)));
            }
        }
        Ok(None)
    }

    /// Adds a recorded start to the profile of an indexed image, in place of the oldest one. Returns the artifact's
    /// revision if that has changed it.
    pub(crate) async fn add_start(
        &self,
        image: &str,
        start: profile::Run,
        scratch: &Path,
    ) -> anyhow::Result<Option<u64>> {
        let artifact = self.artifact(image);
        let before = artifact.earlier().await?.context("its index is gone")?;
        let earlier = manifest_of(Some(&before));
        let Some(runs) = profile::with_run(self.runs(&earlier, image).await?, start) else {
            return Ok(None);
        };

        let keys = [self.key.public()];
        let statements = Statement::all_verified(&earlier, &keys);
        let layers = statements.iter().map(|statement| format!("sha256:{}", statement.layer));
        self.admit(image, &Vec::from_iter(layers)).await?;

        let run = Run::new(self, scratch, None);
        let profile = run.profile(image, Some(profile::encode(&runs)), &earlier).await?;
        let startup = StartupFiles::verified(&earlier, image, &keys);
        let subject = json!({"digest": image});
        let bytes = signed_index::manifest(&subject, &statements, startup, profile, self.key);
        let bytes = artifact.finish(bytes, [], Some(&before)).await?;
        artifact.publish(&bytes, Some(&before), self.tagging).await?;
        Ok(profile.map(|profile| profile.revision))
    }

    /// Returns the profile that any key has attached to an image. Its signature cannot be checked here, but a valid
    /// profile only orders the downloads of the image's own chunks.
    pub(super) async fn profile_of_any_key(&self, image: &str) -> anyhow::Result<Option<Vec<u8>>> {
        let Some(blob) = self.repository.startup_profile(image).await? else {
            return Ok(None);
        };
        let bytes = fetch::blob(&self.destination.location, &blob, profile::MAX_SIZE).await?;
        ensure!(
            profile::decode(&bytes).is_some(),
            "the startup profile {} is damaged",
            blob.digest
        );
        tracing::info!(
            digest = blob.digest,
            "taking over the startup profile of another key's artifact"
        );
        Ok(Some(bytes.into()))
    }
}
