//! `nydusify indexer prune`.

use std::io::Write;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_registry::signed_index;

use super::Settings;
use super::registries::Registries;
use super::report::Report;
use crate::nydusify::transfer::referrers::Repository;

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
    /// If the indexer does not know yet which images are used, or the registry refuses.
    pub async fn run(&self, settings: &Settings, out: &mut impl Write) -> Result<()> {
        let registries = Registries::new(settings);
        let location = registries.of_indexes()?;
        let repository = Repository::of(&location)?;
        // An index that is pushed after this list is not touched, and one in it has its record in the report.
        let tags = repository.tags().await?;
        let report = Report::ask(settings).await?;
        ensure!(
            report.surveyed > 0 && report.unresolved == 0,
            "the indexer does not know yet which images are used: try again when `nydusify indexer status` shows none waiting"
        );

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
            if !self.dry_run
                && let Some(artifact) = repository.manifest(tag).await?
            {
                let advice =
                    || format!("deleting {tag}; the account needs the right to delete, and the registry must allow it");
                repository.delete(&artifact.digest).await.with_context(advice)?;
            }
            writeln!(out, "{verb} {tag}, unused for {}", humantime::format_duration(unused))?;
            count += 1;
        }
        writeln!(out, "{verb} {count} of {total} indexes")?;
        Ok(())
    }
}
