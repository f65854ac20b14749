//! Tells which snapshotters can run the images in containerd.

use std::collections::{BTreeSet, HashMap, HashSet};

use anyhow::{Context, Result};
use nydus_rafs::Algorithm;
use nydus_registry::image::{Configuration, Descriptor, Manifest};

use crate::client::{Client, Labels};
use crate::settings::NYDUS;

/// With a snapshotter's name appended: the label that keeps a snapshot alive. An image's configuration names its top
/// layer in it.
pub(crate) const SNAPSHOT_REF: &str = "containerd.io/gc.ref.snapshot.";
/// Ends such a label if the snapshot has only the lower layers of the image.
pub(crate) const BASE: &str = "/base";

/// The advice for stranded images. It removes none, because a pinned or imported image may be in no registry.
pub(crate) const RESTORE_LAYERS: &str = "get the layers of each image back with `ctr -n k8s.io content fetch \
     IMAGE`, or with `ctr -n k8s.io images import FILE` if no registry has it";

/// An image that a snapshotter neither has nor can unpack. kubelet takes it for present, and never pulls it again.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stranded {
    pub(crate) name: String,
    /// The snapshotters that have it.
    pub(crate) holders: BTreeSet<String>,
    /// For each configuration, how many of the lowest layers would have to be unpacked already.
    gaps: Vec<(String, usize)>,
}

impl Stranded {
    /// Returns whether `snapshotter` has unpacked the missing layers for another image, and makes containerd keep them
    /// for this one.
    pub(crate) async fn hold_base(&self, client: &Client, snapshotter: &str) -> Result<bool> {
        // Each gap is an image configuration, with the number of its lowest layers that must be unpacked already.
        for (config, count) in &self.gaps {
            let Some(bytes) = client.read(config).await? else {
                continue;
            };
            let parsed: Configuration = serde_json::from_slice(&bytes)
                .with_context(|| format!("reading the configuration of {}", self.name))?;

            // The snapshot of those layers is named by their OCI chain ID.
            let link = |below, layer| {
                format!(
                    "sha256:{}",
                    Algorithm::Sha256.digest(format!("{below} {layer}").as_bytes())
                )
            };
            let Some(base) = parsed.rootfs.diff_ids.into_iter().take(*count).reduce(link) else {
                continue;
            };
            if client.snapshot(snapshotter, &base).await?.is_some() {
                client
                    .label(config, &format!("{SNAPSHOT_REF}{snapshotter}{BASE}"), &base)
                    .await?;
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Lists the images of the client's namespace that were unpacked, but cannot run on `snapshotter`.
pub(crate) async fn stranded(client: &Client, snapshotter: &str) -> Result<Vec<Stranded>> {
    let images = client.images().await?;
    let blobs = client.blobs().await?;
    let mut verdicts = HashMap::new();
    let mut stranded = Vec::new();
    for image in images {
        let Some(target) = image.target else { continue };
        if !verdicts.contains_key(&target.digest) {
            let verdict = judge(client, &blobs, &target.digest, snapshotter).await?;
            verdicts.insert(target.digest.clone(), verdict);
        }
        let verdict: &Stranded = &verdicts[&target.digest];
        if !verdict.holders.is_empty() {
            stranded.push(Stranded {
                name: image.name,
                ..verdict.clone()
            });
        }
    }
    Ok(stranded)
}

/// Walks the manifests of `target` to find which snapshotters hold its layers, and which layers cannot be unpacked.
/// The result has no name, and no holder if `snapshotter` can run the image.
async fn judge(client: &Client, blobs: &HashMap<String, Labels>, target: &str, snapshotter: &str) -> Result<Stranded> {
    let mut waiting = vec![target.to_owned()];
    let mut seen = HashSet::new();
    let mut verdict = Stranded::default();
    while let Some(digest) = waiting.pop() {
        if !blobs.contains_key(&digest) || !seen.insert(digest.clone()) {
            continue;
        }
        // An artifact need not be a manifest, and then it was not unpacked.
        let bytes = client.read(&digest).await?;
        let Some(manifest) = bytes.and_then(|bytes| serde_json::from_slice::<Manifest>(&bytes).ok()) else {
            continue;
        };
        waiting.extend(manifest.manifests.into_iter().map(|child| child.digest));
        let Some(config) = manifest.config else { continue };
        let layers = manifest.layers;

        // The configuration has a label for each snapshotter that has unpacked the image. One that ends in `BASE`
        // covers only the lower layers.
        let labels = blobs.get(&config.digest).into_iter().flat_map(Labels::keys);
        let own: Vec<&str> = labels
            .filter_map(|key| key.strip_prefix(SNAPSHOT_REF))
            .filter(|name| !name.ends_with(BASE))
            .collect();

        // A layer can be unpacked if its blob is still stored, and the snapshotter knows its format.
        let is_usable = |layer: &Descriptor| {
            blobs.contains_key(&layer.digest) && (snapshotter == NYDUS || !layer.media_type.contains(NYDUS))
        };
        if own.contains(&snapshotter) || (!own.is_empty() && layers.iter().all(is_usable)) {
            return Ok(Stranded::default());
        }
        if !own.is_empty()
            && let Some(last) = layers.iter().rposition(|layer| !is_usable(layer))
        {
            verdict.gaps.push((config.digest, last + 1));
        }
        verdict.holders.extend(own.into_iter().map(str::to_owned));
    }
    Ok(verdict)
}

/// Names a few images, without CRI's aliases by digest.
pub(crate) fn summary(images: &[Stranded]) -> String {
    let mut names: Vec<&str> = images.iter().map(|image| image.name.as_str()).collect();
    if names.iter().any(|name| !name.contains("sha256:")) {
        names.retain(|name| !name.contains("sha256:"));
    }
    match names.split_at_checked(3) {
        Some((first, rest @ [_, ..])) => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}
