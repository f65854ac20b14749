//! Decides when an image is fetched whole, and knows whether it is.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_host::text;
use tokio::sync::Semaphore;

use super::{Instance, Loaded, seeding};
use crate::fetch::blocking;
use crate::metrics::Op;
use crate::prefetch::completion::{self, Incomplete};
use crate::prefetch::reuse;

/// The longest time between two looks at whether containers run.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(10);
/// After so many looks without an overlay, an image has none until another is mounted. A look may be as old as the
/// interval between two, and the kernel lists an overlay only after it has asked for the image's `statfs`.
const MAX_VAIN_LOOKS: u32 = 3;
/// The shortest pause after an attempt has failed.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// The shortest time between the loss of chunks, or a lack of room, and the next completion.
const LASTING: Duration = Duration::from_secs(20);
/// That time doubles with each repetition, so that a disk that fills again and again causes no cycle of fetching and
/// evicting.
const MAX_DOUBLINGS: u32 = 10;

/// The time for which containers have used an image without a break.
#[derive(Debug, Default)]
pub(super) struct UseTimer {
    /// Replaces the configured time.
    changed_after: Option<Option<u32>>,
    due: Option<Instant>,
    next_sample: Option<Instant>,
    is_running: bool,
    /// Why the last attempt has failed, while the image stays in use.
    failure: Option<String>,
    /// This process has begun to have the mirrors seeded.
    seeds: bool,
    /// How often this process has completed the image since it last had no containers.
    completions: u32,
    /// The cache's count of displaced bytes when the image was last seen complete. What an operator has pruned does not
    /// raise that count, and is not fetched again by this process.
    displaced: Option<u64>,
    search: OverlaySearch,
}

/// Spares the search for the overlays of an image whose containers have ended, as those of a finished job have.
#[derive(Debug, Default, Clone, Copy)]
struct OverlaySearch {
    /// The image's count of `statfs` calls. The kernel makes one for each new overlay, in whichever namespace.
    statfs_calls: u64,
    vain_looks: u32,
}

impl OverlaySearch {
    fn has_overlay(&mut self, statfs_calls: u64, look: impl FnOnce() -> bool) -> bool {
        if std::mem::replace(&mut self.statfs_calls, statfs_calls) != statfs_calls {
            self.vain_looks = 0;
        }
        let is_found = self.vain_looks < MAX_VAIN_LOOKS && look();
        self.vain_looks = if is_found { 0 } else { self.vain_looks.saturating_add(1) };
        is_found
    }
}

impl UseTimer {
    /// Returns for how long an image that has been complete must have been in use again.
    fn repetition_after(&self, after: Duration) -> Duration {
        after.max(LASTING) * (1 << self.completions.saturating_sub(1).min(MAX_DOUBLINGS))
    }

    /// Returns whether the image has been used for `after`, and a random half of that: the nodes of a rollout must not
    /// start together.
    fn is_due(&mut self, now: Instant, after: Duration, is_used: impl FnOnce() -> bool) -> bool {
        if self.is_running || self.next_sample.is_some_and(|next| now < next) {
            return false;
        }
        self.next_sample = Some(now + sample_interval(after));
        let delay = || after + after / 2 / 1024 * (RandomState::new().hash_one(()) % 1024) as u32;
        self.due = is_used().then(|| self.due.unwrap_or_else(|| now + delay()));
        if self.due.is_none() {
            self.failure = None;
        }
        self.is_running = self.due.take_if(|due| *due <= now).is_some();
        self.is_running
    }
}

fn sample_interval(after: Duration) -> Duration {
    SAMPLE_INTERVAL.min(after / 8)
}

impl Instance {
    /// Starts the completion, a download of all missing chunks, once containers have used the image for long enough.
    /// `has_overlay` tells running containers from stopped ones, which the snapshotter counts too. It is given the
    /// age that its answer may have.
    pub(crate) fn complete_when_due(self: &Arc<Self>, now: Instant, has_overlay: impl FnOnce(Duration) -> bool) {
        let context = &self.store.context;
        let is_completed = lock(&self.progress).completed;

        // Chunks that were copied from an older version may be in no mirror, so the mirrors are asked once to fetch
        // them.
        if is_completed && !std::mem::replace(&mut lock(&self.use_timer).seeds, true) {
            context.spawn(self.stop.clone().run_until_cancelled_owned(seeding::run(self.clone())));
        }
        if self.containers() == Some(0) {
            lock(&self.use_timer).completions = 0;
        }
        let after = lock(&self.use_timer)
            .changed_after
            .unwrap_or(self.spec.config.extensions.complete_after);

        // A completion is repeated only if chunks were evicted for lack of room. The wait grows with `completions`, to
        // avoid a cycle of fetching and evicting.
        let Some(after) = after.filter(|_| !is_completed || self.has_losses()) else {
            return;
        };
        let mut wait = Duration::from_secs(after.into());
        if is_completed {
            wait = lock(&self.use_timer).repetition_after(wait);
        }
        let mut timer = lock(&self.use_timer);
        let mut search = timer.search;
        let is_used = || {
            let statfs_calls = self.counters.calls(Op::Statfs);
            let look = || has_overlay(sample_interval(wait));
            self.containers()
                .is_none_or(|containers| containers > 0 && (after == 0 || search.has_overlay(statfs_calls, look)))
        };
        let is_due = self.store.context.dir.keeps_files() && timer.is_due(now, wait, is_used);
        timer.search = search;
        if is_due {
            context.spawn(self.stop.clone().run_until_cancelled_owned(self.clone().complete()));
        }
    }

    /// Returns whether a completed image has lost chunks for lack of room.
    fn has_losses(&self) -> bool {
        let displaced = Some(self.store.context.dir.history().displaced.get());
        if displaced == lock(&self.use_timer).displaced {
            return false;
        }
        let is_complete = self.is_complete();
        if is_complete {
            let timer = &mut *lock(&self.use_timer);
            timer.displaced = displaced;
            timer.due = None;
        }
        !is_complete
    }

    /// Returns why an image that should be complete is not. Blocks briefly.
    pub(crate) fn completion_failure(&self) -> Option<String> {
        let failure = lock(&self.use_timer).failure.clone();
        failure.filter(|_| !self.is_complete())
    }

    /// Applies a changed template. A completion that has begun goes on.
    pub(crate) fn set_complete_after(&self, seconds: Option<u32>) {
        let timer = &mut *lock(&self.use_timer);
        if timer
            .changed_after
            .replace(seconds)
            .unwrap_or(self.spec.config.extensions.complete_after)
            != seconds
        {
            timer.due = None;
            timer.next_sample = None;
            timer.failure = None;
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
        let outcome = self.fetch_rest().await;
        lock(&self.progress).completed |= outcome.is_ok();

        let mountpoint = self.mountpoint();
        let timer = &mut *lock(&self.use_timer);
        timer.is_running = false;
        timer.next_sample = Some(Instant::now() + RETRY_DELAY);
        let Err(cause) = outcome else {
            timer.completions += 1;
            timer.displaced = Some(displaced);
            timer.failure = None;
            return tracing::info!(mountpoint, took = ?began.elapsed(), "image complete");
        };
        // A look for room costs no request, and kubelet may make some at any time.
        if matches!(cause, Incomplete::NoRoom { .. }) && timer.completions == 0 {
            timer.due = timer.next_sample;
        }
        let error = text::report(&cause);
        if timer.failure.is_some() {
            tracing::debug!(mountpoint, error, "cannot complete the image yet");
        } else {
            tracing::warn!(
                mountpoint,
                error,
                "cannot complete the image; it stays lazy until a retry succeeds"
            );
        }
        timer.failure = Some(error);
    }

    async fn fetch_rest(self: &Arc<Self>) -> Result<(), Incomplete> {
        let instance = self.clone();
        let loaded = match blocking(move || instance.load()).await {
            Some(loaded) => loaded.map_err(|error| Incomplete::NotLoaded(error.to_string()))?,
            None => return Err(Incomplete::NotLoaded("nydusd is stopping".to_owned())),
        };
        reuse::before_completion(&Arc::new(self.image(&loaded))).await;
        let blobs: Vec<_> = loaded.fetchers().cloned().collect();
        completion::run(&blobs, self.spec.config.rafs.prefetch.bandwidth_limit).await?;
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

    /// Returns the second at which an image with this use is due.
    fn due(is_used: impl Fn(u64) -> bool) -> Option<u64> {
        let mut timer = UseTimer::default();
        let start = Instant::now();
        let after = Duration::from_secs(300);
        (0..5000).find(|&second| timer.is_due(start + Duration::from_secs(second), after, || is_used(second)))
    }

    #[test]
    fn only_lasting_use_is_due_at_a_random_time() {
        let times: Vec<u64> = (0..50).filter_map(|_| due(|second| second >= 100)).collect();
        assert!(
            times.len() == 50 && times.iter().all(|time| (400..=560).contains(time)),
            "{times:?}"
        );
        assert!(times.iter().any(|time| *time != times[0]));
        assert_eq!(due(|second| second % 300 < 280), None, "jobs that follow each other");
    }

    #[test]
    fn ended_containers_cause_no_search_until_the_next_overlay() {
        let mut search = OverlaySearch::default();
        let mut looks = |statfs_calls, is_mounted| {
            let mut looks = 0;
            for _ in 0..100 {
                let look = || {
                    looks += 1;
                    is_mounted
                };
                assert_eq!(search.has_overlay(statfs_calls, look), is_mounted);
            }
            looks
        };
        assert_eq!(
            [looks(1, true), looks(1, false), looks(1, false), looks(2, true)],
            [100, 3, 0, 100]
        );
    }

    #[test]
    fn each_repetition_waits_twice_as_long() {
        let wait = |completions, after| {
            UseTimer {
                completions,
                ..UseTimer::default()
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
