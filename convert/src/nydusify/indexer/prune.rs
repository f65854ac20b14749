//! `nydusify indexer prune`.

use std::collections::BTreeSet;
use std::io::Write;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_host::text;
use nydus_registry::registry::Reference;
use nydus_registry::signed_index;
use tokio::time::sleep;

use super::records::repository_id;
use super::registries::Registries;
use super::report::Report;
use super::repository::Ability;
use super::signer::Signer;
use super::{HOUR, Settings, now};
use crate::nydusify::transfer::location::status_of;
use crate::nydusify::transfer::referrers::Repository;

const INTERVAL: Duration = Duration::from_secs(24 * HOUR);
const RETRY: Duration = Duration::from_secs(HOUR);
const DELETES_NOTHING: &str = "this registry deletes nothing through the registry API; delete unused indexes with its \
    own tools, for which --dry-run lists them";
const SCHEDULE_FAILS: &str = "the indexer cannot delete unused indexes; see its log, or unset indexer.pruneAfter";

/// Which indexes are deleted.
#[derive(Debug)]
pub struct Prune {
    /// Those that were used this recently stay.
    pub grace: Duration,
    /// Otherwise those of other keys stay.
    pub all_keys: bool,
    /// All stay, and are only listed.
    pub dry_run: bool,
}

impl Prune {
    /// Deletes the indexes, and lists them on `out`.
    ///
    /// # Errors
    ///
    /// If the indexer has not listed the workloads yet, or the registry refuses.
    pub async fn run(&self, settings: &Settings, out: &mut impl Write) -> Result<()> {
        let registries = Registries::new(settings);
        let location = registries.of_indexes()?;
        let repository = Repository::of(&location)?;
        // An index that is pushed after this list is not touched, and one in it has its record in the report.
        let tags = repository.tags().await?;
        let mut report = Report::ask(settings).await?;
        ensure!(
            report.surveyed > 0,
            "the indexer has not listed the workloads yet: see its log"
        );

        // Such a name may stand for any image of its repository.
        let unresolved = report
            .unresolved
            .iter()
            .filter_map(|name| name.parse::<Reference>().ok());
        let mut kept = BTreeSet::from_iter(unresolved.map(|image| image.name()));
        kept.retain(|name| report.records.has_repository(&repository_id(name)));
        for name in &kept {
            writeln!(out, "keeping the indexes of {name}, whose registry has not answered")?;
        }
        let kept = kept.iter().map(|name| repository_id(name)).collect();
        report.records.mark_repositories_used(&kept, report.surveyed);

        let verb = if self.dry_run { "would delete" } else { "deleted" };
        let mut count = 0;
        let mut total = 0;
        for tag in &tags {
            let Some((image, key_id)) = signed_index::parse_tag(tag) else {
                continue;
            };
            total += 1;
            // Time counts only up to the last survey, so an indexer that cannot see the cluster deletes nothing more.
            let unused = Duration::from_secs(report.surveyed.saturating_sub(report.records.last_use_of(&image)));
            if unused <= self.grace || !(self.all_keys || key_id == report.key_id) {
                continue;
            }
            if !self.dry_run {
                delete(repository, tag)
                    .await
                    .with_context(|| format!("deleting {tag}"))?;
            }
            writeln!(out, "{verb} {tag}, unused for {}", humantime::format_duration(unused))?;
            count += 1;
        }
        writeln!(out, "{verb} {count} of {total} indexes")?;
        Ok(())
    }
}

async fn delete(repository: Repository<'_>, tag: &str) -> Result<()> {
    let Some(artifact) = repository.manifest(tag).await? else {
        return Ok(());
    };
    let mut tags = Vec::from_iter(signed_index::layer_tags(
        &serde_json::from_slice(&artifact.bytes).unwrap_or_default(),
    ));
    tags.push(tag.to_owned());
    repository.delete(&artifact.digest, &tags).await.map_err(|error| {
        // So answer GHCR, and distribution with its default settings.
        let is_unsupported = status_of(&error) == Some(405);
        error.context(if is_unsupported {
            DELETES_NOTHING
        } else {
            "the account needs the right to delete, and the tag must not be immutable"
        })
    })
}

impl Signer<'_> {
    /// Never returns if there is a `grace`.
    pub(super) async fn keep_pruning(&self, grace: Option<Duration>) {
        let Some(grace) = grace else { return };
        let prune = Prune {
            grace,
            all_keys: false,
            dry_run: false,
        };
        loop {
            while !self.knowledge().catalog.is_checked(now()) {
                sleep(Duration::from_secs(5)).await;
            }
            let mut lines = Vec::new();
            let failure = prune.run(self.settings, &mut lines).await.err();
            for line in String::from_utf8_lossy(&lines).lines() {
                tracing::info!("prune: {line}");
            }
            let pause = if failure.is_some() { RETRY } else { INTERVAL };
            self.note(
                Ability::Prune,
                failure.map(|error| (SCHEDULE_FAILS, text::report(&*error))),
            );
            sleep(pause).await;
        }
    }
}
