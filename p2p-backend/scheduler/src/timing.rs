//! Decides how long a node waits for its peers. The configured timeouts are lower bounds, which grow with two
//! measurements: the *delay* (how late the node's timers and its peers' messages are) and the *piece time* (how long 1
//! MiB takes to arrive on its link).

use std::collections::VecDeque;
use std::time::Duration;

use crate::config::Config;
use crate::grid::PIECE;
use crate::rules::Rule;
use crate::time::Time;
use crate::view::Peer;

/// A measured delay is capped at this time. A longer one is an outage, and says nothing about how late the next message
/// will be.
const MAX_DELAY: Duration = Duration::from_secs(1);
/// The longest recent delay, which lengthens the timeouts, is halved each time that this much time has passed.
const HALF_LIFE: Duration = Duration::from_secs(2);
/// So many tasks for each processor delay no answer noticeably.
const USUAL_CROWDING: u32 = 2;
/// Each further one delays a peer's answer by about this time, in which it encrypts and hashes the pieces before it.
const CROWDING_DELAY: Duration = Duration::from_millis(150);
/// A measured piece time is capped at this time (4 Mbit/s), so that a slower transfer does not lengthen the timeouts
/// without bound.
const MAX_PIECE_TIME: Duration = Duration::from_secs(2);
/// This pace (40 Mbit/s) is assumed until something was received.
const UNKNOWN_PIECE_TIME: Duration = Duration::from_millis(200);
/// The deadline for a piece is extended by the time of this many other pieces, because the piece may wait in the upload
/// queues of several nodes.
const PIECES_AHEAD: u32 = 32;
/// Before a whole piece has arrived, the piece time is guessed from at least this many bytes. Fewer may be a burst out
/// of a buffer, and seem too fast.
const MIN_SAMPLE: u64 = PIECE / 4;
/// A median is taken of this many recent samples.
const SAMPLES: usize = 24;

/// The median of the last samples. Unlike a mean or a peak, it does not follow one slow peer.
#[derive(Debug, Default)]
struct Median {
    samples: VecDeque<(Duration, Option<Peer>)>,
    value: Option<Duration>,
}

impl Median {
    /// Adds a sample. If it is `of` a peer, it replaces that peer's previous sample, so that each peer counts once.
    ///
    /// If no other samples exist, the new one can only lower the median. Otherwise a slow peer would set the value by
    /// which it is judged.
    fn add(&mut self, sample: Duration, of: Option<Peer>) {
        self.samples.retain(|(_, other)| of.is_none() || *other != of);
        self.samples.truncate(SAMPLES - 1);
        let before = self.value.filter(|_| self.samples.is_empty());
        self.samples
            .push_front((before.map_or(sample, |before| before.min(sample)), of));
        let mut times: Vec<Duration> = self.samples.iter().map(|(time, _)| *time).collect();
        self.value = Some(*times.select_nth_unstable((self.samples.len() - 1) / 2).1);
    }
}

#[derive(Debug, Default)]
pub(crate) struct Timing {
    /// The longest recent delay of a timer or a message, as it was at `peak_at`. `delay` returns what is left of it
    /// after its decay.
    peak: Duration,
    peak_at: Time,
    /// Until then, this node counts as short of processors.
    crowded_until: Time,
    /// The smoothed time to the first frame of a response.
    latency: Duration,
    /// The smoothed time in which a piece's worth of bytes arrives, from all sources together. Timeouts and windows
    /// follow it.
    piece_time: Option<Duration>,
    /// The bytes and the time that have been collected for the next sample of `piece_time` and `pace`.
    sample: (u64, Duration),
    received_at: Time,
    /// The median time that peers take to answer a request, or a step of a handshake.
    round_trip: Median,
    /// The median of the samples of `piece_time`. Peers are judged by it, because one slow peer cannot move it.
    pace: Median,
}

impl Timing {
    /// Records that a timer or a message came `late` after it was due.
    pub(crate) fn sample_delay(&mut self, late: Duration, now: Time) {
        self.peak = self.delay(now).max(late.min(MAX_DELAY));
        self.peak_at = now;
    }

    /// Records that `tasks` share each of this node's processors, and returns the delay that is expected from that.
    ///
    /// The timers do not show it, because the kernel prefers a thread that has slept. In a rollout the peers are as
    /// busy, and a node without a processor would gain nothing by doing their work.
    pub(crate) fn sample_crowding(&mut self, tasks: u32, now: Time) -> Duration {
        let delay = (CROWDING_DELAY * tasks.saturating_sub(USUAL_CROWDING)).min(MAX_DELAY);
        if !delay.is_zero() {
            self.sample_delay(delay, now);
            self.crowded_until = now + HALF_LIFE;
        }
        delay
    }

    pub(crate) fn is_crowded(&self, now: Time) -> bool {
        now < self.crowded_until
    }

    pub(crate) fn sample_latency(&mut self, took: Duration) {
        self.latency = if self.latency.is_zero() {
            took
        } else {
            (self.latency * 7 + took) / 8
        };
    }

    /// Records `more` bytes of a piece, and returns a sample of the piece time if one is complete.
    ///
    /// `more` is `None` for the first bytes of a piece, because the link may have been idle before them.
    pub(crate) fn received(&mut self, more: Option<u32>, now: Time) -> Option<Duration> {
        let gap = now.since(std::mem::replace(&mut self.received_at, now)).min(MAX_DELAY);
        self.sample = (self.sample.0 + u64::from(more?), self.sample.1 + gap);
        let took = self.sampled(PIECE)?;
        self.piece_time = Some(self.piece_time.map_or(took, |old| (old * 3 + took) / 4));
        self.discard_sample();
        Some(took)
    }

    pub(crate) fn sample_pace(&mut self, took: Duration) {
        self.pace.add(took, None);
    }

    /// Discards all samples of the pace and starts again with `took`, because the speed of this node's link has
    /// changed.
    pub(crate) fn restart_pace(&mut self, took: Duration) {
        self.pace = Median::default();
        self.sample_pace(took);
    }

    /// Discards the bytes and the time that were collected for the next sample of the piece time, so that a slow peer's
    /// bytes do not distort it.
    pub(crate) fn discard_sample(&mut self) {
        self.sample = (0, Duration::ZERO);
    }

    pub(crate) fn sample_round_trip(&mut self, peer: Peer, took: Duration) {
        self.round_trip.add(took.min(MAX_DELAY), Some(peer));
    }

    pub(crate) fn round_trip(&self) -> Option<Duration> {
        self.round_trip.value
    }

    pub(crate) fn is_measured(&self) -> bool {
        self.pace.value.is_some()
    }

    /// Returns the pace, which is the median time in which a piece arrives, or `UNKNOWN_PIECE_TIME` until that is
    /// measured.
    pub(crate) fn pace(&self) -> Duration {
        self.pace.value.unwrap_or(UNKNOWN_PIECE_TIME)
    }

    /// Returns the shortest recent sample of the pace.
    pub(crate) fn best_pace(&self) -> Duration {
        self.pace
            .samples
            .iter()
            .map(|(time, _)| *time)
            .min()
            .unwrap_or(UNKNOWN_PIECE_TIME)
    }

    fn sampled(&self, least: u64) -> Option<Duration> {
        let (bytes, took) = self.sample;
        (bytes >= least).then(|| took.mul_f64(PIECE as f64 / bytes as f64).min(MAX_PIECE_TIME))
    }

    fn delay(&self, now: Time) -> Duration {
        // This approximates an exponential decay: the peak is halved for each full `HALF_LIFE`, and falls linearly in
        // between.
        let age = now.since(self.peak_at).as_micros();
        let half_life = HALF_LIFE.as_micros();
        let step = self.peak.as_micros() >> (age / half_life).min(64);
        Duration::from_micros((step - step * (age % half_life) / (2 * half_life)) as u64)
    }

    /// Returns the smoothed piece time or, before the first full sample, an estimate from the bytes that have arrived
    /// so far.
    fn piece_time(&self) -> Option<Duration> {
        let measured = if Rule::PieceTime.holds() {
            self.piece_time
        } else {
            self.pace.value
        };
        measured.or_else(|| self.sampled(MIN_SAMPLE))
    }

    /// Returns the time in which `count` pieces arrive at this node, or zero if too little has been received to tell.
    pub(crate) fn pieces(&self, count: u32) -> Duration {
        self.piece_time().unwrap_or_default() * count
    }

    /// Returns how many pieces arrive at this node within `time`, but at least `least` and at most `most`.
    pub(crate) fn fitting(&self, time: Duration, least: usize, most: usize) -> usize {
        let fit = time.as_micros() / self.pieces(1).as_micros().max(1);
        usize::try_from(fit).unwrap_or(usize::MAX).clamp(least.min(most), most)
    }

    /// Returns how long this node waits for the first answer to a request before it also asks another holder.
    pub(crate) fn hedge(&self, config: &Config, now: Time) -> Duration {
        config.hedge.max(self.latency * 3).max(self.delay(now) * 2)
    }

    /// Returns the time that is added to a configured timeout for a peer's next message, to allow for the measured
    /// delays and a full link.
    pub(crate) fn message_slack(&self, now: Time) -> Duration {
        self.delay(now) * 4 + self.pieces(2)
    }

    /// Returns the time that is added to a configured deadline for a piece, to allow for the measured delays and the
    /// pieces queued before it.
    pub(crate) fn piece_slack(&self, now: Time) -> Duration {
        self.delay(now) * 4 + self.piece_time().unwrap_or(UNKNOWN_PIECE_TIME) * PIECES_AHEAD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn delay_lengthens_timeouts_then_decays() {
        let mut timing = Timing::default();
        let now = Time(1_000_000);
        timing.sample_delay(MS * 200, now);
        timing.sample_delay(MS, now);
        assert_eq!(timing.message_slack(now), MS * 800);
        assert_eq!(timing.message_slack(now + HALF_LIFE), MS * 400);
        assert_eq!(timing.message_slack(now + HALF_LIFE * 100), Duration::ZERO);
        timing.sample_delay(Duration::from_secs(60), now);
        assert_eq!(timing.message_slack(now), MAX_DELAY * 4);
    }

    #[test]
    fn piece_time_excludes_idle_time() {
        let mut timing = Timing::default();
        let mut now = Time(0);
        assert_eq!(timing.fitting(MS * 150, 2, 6), 6, "nothing is known yet");
        for _ in 0..4 {
            now = now + Duration::from_secs(5);
            timing.received(None, now);
            for _ in 0..16 {
                now = now + MS * 20;
                timing.received(Some(64 << 10), now);
            }
        }
        assert_eq!(timing.pieces(1), MS * 320);
        assert_eq!(timing.fitting(MS * 150, 2, 6), 2);
    }

    #[test]
    fn slow_responses_delay_hedging() {
        let mut timing = Timing::default();
        let config = Config::default();
        assert_eq!(timing.hedge(&config, Time(0)), config.hedge);
        timing.sample_latency(MS * 40);
        assert_eq!(timing.hedge(&config, Time(0)), MS * 120);
    }
}
