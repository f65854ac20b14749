//! Tracks recently failed reads, to bound the kernel's retries.
//!
//! A page fault whose read fails is retried once, and raises SIGBUS only if no signal is pending in between. Otherwise
//! it starts over, so a program with a timer would retry endlessly.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::Read;
use crate::fuse::NodeId;

/// A request within this time after a failure is a retry. Refusals last as long.
const WINDOW: Duration = Duration::from_secs(1);

/// Failures are tracked per MiB of a file, the usual chunk size.
const CHUNK_BITS: u32 = 20;

/// Consecutive failures of one chunk.
#[derive(Debug)]
struct Series {
    first_request: Instant,
    last_failure: Instant,
    /// A signalled reader has failed a second time.
    refuses: bool,
}

#[derive(Debug, Default)]
pub(super) struct Retries(HashMap<(NodeId, u64), Series>);

/// How a new read relates to earlier failures.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Repeat {
    No,
    /// It retries a request that arrived at this time.
    Since(Instant),
    /// It fails at once.
    Refused,
}

impl Retries {
    /// Classifies a new read; `deadline` is that of a whole series.
    pub(super) fn check(&mut self, read: &Read, deadline: Duration, now: Instant) -> Repeat {
        let key = (read.node, read.offset >> CHUNK_BITS);
        match self.0.get(&key) {
            None => Repeat::No,
            Some(series) if series.refuses && now < series.last_failure + WINDOW => Repeat::Refused,
            Some(series) if now < (series.last_failure + WINDOW).min(series.first_request + deadline) => {
                Repeat::Since(series.first_request)
            }
            Some(_) => {
                self.0.remove(&key);
                Repeat::No
            }
        }
    }

    /// Records the failure of a read, in a series that began at `first_request`.
    pub(super) fn failed(
        &mut self,
        read: &Read,
        [first_request, arrived]: [Instant; 2],
        signalled: bool,
        now: Instant,
    ) {
        for chunk in read.offset >> CHUNK_BITS..=read.range().end.saturating_sub(1) >> CHUNK_BITS {
            let first = Series {
                first_request,
                last_failure: now,
                refuses: false,
            };
            let series = self.0.entry((read.node, chunk)).or_insert(first);
            series.last_failure = now;
            series.refuses |= signalled && first_request < arrived;
        }
    }

    /// Drops expired series; returns whether any is left.
    pub(super) fn prune(&mut self, now: Instant) -> bool {
        self.0.retain(|_, series| now < series.last_failure + WINDOW);
        !self.0.is_empty()
    }
}
