//! Decides when an image stops waiting for the fetch of another image, and asks its own source too.
//!
//! The other image's registry may be stalled, or may limit its rate. But if the link itself is slow, a second request
//! only slows the first one down. So each second request that does not win doubles the wait before the next.

use std::sync::Mutex;
use std::time::Duration;

use nydus_host::sync::lock;
use tokio::time::Instant;

const PATIENCE: Duration = Duration::from_secs(1);
const MAX_PATIENCE: Duration = Duration::from_secs(32);
/// For so long a lost race says something about the link.
const MEMORY: Duration = Duration::from_secs(64);

/// The patience of one image.
#[derive(Debug, Default)]
pub(crate) struct Hedge {
    /// When a race was last lost, and the patience since then.
    lost: Mutex<Option<(Instant, Duration)>>,
}

/// Counts as lost if it is dropped.
struct Race<'h> {
    hedge: &'h Hedge,
    patience: Duration,
    is_won: bool,
}

impl Hedge {
    /// Runs `attempt` once a fetch that `began` then has taken too long. The caller drops this when that fetch ends.
    pub(crate) async fn race<T>(&self, began: Instant, attempt: impl Future<Output = Option<T>>) -> Option<T> {
        let patience = self.patience();
        tokio::time::sleep_until(began + patience).await;
        let mut race = Race {
            hedge: self,
            patience,
            is_won: false,
        };
        let outcome = attempt.await;
        race.is_won = outcome.is_some();
        outcome
    }

    fn patience(&self) -> Duration {
        let lost = lock(&self.lost).filter(|(at, _)| at.elapsed() < MEMORY);
        lost.map_or(PATIENCE, |(_, patience)| patience)
    }
}

impl Drop for Race<'_> {
    fn drop(&mut self) {
        let doubled = (self.patience * 2).min(MAX_PATIENCE);
        *lock(&self.hedge.lost) = (!self.is_won).then(|| (Instant::now(), doubled));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Races against a fetch of 6 s with an attempt of so many seconds. Returns whether the attempt has begun.
    async fn asks(hedge: &Hedge, seconds: u64) -> bool {
        let mut has_begun = false;
        let attempt = async {
            has_begun = true;
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            Some(())
        };
        let race = hedge.race(Instant::now(), attempt);
        let won = tokio::time::timeout(Duration::from_secs(6), race).await.is_ok();
        assert_eq!(won, has_begun && seconds == 0);
        has_begun
    }

    #[tokio::test(start_paused = true)]
    async fn slow_link_gets_few_second_requests() {
        let hedge = Hedge::default();
        let mut asked = Vec::new();
        for _ in 0..6 {
            asked.push(asks(&hedge, 6).await);
        }
        assert_eq!(asked, [true, true, true, false, false, false]);

        tokio::time::sleep(MEMORY).await;
        for _ in 0..6 {
            assert!(asks(&hedge, 0).await, "a source that answers is asked each time");
        }
    }
}
