//! Serves the requests of peers. For each piece, this node sends it, lets the peer wait for its download, refers to a
//! holder, or refuses.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::access::Access;
use crate::catalog::NamedBy;
use crate::context::Timer;
use crate::directory::CountedCopies;
use crate::download::{Download, Source};
use crate::grid::{Mask, Object, PIECE};
use crate::place::{Place, Scope};
use crate::port::{Command, Incident, IncomingId, Order};
use crate::protocol::{Frame, HaveMap, Holder, PASSES_OVER, PieceRequest, RequestMode, Size, Urgency};
use crate::scheduler::Scheduler;
use crate::upload::IncomingRequest;
use crate::view::Peer;

/// The longest delay of a request's first keepalive, which must arrive before the peer asks a second source.
const FIRST_KEEPALIVE: Duration = Duration::from_millis(20);
/// A registry that sends nothing for this long counts as late. Waiting peers are told so, and extend their deadlines.
const REGISTRY_LATE: Duration = Duration::from_millis(500);
/// The value of `retry_after`, in milliseconds, with which a keepalive says that the registry is late.
pub(super) const HELD_UP: u32 = 1;
/// The upload of a piece is aborted after this time, which cuts off a receiver that is slower than 17 KiB/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);

impl Scheduler {
    /// Handles a peer's piece request: refuses it, or answers it as a home node or as a holder.
    pub(super) fn requested(&mut self, peer: Peer, incoming: IncomingId, request: PieceRequest) {
        let PieceRequest { object, mask, .. } = request;
        let scope = Scope {
            peer,
            object,
            group: request.group,
            mode: request.mode,
        };
        let now = self.cx.now;
        self.peers.health.contacted_by(&peer, now);
        // Such a request is a ping, by which the peer says that it has read the registry much faster than this node.
        if scope.mode == RequestMode::CachedOnly && request.below == PASSES_OVER {
            // If one of its reads is indeed late, this node gives up all its reads of that registry.
            self.concede_race(object);
        }

        // If a registry ignores ranges, one node, the keeper, reads the whole blob and acts as the home of all pieces.
        let as_keeper = self.is_asked_as_keeper(scope);
        let as_home = as_keeper || (scope.is_to_home() && self.may_be_home(scope));
        let missing = mask.without(self.catalog.get(scope.object).have().in_group(scope.group));
        // A bulk request is refused if this home node has used up its share of the cluster's registry reads.
        let is_bulk = self.bulk.take_mark(incoming);
        let refusal = self.refusal(scope, &request, missing, as_home).or_else(|| {
            let is_busy = is_bulk && as_home && !self.admit_bulk(scope, missing);
            is_busy.then_some(Frame::Busy {
                mask,
                holders: Vec::new(),
            })
        });
        if let Some(frame) = refusal {
            self.cx.answer(incoming, frame);
            return self.cx.emit(Command::Close { incoming });
        }

        self.uploads.accept(incoming, scope, &request, now);
        if as_home {
            // A peer that asks for pieces that are leased to it has given up reading them, so its lease ends.
            // Otherwise this node would wait for that peer, and the peer for this node, until the lease expires.
            self.directory.end_lease(scope, missing);
        }
        self.note_requester(peer, request);
        if is_bulk {
            self.bulk.mark_for_peer(object, now);
        }

        // If the blob is public, saying so saves the peer an access check at the registry.
        self.declare_public(incoming);
        if as_keeper {
            self.become_keeper(scope.object);
        }

        if as_home {
            self.answer_as_home(incoming, mask, missing);
            // The peer will soon hold these pieces, so later requesters can be referred to it.
            self.directory.expect(scope, mask, now);
        } else {
            self.answer_as_holder(incoming, mask, missing);
        }
        self.uploads.close_if_done(&mut self.cx, incoming);
        self.plan_first_keepalive(incoming);
    }

    fn plan_first_keepalive(&mut self, incoming: IncomingId) {
        if let Some(request) = self.uploads.get(incoming) {
            // If the peer has to wait for a download, its first keepalive is sent at once. That tells the peer its
            // depth, which it needs before other peers can wait at it in turn.
            let delay = if request.waiting().is_empty() {
                FIRST_KEEPALIVE
            } else {
                Duration::ZERO
            };
            self.cx.set_timer(self.cx.now + delay, Timer::Incoming(incoming));
        }
    }

    /// Whether an honest peer could take this node for the home node. Without this check, any peer could make this node
    /// read anything.
    fn may_be_home(&mut self, scope: Scope) -> bool {
        let homes = self.homes(scope.object, scope.group);
        let ranks = || homes.all.iter().chain(&homes.zone);
        ranks().any(|peer| *peer == self.peers.me) || ranks().all(|peer| !self.usable(peer))
    }

    fn refusal(&self, scope: Scope, request: &PieceRequest, missing: Mask, as_home: bool) -> Option<Frame> {
        let object = scope.object;
        let mask = request.mask;
        let now = self.cx.now;
        let config = &self.cx.config;
        let beyond_end = |piece: u32| {
            request.size.is_some_and(|size| u64::from(piece) * PIECE >= size.max(1))
                || self.catalog.get(object).size.excludes(piece)
        };
        let has_room = self.uploads.has_room_for(&scope.peer, config) && self.catalog.has_room_for(object);
        if self.uploads.draining || mask.pieces(scope.group).any(beyond_end) {
            Some(Frame::Gone { mask })
        } else if self.tombstones.has(object, now) || (!missing.is_empty() && !config.reads(&request.origin)) {
            Some(Frame::Denied { mask })
        } else if !has_room || self.peers.health.quarantined(&scope.peer, now) {
            Some(Frame::Busy {
                mask,
                holders: Vec::new(),
            })
        } else {
            (!as_home && !self.catalog.contains(object)).then_some(Frame::Gone { mask })
        }
    }

    /// Records the pieces and the backlog that a request states for its sender. Otherwise only the earliest holders
    /// would be known.
    fn note_requester(&mut self, peer: Peer, request: PieceRequest) {
        let now = self.cx.now;
        // The size and the origin are only hints, and are ignored for a registry that this node may not read.
        let is_configured = self.cx.config.reads(&request.origin);
        let blob = self.track(request.object);
        if is_configured {
            blob.size.note_requested(request.size);
            blob.offer_origin(&request.origin, NamedBy::Peer);
        }

        let have = blob.bound(request.have);
        // The request replaces what this node knew of the peer's pieces. Only pieces leased to the peer still count as
        // coming there, so that this node can ask the peer for them before they are complete.
        let coming = self.directory.coming_by_lease(request.object, &peer, now);
        let neighbours = self.directory.neighbours_mut(request.object);
        // A peer with new pieces was probably only waiting for them, so its penalty for sending nothing ends.
        if neighbours
            .get(&peer)
            .is_some_and(|before| have.len() > before.have.len())
        {
            self.peers.health.made_progress(&peer, self.cx.config.deadline * 2, now);
        }
        let neighbour = neighbours.entry(&self.cx, peer);
        neighbour.have = have;
        neighbour.coming = coming;

        // A request for cached copies may come from a node that only searches on behalf of others, so its sender
        // is not recorded as reading the blob.
        if request.mode != RequestMode::CachedOnly {
            neighbour.read_at = Some(now);
        }
        // If this node knew the peer only from another peer's word, the request confirms that it exists.
        self.peers.unconfirmed.met(&peer);
        self.peers.health.set_backlog(peer, request.backlog, now);
    }

    /// Tells a peer that waits for authorization that the blob is public, which saves the peer a request to the
    /// registry.
    ///
    /// This node says so only if it has had that answer from the registry itself, and not from another peer.
    fn declare_public(&mut self, id: IncomingId) {
        let Some(request) = self.uploads.get_mut(id) else {
            return;
        };
        let blob = self.catalog.get(request.scope.object);
        if let (Some(size), None, Some(grant)) = (blob.size.any(), blob.size.claim(), &blob.registry.public)
            && grant.size.is_none_or(|granted| granted == size)
            && !self
                .auth
                .is_refused(&Access::anonymous(request.scope.object, grant.origin.clone()))
            && request
                .origin_awaiting_grant
                .take_if(|asked| *asked == grant.origin && grant.until > self.cx.now)
                .is_some()
        {
            let lasts = u32::try_from(grant.until.since(self.cx.now).as_secs()).unwrap_or(u32::MAX);
            self.cx.answer(id, Frame::Public { size, lasts });
        }
    }

    /// Answers a request without starting a new download: each piece is queued for upload, waits for a running
    /// download, or is refused. `missing` is the part of `mask` that is not cached.
    fn answer_as_holder(&mut self, id: IncomingId, mask: Mask, missing: Mask) {
        let Some(&IncomingRequest {
            scope, below, urgency, ..
        }) = self.uploads.get(id)
        else {
            return;
        };
        let mut busy = Mask::NONE;
        let mut gone = Mask::NONE;
        // A search for cached copies is served at any backlog, because its sender would otherwise read the registry.
        let skips_limit = scope.mode == RequestMode::CachedOnly;
        for at in scope.places(mask) {
            let is_cached = !missing.has(at.piece);
            // If the peer needs the piece now and this node is only prefetching it, the download gets the peer's higher
            // urgency.
            if scope.mode == RequestMode::Holder && self.downloads.is(at, |download| download.urgency() < urgency) {
                self.begin(at, urgency, Order::InOrder);
            }

            // Peers stop asking a holder whose backlog reaches `config.backlog`. They know only an older value,
            // so this node accepts up to twice as much.
            if is_cached && (skips_limit || u32::from(self.uploads.backlog()) < 2 * self.cx.config.backlog) {
                self.uploads.enqueue(id, at);
            } else if self.depth(at).is_some_and(|depth| depth < below) && self.admits_waiter(at, scope.peer) {
                // The download is fewer than `below` hops from the registry, so waiting for it cannot form a cycle.
                self.add_waiter(id, at);
            } else if is_cached || self.downloads.get(at).is_some() {
                busy = busy.or(at.mask());
            } else {
                gone = gone.or(at.mask());
            }
        }

        if !busy.is_empty() {
            self.answer_busy(id, busy);
        }
        if !gone.is_empty() {
            self.cx.answer(id, Frame::Gone { mask: gone });
        }
    }

    /// Answers a request as the home node, which is responsible for getting the pieces of `mask` into the cluster. Each
    /// piece is referred to a holder, leased to the requester, uploaded, or downloaded while the requester waits.
    fn answer_as_home(&mut self, id: IncomingId, mut mask: Mask, missing: Mask) {
        let Some(&IncomingRequest {
            scope,
            urgency,
            below,
            can_read,
            ..
        }) = self.uploads.get(id)
        else {
            return;
        };

        // Pieces that other holders can supply are referred to them, if the request's mode allows that.
        let cached = mask.without(missing);
        if scope.mode == RequestMode::Home {
            mask = mask.without(self.refer(id, scope, below, cached, missing));
        }

        // If this node's route to the registry is slow and the requester can read the registry itself, this node gives
        // up its own reads, because a piece that is being read cannot be leased.
        if can_read && self.registry(scope.object).has_slow_route(self.cx.now) {
            for at in scope.places(mask) {
                self.make_way(at);
            }
        }

        // A lease lets the requester read the missing pieces from the registry, which leaves only the cached ones.
        if self.lease_to_requester(id, mask.and(missing)) {
            mask = mask.and(cached);
        }

        for at in scope.places(mask) {
            if cached.has(at.piece) {
                self.uploads.enqueue(id, at);
                continue;
            }

            // If this node cannot connect to the registry, it drops a read that has no bytes yet, so that the piece is
            // planned again and leased to a waiting peer.
            if can_read
                && self.registry(at.object).is_out_of_reach(self.cx.now)
                && self.downloads.is(at, Download::can_be_leased)
            {
                self.drop_unstarted_read(at);
            }
            if let Some(download) = self.begin(at, urgency, Order::InOrder) {
                // This keeps the download alive without a local reader, and exempts it from the request windows.
                download.for_peers = true;
            }

            // The depth is the download's distance from the registry. At the requester's limit `below` or beyond, the
            // download might itself be waiting for the requester, which would be a deadlock.
            if self.depth(at).is_some_and(|depth| depth >= below) {
                self.answer_busy(id, at.mask());
            } else {
                self.add_waiter(id, at);
            }
        }
    }

    /// Refers the requester to the holders of pieces, and returns the referred pieces.
    ///
    /// A missing piece is normally referred only to peers that have it cached. Peers that are still downloading it are
    /// named too if the piece is leased, or if no more peers may wait for it here. A piece that this node has cached is
    /// referred only while this node is busy.
    fn refer(&mut self, id: IncomingId, scope: Scope, below: u8, cached: Mask, missing: Mask) -> Mask {
        let now = self.cx.now;
        // Only a sample of the holders is considered, so a random start spreads the referrals over all of them.
        let start = self.random_peer();
        let is_busy = u32::from(self.uploads.backlog()) + cached.len() > self.cx.config.backlog;
        let leased = self.directory.live_leases(scope.object, scope.group, now);
        let eager: Mask = scope
            .places(missing)
            .filter(|at| leased.has(at.piece) || self.has_most_waiters(*at))
            .collect();
        let eager = if is_busy { eager.or(cached) } else { eager };
        let Some(group) = self.directory.group(scope.object, scope.group) else {
            return Mask::NONE;
        };
        let load = |peer: &Peer| self.may_refer(peer, scope).then(|| self.peers.health.load(peer, now));

        // A `below` under `PASSES_OVER` limits the downloads for which the requester may wait, so it is referred only
        // to complete copies.
        let eager_copies = if below < PASSES_OVER {
            CountedCopies::CompleteOnly
        } else {
            CountedCopies::AlsoExpected
        };
        let referrals = [
            group.refer(
                missing.without(eager),
                start,
                CountedCopies::CompleteOnly,
                load,
                &self.cx,
            ),
            group.refer(eager, start, eager_copies, load, &self.cx),
        ];
        referrals.into_iter().fold(Mask::NONE, |referred, (mask, holders)| {
            let Some(first) = holders.first() else { return referred };
            // The best holder is charged for the pieces at once, so that later referrals prefer others.
            self.peers
                .health
                .add_backlog(first.peer, first.have.or(first.coming).and(mask).len(), now);
            self.cx.answer(id, Frame::Refer { mask, holders });
            self.cx.emit(Command::Count(Incident::Referral));
            referred.or(mask)
        })
    }

    fn may_refer(&self, holder: &Peer, scope: Scope) -> bool {
        *holder != scope.peer && self.usable(holder) && self.peers.may_name(holder, &scope.peer)
    }

    fn random_peer(&mut self) -> Peer {
        Peer(std::array::from_fn(|_| self.cx.rng.u8(..)))
    }

    fn answer_busy(&mut self, id: IncomingId, mask: Mask) {
        let Some(request) = self.uploads.get(id) else { return };
        let holders = self
            .directory
            .alternatives(&mut self.cx, &self.peers, request.scope, mask);
        self.cx.answer(id, Frame::Busy { mask, holders });
    }

    fn depth(&self, at: Place) -> Option<u8> {
        let download = self.downloads.get(at)?;
        download.depth().or_else(|| {
            self.directory
                .is_leased(at, self.cx.now)
                .then(|| download.lessor_depth())
        })
    }

    fn has_most_waiters(&self, at: Place) -> bool {
        self.uploads.has_most_waiters(at, self.peers.view(), &self.cx.config)
    }

    /// Whether a peer may wait at this node for a piece.
    ///
    /// The limit on waiting peers is lifted while the registry is late, because a peer that is turned away for long
    /// would read the registry too. The home node that leased the piece to this node is always admitted, because all
    /// peers that ask that home node depend on its copy.
    fn admits_waiter(&self, at: Place, peer: Peer) -> bool {
        !self.has_most_waiters(at) || self.is_held_up(at, REGISTRY_LATE) || self.downloads.lessor(at) == Some(peer)
    }

    fn add_waiter(&mut self, id: IncomingId, at: Place) {
        self.uploads.wait(id, at);
        if let Some(depth) = self.depth(at) {
            self.downloads.update(at, |download| download.commit_depth(depth));
        }
        if self.reads.is_streaming(at) && !self.sends_only_complete(at.object) {
            self.uploads.enqueue_waiters(at);
        }
    }

    fn dismiss(&mut self, id: IncomingId, at: Place) {
        self.uploads.stop_waiting(id, at);
        self.answer_busy(id, at.mask());
        self.uploads.close_if_done(&mut self.cx, id);
    }

    pub(super) fn dismiss_waiters(&mut self, at: Place) {
        let waiters: Vec<IncomingId> = self.uploads.waiters(at).map(|(id, _)| id).collect();
        for id in waiters {
            self.dismiss(id, at);
        }
    }

    /// Sends a keepalive, which tells a peer that its pieces will come.
    ///
    /// A piece that is still being downloaded gets `Busy` instead if its depth stays unknown or is not less than
    /// the request's `below`, because waiting for it could form a cycle.
    pub(super) fn keep_alive(&mut self, id: IncomingId) {
        let now = self.cx.now;
        let sending_since = self.uploads.sending_since(id);
        let Some(request) = self.uploads.get_mut(id) else {
            return;
        };
        let scope = request.scope;
        let below = request.below;
        let waiting = request.waiting();
        let queued = request.queued();
        let is_first = !std::mem::replace(&mut request.acknowledged, true);
        let due = request.idle_since + FIRST_KEEPALIVE;
        if sending_since.is_some_and(|since| now.since(since) >= UPLOAD_TIMEOUT) {
            return self.abort(id);
        }

        // An empty report on another connection says that a response of the registry has stopped. A keepalive cannot
        // say so: none fits into the middle of a piece, and it does not tell a paused registry from a stuck route,
        // which the peer would race.
        let has_stopped = if sending_since.is_some() {
            scope
                .places(queued)
                .any(|at| self.is_held_up(at, self.cx.config.keepalive_interval))
        } else {
            scope
                .places(waiting)
                .chain(self.uploads.ahead_of(id))
                .any(|at| self.has_paused(at))
        };
        if has_stopped {
            self.report(scope.peer, []);
        }

        let mut next = now + self.cx.config.keepalive_interval;
        if sending_since.is_none() && (is_first || now >= due) {
            // The depth is a download's distance from the registry. Once it is announced, this node may wait only for
            // peers that are closer.
            let mut by_depth = BTreeMap::<u8, Mask>::new();
            for at in scope.places(waiting) {
                match self.depth(at).filter(|depth| *depth < below) {
                    Some(depth) => {
                        let mask = by_depth.entry(depth).or_default();
                        *mask = mask.or(at.mask());
                        self.downloads.update(at, |download| download.commit_depth(depth));
                    }
                    // The download may still be looking for a source, and has until `due` to find one.
                    None if now < due => next = due,
                    None => self.dismiss(id, at),
                }
            }

            // The keepalive also says if the registry has stalled on these pieces or on those ahead of them, so that
            // the peer waits longer instead of reading the same registry itself.
            let is_late = scope
                .places(waiting)
                .chain(self.uploads.ahead_of(id))
                .any(|at| self.is_held_up(at, REGISTRY_LATE));
            let held_up = if is_late { HELD_UP } else { 0 };
            self.promise_downloads(id, scope, by_depth, held_up);

            if !queued.is_empty() && now < due {
                next = due;
            } else if !queued.is_empty() {
                // Pieces that are queued behind an upload straight from the registry wait for that registry too.
                let waits_for_registry = below > 0 && self.uploads.ahead_of(id).any(|at| self.reads.is_streaming(at));
                self.cx.answer(
                    id,
                    Frame::Pending {
                        mask: queued,
                        depth: waits_for_registry.then_some(0),
                        retry_after: held_up,
                    },
                );
            }
        }

        if self.uploads.get(id).is_some() {
            self.cx.set_timer(next, Timer::Incoming(id));
        }
    }

    /// Sends one `Pending` frame for each depth of the pieces that are still being downloaded.
    fn promise_downloads(&mut self, id: IncomingId, scope: Scope, by_depth: BTreeMap<u8, Mask>, held_up: u32) {
        let now = self.cx.now;
        let registry = self.registry(scope.object);
        let backoff_end = registry.backoff(now).unwrap_or(now);
        let backoff_millis = u32::try_from(backoff_end.since(now).as_millis()).unwrap_or(u32::MAX);
        let retry_after = backoff_millis.max(held_up);

        // If this node cannot connect to the registry, it omits the depth. The peer then counts the wait against
        // this node instead of the registry, and turns to another source sooner.
        let is_cut_off = registry.is_out_of_reach(now);
        for (depth, mask) in by_depth {
            let reads = depth == 0
                || scope
                    .places(mask)
                    .any(|at| self.downloads.is(at, |download| download.read().is_some()));
            let depth = if is_cut_off && reads { None } else { Some(depth) };
            self.cx.answer(
                id,
                Frame::Pending {
                    mask,
                    depth,
                    retry_after,
                },
            );
        }
    }

    /// Whether a reachable registry has sent nothing of a piece for `time`, to this node or to the peer for which this
    /// node waits.
    fn is_held_up(&self, at: Place, time: Duration) -> bool {
        let now = self.cx.now;
        let is_late = |source: &Source| match *source {
            Source::Peer(_) => self.requests.is(*source, |request| request.has_late_registry(now)),
            Source::Upstream(id) => self.reads.get(id).is_some_and(|read| {
                // The many reads of a bulk transfer share the registry's link, so each may be slow without ever
                // pausing.
                let is_slow = self.is_bulk(at.object) && now.since(read.began) >= REGISTRY_LATE;
                (is_slow || now.since(read.heard) >= time)
                    && !self.registries.get(&read.request.origin).is_out_of_reach(now)
            }),
        };
        self.downloads.is(at, |download| download.sources().iter().any(is_late))
    }

    /// Whether a piece waits for a response of the registry that has begun and then paused, at this node or at the peer
    /// for which it waits.
    fn has_paused(&self, at: Place) -> bool {
        let is_paused = |source: &Source| match *source {
            Source::Peer(_) => self.requests.is(*source, |request| request.is_paused(self.cx.now)),
            Source::Upstream(id) => self.reads.get(id).is_some_and(|read| {
                read.has_paused(self.cx.now) && !self.registries.get(&read.request.origin).is_out_of_reach(self.cx.now)
            }),
        };
        self.downloads
            .is(at, |download| download.sources().iter().any(is_paused))
    }

    /// Ends the request of a peer that has hung up.
    ///
    /// For a bulk transfer, the prefetch downloads that the peer waited for are dropped if no byte has arrived and no
    /// other reader or peer needs them. A preheat hangs up when it pauses for a container start, and those downloads
    /// would compete with that start.
    pub(super) fn disconnected(&mut self, id: IncomingId) {
        let Some(request) = self.uploads.get(id) else { return };
        let scope = request.scope;
        let awaited = request.waiting();
        self.end_incoming(id);
        let is_cheap = |download: &Download| download.urgency() == Urgency::Prefetch && download.received.bytes == 0;
        for at in scope.places(awaited) {
            if self.is_bulk(scope.object) && self.downloads.is(at, is_cheap) {
                self.abandon_unless_needed(at);
            }
        }
    }

    pub(super) fn start_uploads(&mut self) {
        self.uploads.free_slots(&self.cx, self.peers.health.piece_time());
        while let Some(upload) = self
            .uploads
            .start_next(&mut self.cx, |at| self.catalog.has(at) || self.reads.is_streaming(at))
        {
            let incoming = upload.incoming;
            let Place { object, piece } = upload.at;
            let offset = self.uploads.get(incoming).map_or(0, |request| request.offset);
            self.declare_public(incoming);
            let map = Frame::Map(self.have_map(object, &upload.to));
            self.cx.emit(Command::Send {
                incoming,
                object,
                piece,
                offset,
                map,
            });
        }
    }

    pub(super) fn have_map(&mut self, object: Object, to: &Peer) -> HaveMap {
        let blob = self.catalog.get(object);
        let others = self.directory.idlest(&mut self.cx, &self.peers, object, to);
        let Some(have) = blob.advertised().cloned() else {
            return HaveMap::default();
        };
        let size = blob.size.undoubted().map(|bytes| Size {
            bytes,
            sure: blob.size.claim().is_none(),
        });
        HaveMap {
            have,
            coming: self.downloads.coming(object),
            backlog: self.uploads.backlog(),
            others,
            size,
        }
    }

    pub(super) fn sent(&mut self, id: IncomingId, piece: u32) {
        let Some((scope, took)) = self.uploads.finish(id, piece, self.cx.now) else {
            return;
        };
        self.peers.health.sample_piece_time(took);
        self.directory.uploaded(scope, piece, self.cx.now);
        self.uploads.close_if_done(&mut self.cx, id);
        self.hand_over(scope.object.at(piece), scope.peer);
    }

    /// After a piece was uploaded to `holder`, refers other peers that are queued for it to that holder, beginning at
    /// the end of the queue. This goes on as long as the holder has much less to send than this node.
    ///
    /// The home node of several groups would otherwise still be uploading when all other links are idle.
    fn hand_over(&mut self, at: Place, holder: Peer) {
        let now = self.cx.now;
        // `ahead` is the number of requests before this one in the queue.
        for (ahead, (id, scope)) in self.uploads.queued_for(at).into_iter().enumerate().rev() {
            let load = self.peers.health.load(&holder, now);
            let is_idler = u32::from(self.uploads.backlog()) >= load.saturating_add(self.cx.config.backlog);
            let may_leave = match scope.mode {
                RequestMode::Home => true,
                // Holders have turned this peer away twice, so it keeps a place near the front.
                RequestMode::NoReferral => ahead >= self.cx.config.backlog as usize,
                RequestMode::Holder | RequestMode::CachedOnly => false,
            };
            if !is_idler || !may_leave || !self.may_refer(&holder, scope) {
                continue;
            }

            self.uploads.dequeue_one(id, at);
            self.peers.health.add_backlog(holder, 1, now);
            let mask = at.mask();
            let holders = vec![Holder {
                peer: holder,
                have: mask,
                coming: Mask::NONE,
                backlog: 0,
            }];
            // A whole crowd uses up its referrals while a piece is late. Such peers would take another referral for a
            // failure of this node, but they follow the holders that come with `Busy`.
            let frame = match scope.mode {
                RequestMode::NoReferral => Frame::Busy { mask, holders },
                _ => Frame::Refer { mask, holders },
            };
            self.cx.answer(id, frame);
            self.cx.emit(Command::Count(Incident::Referral));
            self.uploads.close_if_done(&mut self.cx, id);
        }
    }

    /// Aborts the uploads of a piece whose read from the registry broke off.
    ///
    /// The connections on which it was being sent are closed. Requests that were only queued for it go back to waiting
    /// for its download.
    pub(super) fn abort_uploads(&mut self, at: Place) {
        for id in self.uploads.receivers(at) {
            self.abort(id);
        }
        for id in self.uploads.dequeue(at) {
            self.add_waiter(id, at);
        }
    }

    fn abort(&mut self, incoming: IncomingId) {
        self.cx.emit(Command::Abort { incoming });
        self.end_incoming(incoming);
    }

    pub(super) fn end_incoming(&mut self, id: IncomingId) {
        for at in self.uploads.remove(&mut self.cx, id) {
            self.downloads.update(at, |download| download.for_peers = false);
            // A running read is kept, because its bytes are on their way and the peer may ask again with a higher
            // urgency.
            if self
                .downloads
                .is(at, |download| download.is_unwanted() && download.read().is_none())
            {
                self.abandon(at);
            }
        }
    }
}
