//! Tells which snapshotters can run the images in containerd.

use std::collections::{BTreeSet, HashMap, HashSet};

use anyhow::Result;
use nydus_registry::image::{Descriptor, Manifest};

use crate::client::{Client, Labels};
use crate::settings::NYDUS;

/// With a snapshotter's name appended: the label that keeps a snapshot alive. An image's configuration names its top layer in it.
pub(crate) const SNAPSHOT_REF: &str = "containerd.io/gc.ref.snapshot.";

/// The advice for stranded images. It removes none, because a pinned or imported image may be in no registry.
pub(crate) const RESTORE_LAYERS: &str = "get the layers of each image back with `ctr -n k8s.io content fetch IMAGE`, or with \
                                         `ctr -n k8s.io images import FILE` if no registry has it";

/// An image that a snapshotter neither has nor can unpack. kubelet takes it for present, and never pulls it again.
#[derive(Debug, Clone)]
pub(crate) struct Stranded {
    pub(crate) name: String,
    /// The snapshotters that have it.
    pub(crate) holders: BTreeSet<String>,
}

/// Lists the images of the client's namespace that were unpacked, but cannot run on `snapshotter`.
pub(crate) async fn stranded(client: &Client, snapshotter: &str) -> Result<Vec<Stranded>> {
    let (images, blobs) = (client.images().await?, client.blobs().await?);
    let mut verdicts = HashMap::new();
    let mut stranded = Vec::new();
    for image in images {
        let Some(target) = image.target else { continue };
        if !verdicts.contains_key(&target.digest) {
            verdicts.insert(target.digest.clone(), holders(client, &blobs, &target.digest, snapshotter).await?);
        }
        let holders = verdicts[&target.digest].clone();
        stranded.extend((!holders.is_empty()).then_some(Stranded { name: image.name, holders }));
    }
    Ok(stranded)
}

/// Returns the snapshotters that have an image; none if `snapshotter` can run it.
async fn holders(
    client: &Client,
    blobs: &HashMap<String, Labels>,
    target: &str,
    snapshotter: &str,
) -> Result<BTreeSet<String>> {
    let (mut waiting, mut seen, mut holders) = (vec![target.to_owned()], HashSet::new(), BTreeSet::new());
    while let Some(digest) = waiting.pop() {
        if !blobs.contains_key(&digest) || !seen.insert(digest.clone()) {
            continue;
        }
        // An artifact need not be a manifest, and then it was not unpacked.
        let manifest = client.read(&digest).await?.and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let Some(Manifest { manifests, config, layers }) = manifest else { continue };
        waiting.extend(manifests.into_iter().map(|child| child.digest));
        let labels = config.and_then(|config| blobs.get(&config.digest)).into_iter().flat_map(Labels::keys);
        let own: Vec<&str> = labels.filter_map(|key| key.strip_prefix(SNAPSHOT_REF)).collect();
        let is_usable = |layer: &Descriptor| {
            blobs.contains_key(&layer.digest) && (snapshotter == NYDUS || !layer.media_type.contains(NYDUS))
        };
        if own.contains(&snapshotter) || (!own.is_empty() && layers.iter().all(is_usable)) {
            return Ok(BTreeSet::new());
        }
        holders.extend(own.into_iter().map(str::to_owned));
    }
    Ok(holders)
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
