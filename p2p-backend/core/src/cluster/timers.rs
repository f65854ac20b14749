//! The timer queue of the membership protocol.

use std::collections::BTreeMap;

use foca::Timer;
use tokio::time::Instant;

use super::member::Member;
use super::peer::Peer;

pub(crate) struct Entry {
    pub(super) timer: Timer<Member>,
    /// Whether it was postponed once already.
    pub(super) postponed: bool,
}

impl Entry {
    /// Returns the member that this timer declares down.
    pub(super) fn suspect(&self) -> Option<&Member> {
        match &self.timer {
            Timer::ChangeSuspectToDown { member_id, .. } => Some(member_id),
            _ => None,
        }
    }
}

/// Timers ordered by deadline, then by insertion.
#[derive(Default)]
pub(super) struct Timers {
    due: BTreeMap<(Instant, u64), Entry>,
    /// Insertion counter.
    set: u64,
}

impl Timers {
    pub(crate) fn len(&self) -> usize {
        self.due.len()
    }

    pub(crate) fn set(&mut self, at: Instant, entry: Entry) {
        self.set += 1;
        self.due.insert((at, self.set), entry);
    }

    /// Returns the members that this node is about to declare down.
    pub(super) fn suspects(&self) -> Vec<Member> {
        let mut suspects: Vec<Member> = self.due.values().filter_map(Entry::suspect).cloned().collect();
        suspects.sort_by_key(Member::peer);
        suspects.dedup();
        suspects
    }

    /// Cancels the timers that would declare `peer` down.
    pub(super) fn cancel_suspicion(&mut self, peer: Peer) {
        self.due
            .retain(|_, entry| entry.suspect().is_none_or(|member| member.peer() != peer));
    }

    /// Waits for the next timer and removes it; never returns if the queue is empty.
    pub(crate) async fn next(&mut self) -> Entry {
        let Some(next) = self.due.first_entry() else {
            return std::future::pending().await;
        };
        tokio::time::sleep_until(next.key().0).await;
        next.remove()
    }
}
