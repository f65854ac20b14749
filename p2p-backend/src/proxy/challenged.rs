//! Callers who were told to bring a token, and did not come back.
//!
//! containerd's clients look accounts up by the address that they speak to. Where that is this mirror's, nerdctl finds none, goes to the
//! registry, and the image is read past the mirror without a word. So it is counted.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// How long getting a token may take.
const PATIENCE: Duration = Duration::from_secs(30);
/// Repositories that are remembered.
const MOST: usize = 4096;

/// Repositories whose callers were told so, and when.
#[derive(Debug, Default)]
pub(super) struct Challenged(HashMap<String, Instant>);

impl Challenged {
    /// Notes that somebody without a token was told to bring one for this repository.
    pub(super) fn sent_away(&mut self, place: String, now: Instant) {
        if self.0.len() < MOST {
            self.0.entry(place).or_insert(now);
        }
    }

    /// Notes that somebody came with one.
    pub(super) fn came(&mut self, place: &str) {
        self.0.remove(place);
    }

    /// Returns how many repositories nobody came back for, and forgets them.
    pub(super) fn gone(&mut self, now: Instant) -> u64 {
        self.0.extract_if(|_, since| now.saturating_duration_since(*since) >= PATIENCE).count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_does_not_come_back_is_counted_once() {
        let (mut all, begin) = (Challenged::default(), Instant::now());
        all.sent_away("r/a".into(), begin);
        all.sent_away("r/b".into(), begin);
        all.sent_away("r/a".into(), begin + PATIENCE);
        all.came("r/b");
        assert_eq!(all.gone(begin + PATIENCE / 2), 0);
        assert_eq!([all.gone(begin + PATIENCE), all.gone(begin + PATIENCE)], [1, 0]);
    }
}
