//! How containerd runs containers, as far as that concerns snapshots.

use std::sync::Arc;

use crate::containerd::namespace_of;
use crate::hosts::{Runtime, Watcher};
use crate::labels::{self, Labels};

/// Has the defaults if nothing watches containerd's configuration.
#[derive(Debug, Clone, Default)]
pub(super) struct RuntimeSettings(pub(super) Option<Arc<Watcher>>);

impl RuntimeSettings {
    pub(super) fn current(&self) -> Runtime {
        self.0.as_ref().map(|watcher| watcher.runtime()).unwrap_or_default()
    }

    /// Whether Docker asks for the snapshot with this key.
    fn is_dockers(&self, key: &str) -> bool {
        namespace_of(key).is_some_and(|namespace| self.is_docker_namespace(namespace))
    }

    pub(super) fn is_docker_namespace(&self, namespace: &str) -> bool {
        self.0.as_ref().is_some_and(|watcher| watcher.is_dockers(namespace))
    }

    /// Catches up with Docker, whose way to a registry may depend on its address.
    pub(super) async fn note_pull(&self, key: &str, labels: &Labels) {
        if let Some(watcher) = self.0.as_ref().filter(|_| self.is_dockers(key))
            && let Some(image) = labels::reference(labels)
        {
            watcher.note_docker_pull(&image.registry().to_lowercase()).await;
        }
    }

    /// Catches up with containerd, which may have got a new host, or have restarted with other settings, a moment ago.
    pub(super) async fn refresh(&self) {
        if let Some(watcher) = &self.0 {
            watcher.refresh().await;
        }
    }
}
