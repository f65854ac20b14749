//! Tidies up after removed images, whose traces lie beside the lazy layers that they have shared with others.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::sync::lock;
use nydus_registry::registry::Reference;
use tokio::sync::Notify;

use super::bases::Bases;
use super::cache::Cache;
use crate::blocking;
use crate::daemons::Daemons;
use crate::jobs;
use crate::status::SnapshotError;

/// How long after a removal the work begins, so that it is done once for a series of them.
const DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Removals {
    pub(super) daemons: Daemons,
    pub(super) cache: Arc<Cache>,
    pub(super) bases: Option<Arc<Bases>>,
    /// Signals that a layer was removed.
    pub(super) removed: Notify,
    /// The repositories of the layers that were removed since the last round.
    pub(super) repositories: Mutex<BTreeSet<String>>,
}

impl Removals {
    /// Notes that a layer of these repositories was removed.
    pub(super) fn note(&self, repositories: Vec<String>) {
        lock(&self.repositories).extend(repositories);
        self.removed.notify_one();
    }

    /// Runs until the snapshotter stops.
    pub(crate) async fn keep_tidying(self: Arc<Self>) {
        loop {
            jobs::idle(self.removed.notified()).await;
            tokio::time::sleep(DELAY).await;
            self.daemons.repositories().note_removal();
            if let Err(error) = self.withdraw_offers().await {
                tracing::warn!(error = error.full_text(), "cannot tidy up after removed images");
            }
            if let Some(bases) = &self.bases {
                bases.look_again();
            }
        }
    }

    /// Deletes the cache files which say that the repositories of removed images have served a blob.
    async fn withdraw_offers(self: &Arc<Self>) -> Result<(), SnapshotError> {
        let of_removed_layers = std::mem::take(&mut *lock(&self.repositories));
        let removed = self.daemons.repositories().forget_removed(of_removed_layers).await?;
        if removed.is_empty() {
            return Ok(());
        }
        blocking::on(self, move |this| {
            let references = removed.iter().filter_map(|name| name.parse::<Reference>().ok());
            let backends = references.map(|reference| this.daemons.locations().template_for(&reference));
            let directory = this.cache.directory();
            nydusd::cache::withdraw_offers(directory, backends.filter_map(|template| template.repository()))
                .map_err(SnapshotError::io("tidying", directory))
        })
        .await
    }
}
