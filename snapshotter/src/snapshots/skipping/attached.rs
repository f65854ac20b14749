//! Stages an image from the Nydus image that is attached to it.
//!
//! The bootstrap describes the whole image, so only the topmost layer gets it. The lower ones are indexed if another
//! image needs them.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_node::unconverted::attached::find;
use nydus_node::unconverted::layers::Layer;
use nydus_node::unconverted::manifest::hex;
use nydus_node::unconverted::{NotLazy, READ_TIMEOUT, check_readable};

use super::Attempt;
use crate::blocking;
use crate::daemons::bootstrap;
use crate::snapshots::fetcher::Transfer;
use crate::snapshots::skipped::files::Staged;

/// For the bootstrap layer, and for each request for it.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(60);

/// Fetches and checks the bootstrap. Fails with [`NotLazy::Off`] if no Nydus image is attached.
pub(super) async fn stage(attempt: &Attempt<'_>) -> Result<Staged> {
    let Attempt {
        skipped, pulled, image, ..
    } = *attempt;
    let route = attempt.route(READ_TIMEOUT).await?;
    let found = tokio::time::timeout(READ_TIMEOUT, find(&skipped.lookups.options, &route, pulled, image)).await;
    let Some((layer, index)) = found.context("its registry has not answered in time")?? else {
        return Err(NotLazy::Off.into());
    };

    // nydusd starts while the bootstrap arrives.
    skipped.daemons.start_ahead();
    // Its bootstrap has the files of all layers.
    let layers = Vec::from_iter(pulled.layers.iter().map(|layer| Layer {
        is_unpacked: false,
        ..layer.clone()
    }));
    let mut staged = Staged::new(&skipped.builder.scratch, &layers).await?;
    staged.found_in = index;
    let slow = attempt.route(BOOTSTRAP_TIMEOUT).await?;
    let digest = hex(&layer.digest)?;
    let size = layer.size.context("its manifest lacks the size of the bootstrap")?;
    let transfer = Transfer::awaited(&slow, digest.parse()?, size);
    let extracted = tokio::time::timeout(BOOTSTRAP_TIMEOUT, skipped.builder.extract(transfer, &staged.image())).await;
    extracted.context("its bootstrap has not arrived in time")??;

    let directory = staged.path().to_owned();
    let blobs = blocking::run(move || {
        // containerd would verify the original layers, so their replacement must be verifiable too.
        ensure!(
            !bootstrap::Outline::read(&directory)?.is_unverified,
            "its Nydus image has no chunk digests"
        );
        Ok(bootstrap::find(&directory)?.blobs)
    })
    .await?;
    check_readable(&route, blobs.context("its bootstrap cannot be parsed")?).await?;
    staged.sync().await
}
