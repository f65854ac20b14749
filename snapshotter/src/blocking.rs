//! Runs the blocking work of a snapshot operation.

use std::sync::Arc;

pub(crate) use nydus_node::blocking::{run, spawn};

use crate::status::SnapshotError;

/// Runs blocking work on a shared value.
pub(crate) async fn on<S: Send + Sync + 'static, T: Send + 'static>(
    shared: &Arc<S>,
    work: impl FnOnce(&S) -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, SnapshotError> {
    let shared = shared.clone();
    spawn(move || work(&shared))
        .await
        .map_err(|error| SnapshotError::Task(error.to_string()))?
}
