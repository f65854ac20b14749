//! The timer queue of the membership protocol.

use std::collections::BTreeMap;

use foca::Timer;
use tokio::time::Instant;

use super::member::Member;

/// Timers ordered by deadline, then by insertion.
#[derive(Default)]
pub(super) struct Timers {
    due: BTreeMap<(Instant, u64), Timer<Member>>,
    /// Insertion counter.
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

    /// Waits for the next timer and removes it; never returns if the queue is empty.
    pub(super) async fn next(&mut self) -> Timer<Member> {
        let Some(next) = self.due.first_entry() else { return std::future::pending().await };
        tokio::time::sleep_until(next.key().0).await;
        next.remove()
    }
}
