//! Refuses a Nydus image that a client unpacks without the annotations of its layers, as `ctr images import` of
//! containerd 1.6 does. containerd would fail next, with "no processor for media-type", which names no fix.

use std::fs::File;
use std::sync::Arc;

use nydus_rafs::Digest;
use nydus_rafs::blob::section;

use super::Result;
use crate::blocking;
use crate::repositories::Repositories;
use crate::status::SnapshotError;

/// Checks a snapshot that has neither a parent nor the labels of a layer.
pub(super) async fn refuse_bare_blob(repositories: &Arc<Repositories>, key: &str) -> Result<()> {
    let Some(layer) = extracted(key) else { return Ok(()) };
    let Some(store) = repositories.blob_directory().await? else {
        return Ok(());
    };
    // The lowest layer's chain ID is the digest of its tar, so the store has it only if it is uncompressed.
    let path = store.join(layer.to_string());
    let is_blob = move || {
        section::locate(&mut File::open(path).ok()?)
            .ok()
            .filter(|found| !found.is_empty())
    };
    if blocking::on(repositories, move |_| Ok(is_blob())).await?.is_none() {
        return Ok(());
    }
    Err(SnapshotError::Image(
        "this client unpacks a Nydus image without the annotations of its layers: remove the image, then pull it \
             with nerdctl or CRI, or on containerd 1.7 and newer load it with `nerdctl --snapshotter nydus load` or \
             `ctr images import --local=false --snapshotter nydus`; BuildKit cannot build on a Nydus image, so \
             name the original in FROM"
            .to_owned(),
    ))
}

/// Returns the chain ID in the key under which containerd unpacks a layer: `NAMESPACE/NUMBER/extract-RANDOM CHAIN_ID`.
pub(super) fn extracted(key: &str) -> Option<Digest> {
    let (_, chain) = key.split_once("/extract-")?.1.split_once(" sha256:")?;
    chain.parse().ok()
}
