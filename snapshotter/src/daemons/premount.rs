//! Starts nydusd before the first pull, and mounts each image while its container is still being created.
//!
//! This applies to shared mode only: a process for every image that may never run costs too much. A failed step is retried, and its error
//! returned, when a container needs the image.

use std::sync::Arc;

use super::{Daemons, Inner, Mode, SHARED};
use crate::meta::Record;

impl Daemons {
    /// Starts the shared nydusd in the background, unless it is running.
    pub fn start_ahead(&self) {
        if self.inner.premounts() && !self.inner.daemon(SHARED).alive() {
            let inner = self.inner.clone();
            tokio::spawn(async move {
                if let Err(error) = inner.start_if_dead(&inner.daemon(SHARED)).await {
                    tracing::warn!(%error, "cannot start nydusd; lazy images will not run");
                }
            });
        }
    }

    /// Mounts the image of a bootstrap snapshot in the background.
    pub fn mount_ahead(&self, record: &Record) {
        if self.inner.premounts() {
            let (image, attempt) = (record.id, self.inner.attempt(record));
            tokio::spawn(async move {
                if let Err(error) = attempt.await {
                    tracing::info!(image, %error, "cannot mount the pulled image; retrying when a container needs it");
                }
            });
        }
    }
}

impl Inner {
    fn premounts(self: &Arc<Self>) -> bool {
        self.mode() == Mode::Shared && !self.closing.is_cancelled()
    }
}
