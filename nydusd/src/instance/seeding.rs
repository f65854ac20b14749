//! Has the cluster fetch the blobs of a complete image whose chunks came from donors. Otherwise a node without the old
//! version could not get them while the registry is down.

use std::ops::Range;
use std::sync::Arc;

use anyhow::Context as _;
use nydus_host::text;

use super::Instance;
use crate::cache::Provenance;
use crate::fetch::blocking;

const STOPPING: &str = "nydusd is stopping";

pub(super) async fn run(image: Arc<Instance>) {
    if let Err(error) = seed(&image).await {
        let error = text::report(&*error);
        tracing::warn!(
            mountpoint = image.mountpoint(),
            error,
            "cannot have the mirrors fetch the reused parts of an image"
        );
    }
}

async fn seed(image: &Arc<Instance>) -> anyhow::Result<()> {
    for (index, blob) in image.summary.blobs.iter().enumerate() {
        let provenance = Provenance::new(image.store.dir(), &blob.id);
        let asked = provenance.clone();
        if blocking(move || asked.has_reused()).await == Some(true) {
            image
                .route
                .seed(&blob.id, stored_ranges(image.clone(), index).await?)
                .await;
            blocking(move || provenance.unmark_reused()).await.context(STOPPING)??;
        }
    }
    Ok(())
}

/// An image may use a small part of a blob, such as a chunk dictionary's.
async fn stored_ranges(image: Arc<Instance>, blob: usize) -> anyhow::Result<Vec<Range<u64>>> {
    let loaded = blocking(move || image.load()).await.context(STOPPING)??;
    let cached = loaded.blobs[blob].fetcher.cached().await?;
    Ok(cached
        .layout
        .chunks()
        .iter()
        .map(|chunk| chunk.stored.clone())
        .collect())
}
