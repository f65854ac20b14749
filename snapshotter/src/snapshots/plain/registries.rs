//! Tells the mirror from which registries containerd has pulled, so that `nydusctl top` and `shoal-node doctor` can name those that are
//! not shared.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use nydus_host::text;
use nydus_registry::registry::Reference;
use tokio::sync::watch;

use super::mirror::Mirror;
use crate::containerd::{Containerd, Image};
use crate::repositories::was_pulled;

/// After a change of containerd's images, so that the container starts first.
const DELAY: Duration = Duration::from_secs(2);
/// A mirror that has restarted is told again after this long.
const REPEAT: Duration = Duration::from_secs(30);

/// Never returns. `changes` has containerd after each change of its images.
pub(crate) async fn keep_reporting(mirror: Mirror, mut changes: watch::Receiver<Option<Containerd>>) {
    // None until containerd's images are listed.
    let mut known = None;
    loop {
        match tokio::time::timeout(REPEAT, changes.changed()).await {
            Ok(Ok(())) => known = None,
            Ok(Err(_)) => return,
            Err(_) => {}
        }
        tokio::time::sleep(DELAY).await;
        let Some(containerd) = changes.borrow().clone() else { continue };
        let report = async {
            // Nothing is listed on a node without a mirror.
            mirror.epoch().await?;
            let registries = match known.take() {
                Some(registries) => registries,
                None => pulled_from(&containerd).await?,
            };
            mirror.set_registries(known.insert(registries)).await
        };
        if let Err(error) = report.await {
            tracing::debug!(error = text::report(&*error), "cannot tell the mirror containerd's registries yet");
        }
    }
}

/// Does that once, for a node without a snapshotter. A mirror that is down is no error.
pub async fn report(containerd: &Path, data_dir: &Path) -> Result<()> {
    let registries = pulled_from(&Containerd::at(containerd)).await?;
    match Mirror::at(data_dir).set_registries(&registries).await {
        Err(error) if Mirror::is_absent(&error) => Ok(()),
        outcome => outcome,
    }
}

async fn pulled_from(containerd: &Containerd) -> Result<BTreeSet<String>> {
    let mut registries = BTreeSet::new();
    for Image { name, target } in containerd.images().await? {
        if let Ok(reference) = name.parse::<Reference>()
            && !name.starts_with("sha256:")
            && !registries.contains(reference.registry())
            && was_pulled(&name, &reference, &containerd.labels(&target.namespace, &target.digest).await?)
        {
            registries.insert(reference.registry().to_owned());
        }
    }
    Ok(registries)
}
