//! This is the scheduler's main loop: an event goes to its rule, then downloads get sources and uploads start.
//!
//! Four rules hold throughout:
//!
//! * No cycle of waits: a node that lets peers wait for a download tells them its depth (0 if it reads the registry).
//!   It then waits only for peers whose depth is smaller than any that it has announced.
//! * Every wait ends: requests time out, and a download without progress falls back to the registry.
//! * Referrals end: after a requester has been referred to other holders twice, the home node queues it for the bytes.
//!   Only a peer that has just got them from that queue can take it over.
//! * A peer's piece is not cached, served or forwarded before its hash has matched.

mod announcing;
mod dispatch;
mod distrust;
mod intake;
mod leasing;
mod racing;
mod reading;
mod requesting;
mod rivals;
mod serving;
mod slow_peers;
mod sources;
mod unranged;
mod wanting;
mod widening;
mod window;

use std::time::Duration;

use crate::access::{Access, AuthCache, LaterChecks};
use crate::announcements::UpdateMode;
use crate::bulk::FixedLimits;
use crate::catalog::SizeClaim;
use crate::config::Config;
use crate::context::{Context, Timer};
use crate::download::{Download, PieceState, ReadCause};
use crate::grid::{MAX_PIECES, Object};
use crate::node::Node;
use crate::port::{Command, Event, Failure, IncomingId, Misbehavior, OutgoingId, RegistryReadId};
use crate::protocol::{Frame, Origin, Urgency};
use crate::readers::{LocalReader, Readers};
use crate::rules::Rule;
use crate::time::Time;
use crate::traffic::Traffic;
use crate::view::Peer;
pub use reading::MAX_READ_PIECES;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// A timer that fires at least this late shows that the process was not running.
const STALL: Duration = Duration::from_millis(200);

/// The state machine that makes all download and upload decisions of one node.
#[derive(Debug)]
pub struct Scheduler {
    node: Node,
    traffic: Traffic,
    readers: Readers,
}

impl Scheduler {
    /// Creates the scheduler of node `me`, which knows no members until it gets an [`Event::View`].
    ///
    /// `generation` must rise whenever the node's cache is lost, so that peers forget what it held. `seed` determines
    /// all random choices.
    pub fn new(me: Peer, generation: u64, config: Config, seed: u64, now: Time) -> Self {
        let mut cx = Context::new(config, seed, now);
        cx.set_timer(now + CLEANUP_INTERVAL, Timer::Tidy);
        Self {
            readers: Readers::new(&cx.config),
            node: Node::new(me, generation, cx),
            traffic: Traffic::default(),
        }
    }

    /// Takes an event, and returns the commands to carry out, in order.
    pub fn step(&mut self, now: Time, event: Event) -> Vec<Command> {
        self.advance(now);
        for (_, timer) in self.node.cx.take_due() {
            self.fire(timer);
        }
        self.handle(event);
        let node = &mut self.node;
        let traffic = &mut self.traffic;
        while let Some(object) = traffic.next_ready(node) {
            window::schedule(node, traffic, &self.readers, object);
        }
        serving::start_uploads(node, traffic, &self.readers);
        node.cx.take_commands()
    }

    /// Returns the time at which the driver has to pass the next [`Event::Tick`], which is when the earliest timer is
    /// due.
    pub fn wake(&self) -> Option<Time> {
        self.node.cx.timers().next().map(|(at, _)| *at)
    }

    /// Describes the timer behind [`Self::wake`], for diagnostics.
    pub fn alarm(&self) -> Option<String> {
        self.node.cx.timers().next().map(|(_, timer)| format!("{timer:?}"))
    }

    /// Returns each blob that is being downloaded and that no peer is requesting, with its first piece that has a
    /// source or some bytes.
    ///
    /// The driver uses this list to give up slow downloads for which no reader or peer waits any more.
    pub fn begun_without_peers(&self) -> Vec<(Object, u32)> {
        let begun = self.traffic.downloads.begun().map(|at| (at.object, at.piece));
        begun
            .filter(|(object, _)| !self.traffic.uploads.serves(*object))
            .collect()
    }

    /// Fails all downloads of a blob, without penalizing the peers or the registry that were asked. The next `step`
    /// returns the resulting commands.
    pub fn give_up(&mut self, object: Object) {
        for at in self.traffic.downloads.places(object, ..) {
            self.traffic.fail(&mut self.node, at, Failure::Unavailable);
        }
    }

    /// Ends the download of a piece that no reader or peer waits for, although it has begun to arrive or is leased.
    pub fn give_up_if_unwanted(&mut self, now: Time, object: Object, piece: u32) -> Vec<Command> {
        self.advance(now);
        let at = object.at(piece);
        let has_no_readers = self.traffic.downloads.is(at, |download| !download.has_readers());
        if has_no_readers && !self.traffic.uploads.has_waiters(at) {
            self.traffic.abandon(&mut self.node, at);
        }
        self.node.cx.take_commands()
    }

    /// Returns the state of a piece that is being downloaded.
    pub fn piece_state(&self, object: &Object, piece: u32) -> Option<PieceState> {
        self.traffic.piece_state(&self.node, object.at(piece))
    }

    /// Whether a peer that can be asked is known to have a piece.
    pub fn has_holder(&self, object: &Object, piece: u32) -> bool {
        self.node
            .directory
            .holders(object.at(piece))
            .any(|peer| self.node.peers.in_view(peer) && self.node.usable(peer))
    }

    /// Returns the peers that have reported pieces of a blob to this node, as their home.
    pub fn listed_holders(&self, object: Object) -> std::collections::BTreeSet<Peer> {
        self.node.directory.all_listed_holders(object)
    }

    /// Whether a piece is still expected on a request, for diagnostics.
    pub fn expects(&self, outgoing: OutgoingId, piece: u32) -> bool {
        self.traffic
            .requests
            .get(outgoing)
            .is_some_and(|request| request.expects(piece))
    }

    /// Describes a download in full, for diagnostics.
    pub fn explain(&self, object: &Object, piece: u32) -> Option<String> {
        let state = self.piece_state(object, piece)?;
        let download = self.traffic.downloads.get(object.at(piece))?;
        Some(format!("{state:?} at {:?}: {download:?}", self.node.cx.now))
    }

    /// Returns the peers named in a frame that have joined so recently that its receiver may not know them. The driver
    /// sends their addresses first.
    pub fn new_in(&self, frame: &Frame) -> Vec<Peer> {
        frame
            .named()
            .filter(|peer| self.node.peers.is_recent(peer, self.node.cx.now))
            .collect()
    }

    /// Returns the size of a blob that local readers are told. It comes from the registry or, failing that, is only a
    /// peer's claim.
    pub fn known_size(&self, object: &Object) -> Option<u64> {
        self.node.catalog.size(*object).known()
    }

    /// Returns the same size as [`Self::known_size`], but `None` if that size is a peer's claim that has been
    /// contradicted.
    pub fn undoubted_size(&self, object: &Object) -> Option<u64> {
        self.node.catalog.size(*object).undoubted()
    }

    /// Whether the size of a blob is only a peer's claim.
    pub fn size_is_claimed(&self, object: &Object) -> bool {
        self.node.catalog.size(*object).claim().is_some()
    }

    /// Takes a peer's word for the size of a blob that it asks this node to fetch, unless a size is known.
    pub fn claim_size(&mut self, now: Time, peer: Peer, object: Object, bytes: u64) -> Vec<Command> {
        self.advance(now);
        if self.known_size(&object).is_none() {
            self.traffic
                .accept_size(&mut self.node, object, SizeClaim::by(peer, bytes));
        }
        self.step(now, Event::Tick)
    }

    /// Adds a registry to [`Config::lent`]: this node reads it with its own account, so its blobs must not be declared
    /// public to peers.
    pub fn lend(&mut self, registry: &str) {
        if !self.node.cx.config.lent.iter().any(|name| name == registry) {
            self.node.cx.config.lent.push(registry.to_owned());
        }
    }

    /// Whether this node may have peers. The result is true until a membership view shows that there are none.
    pub fn has_peers(&self) -> bool {
        !self.node.peers.is_empty()
    }

    /// Returns the members that this node passes over because they were slow or did not answer.
    pub fn slow_peers(&self, now: Time) -> Vec<Peer> {
        self.node.peers.slow(now)
    }

    /// Whether this node currently lets its peers read some registry in its place, because a peer's second read was
    /// much faster than its own read.
    pub fn has_slow_route(&self, now: Time) -> bool {
        self.node.registries.has_any_slow_route(now)
    }

    /// Whether pieces are being fetched on demand, and not as a prefetch, for a local reader.
    pub fn has_demand(&self) -> bool {
        self.traffic.requests.in_use(&self.traffic.reads, Urgency::Demand) > 0
    }

    /// Counts the pieces that registries have begun to send to this node, by the cause of the read.
    pub fn registry_pieces(&self) -> impl Iterator<Item = (ReadCause, u64)> {
        self.traffic.reads.pieces()
    }

    /// Returns the authorization cache, which the driver needs to answer requests from cached pieces and to store the
    /// grants.
    pub fn auth_cache(&mut self) -> &mut AuthCache {
        self.readers.auth_cache()
    }

    /// Forgets the pieces of an idle blob to save memory, and tells no peer. The driver restores them before it passes
    /// on a request.
    pub fn set_aside(&mut self, object: Object) {
        let blob = self.node.catalog.get(object);
        let is_in_use = self.traffic.downloads.is_active(object)
            || self.traffic.uploads.serves(object)
            || self.readers.has_any(object);
        if blob.have().is_empty() || blob.withdrawn.is_some() || is_in_use {
            return;
        }
        self.node.catalog.entry(object).clear();
        if self.node.directory.group_count(object) == 0 {
            self.traffic.untrack(&mut self.node, object);
        }
    }

    /// Tells the home node that a blob of one group, which may have been set aside, is no longer cached. Follows a
    /// `step`.
    pub fn report_lost(&mut self, object: Object) {
        announcing::plan_update(&mut self.node, object, 0, UpdateMode::Replace);
    }

    /// Quarantines a peer that the driver has found to have signed false checksums of `object`.
    pub fn distrust(&mut self, now: Time, peer: Peer, object: Object) -> Vec<Command> {
        self.advance(now);
        let Self { node, traffic, readers } = self;
        let at = object.at(0);
        distrust::quarantine(node, traffic, readers, peer, Misbehavior::FalseAttestation, at);
        self.step(now, Event::Tick)
    }

    /// Whether this node takes the whole blob if the registry ignores a range.
    pub fn takes_unranged(&self, object: Object) -> bool {
        !self.node.is_held(object) && self.node.keeper(object).is_none()
    }

    /// Tells the scheduler that the disk is full or hangs, so that this node leaves registry reads to its peers for a
    /// while.
    pub fn cannot_store(&mut self, now: Time) {
        self.node.cannot_store(now);
    }

    /// Sets whether too many received pieces wait in memory for the disk.
    ///
    /// While they do, only pieces that peers depend on are newly fetched, because a peer's response cannot be slowed
    /// down as a registry's can.
    pub fn set_disk_behind(&mut self, is_behind: bool) {
        if std::mem::replace(&mut self.node.is_disk_behind, is_behind) && !is_behind {
            self.traffic.downloads.wake_all();
        }
    }

    /// Whether peers wait for a piece of a registry read that has received nothing after `since`.
    pub fn keeps_peers_waiting(&self, reading: RegistryReadId, since: Time) -> bool {
        let is_needed = |at| self.traffic.downloads.is(at, Download::is_needed_by_peers);
        let mut reads = self.traffic.reads.of_registries();
        reads.any(|read| read.request.reading == reading && read.heard <= since && read.places().any(is_needed))
    }

    /// Returns the read of a piece if it is at another origin than that of `access`, and has received nothing after
    /// `since`.
    pub fn silent_read(&self, access: &Access, piece: u32, since: Time) -> Option<RegistryReadId> {
        let mut reads = self.traffic.reads.of_registries();
        let read = reads.find(|read| read.places().any(|at| at == access.object.at(piece)))?;
        (read.request.origin != access.origin && read.heard <= since).then_some(read.request.reading)
    }

    /// Ends a silent read, so that its pieces are read at the origins of their other readers.
    pub fn replace_read(&mut self, now: Time, reading: RegistryReadId) -> Vec<Command> {
        self.advance(now);
        reading::replace_read(&mut self.node, &mut self.traffic, &mut self.readers, reading);
        self.step(now, Event::Tick)
    }

    /// Tells the scheduler that this node cannot connect to the registry of `origin` in time. Peers then read in its
    /// place, if they can.
    pub fn cannot_connect(&mut self, now: Time, origin: &Origin) -> Vec<Command> {
        self.advance(now);
        self.node.registries.entry(origin).mark_out_of_reach(now);
        reading::leave_to_peers(&mut self.node, &mut self.traffic, origin);
        self.step(now, Event::Tick)
    }

    /// Tells the scheduler that this node has connected to the registry of `origin`, which undoes
    /// [`Self::cannot_connect`].
    pub fn can_connect(&mut self, origin: &Origin) {
        self.node.registries.entry(origin).mark_in_reach();
    }

    /// Reports a sign of life before a response: the peer has accepted the request's connection, or answered a step of
    /// its handshake.
    pub fn connecting(&mut self, now: Time, outgoing: OutgoingId) -> Vec<Command> {
        self.advance(now);
        if let Some(request) = self.traffic.requests.get_mut(outgoing) {
            request.connecting(&mut self.node.cx, &mut self.node.peers);
        }
        self.step(now, Event::Tick)
    }

    /// Reports how many tasks share each of this node's processors. With many, peers get more time.
    pub fn note_crowding(&mut self, now: Time, tasks: u32) {
        let delay = self.node.cx.timing.sample_crowding(tasks, now);
        self.traffic.clock.expect_delay(delay);
    }

    /// Sets which limits apply to bulk transfers too, because the operator has configured them explicitly.
    pub fn fix_limits(&mut self, fixed: FixedLimits) {
        self.node.bulk.fix_limits(fixed);
    }

    /// Sets whether a local reader reads a blob in bulk, which means that it adapts the number of pieces that it wants
    /// to the speed of the link.
    ///
    /// The mark expires, so the driver repeats this call whenever the reader wants more pieces.
    pub fn set_bulk(&mut self, now: Time, object: Object, is_bulk: bool) {
        if is_bulk && Rule::Widening.holds() {
            self.node.bulk.mark_own(object, now);
        } else {
            self.node.bulk.unmark_own(object, now);
        }
    }

    /// Whether requests to peers for a blob are to be marked as bulk.
    pub fn requests_in_bulk(&self, object: Object) -> bool {
        self.node.bulk.may_exceed_windows(object, self.node.cx.now)
    }

    /// Notes that a request of a peer is marked as bulk. Call it before the [`Event::Requested`] of that request.
    pub fn mark_as_bulk(&mut self, incoming: IncomingId) {
        self.node.bulk.mark_request(incoming);
    }

    /// Whether this node or a peer reads a blob in bulk.
    pub fn is_bulk(&self, object: Object) -> bool {
        self.node.is_bulk(object)
    }

    pub(crate) fn is_unranged(&self, object: Object) -> bool {
        self.node.is_unranged(object)
    }

    /// Whether the registry or a home node has just refused a request because of its load, so that a bulk reader should
    /// want less.
    pub fn is_throttled(&self, object: Object) -> bool {
        self.node.bulk.is_throttled(object, self.node.cx.now) || self.node.is_in_backoff(object)
    }

    fn advance(&mut self, now: Time) {
        let due = self.wake().map_or(now, |due| due.max(self.node.cx.now));
        self.node.cx.now = self.node.cx.now.max(now);
        self.compensate_stall(now.since(due));
    }

    /// Passes an event of the driver to its handler.
    fn handle(&mut self, event: Event) {
        let Self { node, traffic, readers } = self;
        match event {
            Event::Tick => {}
            Event::View(view) => announcing::view_changed(node, traffic, view),
            Event::Want {
                want,
                object,
                size,
                origin,
                pieces,
                urgency,
                order,
                reader,
            } => {
                let end = pieces.end.min(MAX_PIECES);
                let access = Access {
                    caller: reader.caller,
                    object,
                    origin,
                };
                let reader = LocalReader {
                    access,
                    refused: false,
                    is_silent: false,
                    pieces: pieces.start.min(end)..end,
                    urgency,
                    order,
                    terms: reader,
                };
                wanting::want(node, traffic, readers, want, reader, size);
            }
            Event::Unwant { want } => readers.unwant(node, traffic, want),
            Event::Checked { access, verdict } => readers.apply_verdict(node, traffic, &access, verdict),
            Event::Sized { object, size } => distrust::size_confirmed(node, traffic, readers, object, size),
            Event::SizeUnknown { object } => wanting::size_unknown(node, traffic, readers, object),
            Event::Restored {
                object,
                size,
                pieces,
                sealed,
            } => announcing::restored(node, traffic, object, size, pieces, sealed),
            Event::Lost { object, piece } => announcing::lost(node, &mut traffic.uploads, object.at(piece)),
            Event::Verified { object } => distrust::verified(node, traffic, readers, object),
            Event::Corrupt { object, pieces } => distrust::corrupt(node, traffic, readers, object, &pieces),
            // The blob is no longer advertised, but is served for a notice period before it is deleted.
            Event::Evict { object } => announcing::withdraw(node, object),
            // A tombstone fails the blob's downloads, evicts it, and is announced to the cluster.
            Event::Forget { object, lasts } => {
                node.tombstones.make_room();
                announcing::add_tombstone(node, traffic, object, lasts);
            }
            Event::Drain => announcing::drain(node, traffic),
            Event::Reported { from, report } => announcing::reported(node, traffic, from, &report),
            Event::Summarized { from, summary } => announcing::summarized(node, traffic, from, &summary),
            Event::Requested {
                from,
                incoming,
                request,
            } => serving::requested(node, traffic, readers, from, incoming, request),
            Event::Sent { incoming, piece } => serving::sent(node, &mut traffic.uploads, incoming, piece),
            Event::Disconnected { incoming } => serving::disconnected(node, traffic, incoming),
            Event::Introduced { outgoing, peer } => requesting::introduced(node, traffic, outgoing, peer),
            Event::Framed { outgoing, frame } => requesting::framed(node, traffic, readers, outgoing, frame),
            Event::Bytes { outgoing, piece, got } => requesting::peer_bytes(node, traffic, outgoing, piece, got),
            Event::Arrived {
                outgoing,
                piece,
                sum,
                attestation,
            } => intake::arrived(node, traffic, readers, outgoing, piece, sum, attestation),
            Event::Ended { outgoing, end } => requesting::request_ended(node, traffic, outgoing, end),
            // The registry is sending the whole blob, so this node becomes its source for the other nodes.
            Event::RangesIgnored { object } => unranged::begin_whole_blob_read(node, traffic, object),
            Event::ReadAccepted { reading } => reading::read_accepted(node, traffic, readers, reading),
            Event::ReadBytes { reading, piece, got } => {
                reading::note_read_progress(node, traffic, readers, reading, piece, got);
            }
            // A second read, which races a late peer, is tracked apart from the ordinary reads.
            Event::ReadPiece { reading, sum, .. } if traffic.second_reads.is_running(reading) => {
                intake::second_read_arrived(node, traffic, readers, sum);
            }
            Event::ReadEnded { reading, end } if traffic.second_reads.is_running(reading) => {
                racing::second_read_failed(node, traffic, end);
            }
            Event::ReadPiece { reading, piece, sum } => intake::read_piece(node, traffic, readers, reading, piece, sum),
            Event::ReadEnded { reading, end } => reading::read_ended(node, traffic, readers, reading, end),
        }
    }

    fn fire(&mut self, timer: Timer) {
        let Self { node, traffic, readers } = self;
        match timer {
            Timer::Outgoing(id) => requesting::check_request(node, traffic, id),
            Timer::Incoming(id) => serving::keep_alive(node, traffic, id),
            Timer::Download(at) => dispatch::check_progress(node, traffic, at),
            Timer::Retry(object) => traffic.downloads.wake(object),
            Timer::Report(home) => announcing::send_updates(node, traffic, home),
            Timer::Leases => leasing::renew_leases(node, traffic),
            Timer::Summary => node
                .announcements
                .send_summary(&mut node.cx, &node.catalog, &node.tombstones),
            Timer::HomesMoved => announcing::report_to_new_homes(node),
            Timer::Upload => {}
            Timer::Unlink(object) => announcing::unlink(node, traffic, object),
            Timer::Tombstones => {
                if node.tombstones.take_due(&mut node.cx) {
                    node.announcements.plan_summary(&mut node.cx);
                }
            }
            Timer::DeferredCheck(object) => readers.check_now(node, object, LaterChecks::StopDeferring),
            Timer::Tidy => self.clean_up(),
            Timer::Clock => slow_peers::run_clock(node, traffic, readers),
        }
    }

    /// Adjusts the timeouts after this process has not run for the duration `stall`.
    ///
    /// The peers' responses lay unread meanwhile, so that time does not count as their silence. The stall also
    /// lengthens later timeouts, because whatever delays this node may delay its peers too.
    fn compensate_stall(&mut self, stall: Duration) {
        let Self { node, traffic, .. } = self;
        if stall.is_zero() || node.peers.epoch() == 0 {
            return;
        }
        node.cx.timing.sample_delay(stall, node.cx.now);
        if stall < STALL {
            return;
        }
        traffic.requests.compensate_stall(stall);
        traffic.downloads.compensate_stall(stall);
        node.directory.compensate_stall(stall);
        node.peers.health.compensate_stall(stall, node.cx.now);
        if stall >= node.cx.config.peer_timeout * 2 {
            node.peers.was_absent(&node.cx);
        }
    }

    fn clean_up(&mut self) {
        let Self { node, traffic, .. } = self;
        let now = node.cx.now;
        node.peers.clean_up(now);
        node.tombstones.clean_up(now);
        node.bulk.clean_up(now);
        node.directory.clean_up(&node.peers, now);
        for object in node.catalog.objects() {
            let in_use = traffic.downloads.is_active(object) || node.directory.group_count(object) > 0;
            if !in_use && node.catalog.get(object).have().is_empty() {
                traffic.untrack(node, object);
            }
        }
        node.cx.set_timer(now + CLEANUP_INTERVAL, Timer::Tidy);
    }
}

#[cfg(test)]
mod tests;
