//! What the readers of an image and the watch for a [slow registry](crate::prefetch) tell each other.

use std::sync::Mutex;
use std::time::Duration;

use nydus_host::sync::lock;
use tokio::sync::Notify;

/// With answers that take this long, a start of a small image is quicker with whole blobs.
pub(crate) const SLOW_ANSWER: Duration = Duration::from_millis(500);
/// With these, that of any image is.
pub(crate) const LATE_ANSWER: Duration = Duration::from_secs(2);

/// Returns how long a read waits for a mirror before it goes to a registry with this `delay`; `None` for no limit.
///
/// A mirror fetches a few pieces at a time, and waits for each. But a read that leaves it after its registry has begun
/// to answer has the bytes sent twice.
pub(super) fn patience_with_mirror(delay: Duration) -> Option<Duration> {
    (delay >= LATE_ANSWER + 2 * SLOW_ANSWER).then_some(LATE_ANSWER)
}

#[derive(Debug, Default)]
pub(crate) struct Delays {
    /// A reader has waited for another [`SLOW_ANSWER`].
    stalled: Notify,
    /// The time that the registry takes for an answer, while the image is fetched whole.
    delay: Mutex<Duration>,
}

impl Delays {
    /// Waits until the long waits of readers add up to `time`.
    pub(crate) async fn stalled(&self, time: Duration) {
        for _ in 0..time.div_duration_f64(SLOW_ANSWER).round() as u32 {
            self.stalled.notified().await;
        }
    }

    pub(crate) fn set(&self, delay: Duration) {
        *lock(&self.delay) = delay;
    }

    /// Zero unless the image is fetched whole.
    pub(super) fn get(&self) -> Duration {
        *lock(&self.delay)
    }

    /// Runs beside a reader's wait.
    pub(super) async fn watch_reader<T>(&self) -> T {
        loop {
            tokio::time::sleep(SLOW_ANSWER).await;
            self.stalled.notify_waiters();
        }
    }

    /// Waits until no answer is due any longer. To ask again before that would only begin the wait anew.
    pub(super) async fn overdue(&self) {
        tokio::time::sleep(2 * self.get()).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mirror_is_left_only_before_its_registry_answers() {
        let patience = [1.7, 2.5, 8.0].map(|seconds| patience_with_mirror(Duration::from_secs_f64(seconds)));
        assert_eq!(patience, [None, None, Some(LATE_ANSWER)]);
    }
}
