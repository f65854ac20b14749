//! Runs `nydus-image index`. It is a process of its own, because layers and indexes are untrusted, and it limits its
//! own memory.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nydus_registry::Urgency;
use serde::Deserialize;
use tokio::process::Command;

use super::PlainImages;
use super::copies::LayerCopy;
use super::stack::{Layer, base_of, index_in, startup_files_in};
use crate::snapshots::estargz::{IndexError, error_summary};
use crate::snapshots::fetcher::Transfer;

pub(super) enum Input<'a> {
    File(std::fs::File),
    /// With [`Urgency::Prefetch`], as for a file, the child has idle priority.
    Blob(&'a LayerCopy, Urgency),
}

/// The output of `nydus-image index build`.
#[derive(Debug, Deserialize)]
pub(super) struct Built {
    /// The digest of what it has read.
    pub(super) layer: String,
    diff_id: Option<String>,
    refusal: Option<String>,
    pub(super) is_equal: bool,
}

impl Built {
    /// Returns the diff ID, or why the layer has no index.
    pub(super) fn require_index(&self) -> Result<&str> {
        self.diff_id
            .as_deref()
            .ok_or_else(|| anyhow!("{}", self.refusal.as_deref().unwrap_or_default()))
    }
}

impl PlainImages {
    fn command(&self, verb: &str) -> Result<Command> {
        let mut command = Command::new(self.tools.builder.as_ref().ok_or(IndexError::NoBuilder)?);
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
    pub(super) async fn merge(&self, layers: &[Layer], directory: &Path, output: &Path) -> Result<()> {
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

    /// Writes the files of a bootstrap layer into `output`.
    pub(super) async fn extract(&self, layer: Transfer, output: &Path) -> Result<()> {
        let mut command = self.command("extract")?;
        command
            .arg("--output")
            .arg(output)
            .args(["--digest", layer.blob.as_str()]);
        run(&mut command, &[layer]).await?;
        Ok(())
    }

    /// Returns the first difference, unless `layers` have this chain ID and the files of `bootstrap`.
    pub(super) async fn compare(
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
