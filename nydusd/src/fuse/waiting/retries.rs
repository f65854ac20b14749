//! Reads that failed just now, so that the kernel's repeats of them come to an end.
//!
//! A page fault whose read fails is tried once more, and ends with SIGBUS only if no signal is pending in between. Otherwise it begins
//! anew, so a program with a timer would repeat it for ever.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::Read;
use crate::fuse::NodeId;

/// A request that comes so soon after a failure repeats it. Refusals last as long.
const WINDOW: Duration = Duration::from_secs(1);

/// Failures are remembered for each MiB of a file: the usual chunk.
const CHUNK_BITS: u32 = 20;

/// Failures of one chunk that follow each other.
#[derive(Debug)]
struct Series {
    first_request: Instant,
    last_failure: Instant,
    /// A signalled reader has failed a second time.
    refuses: bool,
}

/// The series that go on.
#[derive(Debug, Default)]
pub(super) struct Retries(HashMap<(NodeId, u64), Series>);

/// What a new read has to do with earlier ones.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Repeat {
    /// It is the first.
    No,
    /// It repeats a request of this time.
    Since(Instant),
    /// It fails without a wait.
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

    /// Notes the failure of a read that came at `arrived`, in a series that began at `first_request`.
    pub(super) fn failed(
        &mut self,
        read: &Read,
        [first_request, arrived]: [Instant; 2],
        signalled: bool,
        now: Instant,
    ) {
        for chunk in read.offset >> CHUNK_BITS..=read.range().end.saturating_sub(1) >> CHUNK_BITS {
            let first = Series { first_request, last_failure: now, refuses: false };
            let series = self.0.entry((read.node, chunk)).or_insert(first);
            series.last_failure = now;
            series.refuses |= signalled && first_request < arrived;
        }
    }

    /// Forgets the series that have ended; returns whether any is left.
    pub(super) fn prune(&mut self, now: Instant) -> bool {
        self.0.retain(|_, series| now < series.last_failure + WINDOW);
        !self.0.is_empty()
    }
}
