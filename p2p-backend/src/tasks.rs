//! The daemon's tasks, which end together.

use std::time::Duration;

use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A handle to all tasks of one mirror.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl Tasks {
    /// Runs a task until it ends or the daemon stops.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        // Boxed, so that it is not copied into each future around it.
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(Box::pin(task))).abort_handle()
    }

    /// Runs blocking work, which a stop waits for.
    pub(crate) async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self.tracker.spawn_blocking(work).await {
            Ok(done) => done,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Starts blocking work without waiting for it. A stop does.
    pub(crate) fn spawn_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        self.tracker.spawn_blocking(work)
    }

    /// Runs a task that a stop waits for, and does not cancel.
    pub(crate) fn spawn_to_end(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(task);
    }

    /// None if the daemon stops first.
    pub(crate) async fn unless_stopped<F: Future>(&self, work: F) -> Option<F::Output> {
        self.stop.run_until_cancelled(work).await
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Cancels the tasks, and waits for their end.
    pub(crate) async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// Looks for a caller within the time after which work is abandoned.
pub(crate) const CALLER_CHECKS: u32 = 30;

/// Waits until `is_awaited` has been false for `limit`.
pub(crate) async fn abandoned(limit: Duration, is_awaited: impl Fn() -> bool) {
    let mut awaited = Instant::now();
    while awaited.elapsed() < limit {
        sleep(limit / CALLER_CHECKS).await;
        if is_awaited() {
            awaited = Instant::now();
        }
    }
}
