//! Tidies up after removed images, whose traces lie beside the lazy layers that they have shared with others.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use nydus_host::private;
use nydus_host::sync::lock;
use nydus_node::jobs;
use nydus_registry::registry::Reference;
use tokio::sync::Notify;

use super::bases::Bases;
use super::cache::Cache;
use crate::blocking;
use crate::daemons::Daemons;
use crate::status::SnapshotError;

/// How long after a removal the work begins, so that it is done once for a series of them.
const DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(crate) struct Removals {
    pub(super) daemons: Daemons,
    pub(super) cache: Arc<Cache>,
    pub(super) bases: Arc<Bases>,
    /// Signals that a layer was removed.
    pub(super) removed: Notify,
    pub(super) pending: Pending,
}

/// The repositories of the layers that were removed since the last round. A file carries them across a restart.
#[derive(Debug)]
pub(super) struct Pending {
    names: Mutex<BTreeSet<String>>,
    file: PathBuf,
}

impl Pending {
    pub(super) fn load(file: PathBuf) -> Self {
        let text = std::fs::read_to_string(&file).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %file.display(), %error, "cannot read the list of removed repositories");
            }
            String::new()
        });
        let names = Mutex::new(text.lines().map(str::to_owned).collect());
        Self { names, file }
    }

    fn get(&self) -> BTreeSet<String> {
        lock(&self.names).clone()
    }

    /// Adds repositories. Blocks.
    pub(super) fn add(&self, added: Vec<String>) {
        self.change(|names| names.extend(added));
    }

    /// Applies `edit`, and saves the result if its length differs. A full disk must not fail a removal. Blocks.
    fn change(&self, edit: impl FnOnce(&mut BTreeSet<String>)) {
        let mut names = lock(&self.names);
        let before = names.len();
        edit(&mut names);
        let saved = match names.len() {
            now if now == before => Ok(()),
            0 => std::fs::remove_file(&self.file),
            _ => private::write(&self.file, Vec::from_iter(names.iter().map(String::as_str)).join("\n")),
        };
        if let Err(error) = saved {
            tracing::debug!(path = %self.file.display(), %error, "cannot save the list of removed repositories");
        }
    }
}

impl Removals {
    /// Runs until the snapshotter stops.
    pub(crate) async fn keep_tidying(self: Arc<Self>) {
        // The last process may have ended before its round. If containerd is not up yet, the next removal catches up.
        if let Err(error) = self.withdraw_offers().await {
            tracing::debug!(error = error.full_text(), "cannot tidy up after earlier removals");
        }
        loop {
            jobs::idle(self.removed.notified()).await;
            tokio::time::sleep(DELAY).await;
            self.daemons.repositories().note_removal();
            if let Err(error) = self.withdraw_offers().await {
                tracing::warn!(error = error.full_text(), "cannot tidy up after removed images");
            }
            self.bases.look_again();
        }
    }

    /// Deletes the cache files which say that the repositories of removed images have served a blob.
    async fn withdraw_offers(self: &Arc<Self>) -> Result<(), SnapshotError> {
        let suspects = self.pending.get();
        let removed = self.daemons.repositories().forget_removed(suspects.clone()).await?;
        blocking::on(self, move |this| {
            let references = removed.iter().filter_map(|name| name.parse::<Reference>().ok());
            let backends = references.map(|reference| this.daemons.locations().template_for(&reference));
            let directory = this.cache.directory();
            if !removed.is_empty() {
                nydusd_api::cache_files::withdraw_offers(
                    directory,
                    backends.filter_map(|template| template.repository()),
                )
                .map_err(SnapshotError::io("tidying", directory))?;
            }
            this.pending
                .change(|names| names.retain(|name| !suspects.contains(name)));
            Ok(())
        })
        .await
    }
}
