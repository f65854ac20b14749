//! A node's connections to one peer, with the limits of the daemon's pool.

use std::collections::VecDeque;

use nydus_scheduler::port::PEER_CONNECTIONS;

/// Microseconds after which an idle connection is not used again.
const IDLE_TIMEOUT: u64 = 8_000_000;

/// The connections.
#[derive(Debug, Default)]
pub struct Pool {
    /// The time at which each connection becomes idle.
    idle: Vec<u64>,
    requests: usize,
    waiting: VecDeque<u64>,
    /// When the last report is answered; they go one at a time.
    pub(crate) reported: u64,
}

impl Pool {
    /// Returns whether a call may begin; if not, [`Self::release`] returns it later.
    pub(crate) fn admit(&mut self, call: u64) -> bool {
        let has_room = self.requests < PEER_CONNECTIONS;
        if has_room {
            self.requests += 1;
        } else {
            self.waiting.push_back(call);
        }
        has_room
    }

    /// Ends a call, admitted or not; returns the one that takes its place.
    pub(crate) fn release(&mut self, call: u64) -> Option<u64> {
        if let Some(at) = self.waiting.iter().position(|waiting| *waiting == call) {
            self.waiting.remove(at);
            return None;
        }
        let next = self.waiting.pop_front();
        self.requests -= usize::from(next.is_none());
        next
    }

    /// Takes an idle connection, if there is one.
    pub(crate) fn take(&mut self, now: u64) -> bool {
        self.idle.retain(|since| now < since + IDLE_TIMEOUT);
        self.idle
            .iter()
            .rposition(|since| *since <= now)
            .map(|at| self.idle.remove(at))
            .is_some()
    }

    pub(crate) fn put(&mut self, since: u64) {
        self.idle.push(since);
    }
}
