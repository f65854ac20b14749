//! The counters behind nydusd's backend metrics.

use std::sync::Mutex;
use std::time::Duration;

use nydus_host::sync::lock;

/// Upper bounds in milliseconds of the latency buckets; the last bucket has none.
pub(crate) const LATENCY_BOUNDS: [u64; 7] = [1, 20, 50, 100, 500, 1000, 2000];
/// Bounds in bytes below which a read falls into a size bucket; the last bucket has none.
pub(crate) const SIZE_BOUNDS: [u64; 7] = [1 << 10, 4 << 10, 16 << 10, 64 << 10, 128 << 10, 512 << 10, 1 << 20];

/// Counters of one route, supplied and read by the metrics exporter.
#[derive(Debug, Default)]
pub struct Counters(Mutex<Snapshot>);

/// A snapshot of the counters.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Snapshot {
    /// Attempts to read from a source.
    pub reads: u64,
    /// Attempts that failed.
    pub errors: u64,
    /// Bytes requested, including failed attempts.
    pub asked: u64,
    /// Total time of all attempts, in milliseconds.
    pub latency_total: u64,
    /// Attempts by latency ([`LATENCY_BOUNDS`]).
    pub latency: [u64; 8],
    /// Attempts by size ([`SIZE_BOUNDS`]).
    pub sizes: [u64; 8],
    /// Attempts by latency, then size.
    pub latency_sizes: [[u64; 8]; 8],
    /// Bytes received from mirrors and proxies.
    pub from_mirrors: u64,
    /// Bytes received from the registry, directory or store itself.
    pub from_origin: u64,
}

impl Counters {
    /// Counts one attempt to read `bytes`.
    pub(crate) fn attempt(&self, bytes: u64, took: Duration, ok: bool) {
        let millis = u64::try_from(took.as_millis()).unwrap_or(u64::MAX);
        let latency = LATENCY_BOUNDS.partition_point(|bound| millis > *bound);
        let size = SIZE_BOUNDS.partition_point(|bound| bytes >= *bound);
        let mut counts = lock(&self.0);
        counts.reads += 1;
        counts.errors += u64::from(!ok);
        counts.asked = counts.asked.wrapping_add(bytes);
        counts.latency_total += millis;
        counts.latency[latency] += 1;
        counts.sizes[size] += 1;
        counts.latency_sizes[latency][size] += 1;
    }

    /// Counts bytes that arrived.
    pub(crate) fn arrived(&self, bytes: u64, from_mirror: bool) {
        let mut counts = lock(&self.0);
        if from_mirror {
            counts.from_mirrors += bytes;
        } else {
            counts.from_origin += bytes;
        }
    }

    /// Returns all counters.
    pub fn snapshot(&self) -> Snapshot {
        *lock(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_fill_expected_buckets() {
        let counters = Counters::default();
        for (bytes, millis, latency, size) in [
            (0, 0, 0, 0),
            (1023, 1, 0, 0),
            (1024, 2, 1, 1),
            (4096, 20, 1, 2),
            (1 << 20, 2000, 6, 7),
            (9 << 20, 2001, 7, 7),
        ] {
            let before = counters.snapshot().latency_sizes[latency][size];
            counters.attempt(bytes, Duration::from_millis(millis), millis != 2);
            assert_eq!(
                counters.snapshot().latency_sizes[latency][size],
                before + 1,
                "{bytes} {millis}"
            );
        }
        let all = counters.snapshot();
        assert_eq!((all.reads, all.errors), (6, 1));
        assert_eq!(all.latency.iter().sum::<u64>(), 6);
        assert_eq!(all.sizes.iter().sum::<u64>(), 6);
    }
}
