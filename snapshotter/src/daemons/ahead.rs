//! What is done before anybody waits for it: nydusd runs before the first image is pulled, and mounts each image while its container is
//! still being made.
//!
//! Only where one nydusd serves all images: a process for each one that may never run would be too much. What fails here is tried again when
//! a container needs it, and is told then.

use std::sync::Arc;

use super::{Daemons, Inner, Mode, SHARED};
use crate::meta::Record;

impl Daemons {
    /// Has nydusd started in the background if it does not run.
    pub fn start_ahead(&self) {
        if self.inner.runs_ahead() && !self.inner.daemon(SHARED).alive() {
            let inner = self.inner.clone();
            tokio::spawn(async move {
                if let Err(error) = inner.start_if_dead(&inner.daemon(SHARED)).await {
                    tracing::warn!(%error, "cannot start nydusd; lazy images will not run");
                }
            });
        }
    }

    /// Has the image of a bootstrap snapshot mounted in the background.
    pub fn mount_ahead(&self, record: &Record) {
        if self.inner.runs_ahead() {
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
    fn runs_ahead(self: &Arc<Self>) -> bool {
        self.mode() == Mode::Shared && !self.closing.is_cancelled()
    }
}
