//! Timers that the members' protocol has set.

use std::collections::BTreeMap;

use foca::Timer;
use tokio::time::Instant;

use super::member::Member;

/// Timers in the order in which they are due, and were set.
#[derive(Default)]
pub(super) struct Timers {
    due: BTreeMap<(Instant, u64), Timer<Member>>,
    /// How many were ever set.
    set: u64,
}

impl Timers {
    pub(super) fn len(&self) -> usize {
        self.due.len()
    }

    pub(super) fn set(&mut self, at: Instant, timer: Timer<Member>) {
        self.set += 1;
        self.due.insert((at, self.set), timer);
    }

    /// Waits until one is due, and takes it out; for ever while none is set.
    pub(super) async fn next(&mut self) -> Timer<Member> {
        let Some(next) = self.due.first_entry() else { return std::future::pending().await };
        tokio::time::sleep_until(next.key().0).await;
        next.remove()
    }
}
