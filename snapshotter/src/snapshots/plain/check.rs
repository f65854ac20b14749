//! Checks the bootstrap of an eStargz layer or of a detected image against its chain ID, by reading all layers up to it.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_host::{input, private, text};
use nydus_registry::{Route, Urgency};
use serde::{Deserialize, Serialize};

use super::manifest::hex;
use super::stack::{READ_TIMEOUT, layers_of};
use super::{PlainImages, blocking};
use crate::daemons::bootstrap;
use crate::labels;
use crate::layout::Layout;
use crate::meta::{Meta, Record};
use crate::repositories::name_of;
use crate::status::SnapshotError;

const CHECKED: &str = "checked.json";
/// How long a container waits. kubelet gives up after two minutes, and would not show the reason.
const PATIENCE: Duration = Duration::from_secs(90);
/// For finding out whether a repository still has a layer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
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
        match input::read(&path, input::MAX_STATE) {
            // A file that a crash has cut short only repeats the check.
            Ok(bytes) => Ok(serde_json::from_slice(&bytes).ok()),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(SnapshotError::io("reading", &path)(error)),
        }
    }
}

impl PlainImages {
    /// Checks a snapshot once. The work goes on if the caller leaves, and its next call joins it.
    pub(crate) async fn check(self: &Arc<Self>, record: &Record, why: String) -> Result<Verdict> {
        let task = tokio::spawn(self.clone().check_in_turn(record.clone(), why));
        tokio::time::timeout(PATIENCE, task).await.context("it is still being read")??
    }

    async fn check_in_turn(self: Arc<Self>, record: Record, why: String) -> Result<Verdict> {
        let id = record.id;
        let _turn = self.turn(id).lock_owned().await;
        let layout = self.layout.clone();
        if let Some(verdict) = blocking(move || Ok(Verdict::read(&layout, id)?)).await? {
            return Ok(verdict);
        }
        let chain_id = hex(record.labels.get(labels::TARGET).context("it has no chain ID")?)?;
        let image = record.labels.get(labels::IMAGE_REF).cloned();
        tracing::info!(chain_id, image, why, "checking a skipped layer against its diff ID");
        let first = labels::reference(&record.labels).as_ref().map(name_of);
        let own = self.clone();
        let blobs = blocking(move || blobs_of(&own.meta, &own.layout, record)).await?;
        let mut compared = self.compare_from(None, &blobs, id, &chain_id).await;
        // A repository that sends other bytes must not block the images of the others.
        let meta = self.meta.clone();
        let mut others = blocking(move || Ok(meta.repositories(id)?)).await?;
        others.retain(|other| Some(&other.name) != first.as_ref());
        for repository in others {
            let Err(error) = &compared else { break };
            tracing::info!(
                chain_id,
                error = text::report(&**error),
                next = repository.name,
                "trying another repository"
            );
            compared = self.compare_from(Some(&repository.into_labels()), &blobs, id, &chain_id).await.or(compared);
        }
        let difference = compared?;
        let verdict = difference.map_or(Verdict::Matches, Verdict::Differs);
        let path = Verdict::path(&self.layout, id);
        let json = serde_json::to_vec(&verdict)?;
        blocking(move || private::write(&path, json).with_context(|| format!("writing {}", path.display()))).await?;
        Ok(verdict)
    }

    /// Returns the first difference between `blobs` and the snapshot `id`. They are read from `repository`, or else each from its own.
    async fn compare_from(
        &self,
        repository: Option<&labels::Labels>,
        blobs: &[(Record, String)],
        id: u64,
        chain_id: &str,
    ) -> Result<Option<String>> {
        let mut layers = Vec::new();
        for (snapshot, blob) in blobs {
            let (route, size) = match repository {
                Some(repository) => self.open_blob(repository, None, blob).await?,
                None => self.locate(snapshot, blob).await?,
            };
            layers.push((route, blob.as_str(), size));
        }
        let blobs = Vec::from_iter(layers.iter().map(|(route, blob, size)| (route, *blob, *size, Urgency::Demand)));
        self.compare(&blobs, chain_id, &self.layout.upper(id).join(bootstrap::PATH)).await
    }

    /// Returns the route and size of a blob in the first of a snapshot's repositories that has it.
    async fn locate(&self, snapshot: &Record, blob: &str) -> Result<(Route, u64)> {
        let id = snapshot.id;
        let meta = self.meta.clone();
        let others = blocking(move || Ok(meta.repositories(id)?)).await?;
        let mut found = self.open_blob(&snapshot.labels, Some(id), blob).await;
        for repository in others {
            let Err(error) = &found else { break };
            tracing::debug!(blob, error = text::report(&**error), "trying another repository");
            found = self.open_blob(&repository.into_labels(), None, blob).await;
        }
        found
    }

    async fn open_blob(&self, labels: &labels::Labels, mounted: Option<u64>, blob: &str) -> Result<(Route, u64)> {
        let route = self.route(labels, mounted, READ_TIMEOUT).await?;
        let size = tokio::time::timeout(LOOKUP_TIMEOUT, route.size(&blob.parse()?)).await;
        let size = size.with_context(|| format!("{} has not answered in time", route.place()))??;
        Ok((route, size))
    }
}

/// Returns the blobs of the layers up to a snapshot's, lowest first, each with the snapshot that knows its repositories. Blocks.
fn blobs_of(meta: &Meta, layout: &Layout, record: Record) -> Result<Vec<(Record, String)>> {
    if labels::is_skipped(&record.labels) {
        return Ok(layers_of(layout, &record)?.into_iter().map(|layer| (record.clone(), layer.digest)).collect());
    }
    let below = meta.ancestors(&record.parent)?.into_iter().rev().map(|(_, below)| below);
    let with_blob = |record: Record| {
        let blob = labels::indexed_blob(&record.labels).context("a layer has no digest")?;
        Ok((record, blob))
    };
    below.chain([record]).map(with_blob).collect()
}
