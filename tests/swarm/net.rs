//! Links: each direction is a token bucket with one queue for all connections, as `tbf` is.

/// Bytes per second of 1 Mbit/s.
pub const MEGABIT: u64 = 125_000;
/// Bytes per second of 1 Gbit/s.
pub const GIGABIT: u64 = 1000 * MEGABIT;

/// Bytes that an idle link passes at once.
const BURST: u64 = 256 << 10;
/// A queue is full when it holds a burst plus this many microseconds of bytes. Both values match the benchmark's links.
const LATENCY: u64 = 50_000;

/// One direction of a link.
#[derive(Debug, Clone, Copy)]
pub struct Link {
    /// Bytes per second.
    pub rate: u64,
    /// When the queue is empty. A time in the past represents accumulated tokens.
    free: u64,
    /// Total bytes transmitted.
    pub carried: u64,
}

impl Link {
    /// Returns an idle link.
    pub fn new(rate: u64) -> Self {
        Self {
            rate,
            free: 0,
            carried: 0,
        }
    }

    fn time_for(&self, bytes: u64) -> u64 {
        (bytes * 1_000_000).div_ceil(self.rate)
    }

    /// Queues bytes at `now`; returns when the last one is transmitted, in microseconds.
    pub fn carry(&mut self, now: u64, bytes: u64) -> u64 {
        self.carried += bytes;
        self.free = self.free.max(now.saturating_sub(self.time_for(BURST))) + self.time_for(bytes);
        self.free.max(now)
    }

    /// Returns how long a small packet waits in the queue.
    pub fn delay(&self, now: u64) -> u64 {
        self.free.saturating_sub(now)
    }

    /// Whether a real queue would drop a packet.
    pub fn is_full(&self, now: u64) -> bool {
        self.delay(now) > LATENCY + self.time_for(BURST)
    }
}
