//! Estimates what a round trip to a registry costs, in bytes. No I/O and no clock.
//!
//! That is the bandwidth-delay product: the bytes that could have been fetched while a reader waited for its first one.
//! It bounds the requests that are in flight, their size, and the bytes that are fetched on a guess. Bytes count when
//! they are decoded and stored, so a busy processor or a slow disk lowers it as a slow link does.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;

/// Requests take up to three times as much memory.
const MAX_PRODUCT: u64 = 32 << 20;
/// What is left of an estimate after a request that has shown less.
const DECAY: f64 = 0.9;

/// Times to the first byte that are kept.
const LATENCIES: usize = 16;
/// A quicker answer may come from a mirror's cache. Those come in long runs, and say nothing about the next miss until
/// there has been none for a while.
const NEAR: Duration = Duration::from_millis(15);
const FAR_LIFETIME: Duration = Duration::from_secs(5);

/// A bulk request may occupy the whole link for so long.
const BULK_SLICE: Duration = Duration::from_millis(32);

/// What one request has seen.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) first_byte: Duration,
    pub(super) took: Duration,
    /// Of all requests, in that time.
    pub(super) bytes: u64,
    /// Whether others had to wait meanwhile. Otherwise the link may be able to do more.
    pub(super) was_full: bool,
}

#[derive(Debug, Default)]
pub(super) struct Link {
    /// Of the last requests that have met no queue.
    first_bytes: VecDeque<Duration>,
    /// Their upper quartile: some have joined a transfer that was under way.
    latency: Duration,
    far_until: Option<Instant>,
    /// Bytes per second: a decaying maximum over recent requests.
    rate: f64,
    /// The same for the product, which is measured as one: a mirror's hits have the high rates, and its misses the long
    /// latencies.
    product: f64,
    decayed_at: Option<Instant>,
    /// The time that a byte takes on one connection, as a part of the wait for the first byte: a mean over recent bulk
    /// requests.
    byte_cost: Option<f64>,
    /// A product that no measurement changes.
    #[cfg(test)]
    pub(super) assumed: Option<u64>,
}

impl Link {
    /// Takes the time to the first byte of a request that has met no queue.
    pub(super) fn note_latency(&mut self, first_byte: Duration, now: Instant) {
        if first_byte >= NEAR {
            self.far_until = Some(now + FAR_LIFETIME);
        } else if self.far_until.is_some_and(|until| now < until) {
            return;
        }
        self.first_bytes.truncate(LATENCIES - 1);
        self.first_bytes.push_front(first_byte);
        let mut sorted = Vec::from(self.first_bytes.clone());
        sorted.sort_unstable();
        let latency = sorted[(sorted.len() - 1) * 3 / 4];
        // The data has come nearer.
        if 2 * latency < self.latency {
            self.product *= latency.div_duration_f64(self.latency);
        }
        self.latency = latency;
    }

    /// Takes the bytes that have arrived while one request did.
    pub(super) fn note_arrival(&mut self, bytes: u64, took: Duration) {
        // A hit in a mirror's cache says nothing about the link.
        self.rate = (bytes as f64 / seconds(took.max(self.latency))).max(self.rate * DECAY);
    }

    /// Takes all that a full link has carried in the time `took`. The decaying maximums would need many slow requests
    /// to get there.
    pub(super) fn note_collapse(&mut self, bytes: u64, took: Duration) {
        self.rate = bytes as f64 / seconds(took);
        self.product = self.product.min(self.rate * seconds(self.latency));
    }

    /// Takes a bulk request of `bytes` that has arrived.
    pub(super) fn note_bulk_response(&mut self, bytes: u64, first_byte: Duration, took: Duration) {
        let cost = seconds(took.saturating_sub(first_byte)) / seconds(first_byte) / bytes as f64;
        let before = self.byte_cost.unwrap_or(cost);
        self.byte_cost = Some(before * DECAY + cost * (1.0 - DECAY));
    }

    /// Returns the bytes that take one connection no longer than its first byte, and the link no longer than
    /// [`BULK_SLICE`].
    pub(super) fn bulk_request_size(&self) -> u64 {
        let by_connection = self.byte_cost.map_or(0.0, f64::recip);
        by_connection.min(self.rate * seconds(BULK_SLICE)) as u64
    }

    /// Takes a request whose chunks are in the cache.
    pub(super) fn note_end(&mut self, sample: Sample, now: Instant) {
        let Sample { first_byte, took, .. } = sample;
        let is_hit = 2 * first_byte < self.latency;
        if is_hit {
            return;
        }
        // The last requests of every burst show little, and all end at once.
        if sample.was_full && self.decayed_at.is_none_or(|at| now >= at + self.latency) {
            self.product *= DECAY;
            self.decayed_at = Some(now);
        }
        self.product = self
            .product
            .max(sample.bytes as f64 * seconds(first_byte.min(self.latency)) / seconds(took));
    }

    /// Takes the product of an earlier start, unless a request has shown one since.
    pub(super) fn resume(&mut self, product: u64) {
        if self.product == 0.0 {
            self.product = product as f64;
        }
    }

    pub(super) fn bandwidth_delay_product(&self) -> u64 {
        #[cfg(test)]
        if let Some(assumed) = self.assumed {
            return assumed.min(MAX_PRODUCT);
        }
        (self.product as u64).min(MAX_PRODUCT)
    }

    /// Returns the bytes that arrive within a round trip and `time`; `None` before the first request.
    pub(super) fn bytes_within(&self, time: Duration) -> Option<u64> {
        (self.rate > 0.0).then(|| (self.rate * seconds(self.latency + time)) as u64)
    }
}

fn seconds(time: Duration) -> f64 {
    time.as_secs_f64().max(1e-4)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_requests_are_large_only_on_fast_connections_and_links() {
        let first_byte = Duration::from_millis(100);
        for (connection_rate, link_rate, megabytes) in [(75e6, 500e6, 7), (15e6, 500e6, 1), (75e6, 25e6, 0)] {
            let mut link = Link::default();
            link.note_arrival(link_rate as u64, Duration::from_secs(1));
            link.note_bulk_response(
                1_000_000,
                first_byte,
                first_byte + Duration::from_secs_f64(1e6 / connection_rate),
            );
            assert_eq!(link.bulk_request_size() / 1_000_000, megabytes);
        }
    }

    const FAR: Duration = Duration::from_millis(60);
    const HIT: Duration = Duration::from_millis(1);
    const MIB: u64 = 1 << 20;

    /// A request that has met no queue, and in whose round trip so many bytes have come.
    fn request(link: &mut Link, now: &mut Instant, first_byte: Duration, bytes: u64, was_full: bool) {
        *now += first_byte;
        link.note_latency(first_byte, *now);
        link.note_end(
            Sample {
                first_byte,
                took: first_byte,
                bytes,
                was_full,
            },
            *now,
        );
    }

    #[test]
    fn product_falls_only_on_a_full_link() {
        let mut link = Link::default();
        let mut now = Instant::now();
        request(&mut link, &mut now, FAR, 20 * MIB, true);
        (0..50).for_each(|_| request(&mut link, &mut now, FAR, MIB, false));
        assert_eq!(link.bandwidth_delay_product().div_ceil(MIB), 20);
        (0..50).for_each(|_| request(&mut link, &mut now, FAR, MIB, true));
        assert_eq!(link.bandwidth_delay_product().div_ceil(MIB), 1);
    }

    #[test]
    fn slow_decoding_lowers_the_product() {
        let mut link = Link::default();
        let now = Instant::now();
        link.note_latency(FAR, now);
        link.note_end(
            Sample {
                first_byte: FAR,
                took: 4 * FAR,
                bytes: 20 * MIB,
                was_full: true,
            },
            now,
        );
        assert_eq!(link.bandwidth_delay_product().div_ceil(MIB), 5);
    }

    #[test]
    fn hits_of_a_mirror_neither_widen_a_slow_link_nor_hide_a_wide_one() {
        for megabytes in [1, 20] {
            let mut link = Link::default();
            let mut now = Instant::now();
            request(&mut link, &mut now, FAR, megabytes * MIB, true);
            (0..1000).for_each(|_| request(&mut link, &mut now, HIT, 3 * MIB, true));
            assert_eq!(link.bandwidth_delay_product().div_ceil(MIB), megabytes);
            (0..5000).for_each(|_| request(&mut link, &mut now, HIT, MIB / 2, false));
            assert!(link.bandwidth_delay_product() <= MIB / 2, "all is near by now");
        }
    }
}
