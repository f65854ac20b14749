//! The image that a Prepare belongs to. containerd has its manifest and configuration before it unpacks a layer.
//!
//! The label with the layers would not do: it lacks the lower ones, and may be cut short.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nydus_host::input;
use nydus_rafs::Algorithm;
use nydus_registry::image::{Configuration, Descriptor, Manifest};
use nydus_registry::registry::MAX_MANIFEST;
use serde::de::DeserializeOwned;

use super::layers::{Layer, chain_ids};
use crate::labels::{self, Labels};
use crate::names::chain;

const GZIP: [&str; 2] = [
    "application/vnd.oci.image.layer.v1.tar+gzip",
    "application/vnd.docker.image.rootfs.diff.tar.gzip",
];

/// The environment of Shoal's own image, in every release.
const OWN_PATH: &str = "PATH=/opt/shoal/bin";

fn is_gzip(layer: &Descriptor) -> bool {
    GZIP.contains(&layer.media_type.as_str())
        && layer.urls.is_empty()
        && [labels::NYDUS_BLOB, labels::NYDUS_BOOTSTRAP]
            .iter()
            .all(|key| layer.annotation(key).is_none())
}

#[derive(Debug)]
pub struct Pulled {
    /// Of its manifest, with `sha256:`.
    pub digest: String,
    /// Lowest first.
    pub layers: Vec<Layer>,
    /// How many of them, from the lowest on, are ordinary gzip layers.
    pub gzip_layers: usize,
    /// The layer that is being prepared.
    pub position: usize,
    /// It has the mirror, which must not wait for itself to read its own program.
    pub is_shoal: bool,
}

impl Pulled {
    /// Reads a pull's manifest and configuration from the content store, and finds the labelled layer in them. Blocks.
    pub fn read(store: &Path, labels: &Labels) -> Result<Self> {
        let label = |key: &str| labels.get(key).with_context(|| format!("the label {key} is missing"));
        let digest = label(labels::MANIFEST_DIGEST)?.clone();
        let manifest: Manifest = document(store, &digest)?;
        let config = manifest.config.as_ref();
        let config = config.context("its manifest names no configuration")?;
        let config: serde_json::Value = document(store, &config.digest)?;

        // Shoal's own image, which must not be lazy, is recognized by its environment.
        let is_shoal = config["config"]["Env"]
            .as_array()
            .is_some_and(|all| all.iter().any(|one| one == OWN_PATH));
        let config: Configuration = serde_json::from_value(config).context("reading its configuration")?;
        let diff_ids = config.rootfs.diff_ids;
        ensure!(
            diff_ids.len() == manifest.layers.len(),
            "its manifest and its configuration differ in their layers"
        );

        let mut pulled = Self::of_manifest(&digest, &manifest)?;
        for (layer, diff_id) in pulled.layers.iter_mut().zip(&diff_ids) {
            layer.diff_id = hex(diff_id)?;
        }

        let target = label(labels::TARGET)?;
        let position = chain(diff_ids)
            .iter()
            .position(|id| id == target)
            .context("the layer is not in its manifest")?;
        ensure!(
            manifest.layers[position].digest == *label(labels::LAYER_DIGEST)?,
            "the layer is not that of its manifest"
        );
        Ok(Self {
            position,
            is_shoal,
            ..pulled
        })
    }

    /// Returns the image at its lowest layer, without diff IDs.
    pub fn of_manifest(digest: &str, manifest: &Manifest) -> Result<Self> {
        let layer = |layer: &Descriptor| {
            let size = layer.size.context("its manifest lacks the size of a layer")?;
            Ok(Layer {
                digest: hex(&layer.digest)?,
                size,
                diff_id: String::new(),
                claim: None,
                chunks: None,
                is_apart: false,
                is_unpacked: false,
            })
        };
        let layers = manifest.layers.iter().map(layer).collect::<Result<_>>()?;
        let gzip_layers = manifest.layers.iter().take_while(|layer| is_gzip(layer)).count();
        Ok(Self {
            digest: digest.to_owned(),
            layers,
            gzip_layers,
            position: 0,
            is_shoal: false,
        })
    }

    /// Marks the lowest layers as the unpacked base, if they have these chain IDs.
    pub fn rest_on(&mut self, base: &[String]) {
        if chain_ids(&self.layers)[..self.position].starts_with(base) {
            for layer in &mut self.layers[..base.len()] {
                layer.is_unpacked = true;
            }
        }
    }

    /// Returns the bytes that containerd would download of the lowest `count` layers.
    pub fn remaining(&self, count: usize) -> u64 {
        self.layers
            .iter()
            .take(count)
            .skip(self.position)
            .fold(0, |sum, layer| layer.size.saturating_add(sum))
    }
}

pub fn hex(digest: &str) -> Result<String> {
    labels::hex_of(digest).with_context(|| format!("{digest:?} is no sha256 digest"))
}

fn document<T: DeserializeOwned>(store: &Path, digest: &str) -> Result<T> {
    let hex = hex(digest)?;
    let context = || format!("reading {digest} in {}", store.display());
    let bytes = input::read(&store.join(&hex), MAX_MANIFEST as u64).with_context(context)?;
    ensure!(
        Algorithm::Sha256.digest(&bytes).to_string() == hex,
        "{digest} is damaged"
    );
    serde_json::from_slice(&bytes).with_context(context)
}
