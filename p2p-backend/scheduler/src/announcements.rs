//! Batches and paces what this node announces: holder updates and lease renewals to home nodes, summaries to all.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::catalog::Catalog;
use crate::context::{Context, Timer};
use crate::grid::Object;
use crate::port::Command;
use crate::protocol::{MAX_UPDATES, Summary};
use crate::time::Time;
use crate::tombstones::Tombstones;
use crate::view::Peer;

/// What a holder update does to the home node's record of this node's pieces in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) enum UpdateMode {
    #[default]
    Add,
    /// The update lists all pieces, because some were lost. It overrides `Add` within one report.
    Replace,
}

/// A group of a blob, and how it is reported.
pub(crate) type Update = ((Object, u32), UpdateMode);

#[derive(Debug, Default)]
pub(crate) struct Announcements {
    generation: u64,
    /// Changed groups by home node.
    updates: BTreeMap<Peer, BTreeMap<(Object, u32), UpdateMode>>,
    renewal_planned: bool,
    renewed: BTreeSet<(Peer, Object, u32)>,
    summary_planned: bool,
    last_summary: Option<Time>,
}

impl Announcements {
    pub(crate) fn new(generation: u64) -> Self {
        Self {
            generation,
            ..Self::default()
        }
    }

    pub(crate) fn plan_update(&mut self, cx: &mut Context, home: Peer, group: (Object, u32), mode: UpdateMode) {
        let updates = self.updates.entry(home).or_default();
        if updates.is_empty() {
            cx.set_timer(cx.now + cx.config.report, Timer::Report(home));
        }
        let planned = updates.entry(group).or_default();
        *planned = mode.max(*planned);
    }

    pub(crate) fn next_home(&self) -> Option<Peer> {
        self.updates.keys().next().copied()
    }

    /// Takes as many as fit into one report.
    pub(crate) fn take_updates(&mut self, cx: &mut Context, home: Peer) -> BTreeMap<(Object, u32), UpdateMode> {
        let mut updates = self.updates.remove(&home).unwrap_or_default();
        if let Some(rest) = updates.keys().nth(MAX_UPDATES).copied() {
            self.updates.insert(home, updates.split_off(&rest));
            cx.set_timer(cx.now + cx.config.report, Timer::Report(home));
        }
        updates
    }

    pub(crate) fn plan_renewal(&mut self, cx: &mut Context, after: Duration) {
        if !std::mem::replace(&mut self.renewal_planned, true) {
            cx.set_timer(cx.now + after, Timer::Leases);
        }
    }

    /// Returns the leases to report. One that has ended is reported once more, because reports can overtake each other.
    pub(crate) fn renew(&mut self, cx: &mut Context, held: BTreeSet<(Peer, Object, u32)>) -> Vec<(Peer, Object, u32)> {
        let due: Vec<_> = held.union(&self.renewed).copied().collect();
        self.renewed = held;
        self.renewal_planned = false;
        if !due.is_empty() {
            self.plan_renewal(cx, cx.config.keepalive_interval);
        }
        due
    }

    pub(crate) fn plan_summary(&mut self, cx: &mut Context) {
        if !std::mem::replace(&mut self.summary_planned, true) {
            let jitter = cx.config.summary.mul_f64(cx.rng.f64());
            // Peers drop summaries that come more often.
            let earliest = self.last_summary.map_or(cx.now, |last| last + cx.config.summary);
            cx.set_timer(earliest.max(cx.now + jitter), Timer::Summary);
        }
    }

    pub(crate) fn send_summary(&mut self, cx: &mut Context, catalog: &Catalog, tombstones: &Tombstones) {
        self.summary_planned = false;
        self.last_summary = Some(cx.now);
        let summary = Summary {
            generation: self.generation,
            objects: catalog.summary(),
            forgotten: tombstones.summary(cx.now),
        };
        cx.emit(Command::Gossip { summary });
    }
}
