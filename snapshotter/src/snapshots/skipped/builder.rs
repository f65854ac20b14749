//! Runs `nydus-image index`. It is a process of its own, because layers and indexes are untrusted, and it limits its
//! own memory.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nydus_node::estargz::{IndexError, error_summary};
use nydus_node::unconverted::cluster::claims_of;
use nydus_node::unconverted::layers::{Layer, base_of};
use nydus_registry::Urgency;
use serde::Deserialize;
use tokio::process::Command;

use super::copies::LayerCopy;
use super::files::{Staged, index_in, startup_files_in};
use crate::snapshots::fetcher::Transfer;

/// How long a pull waits for a merge at least and at most, before its layers are unpacked instead.
const MERGE_TIMEOUTS: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(240));
/// So many bytes of indexes add a second to the first. To unpack the files that they list would take longer.
const MIN_MERGE_RATE: u64 = 256 << 10;

pub(super) enum Input<'a> {
    File(std::fs::File),
    /// With [`Urgency::Prefetch`], as for a file, the child has idle priority.
    Blob(&'a LayerCopy, Urgency),
}

/// The output of `nydus-image index build`.
#[derive(Debug, Deserialize)]
pub(super) struct Built {
    /// The digest of what it has read.
    pub(crate) layer: String,
    diff_id: Option<String>,
    refusal: Option<String>,
    pub(crate) is_equal: bool,
}

impl Built {
    /// Returns the diff ID, or why the layer has no index.
    pub(crate) fn require_index(&self) -> Result<&str> {
        self.diff_id
            .as_deref()
            .ok_or_else(|| anyhow!("{}", self.refusal.as_deref().unwrap_or_default()))
    }
}

#[derive(Debug)]
pub(crate) struct Builder {
    /// `nydus-image`, if it was found.
    pub(crate) program: Option<PathBuf>,
    /// For temporary files, on the file system of the snapshots.
    pub(crate) scratch: PathBuf,
}

impl Builder {
    fn command(&self, verb: &str) -> Result<Command> {
        let mut command = Command::new(self.program.as_ref().ok_or(IndexError::NoBuilder)?);
        command.args(["index", verb]);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .kill_on_drop(true);
        Ok(command)
    }

    /// Writes the index of a layer to `output`, and compares it with `other`.
    pub(super) async fn build(&self, input: Input<'_>, output: &Path, other: Option<&Path>) -> Result<Built> {
        let mut command = self.command("build")?;
        command.arg("--output").arg(output);
        command.args(other.into_iter().flat_map(|other| ["--compare".as_ref(), other]));
        command.args((!matches!(input, Input::Blob(.., Urgency::Demand))).then_some("--idle"));
        let printed = match input {
            Input::File(file) => run(command.stdin(file), &[]).await?,
            Input::Blob(copy, urgency) => run(&mut command, &[copy.transfer(urgency)?]).await?,
        };
        Ok(serde_json::from_slice(&printed)?)
    }

    /// Writes the bootstrap of `layers`, whose indexes are those of `directory`, into `output`.
    pub(crate) async fn merge(&self, layers: &[Layer], directory: &Path, output: &Path) -> Result<()> {
        let mut command = self.command("merge")?;
        command.arg("--output").arg(output);
        command.args(["--base", &base_of(layers).to_string()]);
        let startup_files = startup_files_in(directory);
        if tokio::fs::try_exists(&startup_files).await? {
            command.arg("--prefetch-files").arg(startup_files);
        }
        for Layer { digest, diff_id, .. } in layers {
            command.arg(format!("{digest}:{diff_id}:{}", index_in(directory, digest).display()));
        }
        run(&mut command, &[]).await.map(drop)
    }

    /// Merges the indexes that `fetch` brings into `staged`, while `check` makes sure that nydusd can read their data.
    pub(crate) async fn merge_fetched(
        &self,
        staged: &Staged,
        layers: &[Layer],
        fetch: impl Future<Output = Result<()>>,
        check: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let merge = async {
            fetch.await?;
            let size: u64 = claims_of(layers).values().map(|claim| claim.size).sum();
            let limit = (MERGE_TIMEOUTS.0 + Duration::from_secs(size / MIN_MERGE_RATE)).min(MERGE_TIMEOUTS.1);
            let merged = tokio::time::timeout(limit, self.merge(layers, staged.path(), &staged.image())).await;
            merged.context("merging its layer indexes takes too long")?
        };
        tokio::try_join!(merge, check).map(drop)
    }

    /// Writes the files of a bootstrap layer into `output`.
    pub(crate) async fn extract(&self, layer: Transfer, output: &Path) -> Result<()> {
        let mut command = self.command("extract")?;
        command
            .arg("--output")
            .arg(output)
            .args(["--digest", layer.blob.as_str()]);
        run(&mut command, &[layer]).await?;
        Ok(())
    }

    /// Returns the first difference, unless `layers` have this chain ID and the files of `bootstrap`.
    pub(crate) async fn compare(
        &self,
        layers: &[Transfer],
        chain_id: &str,
        bootstrap: &Path,
    ) -> Result<Option<String>> {
        let mut command = self.command("check")?;
        command.args(["--chain-id", chain_id, "--bootstrap"]).arg(bootstrap);
        command.args(layers.iter().map(|layer| format!("{}:{}", layer.blob, layer.size)));
        Ok(serde_json::from_slice(&run(&mut command, layers).await?)?)
    }
}

/// Returns what a command prints; `blobs` are its input.
async fn run(command: &mut Command, blobs: &[Transfer]) -> Result<Vec<u8>> {
    if !blobs.is_empty() {
        command.stdin(Stdio::piped());
    }
    let mut child = command.spawn().context("starting nydus-image")?;
    let stdin = child.stdin.take();
    let fed = async {
        let Some(mut stdin) = stdin else { return Ok(()) };
        for blob in blobs {
            blob.to_builder(&mut stdin).await?;
        }
        anyhow::Ok(())
    };
    let ((), output) = tokio::try_join!(fed, async { Ok(child.wait_with_output().await?) })?;
    if output.status.code().is_none() {
        bail!("nydus-image has ended with {}", output.status);
    }
    ensure!(output.status.success(), "{}", error_summary(&output.stderr));
    Ok(output.stdout)
}
