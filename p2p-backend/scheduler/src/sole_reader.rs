//! Repositories that only this node reads.
//!
//! Home nodes lease pieces to a sole reader, which saves the way through them. Once they have done nothing else for a
//! while, it reads the registry while it asks, and stops the read if the home node knows of another reader.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::protocol::Origin;
use crate::registries::repository;
use crate::time::Time;

/// A home node reports other readers within this time.
const CONFIRMED_AFTER: Duration = Duration::from_millis(500);
/// Older leases and requests do not count.
pub(crate) const RECENT: Duration = Duration::from_secs(2);

/// The times of the first and the last lease of an unbroken series.
#[derive(Debug, Default)]
pub(crate) struct SoleReaderTracker(BTreeMap<Origin, (Time, Time)>);

impl SoleReaderTracker {
    pub(crate) fn leased(&mut self, origin: &Origin, now: Time) {
        self.0.retain(|_, (_, last)| now.since(*last) < RECENT);
        self.0.entry(repository(origin).into()).or_insert((now, now)).1 = now;
    }

    pub(crate) fn shared(&mut self, origin: &Origin) {
        self.0.remove(repository(origin));
    }

    pub(crate) fn is_confirmed(&self, origin: &Origin, now: Time) -> bool {
        self.0
            .get(repository(origin))
            .is_some_and(|(first, last)| now.since(*last) < RECENT && last.since(*first) >= CONFIRMED_AFTER)
    }
}
