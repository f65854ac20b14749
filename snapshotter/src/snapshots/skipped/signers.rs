//! Remembers on which keys each skipped layer rests, so that the removal of a key ends the trust in what it has signed.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use nydus_host::{input, private};
use nydus_node::labels;
use nydus_node::layout::Layout;
use nydus_node::unconverted::Options;
use nydus_node::unconverted::layers::Layer;
use nydus_node::unconverted::manifest::Pulled;
use nydus_node::unconverted::signed::{Lookup, Signers};
use nydus_registry::signed_index::PublicKey;

use super::files::{layers_of, read_layers};
use crate::blocking;
use crate::meta::Record;
use crate::status::SnapshotError;

/// Has one key's ID on each line, and none if the layer is not skipped by a signature.
pub(super) const SIGNED_BY: &str = "signed-by";
/// Stands for keys that are not recorded, and so count as removed.
const UNKNOWN: &str = "of an earlier configuration";

fn path(layout: &Layout, id: u64) -> PathBuf {
    layout.snapshot(id).join(SIGNED_BY)
}

pub(super) fn text(signers: &Signers) -> String {
    Vec::from_iter(signers.iter().cloned()).join("\n")
}

/// Blocks.
fn write(path: &Path, signers: &Signers) -> Result<()> {
    // A kill must not leave an empty file, which would say that the layer rests on no key.
    private::replace_synced(path, text(signers)).with_context(|| format!("writing {}", path.display()))
}

/// Returns the keys on which a snapshot rests and which are not among `keys`. Blocks.
pub(super) fn removed(layout: &Layout, id: u64, keys: &[PublicKey]) -> Result<Vec<String>, SnapshotError> {
    let path = path(layout, id);
    let text = match input::read_text(&path, input::MAX_STATE) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => UNKNOWN.to_owned(),
        read => read.map_err(SnapshotError::io("reading", &path))?,
    };
    Ok(text
        .lines()
        .filter(|signer| keys.iter().all(|key| key.id() != *signer))
        .map(str::to_owned)
        .collect())
}

/// Lets a skipped layer without recorded keys rest on all that the node has now. Blocks.
pub(crate) fn assume(layout: &Layout, record: &Record, options: &Options) -> Result<()> {
    let path = path(layout, record.id);
    if path.exists() {
        return Ok(());
    }
    let mut keys: Signers = options.index_keys.iter().map(PublicKey::id).collect();
    // An index without a signer can also be one that this node has built for the cluster.
    if keys.is_empty() && !options.cluster_index {
        keys.insert(UNKNOWN.to_owned());
    }
    let may_be_signed = |layer: &Layer| matches!(&layer.claim, Some(claim) if claim.signer.is_none() && !claim.is_held);
    if !layers_of(layout, record)?.iter().all(may_be_signed) {
        keys.clear();
    }
    write(&path, &keys)
}

/// Records the current keys as the signers of a lazy snapshot, as after a key rotation. Fails unless they have signed
/// the same layer indexes that it uses.
pub(super) async fn renew(layout: &Layout, record: &Record, lookup: &Lookup) -> Result<()> {
    ensure!(!lookup.keys.is_empty(), "the node has no key");
    let digest = record.labels.get(labels::MANIFEST_DIGEST);
    let digest = digest.context("its manifest is not known")?.clone();
    let path = path(layout, record.id);
    let layers = read_layers(layout, record).await?;
    let pulled = Pulled {
        digest,
        gzip_layers: layers.len(),
        layers,
        position: 0,
        is_shoal: false,
    };
    let (signed, _) = lookup.find(&pulled).await?;
    let index = |layer: &Layer| {
        (
            layer.claim.as_ref().map(|claim| claim.sha256.clone()),
            layer.chunks.clone(),
        )
    };
    ensure!(
        signed.layers.iter().map(index).eq(pulled.layers.iter().map(index)),
        "other indexes are signed for it"
    );
    blocking::run(move || write(&path, &signed.signers)).await
}
