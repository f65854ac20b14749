//! A plain image with signed layer indexes.

use std::fs;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_registry::registry::Client;
use serde_json::Value;

use super::converted::{Converted, fetch};
use super::put;
use crate::process::{bin, run};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// The files of a key, from openssl.
#[derive(Debug)]
pub struct Key {
    /// For `--key`.
    pub private: PathBuf,
    /// For `image.index_keys`.
    pub public: PathBuf,
}

impl Key {
    /// Makes one in `dir`, unless that has one.
    pub fn generate(dir: &Path) -> Result<Self> {
        let key = Self {
            private: dir.join("index.key"),
            public: dir.join("index.pub"),
        };
        if !key.private.exists() {
            run(Command::new("openssl")
                .args(["genpkey", "-algorithm", "ed25519", "-out"])
                .arg(&key.private))?;
        }
        run(Command::new("openssl")
            .args(["pkey", "-pubout", "-in"])
            .arg(&key.private)
            .arg("-out")
            .arg(&key.public))?;
        Ok(key)
    }

    /// Runs `nydusify index` with at most 1 GiB of memory, and returns its log.
    pub fn index(&self, image: &str) -> Result<String> {
        self.index_with(image, &[])
    }

    /// The same, with further flags.
    pub fn index_with(&self, image: &str, flags: &[&str]) -> Result<String> {
        let mut command = Command::new("prlimit");
        command
            .arg("--data=1073741824")
            .arg(bin("nydusify")?)
            .args(["index", image, "--key"])
            .arg(&self.private);
        let output = command
            .args(flags)
            .arg("--work-dir")
            .arg(self.private.parent().context("a directory")?)
            .output()?;
        let log = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(output.status.success(), "nydusify index has failed: {log}");
        Ok(log)
    }
}

/// Returns the digest and the manifest of the last referrer of `repo:tag`.
pub async fn artifact(client: &Client, repo: &str, tag: &str) -> Result<(String, Value)> {
    let listed = client
        .referrers(repo, &client.manifest(repo, tag).await?.digest, None)
        .await?;
    let digest = listed.last().context("it has no referrer")?.digest.clone();
    Ok((
        digest.clone(),
        serde_json::from_slice(&client.manifest(repo, &digest).await?.bytes)?,
    ))
}

/// Pushes the image `repo:tag` again as `repo:zstd`, with zstd in place of gzip.
pub async fn push_as_zstd(client: &Client, repo: &str, tag: &str) -> Result<()> {
    let mut manifest: Value = serde_json::from_slice(&client.manifest(repo, tag).await?.bytes)?;
    manifest["mediaType"] = MANIFEST.into();
    manifest["config"]["mediaType"] = "application/vnd.oci.image.config.v1+json".into();
    for layer in manifest["layers"].as_array_mut().context("a manifest has layers")? {
        let (_, stored) = fetch(client, repo, layer).await?;
        if stored.starts_with(b"\x1f\x8b") && layer["mediaType"].as_str().is_some_and(|kind| kind.ends_with("gzip")) {
            let mut tar = Vec::new();
            flate2::read::MultiGzDecoder::new(&stored[..]).read_to_end(&mut tar)?;
            let zstd = zstd::encode_all(&tar[..], 3)?;
            layer["mediaType"] = "application/vnd.oci.image.layer.v1.tar+zstd".into();
            layer["digest"] = put(client, repo, &zstd).await?.into();
            layer["size"] = zstd.len().into();
        }
    }
    client
        .put_manifest(repo, "zstd", MANIFEST, manifest.to_string().into())
        .await?;
    Ok(())
}

/// Downloads `repo:tag` and its artifact into `dir`, and merges the indexes.
pub async fn pull(client: &Client, repo: &str, tag: &str, dir: &Path) -> Result<Converted> {
    let blobs = dir.join("blobs");
    let image = dir.join("image");
    [&blobs, &image].into_iter().try_for_each(fs::create_dir_all)?;
    let manifest: Value = serde_json::from_slice(&client.manifest(repo, tag).await?.bytes)?;
    let (_, artifact) = artifact(client, repo, tag).await?;
    let [layers, attached] = [&manifest, &artifact].map(|it| it["layers"].as_array().map_or(&[][..], Vec::as_slice));
    for blob in layers.iter().chain(attached) {
        let (digest, bytes) = fetch(client, repo, blob).await?;
        fs::write(blobs.join(digest), bytes)?;
    }
    let hex = |digest: &Value| digest.as_str().unwrap_or_default().replace("sha256:", "");
    let mut merge = Command::new(bin("nydus-image")?);
    merge.args(["index", "merge", "--output"]).arg(&image);
    for layer in layers {
        let index = attached
            .iter()
            .find(|it| it["annotations"]["vnd.shoal.index.layer"] == layer["digest"])
            .context("a layer has no index")?;
        let diff_id = hex(&index["annotations"]["vnd.shoal.index.diff-id"]);
        merge.arg(format!(
            "{}:{diff_id}:{}",
            hex(&layer["digest"]),
            blobs.join(hex(&index["digest"])).display()
        ));
    }
    run(&mut merge)?;
    Ok(Converted {
        manifest,
        bootstrap: image.join("image.boot"),
        blobs,
    })
}
