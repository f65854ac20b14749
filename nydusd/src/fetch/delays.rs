//! What the readers of an image and the watch for a [slow registry](crate::prefetch) tell each other.

use std::sync::Mutex;
use std::time::Duration;

use nydus_host::sync::lock;
use tokio::sync::Notify;

/// With answers that take this long, a start is quicker with whole blobs.
pub(crate) const SLOW_ANSWER: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(crate) struct Delays {
    stalled: Notify,
    /// The time that the registry takes for an answer, while the image is fetched whole.
    delay: Mutex<Duration>,
}

impl Delays {
    /// Waits until a reader has waited for [`SLOW_ANSWER`].
    pub(crate) async fn stalled(&self) {
        self.stalled.notified().await;
    }

    pub(crate) fn set(&self, delay: Duration) {
        *lock(&self.delay) = delay;
    }

    pub(super) fn is_slow(&self) -> bool {
        !lock(&self.delay).is_zero()
    }

    /// Runs beside a reader's wait.
    pub(super) async fn watch_reader<T>(&self) -> T {
        tokio::time::sleep(SLOW_ANSWER).await;
        self.stalled.notify_waiters();
        std::future::pending().await
    }

    /// Waits until no answer is due any longer. To ask again before that would only begin the wait anew.
    pub(super) async fn overdue(&self) {
        let delay = *lock(&self.delay);
        tokio::time::sleep(2 * delay).await;
    }
}
