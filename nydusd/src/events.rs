//! Recent backend errors, for the API.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::time::{Instant, SystemTime};

use nydus_host::sync::lock;
use nydusd_api::failures::Failure;
use nydusd_api::types::Events;

const MAX_ERRORS: usize = 500;

const MAX_BYTES: usize = 51_200;

/// A ring buffer of recent errors.
#[derive(Debug, Default)]
pub(crate) struct EventLog(Mutex<Ring>);

#[derive(Debug, Default)]
struct Ring {
    entries: VecDeque<String>,
    bytes: usize,
    total: usize,
    /// The number and the last of the failed reads, by mountpoint and cause.
    failures: BTreeMap<(String, &'static str), (u64, String, Instant)>,
}

impl EventLog {
    /// Adds an error, and drops the oldest ones beyond the limits.
    pub(crate) fn push(&self, text: &str) {
        let entry = format!("{} - {text}", httpdate::fmt_http_date(SystemTime::now()));
        let mut ring = lock(&self.0);
        ring.total += 1;
        ring.bytes += entry.len();
        ring.entries.push_back(entry);
        while ring.entries.len() > MAX_ERRORS || (ring.bytes > MAX_BYTES && ring.entries.len() > 1) {
            if let Some(oldest) = ring.entries.pop_front() {
                ring.bytes -= oldest.len();
            }
        }
    }

    /// Adds the error of a read, and counts it.
    pub(crate) fn push_failure(&self, mountpoint: &str, cause: &'static str, error: String) {
        self.push(&error);
        let mut ring = lock(&self.0);
        let key = (mountpoint.to_owned(), cause);
        let count = ring.failures.get(&key).map_or(0, |known| known.0);
        ring.failures.insert(key, (count + 1, error, Instant::now()));
    }

    pub(crate) fn forget(&self, mountpoint: &str) {
        lock(&self.0).failures.retain(|(of, _), _| of != mountpoint);
    }

    pub(crate) fn failures(&self) -> Vec<Failure> {
        let failures = lock(&self.0).failures.clone();
        let failure = |((mountpoint, cause), (count, error, last)): ((_, &str), (_, _, Instant))| Failure {
            mountpoint,
            cause: cause.to_owned(),
            count,
            error,
            age: last.elapsed().as_secs(),
        };
        failures.into_iter().map(failure).collect()
    }

    /// Returns the current contents.
    pub(crate) fn snapshot(&self) -> Events {
        let ring = lock(&self.0);
        Events {
            max_errors: MAX_ERRORS,
            total_errors: ring.total,
            max_size: MAX_BYTES,
            total_size: ring.bytes,
            errors: ring.entries.iter().cloned().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_keeps_latest_errors() {
        let log = EventLog::default();
        for number in 0..MAX_ERRORS + 3 {
            log.push(&format!("failure {number}"));
        }
        let events = log.snapshot();
        assert_eq!((events.errors.len(), events.total_errors), (MAX_ERRORS, MAX_ERRORS + 3));
        assert!(events.errors[0].ends_with("GMT - failure 3"), "{}", events.errors[0]);
        log.push(&"x".repeat(MAX_BYTES));
        assert_eq!(log.snapshot().errors.len(), 1);
    }
}
