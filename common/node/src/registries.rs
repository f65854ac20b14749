//! Tells the mirror from which registries containerd has pulled, and what recently, so that `nydusctl top` and
//! `shoal-node doctor` can name those that are not shared.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::Result;
use nydus_containerd::messages::Blob;
use nydus_control::socket::unshared::Pull;
use nydus_host::text;
use nydus_registry::registry::Reference;
use tokio::sync::watch;

use crate::containerd::{Containerd, Image, Target, time_of};
use crate::jobs;
use crate::mirror::MirrorClient;
use crate::names::was_pulled;

/// After a change of containerd's images, so that the container starts first.
const DELAY: Duration = Duration::from_secs(2);
/// A mirror that has restarted is told again after this long.
const REPEAT: Duration = Duration::from_secs(30);
/// For this long a pull is compared with what the mirror has served.
const RECENT: Duration = Duration::from_secs(3600);

/// What containerd has said of the manifest of each image record. A pull changes the record.
type Manifests = HashMap<Target, Blob>;

/// What the mirror is told.
#[derive(Debug, Default)]
struct Pulled {
    registries: BTreeSet<String>,
    /// The newest of each repository.
    recent: BTreeMap<String, Pull>,
}

impl Pulled {
    async fn send(&self, mirror: &MirrorClient) -> Result<()> {
        mirror.set_registries(&self.registries).await?;
        let recent = Vec::from_iter(self.recent.values().filter(|pull| is_recent(pull.time)));
        mirror.set_pulls(&recent).await
    }
}

fn is_recent(time: SystemTime) -> bool {
    time + RECENT > SystemTime::now()
}

/// Tells the mirror from which registries containerd has pulled, and repeats that in case the mirror has restarted.
/// Never returns. `changes` has containerd after each change of its images.
pub async fn keep_reporting(mirror: MirrorClient, mut changes: watch::Receiver<Option<Containerd>>) {
    // None until containerd's images are listed.
    let mut known = None;
    let mut manifests = Manifests::new();
    loop {
        match tokio::time::timeout(REPEAT, jobs::idle(changes.changed())).await {
            Ok(Ok(())) => known = None,
            Ok(Err(_)) => return,
            Err(_) => {}
        }

        // The delay lets the container of a new image start first.
        tokio::time::sleep(DELAY).await;
        let Some(containerd) = changes.borrow().clone() else {
            continue;
        };
        let report = async {
            // Nothing is listed on a node without a mirror.
            mirror.epoch().await?;
            let pulled = match known.take() {
                Some(pulled) => pulled,
                None => pulled_from(&containerd, &mut manifests).await?,
            };
            known.insert(pulled).send(&mirror).await
        };
        if let Err(error) = report.await {
            tracing::debug!(
                error = text::report(&*error),
                "cannot tell the mirror containerd's registries yet"
            );
        }
    }
}

/// Does that once, for a node without a snapshotter. A mirror that is down is no error.
pub async fn report(containerd: &Path, data_dir: &Path) -> Result<()> {
    let pulled = pulled_from(&Containerd::at(containerd), &mut Manifests::new()).await?;
    match pulled.send(&MirrorClient::at(data_dir)).await {
        Err(error) if MirrorClient::is_absent(&error) => Ok(()),
        outcome => outcome,
    }
}

/// Returns the registries from which containerd has pulled, and the latest recent pull of each repository.
async fn pulled_from(containerd: &Containerd, manifests: &mut Manifests) -> Result<Pulled> {
    let mut earlier = std::mem::take(manifests);
    let mut pulled = Pulled::default();
    for Image { name, target } in containerd.images().await? {
        let Some(reference) = name.parse::<Reference>().ok().filter(|_| !name.starts_with("sha256:")) else {
            continue;
        };
        let registry = reference.registry().to_owned();

        // An old image of a known registry adds nothing.
        if pulled.registries.contains(&registry) && !target.updated().is_some_and(is_recent) {
            continue;
        }
        let manifest = match earlier.remove(&target) {
            Some(manifest) => Some(manifest),
            None => containerd.blob(&target.namespace, &target.digest).await?,
        };
        let Some(manifest) = manifest else { continue };
        let manifest = manifests.entry(target.clone()).or_insert(manifest);
        if !was_pulled(&name, &reference, &manifest.labels) {
            continue;
        }
        pulled.registries.insert(registry.clone());

        // The record also changes without a download.
        let Some(time) = time_of(&manifest.created_at).filter(|time| is_recent(*time)) else {
            continue;
        };
        let repository = reference.repository().to_owned();
        let place = format!("{registry}/{repository}");
        if pulled.recent.get(&place).is_none_or(|other| other.time < time) {
            let pull = Pull {
                registry,
                repository,
                digest: target.digest,
                time,
            };
            pulled.recent.insert(place, pull);
        }
    }
    Ok(pulled)
}
