//! Decides when an image is fetched whole, and knows whether it is.
//!
//! The first time is `complete_after` from the mount, unless a snapshotter, which counts from the pull, names it. Only an
//! image with containers may displace other data, and only such an image is completed again after an eviction.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_host::text;
use nydusd_api::cache::Completion;
use tokio::sync::Semaphore;

use super::{Instance, Loaded, seeding};
use crate::fetch::blocking;
use crate::prefetch::completion::{self, Incomplete, Room};
use crate::prefetch::reuse;

/// The shortest pause after an attempt has failed.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The shortest time between the loss of chunks, or a lack of room, and the next completion.
const LASTING: Duration = Duration::from_secs(20);
/// That time doubles with each repetition, so that a disk that fills again and again causes no cycle of fetching and
/// evicting.
const MAX_DOUBLINGS: u32 = 10;

/// The pause after a failure doubles so often for an image without containers, because each attempt loads it.
const MAX_IDLE_DOUBLINGS: u32 = 3;

/// When an image's next completion begins.
#[derive(Debug, Default)]
pub(super) struct CompletionTimer {
    /// Replaces the configured time.
    changed_after: Option<Option<u32>>,
    due: Option<Instant>,
    is_running: bool,
    /// Why the last attempt has failed, and how many have in a row.
    failure: Option<String>,
    failures: u32,
    /// This process has begun to have the mirrors seeded.
    seeds: bool,
    /// How often this process has completed the image since it last had no containers.
    completions: u32,
    /// The cache's count of displaced bytes when the image was last seen complete. What an operator has pruned does not
    /// raise that count, and is not fetched again by this process.
    displaced: Option<u64>,
}

impl CompletionTimer {
    /// Returns for how long an image that has been complete must have been in use again.
    fn repetition_after(&self, after: Duration) -> Duration {
        after.max(LASTING) * (1 << self.completions.saturating_sub(1).min(MAX_DOUBLINGS))
    }

    /// Returns the pause after a failure.
    fn retry_after(&self, after: Duration, cause: &Incomplete, room: Room) -> Duration {
        let pause = after.max(RETRY_DELAY);
        match (room, cause) {
            (Room::Free, _) => pause * (1 << self.failures.min(MAX_IDLE_DOUBLINGS)),
            // A look for room costs no request, and kubelet may make some at any time.
            (Room::OfIdleData, Incomplete::NoRoom { .. }) if self.completions == 0 => RETRY_DELAY,
            (Room::OfIdleData, _) if self.completions == 0 => pause,
            (Room::OfIdleData, _) => self.repetition_after(after),
        }
    }

    /// Returns whether `wait` has passed since the first call, and a random half of that: the nodes of a rollout must not
    /// start together.
    fn is_due(&mut self, now: Instant, wait: Duration) -> bool {
        if self.is_running {
            return false;
        }
        let delay = || wait + wait / 2 / 1024 * (RandomState::new().hash_one(()) % 1024) as u32;
        self.due.get_or_insert_with(|| now + delay());
        self.is_running = self.due.take_if(|due| *due <= now).is_some();
        self.is_running
    }

    fn restart(&mut self) {
        self.due = None;
        self.failure = None;
        self.failures = 0;
    }
}

impl Instance {
    /// Starts the completion, a download of all missing chunks, if its time has come.
    pub(crate) fn complete_when_due(self: &Arc<Self>, now: Instant) {
        let context = &self.store.context;

        // Chunks that were copied from an older version may be in no mirror, so the mirrors are asked once to fetch
        // them.
        if self.was_completed() && !std::mem::replace(&mut lock(&self.completion_timer).seeds, true) {
            context.spawn(self.stop.clone().run_until_cancelled_owned(seeding::run(self.clone())));
        }
        if !self.is_in_use() {
            lock(&self.completion_timer).completions = 0;
        }

        let wait = self.wait_for_completion().filter(|_| context.dir.keeps_files());
        let timer = &mut *lock(&self.completion_timer);
        match wait {
            Some(wait) if timer.is_due(now, wait) => {
                context.spawn(self.stop.clone().run_until_cancelled_owned(self.clone().complete()));
            }
            Some(_) => {}
            None => timer.restart(),
        }
    }

    /// Returns for how long the next completion waits; `None` if there is to be none.
    fn wait_for_completion(&self) -> Option<Duration> {
        let after = self.complete_after()?;
        if self.was_completed() {
            // The wait grows with each repetition, to avoid a cycle of fetching and evicting.
            let is_repeated = self.is_in_use() && self.has_losses();
            return is_repeated.then(|| lock(&self.completion_timer).repetition_after(after));
        }
        match lock(&self.progress).completion {
            None => Some(after),
            Some(Completion::Due) => Some(Duration::ZERO),
            Some(Completion::Waiting | Completion::Done) => None,
        }
    }

    fn complete_after(&self) -> Option<Duration> {
        let changed = lock(&self.completion_timer).changed_after;
        let seconds = changed.unwrap_or(self.spec.config.extensions.complete_after)?;
        Some(Duration::from_secs(seconds.into()))
    }

    fn was_completed(&self) -> bool {
        let progress = lock(&self.progress);
        progress.completed || progress.completion == Some(Completion::Done)
    }

    /// Without a snapshotter's report, any mounted image may be.
    pub(crate) fn is_in_use(&self) -> bool {
        self.containers() != Some(0)
    }

    /// Applies what the snapshotter says about the first completion. The caller saves the namespace.
    pub(crate) fn set_completion(&self, completion: Completion) {
        if lock(&self.progress).completion.replace(completion) != Some(completion) {
            self.reconsider_completion();
        }
    }

    /// Ends the pause after a failure, or the wait for a time that no longer holds.
    pub(super) fn reconsider_completion(&self) {
        lock(&self.completion_timer).restart();
    }

    /// Returns whether a completed image has lost chunks for lack of room.
    fn has_losses(&self) -> bool {
        let displaced = Some(self.store.context.dir.history().displaced.get());
        if displaced == lock(&self.completion_timer).displaced {
            return false;
        }
        let is_complete = self.is_complete();
        if is_complete {
            lock(&self.completion_timer).displaced = displaced;
        }
        !is_complete
    }

    /// Returns why an image in use that should be complete is not. Blocks briefly.
    pub(crate) fn completion_failure(&self) -> Option<String> {
        let failure = lock(&self.completion_timer).failure.clone();
        failure.filter(|_| self.is_in_use() && !self.is_complete())
    }

    /// Applies a changed template. A completion that has begun goes on.
    pub(crate) fn set_complete_after(&self, seconds: Option<u32>) {
        let timer = &mut *lock(&self.completion_timer);
        if timer
            .changed_after
            .replace(seconds)
            .unwrap_or(self.spec.config.extensions.complete_after)
            != seconds
        {
            timer.restart();
        }
    }

    /// Fetches all missing chunks of the image, and records the outcome for the timer that schedules the next attempt.
    async fn complete(self: Arc<Self>) {
        /// Concurrent completions would count on the same free space.
        static ONE_AT_A_TIME: Semaphore = Semaphore::const_new(1);
        let _permit = ONE_AT_A_TIME.acquire().await;
        let began = Instant::now();

        // A later rise of this count of evicted bytes shows that the image may have lost chunks.
        let displaced = self.store.context.dir.history().displaced.get();
        let room = if self.is_in_use() { Room::OfIdleData } else { Room::Free };
        let outcome = self.fetch_rest(room).await;
        lock(&self.progress).completed |= outcome.is_ok();

        let mountpoint = self.mountpoint();
        let after = self.complete_after().unwrap_or_default();
        // The first container may have come meanwhile, and has more room.
        let has_more_room = room == Room::Free && self.is_in_use();
        let timer = &mut *lock(&self.completion_timer);
        timer.is_running = false;
        let Err(cause) = outcome else {
            timer.completions += 1;
            timer.displaced = Some(displaced);
            timer.restart();
            return tracing::info!(mountpoint, took = ?began.elapsed(), "image complete");
        };
        if has_more_room {
            return timer.restart();
        }
        timer.due = Some(Instant::now() + timer.retry_after(after, &cause, room));
        timer.failures += 1;
        let error = text::report(&cause);
        if timer.failure.is_some() {
            tracing::debug!(mountpoint, error, "cannot complete the image yet");
        } else if room == Room::Free {
            tracing::info!(mountpoint, error, "an image without containers stays lazy for now");
        } else {
            tracing::warn!(
                mountpoint,
                error,
                "cannot complete the image; it stays lazy until a retry succeeds"
            );
        }
        timer.failure = Some(error);
    }

    async fn fetch_rest(self: &Arc<Self>, room: Room) -> Result<(), Incomplete> {
        let instance = self.clone();
        let loaded = match blocking(move || instance.load()).await {
            Some(loaded) => loaded.map_err(|error| Incomplete::NotLoaded(error.to_string()))?,
            None => return Err(Incomplete::NotLoaded("nydusd is stopping".to_owned())),
        };
        reuse::before_completion(&Arc::new(self.image(&loaded)), room).await;
        let blobs: Vec<_> = loaded.fetchers().cloned().collect();
        completion::run(&blobs, self.spec.config.rafs.prefetch.bandwidth_limit, room).await?;
        // A power cut or a kill then costs no verification.
        blocking(move || {
            for cached in blobs.iter().filter_map(|blob| blob.try_cached()) {
                cached.seal();
            }
        })
        .await;
        Ok(())
    }

    /// Returns whether the cache has every chunk. An idle image counts as complete until its files shrink. Blocks
    /// briefly.
    pub(crate) fn is_complete(&self) -> bool {
        match self.loaded() {
            Some(loaded) => loaded.is_complete(),
            None => self
                .progress()
                .complete_size
                .is_some_and(|size| self.allocated() >= size),
        }
    }

    /// Called when the image is unloaded.
    pub(super) fn note_completeness(&self, loaded: &Loaded) {
        let size = loaded.is_complete().then(|| self.allocated());
        lock(&self.progress).complete_size = size;
    }

    fn allocated(&self) -> u64 {
        self.blob_sizes()
            .map(|(blob, _)| self.store.context.dir.allocated(blob))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_timer_is_due_at_a_random_time() {
        let due = |_| {
            let mut timer = CompletionTimer::default();
            let start = Instant::now();
            (0..5000).find(|&second| timer.is_due(start + Duration::from_secs(second), Duration::from_secs(300)))
        };
        let times: Vec<u64> = (0..50).filter_map(due).collect();
        assert!(
            times.len() == 50 && times.iter().all(|time| (300..=450).contains(time)),
            "{times:?}"
        );
        assert!(times.iter().any(|time| *time != times[0]));
    }

    #[test]
    fn idle_image_is_tried_less_and_less_often() {
        let pause = |room, failures| {
            let timer = CompletionTimer {
                failures,
                ..CompletionTimer::default()
            };
            let cause = Incomplete::NotLoaded(String::new());
            timer.retry_after(Duration::from_secs(300), &cause, room).as_secs()
        };
        assert_eq!(
            [0, 1, 3, 99].map(|count| pause(Room::Free, count)),
            [300, 600, 2400, 2400]
        );
        assert_eq!(pause(Room::OfIdleData, 99), 300);
    }

    #[test]
    fn each_repetition_waits_twice_as_long() {
        let wait = |completions, after| {
            CompletionTimer {
                completions,
                ..CompletionTimer::default()
            }
            .repetition_after(Duration::from_secs(after))
            .as_secs()
        };
        assert_eq!(
            [wait(1, 0), wait(1, 300), wait(2, 300), wait(3, 300)],
            [20, 300, 600, 1200]
        );
        assert_eq!(wait(u32::MAX, u32::MAX.into()), u64::from(u32::MAX) << MAX_DOUBLINGS);
    }
}
