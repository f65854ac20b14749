//! Checks the bootstrap of an eStargz layer, of a detected image or of a removed key against its chain ID, by reading
//! all layers up to it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use futures::future::join_all;
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::{input, private, text};
use nydus_node::jobs;
use nydus_node::labels;
use nydus_node::layout::Layout;
use nydus_node::unconverted::manifest::hex;
use nydus_node::unconverted::within;
use nydus_registry::{Route, Urgency};
use serde::{Deserialize, Serialize};

use super::bootstraps::Bootstraps;
use super::copies::{Finder, LayerCopy};
use super::files::{READ_TIMEOUT, layers_of};
use crate::blocking;
use crate::daemons::bootstrap;
use crate::meta::{Meta, Record};
use crate::status::SnapshotError;

const CHECKED: &str = "checked.json";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Verdict {
    Matches,
    /// With the first difference.
    Differs(String),
}

impl Verdict {
    fn path(layout: &Layout, id: u64) -> PathBuf {
        layout.snapshot(id).join(CHECKED)
    }

    /// Blocks.
    pub(crate) fn read(layout: &Layout, id: u64) -> Result<Option<Self>, SnapshotError> {
        let path = Self::path(layout, id);
        let bytes = input::if_exists(input::read(&path, input::MAX_STATE));
        let bytes = bytes.map_err(SnapshotError::io("reading", &path))?;
        // A file that a crash has cut short only repeats the check.
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }
}

impl Bootstraps {
    /// Checks a snapshot once. The work goes on if the caller leaves, and its next call joins it.
    pub(crate) async fn check(self: &Arc<Self>, record: &Record, why: String) -> Result<Verdict> {
        let task = jobs::spawn(self.clone().check_in_turn(record.clone(), why));
        tokio::time::timeout(RUNTIME_REQUEST, task)
            .await
            .context("it is still being read")??
    }

    /// Reads all layers up to a snapshot, compares them with its bootstrap and chain ID, and saves the verdict.
    async fn check_in_turn(self: Arc<Self>, record: Record, why: String) -> Result<Verdict> {
        let id = record.id;
        // A skipped layer in the middle of its image has no bootstrap yet.
        let mut whole = None;
        if labels::is_skipped(&record.labels) {
            self.complete(&record, None).await?;
            whole = self.whole_image(&record).await?;
        }
        let directory = whole
            .as_ref()
            .map_or_else(|| self.layout.upper(id), |whole| whole.path().to_owned());

        // Concurrent callers take turns, and the later ones find the saved verdict.
        let _turn = self.merges.take(id).await;
        let layout = self.layout.clone();
        if let Some(verdict) = blocking::run(move || Ok(Verdict::read(&layout, id)?)).await? {
            return Ok(verdict);
        }
        let chain_id = hex(record.labels.get(labels::TARGET).context("it has no chain ID")?)?;
        let image = record.labels.get(labels::IMAGE_REF).cloned();
        tracing::info!(chain_id, image, why, "checking a skipped layer against its diff ID");
        let route = self.daemons.routes().route(&record, within(READ_TIMEOUT)).await?;
        let own = self.clone();
        let blobs = blocking::run(move || blobs_of(&own.meta, &own.layout, record)).await?;
        let bootstrap = directory.join(bootstrap::PATH);
        let brief = Finder::brief();
        let mut outcome = self.compare_copies(&route, &blobs, &bootstrap, &chain_id, &brief).await;
        if outcome.is_err() && brief.has_timed_out() {
            let finder = Finder::patient();
            outcome = self
                .compare_copies(&route, &blobs, &bootstrap, &chain_id, &finder)
                .await;
        }
        let verdict = outcome?.map_or(Verdict::Matches, Verdict::Differs);
        let path = Verdict::path(&self.layout, id);
        let json = serde_json::to_vec(&verdict)?;
        blocking::run(move || private::write(&path, json).with_context(|| format!("writing {}", path.display())))
            .await?;
        Ok(verdict)
    }

    /// Returns the first difference between a bootstrap and the copies of the layers `blobs` that `finder` finds.
    async fn compare_copies(
        &self,
        route: &Route,
        blobs: &[String],
        bootstrap: &Path,
        chain_id: &str,
        finder: &Finder,
    ) -> Result<Option<String>> {
        let compare = |copies: Vec<LayerCopy>| async move {
            let layers = copies.iter().map(|copy| copy.transfer(Urgency::Demand));
            let layers = layers.collect::<Result<Vec<_>>>()?;
            match self.builder.compare(&layers, chain_id, bootstrap).await? {
                // A blob that another image names for the layer may itself be false, so a difference from it is no
                // verdict.
                Some(difference) if copies.iter().map(|copy| &copy.digest).ne(blobs) => {
                    bail!("it differs from the layers of another image: {difference}")
                }
                difference => Ok(difference),
            }
        };

        // The first attempt reads the image's own blobs.
        let lookups = Vec::from_iter(blobs.iter().map(|blob| finder.at(route.clone(), blob.clone())));
        let own = join_all(lookups).await;
        let mut candidates = Vec::from_iter(own.iter().map(|copy| Vec::from_iter(copy.iter().cloned())));
        let (mut outcome, tried) = match own.into_iter().collect() {
            Ok(copies) => (compare(copies).await, 1),
            Err(error) => (Err(error), 0),
        };
        if outcome.is_ok() {
            return outcome;
        }

        // Each further attempt takes the next copy of every layer, or the first of a layer that has no more.
        for (copies, blob) in candidates.iter_mut().zip(blobs) {
            copies.extend(finder.others(route, blob).await?);
        }
        for attempt in tried..candidates.iter().map(Vec::len).max().unwrap_or(0) {
            let copies = candidates
                .iter()
                .map(|copies| copies.get(attempt).or(copies.first()).cloned())
                .collect();
            let (Err(error), Some(copies)) = (&outcome, copies) else {
                break;
            };
            tracing::info!(chain_id, error = text::report(&**error), "trying other sources");
            outcome = compare(copies).await.or(outcome);
        }
        outcome
    }
}

/// Returns the blobs of the layers up to a snapshot's, lowest first. Blocks.
fn blobs_of(meta: &Meta, layout: &Layout, record: Record) -> Result<Vec<String>> {
    if labels::is_skipped(&record.labels) {
        let layers = layers_of(layout, &record)?;
        return Ok(layers.into_iter().map(|layer| layer.digest).collect());
    }

    let below = meta.ancestors(&record.parent)?.into_iter().rev();
    below
        .chain([record])
        .map(|record| labels::indexed_blob(&record.labels).context("a layer has no digest"))
        .collect()
}
