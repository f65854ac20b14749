//! How fast pieces arrive. A slow node that requests too much fills the queues on its link, and its sources then look silent.

use std::time::Duration;

use crate::time::Time;

/// A longer gap between pieces is idleness, not slowness.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct DownloadRate {
    /// Smoothed time between two pieces.
    gap: Duration,
    last: Time,
}

impl DownloadRate {
    pub(crate) fn piece_arrived(&mut self, now: Time) {
        let gap = now.since(std::mem::replace(&mut self.last, now)).min(PAUSE);
        self.gap = if self.gap.is_zero() { gap.min(PAUSE / 100) } else { (self.gap * 7 + gap) / 8 };
    }

    /// On a slow link a peer's frames queue behind other peers' pieces.
    pub(crate) fn peer_timeout(&self, least: Duration) -> Duration {
        least.max(self.gap * 3)
    }

    /// Returns how many pieces arrive within `ahead`: at least two, at most `most`.
    pub(crate) fn window(&self, most: usize, ahead: Duration) -> usize {
        let fit = ahead.as_micros() / self.gap.as_micros().max(1);
        usize::try_from(fit).unwrap_or(usize::MAX).clamp(2.min(most), most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_node_asks_for_less() {
        let mut rate = DownloadRate::default();
        let ahead = Duration::from_millis(150);
        assert_eq!(rate.window(6, ahead), 6, "nothing is known yet");
        (0..50).for_each(|turn| rate.piece_arrived(Time(1_000_000 + turn * 8_500)));
        assert_eq!(rate.window(6, ahead), 6);
        (0..50).for_each(|turn| rate.piece_arrived(Time(2_000_000 + turn * 170_000)));
        assert_eq!(rate.window(6, ahead), 2);
    }
}
