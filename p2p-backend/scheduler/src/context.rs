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

    /// The earliest first.
    pub(crate) fn timers(&self) -> impl Iterator<Item = &(Time, Timer)> {
        self.timers.iter()
    }

    /// A timer that a handler sets for the past fires in the next step, so a mistake cannot make a step endless.
    pub(crate) fn take_due(&mut self) -> BTreeSet<(Time, Timer)> {
        let later = self
            .timers
            .split_off(&(self.now + Duration::from_micros(1), Timer::Outgoing(OutgoingId(0))));
        std::mem::replace(&mut self.timers, later)
    }
}
