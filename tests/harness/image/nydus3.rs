//! Sample images made by the converter of Nydus 3.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use nydus_registry::image::host_architecture;
use nydus_registry::registry::Client;
use serde_json::{Value, json};

use super::tree::Table;
use super::upstream::UpstreamImages;
use super::{Layer, descriptor, put};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// One image, as an OCI layout.
#[derive(Debug)]
pub struct Sample {
    /// The layout.
    pub layout: PathBuf,
    /// Its directory of blobs, which are named by their digests.
    pub blobs: PathBuf,
    /// The unpacked bootstrap, with the metas beside it.
    pub bootstrap: PathBuf,
    /// What a mount by Nydus 3 has shown.
    pub listing: Table,
    manifest: Value,
}

fn hex_of(descriptor: &Value) -> Result<&str> {
    let digest = descriptor["digest"].as_str().context("a descriptor has a digest")?;
    Ok(digest.trim_start_matches("sha256:"))
}

impl Sample {
    /// Unpacks the sample `name` below `dir`. The README of the fixtures lists them.
    pub fn unpack(name: &str, dir: &Path) -> Result<Self> {
        let all = UpstreamImages::unpack_archive("nydus3.tar.zst", dir)?;
        let layout = all.path(name);
        let blobs = layout.join("blobs/sha256");
        let index: Value = serde_json::from_slice(&fs::read(layout.join("index.json"))?)?;
        let manifest: Value = serde_json::from_slice(&fs::read(blobs.join(hex_of(&index["manifests"][0])?))?)?;
        let last = manifest["layers"].as_array().and_then(|layers| layers.last());
        let layer = fs::File::open(blobs.join(hex_of(last.context("an image has layers")?)?))?;
        tar::Archive::new(flate2::read::GzDecoder::new(layer)).unpack(dir.join("layer"))?;
        Ok(Self {
            listing: all.manifest(&format!("{name}/mount.jsonl"))?,
            bootstrap: dir.join("layer/image/image.boot"),
            layout,
            blobs,
            manifest,
        })
    }

    /// Returns the IDs of the data layers, the lowest first.
    pub fn data_layers(&self) -> Result<Vec<&str>> {
        let layers = self.manifest["layers"].as_array().context("an image has layers")?;
        layers[..layers.len() - 1].iter().map(hex_of).collect()
    }

    /// Pushes the image for this machine's architecture, with the ordinary layers `above` on top: it has no programs.
    pub async fn push(&self, client: &Client, repo: &str, tag: &str, above: &[Layer]) -> Result<()> {
        let read = |descriptor: &Value| anyhow::Ok(fs::read(self.blobs.join(hex_of(descriptor)?))?);
        let mut layers = self.manifest["layers"]
            .as_array()
            .context("an image has layers")?
            .clone();
        for layer in &layers {
            put(client, repo, &read(layer)?).await?;
        }
        let config: Value = serde_json::from_slice(&read(&self.manifest["config"])?)?;
        let mut diff_ids = config["rootfs"]["diff_ids"].as_array().context("diff IDs")?.clone();
        for layer in above {
            let digest = put(client, repo, &layer.gzip).await?;
            layers.push(json!(descriptor(
                "application/vnd.oci.image.layer.v1.tar+gzip",
                &digest,
                layer.gzip.len()
            )));
            diff_ids.push(json!(format!("sha256:{}", layer.diff_id)));
        }

        let config = serde_json::to_vec(&json!({
            "architecture": host_architecture(), "os": "linux", "config": {"Env": ["PATH=/bin"]},
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        }))?;
        let digest = put(client, repo, &config).await?;
        let manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2, "mediaType": MANIFEST, "layers": layers,
            "config": descriptor("application/vnd.oci.image.config.v1+json", &digest, config.len()),
        }))?;
        client.put_manifest(repo, tag, MANIFEST, manifest.into()).await?;
        Ok(())
    }
}
