//! Decides how many pieces are fetched at once.

use std::time::Duration;

use crate::grid::Object;
use crate::place::Place;
use crate::protocol::Urgency;
use crate::registries::RegistryHealth;
use crate::scheduler::Scheduler;
use crate::sole_reader::RECENT;
use crate::view::Peer;

/// A node requests no more than it can receive within this time.
const WINDOW_TIME: Duration = Duration::from_millis(150);
/// With fewer requests the link is idle whenever a source is busy. Prefetch has half, which leaves room for demand.
const MIN_WINDOW: usize = 4;
/// Unused peers are asked beyond the window while a node has fewer requests.
const SPREAD_REQUESTS: usize = 7;
/// In a larger cluster that only adds messages.
const SPREAD_MEMBERS: usize = 16;

impl Scheduler {
    /// Gives sources to the downloads of a blob, as far as the windows allow.
    pub(super) fn schedule(&mut self, object: Object) {
        let now = self.cx.now;
        let mut is_full = None;
        let mut is_starved = false;
        for at in self.downloads.in_need(object, now).into_iter().map(|piece| object.at(piece)) {
            let Some(download) = self.downloads.get(at).filter(|download| download.needs_source()) else { continue };
            let urgency = download.urgency();
            let hedges = download.wants_hedge();
            let is_owed = download.is_owed();
            // The reader waits for this piece, while those that it needs later fill the window.
            let skips_window = hedges || is_owed || self.downloads.is_next(at);
            if is_full != Some(urgency) && !skips_window && self.has_peers() {
                let least = if urgency == Urgency::Demand { MIN_WINDOW } else { MIN_WINDOW / 2 };
                let credit = self.requests.window_credit(&self.cx, object) + self.reads.queued(object);
                let window = self.cx.timing.fitting(WINDOW_TIME, least, self.cx.config.window) + credit;
                is_full = (self.downloads.fetching(object, urgency) >= window).then_some(urgency);
            }
            let waits = !skips_window
                && is_full == Some(urgency)
                && !(urgency == Urgency::Demand && self.has_unused_source(at));
            let has_room = || self.requests.has_room(&self.cx, &self.peers, &self.reads, urgency) || self.overtakes(at);
            if !(waits || is_owed || is_starved || has_room()) {
                is_starved = true;
                self.downloads.starve(object, urgency);
            }
            // Pieces that peers wait for pass those that wait for the node's window.
            if waits || (is_starved && !is_owed) {
                let long = self.cx.adaptive_timeout(2 * self.cx.config.deadline);
                self.downloads.update(at, |download| download.wait_for_window(long, now));
            } else {
                self.find_source(at, hedges);
            }
        }
    }

    /// A few blobs of a slow origin can fill the node's window. Another blob still gets the piece that its reader waits for.
    fn overtakes(&self, at: Place) -> bool {
        self.downloads.is_next(at)
            && self.has_peers()
            && self.requests.in_use(&self.reads, Urgency::Demand) < 2 * self.cx.config.node_window
    }

    /// Whether a piece can come from a peer that this node asks for nothing else. A crowd that reads in order fills its windows at the
    /// same few nodes, while the links of the others are idle.
    fn has_unused_source(&mut self, at: Place) -> bool {
        let now = self.cx.now;
        let spreads = self.peers.view().members().len() <= SPREAD_MEMBERS
 // On faster links the window moves on soon enough.
 && self.cx.timing.is_measured() && self.cx.timing.pace() * SPREAD_REQUESTS as u32 > WINDOW_TIME
            && self.requests.in_use(&self.reads, Urgency::Demand) < SPREAD_REQUESTS
            && !self.directory.is_sole_reader(self.peers.me, at.object, now - RECENT)
            && self.registries.registry_health(self.catalog.origin(at.object), now) == RegistryHealth::None;
        if !spreads {
            return false;
        }
        let home = self.homes(at.object, at.group()).zone.first().copied();
        let Some(download) = self.downloads.get(at) else { return false };
        let is_unused = |peer: &Peer| {
            self.may_request(download, peer) && self.requests.iter().all(|request| request.scope.peer != *peer)
        };
        if self.directory.holders(at).next().is_none() {
            return download.attempts.referrals == 0 && home.as_ref().is_some_and(is_unused);
        }
        self.directory.holders(at).any(|holder| {
            let has_room = self.peers.health.load(holder, now).saturating_add(1) < self.cx.config.backlog;
            has_room && is_unused(holder) && self.peers.view().are_near(&self.peers.me, holder)
        })
    }
}
