//! Attaches the starts that nodes have recorded to the indexes of their images.

use anyhow::{Context as _, Result};
use axum::http::Method;
use nydus_control::client::Client;
use nydus_host::text;
use nydus_rafs::profile;
use nydus_registry::registry::Reference;
use tokio::time::sleep;

use super::records::repository_id;
use super::repository::is_push;
use super::signer::{STEP_PAUSE, Signer};
use super::{HOUR, Time, now};

/// A start is recorded at each of its pauses, and several commands may take turns. After so many revisions, an artifact
/// gets one an hour.
const QUICK_REVISIONS: u64 = 12;

impl Signer<'_> {
    pub(super) async fn keep_profiling(&self) {
        let mut reported: Time = 0;
        loop {
            sleep(STEP_PAUSE).await;
            let next = self.knowledge().catalog.take_next_to_profile(now());
            let Some((name, digest)) = next else { continue };
            let Err(error) = self.profile(&name, &digest).await else {
                continue;
            };
            // Its tags may have become immutable, for example.
            if is_push(&error) {
                self.hold(&error);
            }
            // A failure is rarely that of one image, and each image has many turns.
            if now() >= reported + HOUR {
                reported = now();
                tracing::warn!(reason = text::report(&*error), "cannot attach a startup profile");
            }
        }
    }

    /// Attaches to each platform the latest start that its nodes have recorded for the image's repository.
    async fn profile(&self, name: &str, digest: &str) -> Result<()> {
        let image: Reference = name.parse()?;
        let repository = image.name();
        // Whoever copies an image into a repository of their own must not choose its profile.
        let record = self.knowledge().records.get(digest).cloned();
        let Some(record) = record.filter(|record| record.repository == repository_id(&repository)) else {
            return Ok(());
        };
        let mirror = Client::mirror(&self.settings.mirror_dir);
        let shared = mirror
            .call(Method::GET, &format!("/profiles/{repository}"), Default::default())
            .await;
        let (_, shared) = shared.context("asking this node's mirror")?;
        let runs = profile::decode(&shared).unwrap_or_default();

        let indexes = self.registries.of_indexes()?;
        let source = self.registries.of_image(&image)?;
        let publisher = self.publisher(&image, &indexes, &source)?;
        for (position, manifest) in record.manifests.iter().enumerate() {
            let architecture = record.architectures.get(position);
            let Some(start) = runs
                .iter()
                .find(|run| architecture.is_none_or(|own| profile::suits(run, own)))
            else {
                continue;
            };
            let Some(revision) = publisher
                .add_start(manifest, start.clone(), &self.settings.work_dir)
                .await?
            else {
                continue;
            };
            tracing::info!(image = name, architecture, revision, "attached a startup profile");
            if revision >= QUICK_REVISIONS {
                self.knowledge().catalog.defer_profile(name, now() + HOUR);
            }
        }
        Ok(())
    }
}
