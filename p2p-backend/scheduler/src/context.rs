//! What every rule needs during a step: the time, the configuration, randomness, timers and the list of commands.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::config::Config;
use crate::grid::Object;
use crate::place::Place;
use crate::port::{Command, IncomingId, OutgoingId};
use crate::protocol::Frame;
use crate::time::Time;
use crate::timing::Timing;
use crate::view::Peer;

/// A timer is never cancelled: its handler checks whether it still matters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Timer {
    Outgoing(OutgoingId),
    Incoming(IncomingId),
    Download(Place),
    Retry(Object),
    Report(Peer),
    Leases,
    Summary,
    HomesMoved,
    Upload,
    Unlink(Object),
    Tombstones,
    DeferredCheck(Object),
    Tidy,
    Clock,
}

#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) config: Config,
    pub(crate) rng: fastrand::Rng,
    pub(crate) now: Time,
    pub(crate) timing: Timing,
    timers: BTreeSet<(Time, Timer)>,
    commands: Vec<Command>,
    last_id: u64,
}

impl Context {
    pub(crate) fn new(config: Config, seed: u64, now: Time) -> Self {
        let rng = fastrand::Rng::with_seed(seed);
        Self {
            config,
            rng,
            now,
            timing: Timing::default(),
            timers: BTreeSet::new(),
            commands: Vec::new(),
            last_id: 0,
        }
    }

    /// Lengthens a timeout for a piece by what this node has measured.
    pub(crate) fn adaptive_timeout(&self, limit: Duration) -> Duration {
        limit + self.timing.piece_slack(self.now)
    }

    pub(crate) fn emit(&mut self, command: Command) {
        self.commands.push(command);
    }

    pub(crate) fn answer(&mut self, incoming: IncomingId, frame: Frame) {
        self.emit(Command::Answer { incoming, frame });
    }

    pub(crate) fn take_commands(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.commands)
    }

    pub(crate) fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    pub(crate) fn set_timer(&mut self, at: Time, timer: Timer) {
        self.timers.insert((at, timer));
    }

    /// Has the waiting downloads of a blob planned again at `at`, or earlier.
    ///
    /// One retry plans all of them, and each that still waits asks for the next. A timer for each request would
    /// therefore repeat for as long as any download waits.
    pub(crate) fn retry_by(&mut self, at: Time, object: Object) {
        let retry = Timer::Retry(object);
        let mut earlier = self.timers.range(..=(at, retry));
        if !earlier.any(|(_, timer)| *timer == retry) {
            self.set_timer(at, retry);
        }
    }

    /// The earliest first.
    pub(crate) fn timers(&self) -> impl Iterator<Item = &(Time, Timer)> {
        self.timers.iter()
    }

    /// A timer that a handler sets for the past fires in the next step, so a mistake cannot make a step endless.
    pub(crate) fn take_due(&mut self) -> BTreeSet<(Time, Timer)> {
        if self.timers.first().is_none_or(|(at, _)| *at > self.now) {
            return BTreeSet::new();
        }
        let later = self
            .timers
            .split_off(&(self.now + Duration::from_micros(1), Timer::Outgoing(OutgoingId(0))));
        std::mem::replace(&mut self.timers, later)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_of_a_blob_do_not_multiply() {
        let after = |millis| Time::default() + Duration::from_millis(millis);
        let mut cx = Context::new(Config::default(), 0, after(0));
        let blob = Object(nydus_rafs::Digest([1; 32]));
        let other = Object(nydus_rafs::Digest([2; 32]));
        for millis in 10..100 {
            cx.retry_by(after(millis), blob);
        }
        cx.retry_by(after(5), blob);
        cx.retry_by(after(20), other);

        let times: Vec<Time> = cx.timers().map(|(at, _)| *at).collect();
        assert_eq!(times, [after(5), after(10), after(20)]);
    }
}
