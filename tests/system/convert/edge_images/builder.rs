//! An image builder that can make every part of an image invalid.

use std::io::Write;
use std::path::Path;

use anyhow::{Context, Result};
use flate2::{Compression, GzBuilder};
use nydus_rafs::{Algorithm, Digest};
use nydus_registry::registry::Client;
use nydus_tests::image::rawtar::{self, Entry};
use serde_json::{Value, json};

const OCI: &str = "application/vnd.oci.image";

/// A stored layer and its descriptor.
#[derive(Debug, Clone)]
pub(crate) struct Layer {
    media_type: String,
    stored: Vec<u8>,
    diff_id: String,
    size_off_by: i64,
    corrupt: bool,
}

fn digest(bytes: &[u8]) -> String {
    format!("sha256:{}", Algorithm::Sha256.digest(bytes))
}

pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut gzip = GzBuilder::new().mtime(0).write(Vec::new(), Compression::fast());
    gzip.write_all(bytes)
        .and_then(|()| gzip.finish())
        .expect("writing to memory succeeds")
}

impl Layer {
    /// A gzip layer of a tar.
    pub(crate) fn tar(tar: &[u8]) -> Self {
        Self::stored("layer.v1.tar+gzip", gzip(tar), tar)
    }

    pub(crate) fn of(entries: &[Entry]) -> Self {
        Self::tar(&rawtar::tar(entries))
    }

    pub(crate) fn stored(media_type: &str, stored: Vec<u8>, tar: &[u8]) -> Self {
        let media_type = format!("{OCI}.{media_type}");
        Self {
            media_type,
            stored,
            diff_id: digest(tar),
            size_off_by: 0,
            corrupt: false,
        }
    }

    /// A gzip layer with a precomputed diff ID.
    pub(crate) fn streamed(stored: Vec<u8>, diff_id: &Digest) -> Self {
        let media_type = format!("{OCI}.layer.v1.tar+gzip");
        Self {
            media_type,
            stored,
            diff_id: format!("sha256:{diff_id}"),
            size_off_by: 0,
            corrupt: false,
        }
    }

    /// A gzip layer of several members.
    pub(crate) fn members(tar: &[u8], cuts: &[usize]) -> Self {
        let mut stored = Vec::new();
        let mut from = 0;
        for to in cuts.iter().copied().chain([tar.len()]) {
            stored.extend(gzip(&tar[from..to]));
            from = to;
        }
        Self::stored("layer.v1.tar+gzip", stored, tar)
    }

    pub(crate) fn zstd(tar: &[u8]) -> Self {
        Self::stored(
            "layer.v1.tar+zstd",
            zstd::encode_all(tar, 3).expect("compressing in memory succeeds"),
            tar,
        )
    }

    /// A zstd layer of several frames.
    pub(crate) fn zstd_frames(tar: &[u8], cuts: &[usize]) -> Self {
        let mut stored = Vec::new();
        let mut from = 0;
        for to in cuts.iter().copied().chain([tar.len()]) {
            stored.extend(zstd::encode_all(&tar[from..to], 3).expect("compressing in memory succeeds"));
            from = to;
        }
        Self::stored("layer.v1.tar+zstd", stored, tar)
    }

    pub(crate) fn plain(tar: &[u8]) -> Self {
        Self::stored("layer.v1.tar", tar.to_vec(), tar)
    }

    pub(crate) fn into_stored(self) -> Vec<u8> {
        self.stored
    }

    /// Changes the stored bytes. The blob digest follows; the diff ID does not.
    pub(crate) fn edit(mut self, edit: impl FnOnce(&mut Vec<u8>)) -> Self {
        edit(&mut self.stored);
        self
    }

    pub(crate) fn wrong_diff_id(mut self) -> Self {
        self.diff_id = digest(b"something else");
        self
    }

    /// Makes the size in the manifest wrong by `by` bytes.
    pub(crate) fn wrong_size(mut self, by: i64) -> Self {
        self.size_off_by = by;
        self
    }

    /// Corrupts the registry's copy after the push.
    pub(crate) fn corrupt(mut self) -> Self {
        self.corrupt = true;
        self
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Image {
    layers: Vec<Layer>,
    docker: bool,
    config: fn(&mut Value),
}

impl Image {
    pub(crate) fn new(layers: Vec<Layer>) -> Self {
        Self {
            layers,
            docker: false,
            config: |_| (),
        }
    }

    /// Uses Docker's media types.
    pub(crate) fn docker(mut self) -> Self {
        self.docker = true;
        self
    }

    /// Changes the configuration.
    pub(crate) fn config(mut self, edit: fn(&mut Value)) -> Self {
        self.config = edit;
        self
    }

    pub(crate) fn len(&self) -> usize {
        self.layers.len()
    }

    /// Returns the diff ID of the lowest layer.
    pub(crate) fn lowest(&self) -> Option<&str> {
        self.layers.first().map(|layer| layer.diff_id.as_str())
    }

    /// Pushes the image; `data` is where the registry keeps its files.
    pub(crate) async fn push(&self, client: &Client, repo: &str, data: &Path) -> Result<()> {
        let diff_ids: Vec<&str> = self.layers.iter().map(|layer| layer.diff_id.as_str()).collect();
        let architecture = if cfg!(target_arch = "aarch64") {
            "arm64"
        } else {
            "amd64"
        };
        let mut config = json!({
            "architecture": architecture, "os": "linux", "config": {},
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        });
        (self.config)(&mut config);
        let config = serde_json::to_vec(&config)?;
        let mut layers = Vec::new();
        for layer in &self.layers {
            let digest = put(client, repo, &layer.stored).await?;
            let size = i64::try_from(layer.stored.len())? + layer.size_off_by;
            let media_type = if self.docker {
                "application/vnd.docker.image.rootfs.diff.tar.gzip"
            } else {
                &layer.media_type
            };
            layers.push(json!({"mediaType": media_type, "digest": digest, "size": size}));
        }
        let kind = |oci: &str, docker: &str| match self.docker {
            true => format!("application/vnd.docker.{docker}"),
            false => format!("{OCI}.{oci}"),
        };
        let media_type = kind("manifest.v1+json", "distribution.manifest.v2+json");
        let manifest = serde_json::to_vec(&json!({
            "schemaVersion": 2, "mediaType": media_type, "layers": layers,
            "config": {
                "mediaType": kind("config.v1+json", "container.image.v1+json"),
                "digest": put(client, repo, &config).await?, "size": config.len(),
            },
        }))?;
        client
            .put_manifest(repo, "oci", &media_type, manifest.into())
            .await
            .context("pushing the manifest")?;
        for layer in self.layers.iter().filter(|layer| layer.corrupt) {
            let name = digest(&layer.stored);
            let hex = name.trim_start_matches("sha256:");
            let path = data.join(format!("docker/registry/v2/blobs/sha256/{}/{hex}/data", &hex[..2]));
            let mut bytes = std::fs::read(&path).with_context(|| format!("reading {}", path.display()))?;
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            std::fs::write(&path, bytes)?;
        }
        Ok(())
    }
}

async fn put(client: &Client, repo: &str, bytes: &[u8]) -> Result<String> {
    let digest = digest(bytes);
    client
        .push_blob(repo, &digest, bytes.to_vec().into())
        .await
        .context("pushing a blob")?;
    Ok(digest)
}
