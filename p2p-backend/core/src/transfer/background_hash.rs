//! Hashes a large blob beside its delivery. Without SHA extensions the hash takes a core, and would hold up the sockets
//! of its thread.

use bytes::Bytes;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};

use crate::cache::hash::WholeHash;

/// So many parts wait for the hash, and as many are hashed at once. Beyond that the caller waits.
const QUEUE: usize = 4;

/// Its task ends when it is finished or dropped.
#[derive(Debug)]
pub struct BackgroundHash {
    parts: Option<mpsc::Sender<Bytes>>,
    task: JoinHandle<Result<WholeHash, JoinError>>,
}

impl BackgroundHash {
    pub fn start(hash: WholeHash) -> Self {
        let (parts, queued) = mpsc::channel(QUEUE);
        Self {
            parts: Some(parts),
            task: tokio::spawn(run(hash, queued)),
        }
    }

    /// Adds the next bytes, which must not be the blob's last. Cancel-safe.
    pub async fn push(&self, bytes: Bytes) {
        if let Some(parts) = &self.parts {
            // If the task has failed, `finish` says so.
            drop(parts.send(bytes).await);
        }
    }

    /// Whether [`Self::finish`] was called. It then takes no more bytes.
    pub(super) fn is_closed(&self) -> bool {
        self.parts.is_none()
    }

    /// Returns the hash of all that was pushed, once. Cancel-safe.
    pub async fn finish(&mut self) -> WholeHash {
        self.parts = None;
        match (&mut self.task).await.flatten() {
            Ok(hash) => hash,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }
}

async fn run(mut hash: WholeHash, mut queued: mpsc::Receiver<Bytes>) -> Result<WholeHash, JoinError> {
    loop {
        let mut parts = Vec::new();
        if queued.recv_many(&mut parts, QUEUE).await == 0 {
            return Ok(hash);
        }
        let update = move || {
            for part in parts {
                hash.update(&part);
            }
            hash
        };
        hash = tokio::task::spawn_blocking(update).await?;
    }
}
