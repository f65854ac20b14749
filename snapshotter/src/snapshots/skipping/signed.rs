//! Stages an image from layer indexes that one of the node's keys has signed.
//!
//! They count as this node's own while it has that key, and so need no proof. No index is parsed before it has matched
//! the digest that the signature covers.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_control::socket::layers::Claim;
use nydus_host::text;
use nydus_node::labels::{self, Content};
use nydus_node::unconverted::cluster::claims_of;
use nydus_node::unconverted::layers::{Layer, base_of};
use nydus_node::unconverted::manifest::Pulled;
use nydus_node::unconverted::signed::{CONCURRENCY, TRANSFER_TIMEOUT, explain_missing, promptly};
use nydus_node::unconverted::{NotLazy, READ_TIMEOUT};
use nydus_rafs::profile;
use nydus_registry::Route;
use nydus_registry::signed_index::Blob;

use super::Attempt;
use crate::blocking;
use crate::meta::Record;
use crate::snapshots::fetcher::Transfer;
use crate::snapshots::skipped::SkippedLayers;
use crate::snapshots::skipped::files::{Staged, index_in, layers_of, startup_files_in};

/// All indexes may take [`TRANSFER_TIMEOUT`], and a second for each so many bytes.
const MIN_RATE: u64 = 256 << 10;
/// A base that has to be downloaded again may be this fraction of the new layers. A large update on a small base is
/// still worth its lazy start.
const DISCARDED_FRACTION: u64 = 10;

/// Fetches the signed indexes of an image's layers, and merges them into a bootstrap. Also returns what to log as their
/// source. Fails with a [`NotLazy`] if the image has none, or lazy loading would save too little.
pub(super) async fn stage(attempt: &Attempt<'_>) -> Result<(&'static str, Staged)> {
    let Attempt {
        skipped,
        pulled,
        labels,
        image,
        parent,
    } = *attempt;
    let (lookup, early) = skipped.lookups.for_pull(labels).await?;
    let (found, apart) = lookup.find_lowest(early, pulled, image).await?;
    let route = apart.map_or(&lookup.route, |apart| &apart.route);
    let layers = &found.layers;
    let remaining = pulled.remaining(layers.len());

    // nydusd cannot read unpacked layers that are not of the base, such as those on another lazy layer. If containerd
    // has discarded their blobs they must be fetched again, which pays only if they are small.
    if parent.is_some_and(|parent| labels::content(&parent.labels) == Content::Files) {
        ensure!(
            discarded_bytes(skipped, pulled).await? <= remaining / DISCARDED_FRACTION,
            NotLazy::DiscardedBase
        );
    }

    // Indexes that the layers below already hold are linked instead of fetched.
    let staged = Staged::signed(&skipped.builder.scratch, layers, &found.signers).await?;
    let mut missing = claims_of(layers);
    for (held, path) in held_indexes(skipped, parent).await? {
        let wanted = missing.get(&held.layer);
        if wanted.is_some_and(|wanted| wanted.sha256 == held.sha256) {
            tokio::fs::hard_link(&path, staged.index(&held.layer))
                .await
                .with_context(|| format!("linking {}", path.display()))?;
            missing.remove(&held.layer);
        }
    }
    let size = missing.values().fold(0, |sum, claim| claim.size.saturating_add(sum));
    let is_whole = parent.is_none() && !found.is_of_other_version;
    ensure!(is_whole || size < remaining, NotLazy::LargeIndexes);

    // nydusd starts while the indexes arrive.
    skipped.daemons.start_ahead();
    let fetch = async {
        let fetches = Vec::from_iter(missing.values().map(|claim| fetch_index(route, claim, &staged)));
        let all = futures::stream::iter(fetches)
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>();
        if let Some(apart) = apart {
            let files = Vec::from_iter(missing.keys().map(|layer| staged.index(layer)));
            return apart.transfer(all, &files).await;
        }
        // An image without its own artifact was not published as lazy, so its pull waits only as long as for a read.
        let least = if found.is_of_other_version {
            READ_TIMEOUT
        } else {
            TRANSFER_TIMEOUT
        };
        let limit = least + Duration::from_secs(size / MIN_RATE);
        tokio::time::timeout(limit, all)
            .await
            .with_context(|| format!("its signed indexes have not arrived within {limit:?}"))?
    };
    let list = startup_files_in(staged.path());
    let list = fetch_hint(route, found.startup_files, list, "list of startup files");
    let profile = staged.image().join(profile::FILE_NAME);
    let profile = fetch_hint(route, found.profile, profile, "startup profile");
    let fetch = async {
        tokio::try_join!(fetch, list, profile)
            .map(drop)
            .map_err(explain_missing)
    };
    skipped
        .builder
        .merge_fetched(&staged, layers, fetch, lookup.check(&found, apart))
        .await?;

    let source = if found.is_of_other_version {
        "the signed index of another version"
    } else {
        "its signed index"
    };
    if apart.is_none() {
        lookup.share(layers, &found.artifact);
    }
    Ok((source, staged.sync().await?))
}

/// Returns the size of the layers below this one that nydusd has to read, and containerd's content store lacks.
async fn discarded_bytes(skipped: &SkippedLayers, pulled: &Pulled) -> Result<u64> {
    let store = skipped.daemons.repositories().blob_directory().await?;
    let base = pulled.layers[base_of(&pulled.layers)..pulled.position].to_vec();
    blocking::run(move || {
        let is_stored = |layer: &Layer| store.as_ref().is_some_and(|store| store.join(&layer.digest).is_file());
        Ok(base
            .iter()
            .filter(|layer| !is_stored(layer))
            .fold(0, |sum, layer| layer.size.saturating_add(sum)))
    })
    .await
}

async fn fetch_index(route: &Route, claim: &Claim, staged: &Staged) -> Result<()> {
    let transfer = Transfer::awaited(route, claim.sha256.parse()?, claim.size);
    let fetched = transfer.to_file(&staged.index(&claim.layer)).await;
    fetched.with_context(|| format!("fetching the signed index of its layer sha256:{}", claim.layer))
}

/// The image is lazy without a hint too.
async fn fetch_hint(route: &Route, hint: Option<Blob>, path: PathBuf, name: &str) -> Result<()> {
    let Some(Blob { digest, size }) = hint else {
        return Ok(());
    };
    let partial = path.with_extension("partial");
    let transfer = Transfer::awaited(route, digest.into(), size);
    let fetched = promptly(Box::pin(transfer.to_file(&partial))).await;
    match fetched.flatten() {
        Ok(()) => tokio::fs::rename(partial, &path)
            .await
            .with_context(|| format!("writing {}", path.display()))?,
        Err(error) => {
            tracing::warn!(error = text::report(&*error), "an image starts without its {name}");
        }
    }
    Ok(())
}

/// Returns the trusted indexes in the snapshot of the layer below.
async fn held_indexes(skipped: &SkippedLayers, parent: Option<&Record>) -> Result<Vec<(Claim, PathBuf)>> {
    let Some(parent) = parent.filter(|parent| labels::is_skipped(&parent.labels)).cloned() else {
        return Ok(Vec::new());
    };
    let layout = skipped.layout.clone();
    blocking::run(move || {
        let claims = layers_of(&layout, &parent)?.into_iter().filter_map(|layer| layer.claim);
        let with_path = |claim: Claim| (claim.clone(), index_in(&layout.snapshot(parent.id), &claim.layer));
        Ok(claims
            .filter(|claim| claim.signer.is_none())
            .map(with_path)
            .filter(|(_, path)| path.exists())
            .collect())
    })
    .await
}
