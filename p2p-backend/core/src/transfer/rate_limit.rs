//! Bandwidth limits, so that P2P traffic leaves part of the link to other workloads.
//!
//! Transfers wait in FIFO order. Unused capacity accumulates for at most 100 ms.

use std::sync::Mutex;
use std::time::Duration;

use nydus_host::sync::lock;
use tokio::time::Instant;

use crate::cluster;

/// Maximum burst.
const BURST: Duration = Duration::from_millis(100);
/// Longer slices would look like a stall to the receiver.
const PART: u64 = 10;

/// A limit shared between transfers.
#[derive(Debug)]
pub(crate) struct RateLimit {
    /// Bytes per second; zero is no limit.
    rate: u64,
    free_at: Mutex<Instant>,
}

impl RateLimit {
    pub(crate) fn new(rate: u64) -> Self {
        Self {
            rate,
            free_at: Mutex::new(Instant::now()),
        }
    }

    /// Returns the slice size in bytes, capped at `most`.
    pub(crate) fn part(&self, most: u64) -> u64 {
        if self.rate == 0 {
            most
        } else {
            (self.rate / PART).clamp(1, most)
        }
    }

    /// Waits until `bytes` may be transferred.
    pub(crate) async fn take(&self, bytes: u64) {
        if self.rate == 0 {
            return;
        }
        let turn = {
            let mut free_at = lock(&self.free_at);
            let now = Instant::now();
            let begin = (*free_at).max(now.checked_sub(BURST).unwrap_or(now));
            *free_at = begin + Duration::from_secs_f64(bytes as f64 / self.rate as f64);
            *free_at
        };
        tokio::time::sleep_until(turn).await;
    }
}

#[derive(Debug)]
pub(crate) struct Limits {
    /// To peers.
    pub up: RateLimit,
    /// From peers.
    pub down: RateLimit,
    /// From registries.
    pub source: RateLimit,
}

impl Limits {
    pub(crate) fn new(config: &cluster::Config) -> Self {
        let [up, down, source] = [config.upload_rate, config.download_rate, config.source_rate].map(RateLimit::new);
        Self { up, down, source }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rate_is_shared_between_transfers() {
        let pace = RateLimit::new(1000);
        tokio::time::sleep(Duration::from_secs(60)).await;
        let begin = Instant::now();
        let pass = async || {
            for _ in 0..50 {
                pace.take(100).await;
            }
        };
        tokio::join!(pass(), pass());
        let took = begin.elapsed();
        assert!(
            (Duration::from_millis(9_800)..Duration::from_millis(10_100)).contains(&took),
            "{took:?}"
        );
        assert_eq!([pace.part(1 << 20), RateLimit::new(0).part(1 << 20)], [100, 1 << 20]);
    }

    #[tokio::test(start_paused = true)]
    async fn zero_rate_never_waits() {
        let pace = RateLimit::new(0);
        let begin = Instant::now();
        pace.take(u64::MAX).await;
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }
}
