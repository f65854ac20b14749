//! Keeps the cluster informed of what this node caches, and takes in what peers announce. A blob is withdrawn before it
//! is deleted.

use std::sync::Arc;
use std::time::Duration;

use crate::announcements::UpdateMode;
use crate::config::Config;
use crate::context::Timer;
use crate::grid::{GROUP, Object, Pieces, group_of};
use crate::place::Place;
use crate::port::{Command, Failure};
use crate::protocol::{HolderUpdate, PieceAttestation, Report, Summary};
use crate::rules::Rule;
use crate::scheduler::Scheduler;
use crate::view::{Peer, View};

/// How often the deletion of a blob that is being uploaded is tried, and for how many eviction notices.
const UNLINK_RETRY: Duration = Duration::from_secs(1);
const MAX_NOTICES: u32 = 6;

impl Scheduler {
    pub(super) fn restored(
        &mut self,
        object: Object,
        size: Option<u64>,
        pieces: Vec<(u32, PieceAttestation)>,
        verified: bool,
    ) {
        let blob = self.track(object);
        blob.size.learn(size);
        if verified {
            blob.mark_verified();
        }
        for (piece, attestation) in pieces {
            // A download for peers could fail again and again, and would hide this copy from them. They ask once more.
            if self.downloads.is(object.at(piece), |download| !download.has_readers()) {
                self.abandon(object.at(piece));
            }
            let blob = self.catalog.entry(object);
            if self.downloads.get(object.at(piece)).is_none() && blob.insert(piece) {
                blob.attestations.attested(piece, attestation);
                self.plan_update(object, group_of(piece), UpdateMode::Add);
            }
        }
        self.announcements.plan_summary(&mut self.cx);
    }

    pub(super) fn lost(&mut self, at: Place) {
        if self.catalog.has(at) {
            self.catalog.entry(at.object).remove(at.piece);
            for id in self.uploads.dequeue(at) {
                self.uploads.refuse(&mut self.cx, id, at);
            }
            self.plan_update(at.object, at.group(), UpdateMode::Replace);
            if self.catalog.get(at.object).have().is_empty() {
                self.announcements.plan_summary(&mut self.cx);
            }
        }
    }

    /// Forgets the pieces of an idle blob to save memory, and tells no peer. The driver restores them before it passes
    /// on a request.
    pub fn set_aside(&mut self, object: Object) {
        let blob = self.catalog.get(object);
        let is_in_use = self.downloads.is_active(object) || self.uploads.serves(object) || self.readers.has_any(object);
        if blob.have().is_empty() || blob.withdrawn.is_some() || is_in_use {
            return;
        }
        self.catalog.entry(object).clear();
        if self.directory.group_count(object) == 0 {
            self.untrack(object);
        }
    }

    /// Tells the home node that a blob of one group, which may have been set aside, is no longer cached. Follows a
    /// `step`.
    pub fn report_lost(&mut self, object: Object) {
        self.plan_update(object, 0, UpdateMode::Replace);
    }

    /// Reports a change of a group to the home node of the zone, or of the cluster if this node is the zone's.
    pub(super) fn plan_update(&mut self, object: Object, group: u32, mode: UpdateMode) {
        if mode == UpdateMode::Add && self.catalog.get(object).withdrawn.is_some() {
            return;
        }
        let homes = self.homes(object, group);
        if let Some(home) = [homes.zone, homes.all]
            .iter()
            .find_map(|ranks| self.peers.first_usable(ranks, self.cx.now))
        {
            self.announcements
                .plan_update(&mut self.cx, home, (object, group), mode);
        }
    }

    pub(super) fn send_updates(&mut self, home: Peer) {
        let groups = self.announcements.take_updates(&mut self.cx, home);
        if !groups.is_empty() {
            self.report(home, groups);
        }
    }

    pub(super) fn report(&mut self, to: Peer, groups: impl IntoIterator<Item = ((Object, u32), UpdateMode)>) {
        let update = |((object, group), mode): ((Object, u32), UpdateMode)| {
            let leased = self
                .downloads
                .in_group(object, group)
                .filter(|(_, download)| download.lease_from().is_some());
            let masks = |have: &Pieces| (have.in_group(group), leased.map(|(at, _)| at).collect());
            let (have, reading) = self.catalog.get(object).advertised().map(masks).unwrap_or_default();
            HolderUpdate {
                object,
                group,
                have,
                reading,
                all: mode == UpdateMode::Replace,
            }
        };
        let report = Report {
            backlog: self.uploads.backlog(),
            updates: groups.into_iter().map(update).collect(),
        };
        self.cx.emit(Command::Report { to, report });
    }

    pub(super) fn view_changed(&mut self, view: Arc<View>) {
        let Config { summary, rereport, .. } = self.cx.config;
        if self.peers.set_view(&self.cx, view) {
            self.tombstones.repeat_within(&mut self.cx, summary);
        }
        let jitter = rereport.mul_f64(self.cx.rng.f64());
        self.cx.set_timer(self.cx.now + jitter, Timer::HomesMoved);
        self.downloads.wake_all();
    }

    fn cached_groups(&self, object: Object) -> Vec<u32> {
        self.catalog.get(object).have().groups().collect()
    }

    pub(super) fn report_to_new_homes(&mut self) {
        for object in self.catalog.objects() {
            for group in self.cached_groups(object) {
                if self.directory.home_moved(&self.peers, object, group) {
                    self.plan_update(object, group, UpdateMode::Add);
                }
            }
        }
    }

    /// Keeps waiting for a peer that says that its registry holds up the requested pieces.
    fn extend_for_late_registry(&mut self, peer: Peer) {
        let now = self.cx.now;
        self.requests.note_pause(&self.cx, peer);
        for request in self.requests.iter().filter(|request| request.has_late_registry(now)) {
            for at in request.scope.places(request.mask()) {
                self.downloads.note_progress(at, now);
            }
        }
    }

    /// Handles a peer's report of the pieces that it holds or reads under a lease.
    pub(super) fn reported(&mut self, from: Peer, report: &Report) {
        let now = self.cx.now;
        if self.peers.health.quarantined(&from, now) {
            return;
        }
        self.peers.health.contacted_by(&from, now);
        self.peers.health.set_backlog(from, report.backlog, now);
        // An empty report says that the peer's registry has paused, so the requests to that peer get more time.
        if report.updates.is_empty() {
            self.extend_for_late_registry(from);
        }

        for update @ &HolderUpdate {
            object, group, have, ..
        } in &report.updates
        {
            // Reports are untrusted, so groups beyond the blob's end are ignored, and those of one peer are limited.
            let exists = !self.catalog.get(object).size.excludes(group.saturating_mul(GROUP));
            if exists
                && self.directory.admit(
                    from,
                    object,
                    group,
                    !have.is_empty() && self.catalog.has_room_for(object),
                )
            {
                self.track(object);
                // Leased pieces that have arrived show that the registry serves peers, even if it fails this node.
                self.credit_trial_leases(update);
                // A peer with new pieces was probably only waiting for them, so its penalty for sending nothing ends.
                if self.directory.apply(&self.cx, from, update) {
                    self.peers.health.made_progress(&from, self.cx.config.deadline * 2, now);
                }
            }
        }
    }

    pub(super) fn send_summary(&mut self) {
        self.announcements.summary_sent(self.cx.now);
        let objects = self.catalog.summary();
        let forgotten = self.tombstones.summary(self.cx.now);
        self.cx.emit(Command::Gossip {
            summary: Summary {
                generation: self.generation,
                objects,
                forgotten,
            },
        });
    }

    pub(super) fn summarized(&mut self, from: Peer, summary: &Summary) {
        let counts = self.peers.in_view(&from) && !self.peers.health.quarantined(&from, self.cx.now);
        if counts && self.directory.apply_summary(from, summary) {
            for &(object, seconds) in &summary.forgotten {
                self.add_tombstone(object, Duration::from_secs(seconds.into()));
            }
        }
    }

    pub(super) fn add_tombstone(&mut self, object: Object, lasts: Duration) {
        if !self.tombstones.insert(object, lasts, self.cx.now) {
            return;
        }
        let copies = self
            .catalog
            .objects()
            .into_iter()
            .filter(|other| other.is_copy_of(&object.0));
        for object in copies.chain([object]) {
            for at in self.downloads.places(object, ..) {
                self.fail(at, Failure::Forgotten);
            }
            self.withdraw(object);
        }
        self.announcements.plan_summary(&mut self.cx);
        let pause = self.cx.config.summary;
        self.tombstones.repeat_within(&mut self.cx, pause);
    }

    /// Stops advertising a blob; it is served for the eviction notice, and then deleted.
    pub(super) fn withdraw(&mut self, object: Object) {
        if !self.catalog.contains(object) {
            return self.cx.emit(Command::Unlink { object });
        }
        let withdrawn @ None = &mut self.catalog.entry(object).withdrawn else {
            return;
        };
        *withdrawn = Some(self.cx.now);
        for group in self
            .cached_groups(object)
            .into_iter()
            .filter(|_| Rule::Withdraw.holds())
        {
            self.plan_update(object, group, UpdateMode::Replace);
        }
        self.announcements.plan_summary(&mut self.cx);
        self.cx
            .set_timer(self.cx.now + self.cx.config.eviction_notice, Timer::Unlink(object));
    }

    pub(super) fn unlink(&mut self, object: Object) {
        // A node that leaves keeps its cache.
        let Some(since) = self.catalog.get(object).withdrawn.filter(|_| !self.uploads.draining) else {
            return;
        };
        let now = self.cx.now;
        if self.downloads.is_active(object) && !self.tombstones.has(object, now) {
            self.catalog.entry(object).withdrawn = None;
            self.announcements.plan_summary(&mut self.cx);
        } else if self.uploads.serves(object) && now.since(since) < self.cx.config.eviction_notice * MAX_NOTICES {
            self.cx.set_timer(now + UNLINK_RETRY, Timer::Unlink(object));
        } else {
            self.catalog.entry(object).clear();
            self.cx.emit(Command::Unlink { object });
        }
    }

    /// Withdraws everything at once: the process may end as soon as its uploads have.
    pub(super) fn drain(&mut self) {
        self.uploads.draining = true;
        for object in self.catalog.objects() {
            self.withdraw(object);
        }
        while let Some(home) = self.announcements.next_home() {
            self.send_updates(home);
        }
        self.send_summary();
        self.uploads.report_drained(&mut self.cx);
    }
}
