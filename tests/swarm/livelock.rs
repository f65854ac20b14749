//! Detects livelock: a node keeps requesting an immediate wakeup, and simulated time stands still.

use std::collections::BTreeMap;

/// Counts the events of one instant.
#[derive(Debug, Default)]
pub struct LivelockDetector {
    at: u64,
    events: u64,
    /// Counts of the sampled events, by description.
    seen: BTreeMap<String, u64>,
}

/// Events sampled beyond the limit.
const SAMPLE_SIZE: u64 = 1000;

impl LivelockDetector {
    /// Maximum events per node and instant: a simultaneous start causes a few dozen each.
    pub const MAX_EVENTS: u64 = 1000;

    /// Counts an event, named by `what`; describes the loop if this instant has too many.
    pub fn note(&mut self, now: u64, nodes: usize, what: impl FnOnce() -> String) -> Option<String> {
        if self.at != now {
            *self = Self {
                at: now,
                ..Self::default()
            };
        }
        self.events += 1;
        let beyond = self.events.checked_sub(Self::MAX_EVENTS * nodes.max(1) as u64)?;
        *self.seen.entry(what()).or_default() += 1;
        (beyond >= SAMPLE_SIZE).then(|| {
            let mut seen: Vec<(&u64, &String)> = self.seen.iter().map(|(what, count)| (count, what)).collect();
            seen.sort_unstable_by(|a, b| b.cmp(a));
            let often = seen
                .iter()
                .take(3)
                .map(|(count, what)| format!("{count} times {what}"))
                .collect::<Vec<_>>();
            format!(
                "{now} us: livelock after {} events; most frequent: {}",
                self.events,
                often.join(", ")
            )
        })
    }
}
