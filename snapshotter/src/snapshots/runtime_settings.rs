//! How containerd runs containers, as far as that concerns snapshots.

use std::sync::Arc;

use crate::hosts::{Runtime, Watcher};

/// Has the defaults if nothing watches containerd's configuration.
#[derive(Debug, Clone, Default)]
pub(super) struct RuntimeSettings(pub(super) Option<Arc<Watcher>>);

impl RuntimeSettings {
    pub(super) fn current(&self) -> Runtime {
        self.0.as_ref().map(|watcher| watcher.runtime()).unwrap_or_default()
    }

    /// Catches up with containerd, which may have got a new host, or have restarted with other settings, a moment ago.
    pub(super) async fn refresh(&self) {
        if let Some(watcher) = &self.0 {
            watcher.refresh().await;
        }
    }
}
