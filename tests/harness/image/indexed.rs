//! A plain image as the cluster's indexes show it.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nydus_registry::registry::Client;
use serde_json::Value;

use super::converted::{Converted, fetch};
use crate::process::{bin, run};

/// Writes the index of a layer, and returns what the builder has printed.
pub fn build(layer: &Path, index: &Path) -> Result<Value> {
    let mut build = Command::new(bin("nydus-image")?);
    let output = build
        .args(["index", "build", "--output"])
        .arg(index)
        .stdin(File::open(layer)?)
        .output()?;
    serde_json::from_slice(&output.stdout).with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())
}

/// Downloads `repo:tag` into `dir`, and indexes and merges its layers. The inner error says why a layer has no index.
pub async fn pull(client: &Client, repo: &str, tag: &str, dir: &Path) -> Result<Result<Converted, String>> {
    let blobs = dir.join("blobs");
    let image = dir.join("image");
    [&blobs, &image].into_iter().try_for_each(fs::create_dir_all)?;
    let manifest: Value = serde_json::from_slice(&client.manifest(repo, tag).await?.bytes)?;
    let mut merge = Command::new(bin("nydus-image")?);
    merge.args(["index", "merge", "--output"]).arg(&image);
    for layer in manifest["layers"].as_array().context("a manifest has layers")? {
        let (digest, bytes) = fetch(client, repo, layer).await?;
        let layer = blobs.join(&digest);
        let index = dir.join(&digest);
        fs::write(&layer, bytes)?;
        let built = build(&layer, &index)?;
        let Some(diff_id) = built["diff_id"].as_str() else {
            return Ok(Err(built["refusal"].to_string()));
        };
        merge.arg(format!("{digest}:{diff_id}:{}", index.display()));
    }
    run(&mut merge)?;
    Ok(Ok(Converted {
        manifest,
        bootstrap: image.join("image.boot"),
        blobs,
    }))
}
