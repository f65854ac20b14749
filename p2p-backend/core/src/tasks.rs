//! The daemon's tasks, which end together.

use std::time::Duration;

use futures::FutureExt as _;
use nydus_control::jobs::Jobs;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A handle to all tasks of one mirror.
#[derive(Debug, Clone, Default)]
pub struct Tasks {
    tracker: TaskTracker,
    jobs: Jobs,
    stop: CancellationToken,
}

impl Tasks {
    /// Runs a job until it ends or the daemon stops.
    #[track_caller]
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        // Boxed, so that it is not copied into each future around it, and tokio's tasks are compiled only once.
        self.until_stopped(self.jobs.track(task.boxed()))
    }

    /// Like [`Self::spawn`], for a timer or a connection. The daemon can settle while it runs.
    pub fn spawn_service(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.until_stopped(task.boxed());
    }

    fn until_stopped(&self, task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
        self.tracker
            .spawn(self.stop.clone().run_until_cancelled_owned(task))
            .abort_handle()
    }

    pub fn jobs(&self) -> &Jobs {
        &self.jobs
    }

    /// Runs blocking work, which a stop waits for.
    pub async fn blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        match self.spawn_blocking(work).await {
            Ok(done) => done,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            // The runtime is shutting down.
            Err(_) => std::future::pending().await,
        }
    }

    /// Starts blocking work without waiting for it. A stop does.
    #[track_caller]
    pub fn spawn_blocking<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        self.tracker.spawn_blocking(self.jobs.track_blocking(work))
    }

    /// Runs a task that a stop waits for, and does not cancel.
    #[track_caller]
    pub(crate) fn spawn_to_end(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(self.jobs.track(task));
    }

    /// None if the daemon stops first.
    pub(crate) async fn unless_stopped<F: Future>(&self, work: F) -> Option<F::Output> {
        self.stop.run_until_cancelled(work).await
    }

    pub fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    /// Cancels the tasks, and waits for their end.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

/// Looks for a caller within the time after which work is abandoned.
pub(crate) const CALLER_CHECKS: u32 = 30;

/// Waits until `is_awaited` has been false for `limit`.
pub async fn abandoned(limit: Duration, is_awaited: impl Fn() -> bool) {
    let mut awaited = Instant::now();
    while awaited.elapsed() < limit {
        sleep(limit / CALLER_CHECKS).await;
        if is_awaited() {
            awaited = Instant::now();
        }
    }
}
