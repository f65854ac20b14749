//! Records the order in which a start first reads its chunks, for the [profile].
//!
//! Recording begins with the first read. A server may pause for minutes while it loads a model from elsewhere, so a
//! pause only saves what there is so far. Recording ends at a pause of an image without containers, or at a limit.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::Duration;

use nydus_control::jobs::idle;
use nydus_host::sync::lock;
use nydus_rafs::profile::{MAX_CHUNKS, paths, platform_key};
use nydus_rafs::{Bootstrap, Chunk};
use nydus_registry::image::host_architecture;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::profile::shared::SharedProfile;
use super::profile::{self, ChunkKey, Profiles, Run};
use crate::fetch::blocking;

/// A start is saved after this time without a new chunk.
const PAUSE: Duration = Duration::from_secs(5);
const MAX_PAUSE: Duration = Duration::from_secs(180);
pub(super) const MAX_DURATION: Duration = Duration::from_secs(900);

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    on: AtomicBool,
    /// A start reads files past the image.
    is_partial: AtomicBool,
    /// Signals each new chunk.
    noted: Notify,
    log: Mutex<Log>,
    /// Of the image's last load. It has the paths of the chunks.
    bootstrap: Mutex<Weak<Bootstrap<Vec<u8>>>>,
}

#[derive(Debug, Default)]
struct Log {
    seen: HashSet<ChunkKey>,
    run: Run,
    /// Is kept until the run is saved, because an idle image is unloaded before that.
    bootstrap: Option<Arc<Bootstrap<Vec<u8>>>>,
    /// Whether the image is known to have no container.
    is_unused: bool,
    /// The first and the last time that a new chunk was read.
    times: Option<(Instant, Instant)>,
}

impl Recorder {
    fn log(&self) -> MutexGuard<'_, Log> {
        lock(&self.log)
    }

    fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    pub(crate) fn begin(&self) {
        self.on.store(true, Ordering::Relaxed);
    }

    pub(super) fn record_read(&self, chunks: &[Chunk]) {
        if !self.is_on() {
            return;
        }
        let now = Instant::now();
        let mut log = self.log();
        for chunk in chunks {
            let Some(name) = profile::key(chunk) else { continue };
            if log.is_over(now) {
                self.on.store(false, Ordering::Relaxed);
                return;
            }
            if log.seen.insert(name) {
                log.run.push(name);
                log.bootstrap = log.bootstrap.take().or_else(|| lock(&self.bootstrap).upgrade());
                let first = log.times.map_or(now, |(first, _)| first);
                log.times = Some((first, now));
                self.noted.notify_one();
            }
        }
    }

    pub(super) fn set_bootstrap(&self, bootstrap: &Arc<Bootstrap<Vec<u8>>>) {
        *lock(&self.bootstrap) = Arc::downgrade(bootstrap);
    }

    /// Adds the keys of its platform and its paths to a run.
    async fn described(&self, run: Run) -> Run {
        let run = [vec![platform_key(host_architecture())], run].concat();
        let kept = self.log().bootstrap.take();
        let Some(bootstrap) = kept.or_else(|| lock(&self.bootstrap).upgrade()) else {
            return run;
        };
        let bare = run.clone();
        match blocking(move || paths::with_path_keys(&bootstrap, &bare)).await {
            Some(Ok(described)) => described,
            failure => {
                tracing::debug!(?failure, "a startup profile is saved without its paths");
                run
            }
        }
    }

    pub(crate) fn set_partial(&self) {
        self.is_partial.store(true, Ordering::Relaxed);
    }

    pub(crate) fn set_unused(&self, is_unused: bool) {
        self.log().is_unused = is_unused;
    }

    /// Returns what the running recording has so far.
    pub(crate) fn chunks_read(&self) -> Run {
        self.log().run.clone()
    }

    /// Saves the chunks that a container's start has read as a profile for later prefetch, and shares it with the
    /// cluster. It does so at each pause in the reads, until the start is over or `stop` is cancelled.
    pub(super) async fn record_into(
        self: Arc<Self>,
        profiles: Profiles,
        repository: String,
        shared: Option<SharedProfile>,
        stop: CancellationToken,
    ) {
        let mut saved = 0;
        loop {
            let goes_on = stop.run_until_cancelled(self.next_pause(saved)).await.unwrap_or(false);
            let run = self.chunks_read();
            if run.len() > saved {
                saved = run.len();
                let profiles = profiles.clone();
                let name = repository.clone();
                let mut run = self.described(run).await;
                if self.is_partial.load(Ordering::Relaxed) {
                    run = completed(&profiles, &name, run).await;
                }
                let own = run.clone();
                match blocking(move || profiles.add(&name, own)).await {
                    Some(Err(error)) => tracing::debug!(%error, "cannot save startup profile"),
                    _ => tracing::debug!(repository, chunks = saved, "startup profile saved"),
                }
                if let Some(shared) = &shared {
                    shared.add(run).await;
                }
            }
            if !goes_on {
                break;
            }
        }
        self.on.store(false, Ordering::Relaxed);
        *self.log() = Log::default();
    }

    /// Waits for a pause after more than `saved` chunks, or for the end. Returns whether the recording goes on.
    async fn next_pause(&self, saved: usize) -> bool {
        if saved == 0 {
            idle(self.noted.notified()).await;
        }
        loop {
            {
                let log = self.log();
                let now = Instant::now();
                if !self.is_on() || log.is_over(now) {
                    return false;
                }
                if log.run.len() > saved && log.pause(now) >= PAUSE {
                    return true;
                }
            }
            let next_look = tokio::time::sleep(PAUSE / 5);
            let has_unsaved = self.log().run.len() > saved;

            // With nothing to save, the wait is marked as `idle`, so that it does not count as a running job.
            if has_unsaved {
                next_look.await;
            } else {
                tokio::select! {
                    () = next_look => {}
                    () = idle(self.noted.notified()) => {}
                }
            }
        }
    }
}

/// Adds what earlier starts have read to a partial run.
async fn completed(profiles: &Profiles, repository: &str, run: Run) -> Run {
    let profiles = profiles.clone();
    let repository = repository.to_owned();
    let earlier = blocking(move || profiles.runs(&repository)).await;
    nydus_rafs::profile::completed(&earlier.unwrap_or_default(), run)
}

impl Log {
    fn pause(&self, now: Instant) -> Duration {
        self.times.map_or(Duration::ZERO, |(_, last)| now - last)
    }

    fn is_over(&self, now: Instant) -> bool {
        self.pause(now) >= if self.is_unused { PAUSE } else { MAX_PAUSE }
            || self.times.is_some_and(|(first, _)| now - first >= MAX_DURATION)
            || self.run.len() >= MAX_CHUNKS
    }
}

#[cfg(test)]
mod tests {
    use nydus_rafs::{Algorithm, ChunkIndex, Codec};

    use super::*;

    fn chunk(content: u8) -> Chunk {
        Chunk {
            index: ChunkIndex(0),
            plain: 0..1,
            stored: 0..1000,
            codec: Codec::Plain,
            encrypted: false,
            algorithm: Algorithm::Sha256,
            digest: Some(Algorithm::Sha256.digest(&[content])),
            container: None,
            crc32: None,
        }
    }

    /// Reads the chunks of each step, and then pauses for its seconds. Returns the runs that are saved.
    async fn record(is_unused: bool, steps: &[(&[u8], u64)]) -> Vec<Run> {
        let recorder = Recorder::default();
        recorder.begin();
        recorder.set_unused(is_unused);
        let program = async {
            // A start may begin long after the mount.
            tokio::time::sleep(2 * MAX_DURATION).await;
            for (contents, pause) in steps {
                recorder.record_read(&Vec::from_iter(contents.iter().map(|content| chunk(*content))));
                tokio::time::sleep(Duration::from_secs(*pause)).await;
            }
        };
        let saving = async {
            let mut saved = Vec::<Run>::new();
            while recorder.next_pause(saved.last().map_or(0, Vec::len)).await {
                saved.push(recorder.chunks_read());
            }
            saved
        };
        let (mut saved, ()) = tokio::join!(saving, program);
        saved.push(recorder.chunks_read());
        saved.dedup();
        saved
    }

    fn run(contents: &[u8]) -> Run {
        contents
            .iter()
            .map(|content| profile::key(&chunk(*content)).unwrap())
            .collect()
    }

    const STEPS: &[(&[u8], u64)] = &[(&[7, 8], 4), (&[8], 0), (&[9, 7], 120), (&[10], 200), (&[11], 0)];

    #[tokio::test(start_paused = true)]
    async fn recording_outlasts_the_pause_of_a_server() {
        assert_eq!(record(false, STEPS).await, [run(&[7, 8, 9]), run(&[7, 8, 9, 10])]);
    }

    #[tokio::test(start_paused = true)]
    async fn recording_ends_with_the_last_container() {
        assert_eq!(record(true, STEPS).await, [run(&[7, 8, 9])]);
    }

    #[tokio::test(start_paused = true)]
    async fn recording_of_a_busy_server_ends() {
        let contents = Vec::from_iter(0..=255);
        let steps = Vec::from_iter(contents.chunks(1).map(|one| (one, 4)));
        assert_eq!(record(false, &steps).await, [run(&contents[..225])]);
    }
}
