//! Counts authentication challenges that no request with a token followed.
//!
//! containerd's clients look credentials up by the address they connect to. For this mirror's address nerdctl finds
//! none and silently pulls from the registry instead. The count makes that visible.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Time allowed for getting a token.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of tracked repositories.
const MAX_REPOSITORIES: usize = 4096;

/// Repositories with an open challenge, and its time.
#[derive(Debug, Default)]
pub(super) struct Challenged(HashMap<String, Instant>);

impl Challenged {
    /// Records a challenge for this repository.
    pub(super) fn record_challenge(&mut self, place: String, now: Instant) {
        if self.0.len() < MAX_REPOSITORIES {
            self.0.entry(place).or_insert(now);
        }
    }

    /// Records a request with a token.
    pub(super) fn record_token(&mut self, place: &str) {
        self.0.remove(place);
    }

    /// Removes the expired challenges and returns their number.
    pub(crate) fn expire(&mut self, now: Instant) -> u64 {
        self.0
            .extract_if(|_, since| now.saturating_duration_since(*since) >= TOKEN_TIMEOUT)
            .count() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_challenge_counts_once() {
        let mut all = Challenged::default();
        let begin = Instant::now();
        all.record_challenge("r/a".into(), begin);
        all.record_challenge("r/b".into(), begin);
        all.record_challenge("r/a".into(), begin + TOKEN_TIMEOUT);
        all.record_token("r/b");
        assert_eq!(all.expire(begin + TOKEN_TIMEOUT / 2), 0);
        assert_eq!(
            [all.expire(begin + TOKEN_TIMEOUT), all.expire(begin + TOKEN_TIMEOUT)],
            [1, 0]
        );
    }
}
