//! Finds the repositories whose images are gone. A common base outlasts them, and would else collect all that a node
//! has ever pulled from.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use nydus_registry::registry::Reference;

use super::{LazySnapshot, Repositories, ScanError, lazy_snapshots};
use crate::status::SnapshotError;

/// How many of them a snapshot keeps beside its first, the latest ones, because containers outlive their images.
const MAX_KEPT: usize = 4;

impl Repositories {
    /// Returns those of `suspects`, and of the recorded repositories, of which containerd has no image. Forgets the
    /// older ones.
    pub(crate) async fn forget_removed(
        self: &Arc<Self>,
        suspects: BTreeSet<String>,
    ) -> Result<BTreeSet<String>, SnapshotError> {
        // A scan writes the same rows.
        let _scan = self.last_scan.lock().await;
        let snapshots = self.with_meta(lazy_snapshots).await?;
        let are_shared = snapshots.iter().any(|snapshot| snapshot.repositories.len() > 1);
        // Without a lazy layer, the cache is emptied anyway.
        if snapshots.is_empty() || (suspects.is_empty() && !are_shared) {
            return Ok(BTreeSet::new());
        }
        let listing = match self.list(std::time::Instant::now()).await {
            Ok(listing) => listing,
            // The caller is no containerd, and keeps its own records.
            Err(error) if matches!(*error, ScanError::NoSocket) => return Ok(BTreeSet::new()),
            Err(error) => return Err(SnapshotError::Unavailable(error.to_string())),
        };
        let references = listing.records.iter().filter_map(|image| image.name.parse().ok());
        let current: HashSet<String> = references.map(|reference: Reference| reference.name()).collect();

        let mut removed = suspects;
        let mut repositories = Vec::new();
        let mut sharers = Vec::new();
        for mut snapshot in snapshots {
            removed.extend(snapshot.repositories.iter().skip(1).map(|it| it.name.clone()));
            if forget_oldest(&mut snapshot, &current) {
                repositories.push((snapshot.id, snapshot.repositories));
                sharers.push((snapshot.id, snapshot.sharers));
            }
        }
        if !repositories.is_empty() {
            // In this order, a crash leaves the repositories by which the next round finds the sharers.
            self.with_meta(move |meta| {
                meta.set_sharers(&sharers)
                    .and_then(|()| meta.set_repositories(&repositories))
            })
            .await?;
        }
        removed.retain(|name| !current.contains(name));
        Ok(removed)
    }
}

/// Drops the repositories that are not `current`, with the blobs that they have named, but for the first and the latest
/// ones. Returns whether there were any.
fn forget_oldest(snapshot: &mut LazySnapshot, current: &HashSet<String>) -> bool {
    let names = snapshot.repositories.iter().skip(1).map(|it| &it.name);
    let gone = names.filter(|name| !current.contains(*name));
    let forgotten: HashSet<String> = gone.rev().skip(MAX_KEPT).cloned().collect();
    snapshot.repositories.retain(|it| !forgotten.contains(&it.name));
    let blobs = &mut snapshot.sharers.blobs;
    blobs.retain(|blob| blob.repository.as_ref().is_none_or(|name| !forgotten.contains(name)));
    !forgotten.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::{LayerBlob, Repository, Sharers};

    #[test]
    fn base_keeps_its_first_the_current_and_the_latest_repositories() {
        let names = Vec::from_iter((0..20).map(|number| format!("r.example/{number:02}")));
        let blob = |name: &String| LayerBlob {
            position: 0,
            digest: "a".repeat(64),
            size: 1,
            repository: Some(name.clone()),
        };
        let mut snapshot = LazySnapshot {
            id: 1,
            chain: String::new(),
            manifest: None,
            is_indexed: true,
            sharers: Sharers {
                blobs: names.iter().map(blob).collect(),
                ..Sharers::default()
            },
            repositories: names
                .iter()
                .map(|name| Repository::new(name.clone(), Vec::new()))
                .collect(),
        };
        let current = HashSet::from([names[3].clone()]);
        assert!(forget_oldest(&mut snapshot, &current));

        let kept = [0, 3, 16, 17, 18, 19].map(|at| &names[at]);
        assert_eq!(Vec::from_iter(snapshot.repositories.iter().map(|it| &it.name)), kept);
        assert_eq!(snapshot.sharers.blobs, kept.into_iter().map(blob).collect());
        assert!(!forget_oldest(&mut snapshot, &current));
    }
}
