//! Finds the repositories whose images are gone. A common base outlasts them, and would else collect all that a node
//! has ever pulled from.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use super::{Repositories, ScanError, lazy_snapshots};
use crate::names::name_of;
use crate::status::SnapshotError;

/// How many of them a snapshot keeps beside its first, the latest ones, because containers outlive their images.
const MAX_KEPT: usize = 4;

impl Repositories {
    /// Returns the recorded repositories of which containerd has no image, and forgets the older ones.
    pub(crate) async fn forget_removed(self: &Arc<Self>) -> Result<BTreeSet<String>, SnapshotError> {
        // A scan writes the same rows.
        let _scan = self.last_scan.lock().await;
        let snapshots = self.with_meta(lazy_snapshots).await?;
        if snapshots.iter().all(|snapshot| snapshot.repositories.len() < 2) {
            return Ok(BTreeSet::new());
        }
        let listing = self.list(std::time::Instant::now()).await;
        let listing = listing.map_err(|error: Arc<ScanError>| SnapshotError::Unavailable(error.to_string()))?;
        let references = listing.records.iter().filter_map(|image| image.name.parse().ok());
        let current: HashSet<String> = references.map(|reference| name_of(&reference)).collect();

        let mut removed = BTreeSet::new();
        let mut changed = Vec::new();
        for mut snapshot in snapshots {
            let names = snapshot.repositories.iter().skip(1).map(|it| it.name.clone());
            let gone = Vec::from_iter(names.filter(|name| !current.contains(name)));
            let forgotten: HashSet<&String> = gone.iter().rev().skip(MAX_KEPT).collect();
            if !forgotten.is_empty() {
                snapshot.repositories.retain(|it| !forgotten.contains(&it.name));
                changed.push((snapshot.id, snapshot.repositories));
            }
            removed.extend(gone);
        }
        if !changed.is_empty() {
            self.with_meta(move |meta| meta.set_repositories(&changed)).await?;
        }
        Ok(removed)
    }
}
