//! This is the scheduler's main loop: an event changes the components, then downloads get sources and uploads start.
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
mod distrust;
mod leasing;
mod racing;
mod reading;
mod requesting;
mod serving;
mod slow_peers;
mod sources;
mod unranged;
mod wanting;
mod widening;
mod window;

use std::time::Duration;

use crate::access::{Access, AuthCache, LaterChecks, PendingChecks};
use crate::announcements::Announcements;
use crate::bulk::BulkBlobs;
use crate::catalog::{Blob, Catalog};
use crate::clock::Clock;
use crate::config::{Config, Trust};
use crate::context::{Context, Timer};
use crate::directory::Directory;
use crate::download::{
    Backoff, Download, Downloads, OutgoingRequest, OutgoingRequests, PieceState, ReadCause, RegistryRead,
    RegistryReads, Source,
};
use crate::grid::{MAX_PIECES, Object};
use crate::peers::Peers;
use crate::place::Place;
use crate::port::{Command, Event, Failure, Order, OutgoingId, Upstream};
use crate::protocol::{Frame, Urgency};
use crate::readers::{LocalReader, Readers};
use crate::registries::{Registries, Registry};
use crate::second_read::SecondReads;
use crate::sole_reader::SoleReaderTracker;
use crate::time::Time;
use crate::tombstones::Tombstones;
use crate::upload::Uploads;
use crate::view::{Homes, Peer};
pub use reading::MAX_READ_PIECES;

const CLEANUP_INTERVAL: Duration = Duration::from_secs(60);
/// A timer that fires at least this late shows that the process was not running.
const STALL: Duration = Duration::from_millis(200);

/// The state machine that makes all download and upload decisions of one node.
#[derive(Debug)]
pub struct Scheduler {
    cx: Context,
    generation: u64,
    peers: Peers,
    catalog: Catalog,
    directory: Directory,
    downloads: Downloads,
    requests: OutgoingRequests,
    reads: RegistryReads,
    registries: Registries,
    uploads: Uploads,
    readers: Readers,
    auth: AuthCache,
    checks: PendingChecks,
    announcements: Announcements,
    tombstones: Tombstones,
    sole_reader: SoleReaderTracker,
    bulk: BulkBlobs,
    clock: Clock,
    second_reads: SecondReads,
    /// The time until which this node, as a home node, prefers leasing pieces to reading them for peers, because its
    /// disk was full or hung.
    unfit_until: Time,
    /// Whether so many pieces wait to be written to disk that no more are fetched for local readers.
    is_disk_behind: bool,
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
            auth: AuthCache::new(&cx.config),
            cx,
            generation,
            peers: Peers::new(me, now),
            catalog: Catalog::default(),
            directory: Directory::default(),
            downloads: Downloads::default(),
            requests: OutgoingRequests::default(),
            reads: RegistryReads::default(),
            registries: Registries::default(),
            uploads: Uploads::default(),
            readers: Readers::default(),
            checks: PendingChecks::default(),
            announcements: Announcements::default(),
            tombstones: Tombstones::default(),
            sole_reader: SoleReaderTracker::default(),
            bulk: BulkBlobs::default(),
            clock: Clock::default(),
            second_reads: SecondReads::default(),
            unfit_until: now,
            is_disk_behind: false,
        }
    }

    /// Takes an event, and returns the commands to carry out, in order.
    pub fn step(&mut self, now: Time, event: Event) -> Vec<Command> {
        self.advance(now);
        for (_, timer) in self.cx.take_due() {
            self.fire(timer);
        }
        self.handle(event);
        while let Some(object) = self.downloads.next_ready(|urgency| {
            self.requests
                .has_room(&self.cx, &self.peers, &self.reads, &self.bulk, &self.catalog, urgency)
        }) {
            self.schedule(object);
        }
        self.start_uploads();
        self.cx.take_commands()
    }

    /// Returns the time at which the driver has to pass the next [`Event::Tick`], which is when the earliest timer is
    /// due.
    pub fn wake(&self) -> Option<Time> {
        self.cx.timers().next().map(|(at, _)| *at)
    }

    /// Describes the timer behind [`Self::wake`], for diagnostics.
    pub fn alarm(&self) -> Option<String> {
        self.cx.timers().next().map(|(_, timer)| format!("{timer:?}"))
    }

    /// Returns each blob that is being downloaded and that no peer is requesting, with its first piece that has a
    /// source or some bytes.
    ///
    /// The driver uses this list to give up slow downloads for which no reader or peer waits any more.
    pub fn begun_without_peers(&self) -> Vec<(Object, u32)> {
        let begun = self.downloads.begun().map(|at| (at.object, at.piece));
        begun.filter(|(object, _)| !self.uploads.serves(*object)).collect()
    }

    /// Fails all downloads of a blob, without penalizing the peers or the registry that were asked. The next `step`
    /// returns the resulting commands.
    pub fn give_up(&mut self, object: Object) {
        for at in self.downloads.places(object, ..) {
            self.fail(at, Failure::Unavailable);
        }
    }

    /// Returns the state of a piece that is being downloaded.
    pub fn piece_state(&self, object: &Object, piece: u32) -> Option<PieceState> {
        let download = self.downloads.get(object.at(piece))?;
        let state = |source: &Source| match source {
            Source::Upstream(id) => match self.reads.get(*id).map(|read| read.request.upstream) {
                Some(Upstream::Registry) => PieceState::ReadingRegistry,
                _ => PieceState::ReadingMirror,
            },
            Source::Peer(_) if self.is_receiving(*source, piece) => PieceState::Receiving,
            Source::Peer(_) => PieceState::Requested,
        };
        let idle = if download.is_queued() {
            PieceState::Queued
        } else {
            PieceState::BackingOff
        };
        let leased = self
            .directory
            .is_leased(object.at(piece), self.cx.now)
            .then_some(PieceState::Leased);
        download.sources().iter().map(state).chain(leased).chain([idle]).max()
    }

    /// Whether a peer that can be asked is known to have a piece.
    pub fn has_holder(&self, object: &Object, piece: u32) -> bool {
        self.directory
            .holders(object.at(piece))
            .any(|peer| self.peers.in_view(peer) && self.usable(peer))
    }

    /// Whether a piece is still expected on a request, for diagnostics.
    pub fn expects(&self, outgoing: OutgoingId, piece: u32) -> bool {
        self.requests
            .get(outgoing)
            .is_some_and(|request| request.expects(piece))
    }

    /// Describes a download in full, for diagnostics.
    pub fn explain(&self, object: &Object, piece: u32) -> Option<String> {
        let (state, download) = self
            .piece_state(object, piece)
            .zip(self.downloads.get(object.at(piece)))?;
        Some(format!("{state:?} at {:?}: {download:?}", self.cx.now))
    }

    /// Returns the peers named in a frame that have joined so recently that its receiver may not know them. The driver
    /// sends their addresses first.
    pub fn new_in(&self, frame: &Frame) -> Vec<Peer> {
        frame
            .named()
            .filter(|peer| self.peers.is_recent(peer, self.cx.now))
            .collect()
    }

    /// Returns the size of a blob that local readers are told. It comes from the registry or, failing that, is only a
    /// peer's claim.
    pub fn known_size(&self, object: &Object) -> Option<u64> {
        self.catalog.get(*object).size.known()
    }

    /// Returns the same size as [`Self::known_size`], but `None` if that size is a peer's claim that has been
    /// contradicted.
    pub fn undoubted_size(&self, object: &Object) -> Option<u64> {
        self.catalog.get(*object).size.undoubted()
    }

    /// Whether the size of a blob is only a peer's claim.
    pub fn size_is_claimed(&self, object: &Object) -> bool {
        self.catalog.get(*object).size.claim().is_some()
    }

    /// Adds a registry to [`Config::lent`]: this node reads it with its own account, so its blobs must not be declared
    /// public to peers.
    pub fn lend(&mut self, registry: &str) {
        if !self.cx.config.lent.iter().any(|name| name == registry) {
            self.cx.config.lent.push(registry.to_owned());
        }
    }

    /// Whether this node may have peers. The result is true until a membership view shows that there are none.
    pub fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns the members that this node passes over because they were slow or did not answer.
    pub fn slow_peers(&self, now: Time) -> Vec<Peer> {
        let health = &self.peers.health;
        let members = self.peers.view().members().iter().map(|member| member.peer);
        members
            .filter(|peer| *peer != self.peers.me && !self.peers.usable(peer, now) && !health.quarantined(peer, now))
            .collect()
    }

    /// Whether this node currently lets its peers read some registry in its place, because a peer's second read was
    /// much faster than its own read.
    pub fn has_slow_route(&self, now: Time) -> bool {
        self.registries.has_any_slow_route(now)
    }

    /// Whether pieces are being fetched on demand, and not as a prefetch, for a local reader.
    pub fn has_demand(&self) -> bool {
        self.requests.in_use(&self.reads, Urgency::Demand) > 0
    }

    /// Counts the pieces that registries have begun to send to this node, by the cause of the read.
    pub fn registry_pieces(&self) -> impl Iterator<Item = (ReadCause, u64)> {
        self.reads.pieces()
    }

    /// Returns the authorization cache, which the driver needs to answer requests from cached pieces and to store the
    /// grants.
    pub fn auth_cache(&mut self) -> &mut AuthCache {
        &mut self.auth
    }

    fn advance(&mut self, now: Time) {
        let due = self.wake().map_or(now, |due| due.max(self.cx.now));
        self.cx.now = self.cx.now.max(now);
        self.compensate_stall(now.since(due));
    }

    /// Passes an event of the driver to its handler.
    fn handle(&mut self, event: Event) {
        match event {
            Event::Tick => {}
            Event::View(view) => self.view_changed(view),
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
                    pieces: pieces.start.min(end)..end,
                    terms: reader,
                };
                self.want(want, reader, size, urgency, order);
            }
            Event::Unwant { want } => self.unwant(want),
            Event::Checked { access, verdict } => self.apply_access_verdict(&access, verdict),
            Event::Sized { object, size } => self.size_confirmed(object, size),
            Event::SizeUnknown { object } => self.size_unknown(object),
            Event::Restored {
                object,
                size,
                pieces,
                sealed,
            } => self.restored(object, size, pieces, sealed),
            Event::Lost { object, piece } => self.lost(object.at(piece)),
            Event::Verified { object } => self.verified(object),
            Event::Corrupt { object, pieces } => self.corrupt(object, &pieces),
            // The blob is no longer advertised, but is served for a notice period before it is deleted.
            Event::Evict { object } => self.withdraw(object),
            // A tombstone fails the blob's downloads, evicts it, and is announced to the cluster.
            Event::Forget { object, lasts } => {
                self.tombstones.make_room();
                self.add_tombstone(object, lasts);
            }
            Event::Drain => self.drain(),
            Event::Reported { from, report } => self.reported(from, &report),
            Event::Summarized { from, summary } => self.summarized(from, &summary),
            Event::Requested {
                from,
                incoming,
                request,
            } => self.requested(from, incoming, request),
            Event::Sent { incoming, piece } => self.sent(incoming, piece),
            Event::Disconnected { incoming } => self.disconnected(incoming),
            Event::Introduced { outgoing, peer } => self.introduced(outgoing, peer),
            Event::Framed { outgoing, frame } => self.framed(outgoing, frame),
            Event::Bytes { outgoing, piece, got } => self.peer_bytes(outgoing, piece, got),
            Event::Arrived {
                outgoing,
                piece,
                sum,
                attestation,
            } => self.arrived(outgoing, piece, sum, attestation),
            Event::Ended { outgoing, end } => self.request_ended(outgoing, end),
            // The registry is sending the whole blob, so this node becomes its source for the other nodes.
            Event::RangesIgnored { object } => self.begin_whole_blob_read(object),
            Event::ReadAccepted { reading } => self.read_accepted(reading),
            Event::ReadBytes { reading, piece, got } => self.note_read_progress(reading, piece, got),
            // A second read, which races a late peer, is tracked apart from the ordinary reads.
            Event::ReadPiece { reading, sum, .. } if self.second_reads.is_running(reading) => {
                self.second_read_arrived(sum);
            }
            Event::ReadEnded { reading, end } if self.second_reads.is_running(reading) => self.second_read_failed(end),
            Event::ReadPiece { reading, piece, sum } => self.read_piece(reading, piece, sum),
            Event::ReadEnded { reading, end } => self.read_ended(reading, end),
        }
    }

    fn fire(&mut self, timer: Timer) {
        match timer {
            Timer::Outgoing(id) => self.check_request(id),
            Timer::Incoming(id) => self.keep_alive(id),
            Timer::Download(at) => self.check_progress(at),
            Timer::Retry(object) => self.downloads.wake(object),
            Timer::Report(home) => self.send_updates(home),
            Timer::Leases => self.renew_leases(),
            Timer::Summary => self.send_summary(),
            Timer::HomesMoved => self.report_to_new_homes(),
            Timer::Upload => {}
            Timer::Unlink(object) => self.unlink(object),
            Timer::Tombstones => {
                if self.tombstones.take_due(&mut self.cx) {
                    self.announcements.plan_summary(&mut self.cx);
                }
            }
            Timer::DeferredCheck(object) => self
                .checks
                .run_deferred(&mut self.cx, object, LaterChecks::StopDeferring),
            Timer::Tidy => self.clean_up(),
            Timer::Clock => self.run_clock(),
        }
    }

    /// Adjusts the timeouts after this process has not run for the duration `stall`.
    ///
    /// The peers' responses lay unread meanwhile, so that time does not count as their silence. The stall also
    /// lengthens later timeouts, because whatever delays this node may delay its peers too.
    fn compensate_stall(&mut self, stall: Duration) {
        if stall.is_zero() || self.peers.epoch() == 0 {
            return;
        }
        self.cx.timing.sample_delay(stall, self.cx.now);
        if stall < STALL {
            return;
        }
        self.requests.compensate_stall(stall);
        self.downloads.compensate_stall(stall);
        self.directory.compensate_stall(stall);
        self.peers.health.compensate_stall(stall, self.cx.now);
        if stall >= self.cx.config.peer_timeout * 2 {
            self.peers.was_absent(&self.cx);
        }
    }

    fn track(&mut self, object: Object) -> &mut Blob {
        self.downloads.track(&mut self.cx, object);
        self.directory.track(object);
        self.catalog.entry(object)
    }

    fn untrack(&mut self, object: Object) {
        self.catalog.remove(object);
        self.downloads.untrack(object);
        self.directory.untrack(object);
    }

    fn clean_up(&mut self) {
        let now = self.cx.now;
        self.peers.clean_up(now);
        self.tombstones.clean_up(now);
        self.bulk.clean_up(now);
        self.directory.clean_up(&self.peers, now);
        for object in self.catalog.objects() {
            let in_use = self.downloads.is_active(object) || self.directory.group_count(object) > 0;
            if !in_use && self.catalog.get(object).have().is_empty() {
                self.untrack(object);
            }
        }
        self.cx.set_timer(now + CLEANUP_INTERVAL, Timer::Tidy);
    }

    /// Whether no peer can deliver a blob, so that only upstream mirrors and the registry can.
    ///
    /// A peer that requests the blob shows that this node is not alone, even before that peer is in the membership
    /// view.
    fn is_alone(&self, object: Object) -> bool {
        self.peers.is_empty() && !self.uploads.serves(object)
    }

    fn usable(&self, peer: &Peer) -> bool {
        self.peers.usable(peer, self.cx.now)
    }

    /// Returns the state of the registry from which a blob is read.
    fn registry(&self, object: Object) -> &Registry {
        self.registries.get(self.catalog.origin(object))
    }

    fn has_usable_holder(&self, at: Place) -> bool {
        self.directory.holders(at).any(|peer| self.usable(peer))
    }

    fn homes(&mut self, object: Object, group: u32) -> Homes {
        self.directory.homes(&self.peers, object, group)
    }

    /// Returns the node that ranks first for a piece in this node's zone, whether or not it is usable.
    fn zone_home(&mut self, at: Place) -> Option<Peer> {
        self.homes(at.object, at.group()).zone.first().copied()
    }

    /// Begins a download or raises its urgency. Returns `None` if the piece is cached.
    fn begin(&mut self, at: Place, urgency: Urgency, order: Order) -> Option<&mut Download> {
        let jitter = self.cx.config.registry_fallback_jitter.mul_f64(self.cx.rng.f64());
        if self.catalog.has(at) {
            return None;
        }
        // Requests that were sent with a lower urgency are canceled, so that they are sent again with the new one.
        if self.downloads.is(at, |download| download.urgency() < urgency) {
            self.cancel_where(Backoff::Busy(self.cx.now), |request| {
                let is_waiting = request.expects(at.piece) && request.receiving() != Some(at.piece);
                request.scope.object == at.object && request.urgency < urgency && is_waiting
            });
        }
        self.downloads.begin(&mut self.cx, at, urgency, order, jitter);
        self.downloads.get_mut(at)
    }

    /// Updates the throughput estimates. `more` is the number of new bytes, or `None` for the first bytes of a piece.
    fn sample_throughput(&mut self, more: Option<u32>) {
        if let Some(took) = self.cx.timing.received(more, self.cx.now) {
            self.peers.health.sample_piece_time(took);
            let is_reading_registry = self.reads.iter().any(|read| read.receiving().is_some());
            self.clock
                .sample_pace(&mut self.cx, &self.peers, took, is_reading_registry);
        }
    }

    /// Caches a piece that has passed its checks, ends its download, and queues it for the peers that wait for it.
    fn complete_piece(&mut self, from: Option<OutgoingId>, at: Place) {
        let Place { object, piece } = at;
        self.cx.emit(Command::Keep { from, object, piece });
        // A reader's authorization check may have been deferred because a read of the registry would answer it as well.
        // Ending this download may stop that read, so the check may have to run now.
        self.checks.run_deferred(&mut self.cx, object, LaterChecks::MayDefer);

        let blob = self.catalog.entry(object);
        let is_first = blob.have().is_empty();
        blob.insert(piece);
        // A blob that is now complete is compared with its digest.
        if blob.needs_verification() {
            self.cx.emit(Command::Verify { object });
        }

        // Readers that do not verify get the piece if a member's signature suffices, or if this node has its own proof.
        if self.cx.config.trust == Trust::Members || blob.is_proved(piece) {
            self.cx.emit(Command::Trust {
                object,
                pieces: at.pieces(),
            });
        }

        self.end_download(at);
        self.downloads.wake(object);
        self.uploads.enqueue_waiters(at);
        // The summary that is broadcast to the cluster lists the cached blobs, which now include this one.
        if is_first {
            self.announcements.plan_summary(&mut self.cx);
        }
    }

    /// Ends a download whose piece has not arrived. Any lease for the piece is returned, and the peers that wait for it
    /// are sent away.
    fn abandon(&mut self, at: Place) {
        self.return_lease(at);
        self.end_download(at);
        self.dismiss_waiters(at);
    }

    fn fail(&mut self, at: Place, why: Failure) {
        for want in self.downloads.get(at).into_iter().flat_map(Download::readers) {
            self.cx.emit(Command::Fail {
                want,
                pieces: at.pieces(),
                why,
            });
        }
        self.abandon(at);
    }

    fn end_download(&mut self, at: Place) {
        self.second_reads.stop_for(&mut self.cx, at);
        let Some(download) = self.downloads.remove(at) else {
            return;
        };
        for source in download.sources().iter() {
            self.drop_source(*source, at);
        }
    }

    /// Tells a source that a piece is no longer needed. The request or read ends if it has no other piece to deliver.
    fn drop_source(&mut self, source: Source, at: Place) {
        match source {
            Source::Peer(id) => self.drop_from_request(id, at),
            Source::Upstream(id) => self.drop_from_read(id, at),
        }
    }

    fn is_receiving(&self, source: Source, piece: u32) -> bool {
        let receiving = match source {
            Source::Peer(id) => self.requests.get(id).and_then(OutgoingRequest::receiving),
            Source::Upstream(id) => self.reads.get(id).and_then(RegistryRead::receiving),
        };
        receiving == Some(piece)
    }
}

#[cfg(test)]
mod tests;
