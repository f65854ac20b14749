//! Records the order in which a start first reads its chunks, for the [profile].
//!
//! Recording begins with the first read, and ends when the start is idle or exceeds a limit.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nydus_rafs::Chunk;
use tokio::sync::Notify;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::profile::shared::SharedProfile;
use super::profile::{self, ChunkKey, MAX_CHUNKS, Profiles, Run};

/// A start is over after this time without a new chunk.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const MAX_DURATION: Duration = Duration::from_secs(120);
/// Stored bytes of a start.
pub(super) const MAX_BYTES: u64 = 1 << 30;

#[derive(Debug, Default)]
pub(crate) struct Recorder {
    on: AtomicBool,
    began: Notify,
    log: Mutex<Log>,
}

#[derive(Debug, Default)]
struct Log {
    seen: HashSet<ChunkKey>,
    run: Run,
    bytes: u64,
    /// The stored range of the last chunk.
    stored: Range<u64>,
    /// The first and the last time that a new chunk was read.
    times: Option<(Instant, Instant)>,
}

impl Recorder {
    fn log(&self) -> MutexGuard<'_, Log> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_on(&self) -> bool {
        self.on.load(Ordering::Relaxed)
    }

    pub(super) fn begin(&self) {
        self.on.store(true, Ordering::Relaxed);
    }

    pub(super) fn note(&self, chunks: &[Chunk]) {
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
                // The chunks of a batch share their stored bytes.
                if log.stored != chunk.stored {
                    log.bytes += chunk.stored.end - chunk.stored.start;
                    log.stored = chunk.stored.clone();
                }
                let first = match log.times {
                    Some((first, _)) => first,
                    None => {
                        self.began.notify_one();
                        now
                    }
                };
                log.times = Some((first, now));
            }
        }
    }

    /// Records until the start is over or `stop` is cancelled, and saves and shares the run.
    pub(super) async fn record_into(
        self: Arc<Self>,
        profiles: Profiles,
        repository: String,
        shared: Option<SharedProfile>,
        stop: CancellationToken,
    ) {
        let run = stop.run_until_cancelled(self.record()).await.unwrap_or_else(|| self.end());
        let chunks = run.len();
        if chunks > 0 {
            let own = run.clone();
            tokio::task::spawn_blocking(move || match profiles.add(&repository, own) {
                Ok(()) => tracing::debug!(repository, chunks, "startup profile saved"),
                Err(error) => tracing::debug!(%error, "cannot save startup profile"),
            });
            if let Some(shared) = shared {
                shared.add(run).await;
            }
        }
    }

    /// Records until the start is over. If the future is dropped, call [`Recorder::end`].
    pub(crate) async fn record(&self) -> Run {
        self.begin();
        self.began.notified().await;
        while !self.log().is_over(Instant::now()) {
            tokio::time::sleep(IDLE_TIMEOUT / 5).await;
        }
        self.end()
    }

    /// Stops recording and returns the run.
    pub(crate) fn end(&self) -> Run {
        self.on.store(false, Ordering::Relaxed);
        std::mem::take(&mut *self.log()).run
    }
}

impl Log {
    fn is_over(&self, now: Instant) -> bool {
        let late = |(first, last): (Instant, Instant)| now - last >= IDLE_TIMEOUT || now - first >= MAX_DURATION;
        self.times.is_some_and(late) || self.run.len() >= MAX_CHUNKS || self.bytes >= MAX_BYTES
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

    #[tokio::test(start_paused = true)]
    async fn recording_ends_when_idle() {
        let reads = Recorder::default();
        let read = async |contents: &[u8], then: u64| {
            let chunks: Vec<Chunk> = contents.iter().map(|content| chunk(*content)).collect();
            reads.note(&chunks);
            tokio::time::sleep(Duration::from_secs(then)).await;
        };
        let program = async {
            // The start begins long after the mount, and lasts longer than the idle timeout.
            tokio::time::sleep(Duration::from_secs(1000)).await;
            read(&[7, 8], 4).await;
            read(&[8], 0).await;
            read(&[9, 7], 20).await;
            assert!(!reads.is_on());
            read(&[10], 0).await;
        };
        let (run, ()) = tokio::join!(reads.record(), program);
        assert_eq!(run, [7, 8, 9].map(|content| profile::key(&chunk(content)).unwrap()));
    }
}
