//! Decides how many bytes are requested ahead of the readers of large files. No I/O and no clock.
//!
//! A *round* is the time in which the readers consume one window. Its rate includes all that can limit them: the
//! origin's latency, its rate for each connection, the link, the disk and the readers themselves. From time to time
//! another size is tried for a round. A wider window stays if it raises the rate, and a narrower one if it does not
//! lower it.

use std::collections::BTreeMap;
use std::time::Duration;

/// A shorter round would measure the scheduling of threads.
const MIN_ROUND: Duration = Duration::from_millis(50);
/// A round is not believed to be more than so many times quicker than the last.
const BURST_SPEEDUP: u32 = 4;
/// The least gain for which a wider window stays.
const GAIN: f64 = 1.2;
/// The part of the rate that a narrower window must keep.
const KEPT: f64 = 0.9;
/// A rate that follows the window this closely is far from any other limit.
const PROPORTIONAL: f64 = 0.8;
/// Rounds between two trials. The pause grows with each one that fails.
const MIN_PAUSE: u32 = 2;
const MAX_PAUSE: u32 = 32;
const PAUSE_GROWTH: u32 = 4;
/// Refusals within this time answer the same burst of requests.
const BURST: Duration = Duration::from_secs(1);
/// So many in one burst are no occasional errors.
const MANY_REFUSALS: u32 = 3;
/// After this time without a reader, the size says nothing about the link.
const IDLE: Duration = Duration::from_secs(15);

/// The limits of a [`Window`]. Sizes are in bytes.
#[derive(Debug, Clone, Copy)]
pub struct Bounds {
    /// The size at the start. Only many refusals, or a trial that loses no speed, lead below it.
    pub first: u64,
    /// The smallest size.
    pub least: u64,
    /// What each reader gets, however many there are.
    pub least_share: u64,
    /// The largest size.
    pub most: u64,
    /// A window that takes longer is not widened: on a full link its requests would approach their timeouts.
    pub longest_round: Duration,
}

impl Bounds {
    /// For the callers of a mirror. The largest window covers a round of 300 ms at 25 Gbit/s.
    pub const MIRROR: Self = Self {
        first: 32 << 20,
        least: 32 << 20,
        least_share: 32 << 20,
        most: 1 << 30,
        longest_round: Duration::from_secs(5),
    };
}

/// The window that the readers of one origin share. Times are measured from any fixed instant.
#[derive(Debug)]
pub struct Window {
    bounds: Bounds,
    size: u64,
    phase: Phase,
    round: Option<Round>,
    /// Bytes to consume before the next round, because they were requested with another size.
    stale: u64,
    /// Bytes per second at the last accepted size.
    rate: Option<f64>,
    pause: u32,
    last_round: Duration,
    /// When each reader has last advanced.
    readers: BTreeMap<u64, Duration>,
    used_at: Duration,
    narrowed_at: Option<Duration>,
    /// Since then.
    refusals: u32,
}

#[derive(Debug, Clone, Copy)]
enum Phase {
    Steady { rounds_left: u32, widens_next: bool },
    Wider { from: u64, is_first_round: bool },
    Narrower { from: u64 },
}

#[derive(Debug, Clone, Copy)]
struct Round {
    began: Duration,
    bytes: u64,
    has_waited: bool,
}

impl Window {
    /// Returns one of the first size.
    pub fn new(bounds: Bounds) -> Self {
        Self {
            bounds,
            size: bounds.first,
            phase: Phase::Steady {
                rounds_left: 0,
                widens_next: true,
            },
            round: None,
            stale: 0,
            rate: None,
            pause: MIN_PAUSE,
            last_round: Duration::ZERO,
            readers: BTreeMap::new(),
            used_at: Duration::ZERO,
            narrowed_at: None,
            refusals: 0,
        }
    }

    /// Returns the bytes for all readers together.
    pub fn size(&self) -> u64 {
        self.size.max(self.least())
    }

    /// Returns the bytes for one reader.
    pub fn share(&self) -> u64 {
        self.size() / self.readers.len().max(1) as u64
    }

    /// Whether it has nothing worth keeping.
    pub fn is_idle(&self, now: Duration) -> bool {
        now.saturating_sub(self.used_at) >= IDLE
    }

    /// Reports that a reader has consumed more bytes, and whether it had to wait for any. It then requests its
    /// [share](Self::share).
    pub fn advance(&mut self, now: Duration, reader: u64, bytes: u64, has_waited: bool) {
        if self.is_idle(now) {
            *self = Self::new(self.bounds);
        }
        self.used_at = now;
        // On a slow link all requests end together. A round without the wait before that would seem very fast.
        let is_present = |seen: Duration| now.saturating_sub(seen) < 2 * self.bounds.longest_round;
        self.readers
            .retain(|id, seen| is_present(*seen) || (*id == reader && has_waited));
        if self.readers.is_empty() {
            self.round = None;
        }
        self.readers.insert(reader, now);

        // The rate is measured in rounds of at least one window of bytes, and decides the next size.
        let size = self.size();
        if let Some(round) = &mut self.round {
            round.bytes += bytes;
            round.has_waited |= has_waited;
            let took = now.saturating_sub(round.began);
            if round.bytes < size || took < MIN_ROUND {
                return;
            }

            // A round without a wait says nothing about the link: the bytes were cached, or the readers are the limit.
            if round.has_waited {
                // A single round may lie within one burst.
                let took = took.max(std::mem::replace(&mut self.last_round, took) / BURST_SPEEDUP);
                let rate = round.bytes as f64 / took.as_secs_f64();
                self.judge(rate, took);
            }
        } else {
            // Bytes that were requested with another size must drain before the next round begins.
            self.stale = self.stale.saturating_sub(bytes);
        }
        self.round = (self.stale == 0).then_some(Round {
            began: now,
            bytes: 0,
            has_waited: false,
        });
    }

    /// Reports that a reader has ended.
    pub fn leave(&mut self, reader: u64) {
        self.readers.remove(&reader);
    }

    /// Discards the current round and the next bytes, which were not requested by this window.
    pub fn skip(&mut self, bytes: u64) {
        self.round = None;
        self.stale = self.stale.max(bytes);
    }

    /// Reports that the origin or a peer has refused a request because of its load.
    pub fn narrow(&mut self, now: Duration) {
        if self.narrowed_at.is_some_and(|at| now < at + BURST) {
            self.refusals += 1;
            if self.refusals == MANY_REFUSALS && self.size() <= self.bounds.first {
                self.settle(self.size() / 2, true);
            }
            return;
        }
        self.refusals = 1;
        self.narrowed_at = Some(now);
        self.pause = MAX_PAUSE;
        let size = if let Phase::Wider { from, .. } = self.phase {
            from
        } else {
            self.halved()
        };
        self.settle(size, true);
    }

    fn least(&self) -> u64 {
        self.bounds
            .least
            .max(self.bounds.least_share * self.readers.len() as u64)
    }

    fn halved(&self) -> u64 {
        (self.size() / 2).max(self.bounds.first.min(self.size()))
    }

    /// Widens, narrows or keeps the window, by comparing the rate of the last round with the rate before it.
    fn judge(&mut self, rate: f64, took: Duration) {
        let before = self.rate.unwrap_or(rate);
        let gain = rate / before;
        let size = self.size();
        let is_quick = took * 2 <= self.bounds.longest_round;

        // `Wider` and `Narrower` are trials, which return to the size `from` unless the rate has risen or held,
        // respectively. The flag of `settle` tells whether the next trial widens.
        match self.phase {
            Phase::Wider { from, .. } if gain >= GAIN => {
                let growth = size as f64 / from as f64;
                self.rate = Some(rate);
                self.pause = MIN_PAUSE;
                if gain * 2.0 < growth {
                    self.settle(size / 2, false);
                } else {
                    let is_proportional = gain >= PROPORTIONAL * growth;
                    let factor = if is_quick && is_proportional { 4 } else { 2 };
                    self.widen(factor, took);
                }
            }
            // The first round includes the handshakes of new connections.
            Phase::Wider {
                from,
                is_first_round: true,
            } if is_quick => {
                self.phase = Phase::Wider {
                    from,
                    is_first_round: false,
                };
            }
            Phase::Wider { from, .. } => self.settle(from, false),
            Phase::Narrower { .. } if gain >= KEPT => self.try_half(is_quick),
            Phase::Narrower { from } => self.settle(from, true),
            Phase::Steady { .. } if took > 2 * self.bounds.longest_round && size > self.bounds.first => {
                self.settle(self.halved(), false);
            }
            Phase::Steady {
                rounds_left,
                widens_next,
            } => {
                self.rate = Some(f64::midpoint(before, rate));
                match rounds_left.checked_sub(1) {
                    Some(rounds_left) => {
                        self.phase = Phase::Steady {
                            rounds_left,
                            widens_next,
                        }
                    }
                    None if (widens_next && took <= self.bounds.longest_round) || size == self.least() => {
                        self.widen(2, took);
                    }
                    None => self.try_half(is_quick),
                }
            }
        }
    }

    fn widen(&mut self, factor: u64, took: Duration) {
        let from = self.size();
        if from >= self.bounds.most || took > self.bounds.longest_round {
            self.phase = Phase::Steady {
                rounds_left: MAX_PAUSE,
                widens_next: false,
            };
            return;
        }
        self.size = self.bounds.most.min(from * factor);
        self.phase = Phase::Wider {
            from,
            is_first_round: true,
        };
    }

    fn try_half(&mut self, is_quick: bool) {
        let from = self.size();
        // Less than the first size only serves to shorten the queue of a slow link.
        let is_small_enough = from <= self.bounds.first && (is_quick || self.readers.len() > 1);
        if from == self.least() || is_small_enough {
            return self.settle(from, true);
        }
        self.resize(from / 2);
        self.phase = Phase::Narrower { from };
    }

    /// Keeps a size for a while. A rate that has just grown is more likely to grow further, so the first pause ends
    /// with a wider trial.
    fn settle(&mut self, size: u64, widens_next: bool) {
        self.resize(size);
        self.rate = None;
        self.phase = Phase::Steady {
            rounds_left: self.pause,
            widens_next: widens_next || self.pause == MIN_PAUSE,
        };
        self.pause = MAX_PAUSE.min(self.pause * PAUSE_GROWTH);
    }

    fn resize(&mut self, size: u64) {
        self.skip(self.size().saturating_sub(size.max(self.least())));
        // The shares of many readers must not pass to the last of them.
        self.size = if size > self.least() {
            size
        } else {
            self.bounds.first.min(self.least())
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const BOUNDS: Bounds = Bounds {
        first: 16 * MIB,
        least: 16 * MIB,
        least_share: 2 * MIB,
        most: 512 * MIB,
        longest_round: Duration::from_secs(1),
    };

    /// A reader of requests of 1 MiB, which take 100 ms and then queue on a link.
    struct Reader {
        window: Window,
        now: Duration,
        arrivals: std::collections::VecDeque<Duration>,
        link_free: Duration,
    }

    impl Reader {
        fn new() -> Self {
            Self {
                window: Window::new(BOUNDS),
                now: Duration::ZERO,
                arrivals: [].into(),
                link_free: Duration::ZERO,
            }
        }

        /// Returns the used part of a link of `rate` MiB/s, and the median window in MiB.
        fn read(&mut self, mebibytes: u32, rate: u32) -> (f64, u64) {
            let began = self.now;
            let mut sizes = Vec::new();
            for _ in 0..mebibytes {
                while (self.arrivals.len() as u64) < self.window.share() / MIB {
                    let first_byte = self.now + Duration::from_millis(100);
                    self.link_free = self.link_free.max(first_byte) + Duration::from_secs(1) / rate;
                    self.arrivals.push_back(self.link_free);
                }
                self.now = self.now.max(self.arrivals.pop_front().unwrap());
                self.window.advance(self.now, 0, MIB, true);
                sizes.push(self.window.size() / MIB);
            }
            sizes.sort_unstable();
            (
                f64::from(mebibytes) / f64::from(rate) / (self.now - began).as_secs_f64(),
                sizes[sizes.len() / 2],
            )
        }
    }

    #[test]
    fn fills_links_without_a_long_queue() {
        for rate in [3, 12, 120, 300, 700, 1200, 3000] {
            let (used, size) = Reader::new().read(30_000, rate);
            assert!(used >= 0.8, "{used} of {rate} MiB/s");
            assert!(size <= (u64::from(rate) / 4).max(16), "{size} MiB at {rate} MiB/s");
        }
    }

    #[test]
    fn full_slow_link_gets_less_than_the_first_size() {
        let mut reader = Reader {
            window: Window::new(Bounds {
                least: 4 * MIB,
                ..BOUNDS
            }),
            ..Reader::new()
        };
        let (used, size) = reader.read(500, 12);
        assert!(used > 0.99 && size == 4, "{used} with {size} MiB");
    }

    #[test]
    fn follows_a_link_that_changes() {
        let mut reader = Reader::new();
        assert!(reader.read(10_000, 2000).1 >= 256);
        assert_eq!(reader.read(20_000, 50).1, 16);
        assert!(reader.read(20_000, 2000).1 >= 256);
    }

    #[test]
    fn burst_of_refusals_halves_once() {
        let mut reader = Reader::new();
        reader.read(3000, 100_000);
        assert_eq!(reader.window.size(), BOUNDS.most);
        (0..20).for_each(|_| reader.window.narrow(reader.now));
        assert_eq!(reader.read(5000, 100_000).1, 256);
    }

    #[test]
    fn only_many_refusals_lead_below_the_first_size() {
        let mut window = Window::new(Bounds {
            least: 4 * MIB,
            ..BOUNDS
        });
        for (second, refusals, size) in [(0, 1, 16), (2, 9, 8), (4, 1, 8), (6, 9, 4)] {
            (0..refusals).for_each(|_| window.narrow(Duration::from_secs(second)));
            assert_eq!(window.size(), size * MIB);
        }
    }

    #[test]
    fn readers_share_it_until_it_is_idle() {
        let mut reader = Reader::new();
        reader.read(3000, 100_000);
        let Reader { mut window, now, .. } = reader;
        window.advance(now, 1, 0, false);
        assert_eq!(window.share(), BOUNDS.most / 2);
        window.leave(0);
        assert_eq!(window.share(), BOUNDS.most);
        window.advance(now + IDLE, 1, 0, false);
        assert_eq!(window.share(), BOUNDS.least);
    }

    #[test]
    fn bursts_of_a_slow_link_do_not_widen_it() {
        let mut window = Window::new(BOUNDS);
        for step in 0..1000 {
            let now = Duration::from_secs(8) * ((step + 9) / 18) + Duration::from_millis(10) * step;
            window.advance(now, 0, MIB, true);
            assert_eq!(window.size(), BOUNDS.least, "{step}");
        }
    }

    #[test]
    fn reader_that_never_waits_gets_no_more() {
        let mut window = Window::new(BOUNDS);
        for step in 0..1000 {
            window.advance(Duration::from_millis(10) * step, 0, MIB, false);
            assert_eq!(window.size(), BOUNDS.least);
        }
    }
}
