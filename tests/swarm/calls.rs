//! Requests between nodes: delivery, responses and completion.

use nydus_scheduler::grid::Mask;
use nydus_scheduler::port::{End, IncomingId, OutgoingId};
use nydus_scheduler::protocol::{Frame, Holder, PieceRequest, Report, RequestMode};
use nydus_scheduler::wire::Message;
use nydus_scheduler::{Event, Peer};

use crate::attack::{Attack, silent};
use crate::call::Call;
use crate::event::{Job, SimEvent};
use crate::host::Cost;
use crate::node::peer;
use crate::stream::{Packet, Part, Source, Stream};
use crate::world::{World, number_of, object_number};

/// The flights before a request on a new connection: two each for TCP, TLS and the proof of the cluster key.
const HANDSHAKE: u8 = 6;
/// The kernel answers the first of them.
const SYN: u8 = HANDSHAKE;
/// The daemon's limits, in microseconds.
pub(crate) const CONNECT_TIMEOUT: u64 = 3_000_000;
pub(crate) const WRITE_TIMEOUT: u64 = 10_000_000;

impl World<'_> {
    /// Counts a request or an answer to it, unless the requester floods: it could cause any number of both, whatever
    /// the schedulers decide.
    fn count_message(&mut self, requester: Option<usize>) {
        if requester.is_none_or(|node| self.nodes[node].attack != Some(Attack::Floods)) {
            self.outcome.messages += 1;
        }
    }

    pub(crate) fn call(&mut self, from: usize, outgoing: OutgoingId, to: Peer, request: PieceRequest) {
        self.count_message(Some(from));
        let kind = match request.mode {
            RequestMode::Holder => "request holder",
            RequestMode::Home => "request home",
            RequestMode::NoReferral => "request no referral",
            RequestMode::CachedOnly => "request cached only",
        };
        *self.outcome.kinds.entry(kind).or_default() += 1;
        let Some(to) = number_of(&to, self.nodes.len()).filter(|to| self.knows(from, *to)) else {
            if self.scenario.attack == Some(Attack::MadeUp) {
                // Packets to its claimed address are lost.
                return;
            }
            // The peer is invented, or the driver has no address for it.
            let event = Event::Ended {
                outgoing,
                end: End::Refused,
            };
            self.notify(self.now + self.scenario.latency, from, event);
            return;
        };
        self.next += 1;
        let id = self.next;
        let object = object_number(&request.object);
        let group = request.group;
        let call = Call {
            from,
            to,
            outgoing,
            object,
            group,
            promised: Mask::NONE,
            dismissed: Mask::NONE,
            is_bulk: self.nodes[from].scheduler.requests_in_bulk(request.object),
            request: Some(Box::new(if self.scenario.encode {
                recode(&request)
            } else {
                request
            })),
            left: false,
            closed: false,
        };
        self.calls.insert(id, call);
        self.by_exchange.insert((from, outgoing.0), id);
        // A flooding node does not use the daemon's pool.
        if self.nodes[from].attack == Some(Attack::Floods) || self.nodes[from].pools.entry(to).or_default().admit(id) {
            self.connect(id);
        }
    }

    fn connect(&mut self, id: u64) {
        let Some(call) = self.calls.get(&id) else { return };
        let is_open = self.nodes[call.from].pools.entry(call.to).or_default().take(self.now);
        self.send_flight(id, if is_open { 0 } else { HANDSHAKE });
    }

    /// Sends a packet after which `left` more come before the response; the requester sends the even ones.
    fn send_flight(&mut self, id: u64, left: u8) {
        let Some(call) = self.calls.get(&id) else { return };
        let (from, to) = if left.is_multiple_of(2) {
            (call.from, call.to)
        } else {
            (call.to, call.from)
        };
        self.schedule(
            self.now + self.delay(Some(from), Some(to)),
            SimEvent::Flight { call: id, left },
        );
    }

    pub(crate) fn flight_arrives(&mut self, id: u64, left: u8) {
        let Some(&Call { from, to, .. }) = self.calls.get(&id) else {
            return;
        };
        if !self.reaches(from, to) {
            // A dead process refuses connections; a dead or partitioned host is silent.
            let refuses = self.nodes[to].side == self.nodes[from].side && !self.nodes[to].silent;
            if refuses || left > 0 {
                let (after, end) = if refuses {
                    (self.delay(None, Some(from)), End::Refused)
                } else {
                    (CONNECT_TIMEOUT, End::Broken)
                };
                self.schedule(self.now + after, SimEvent::Work(from, Job::Closed { call: id, end }));
            }
        } else if left == SYN {
            self.send_flight(id, left - 1);
        } else {
            self.work(
                if left.is_multiple_of(2) { to } else { from },
                Job::Flight { call: id, left },
            );
        }
    }

    pub(crate) fn answer_flight(&mut self, id: u64, left: u8) {
        if left > 0 {
            self.charge(Cost::Handshake);
            if let Some(&Call { from, outgoing, .. }) = self.calls.get(&id).filter(|_| !left.is_multiple_of(2)) {
                self.connecting(from, outgoing);
            }
            return self.send_flight(id, left - 1);
        }
        let Some(call) = self.calls.get_mut(&id) else { return };
        let Some(request) = call.request.take().map(|request| *request) else {
            return;
        };
        let from = call.from;
        let to = call.to;
        self.streams.insert(
            id,
            Box::new(Stream::new(Source::Peer(to), from, call.object, self.scenario.segment)),
        );
        self.nodes[to].requests_received += 1;
        if call.is_bulk {
            self.nodes[to].scheduler.mark_as_bulk(IncomingId(id));
        }
        // A request carries the sender's address.
        self.nodes[to].known_peers.insert(from);
        let attack = self.nodes[to].attack;
        match attack {
            Some(attack) if self.attack_response(attack, id, to, &request) => {}
            _ => self.step(
                to,
                Event::Requested {
                    from: peer(from),
                    incoming: IncomingId(id),
                    request,
                },
            ),
        }
    }

    pub(crate) fn answer(&mut self, _by: usize, incoming: IncomingId, frame: Frame) {
        self.count_message(self.calls.get(&incoming.0).map(|call| call.from));
        *self
            .outcome
            .kinds
            .entry(match &frame {
                Frame::Pending { depth: None, .. } => "pending queue",
                Frame::Pending { .. } => "pending",
                Frame::Refer { .. } => "refer",
                Frame::Busy { mask, .. } => {
                    let Some(c) = self.calls.get(&incoming.0) else { return };
                    if mask
                        .pieces(c.group)
                        .all(|p| self.nodes[_by].disk.contains_key(&(c.object, p)))
                    {
                        "busy have"
                    } else {
                        "busy coming"
                    }
                }
                Frame::Gone { .. } => "gone",
                Frame::Lease { .. } => "lease",
                Frame::Denied { .. } => "denied",
                Frame::Map(_) => "map",
                Frame::Public { .. } => "public",
            })
            .or_default() += 1;
        if let Frame::Refer { holders, .. } = &frame {
            self.check_referral(incoming.0, holders);
        }
        self.send_frame(incoming.0, frame);
    }

    /// Checks for referrals to a node that deleted the object and announced that long enough ago.
    fn check_referral(&mut self, id: u64, holders: &[Holder]) {
        let Some(object) = self.calls.get(&id).map(|call| call.object) else {
            return;
        };
        for holder in holders {
            let Some(to) = number_of(&holder.peer, self.nodes.len()) else {
                continue;
            };
            let deleted = self.nodes[to].unlinked.get(&object).copied();
            let there = self.nodes[to].disk.keys().any(|(other, _)| *other == object);
            if deleted.is_some_and(|at| self.now > at + 500_000) && !there && self.nodes[to].alive {
                let now = self.now;
                self.outcome.violation(format!(
                    "{now} us: referral to node {to}, which announced that it deleted it"
                ));
            }
        }
    }

    pub(crate) fn send_frame(&mut self, id: u64, frame: Frame) {
        if let (Frame::Busy { mask, .. }, Some(call)) = (&frame, self.calls.get_mut(&id)) {
            call.dismissed = call.dismissed.or(*mask);
        }
        let frame = if self.scenario.encode { recode(&frame) } else { frame };
        self.queue(id, Part::Small(Packet::Frame(Box::new(frame))));
    }

    pub(crate) fn frame_arrives(&mut self, id: u64, frame: Frame) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        if call.left {
            return;
        }
        let from = call.from;
        let to = call.to;
        let outgoing = call.outgoing;
        let promised = match &frame {
            Frame::Pending { mask, .. } => {
                let new = mask.without(call.promised);
                call.promised = call.promised.or(*mask);
                new
            }
            other => {
                call.promised = call.promised.without(other.mask());
                Mask::NONE
            }
        };
        let object = call.object;
        let group = call.group;
        if self.reaches(from, to) {
            self.introduce(to, from, outgoing, &frame);
            self.step(from, Event::Framed { outgoing, frame });
            for piece in promised.pieces(group) {
                self.promises.entry((object, piece, from)).or_default().push(id);
                self.check_waits(object, piece, from);
            }
        }
    }

    /// The driver adds the addresses of referred peers, which the receiver's view may lack.
    fn introduce(&mut self, by: usize, to: usize, outgoing: OutgoingId, frame: &Frame) {
        for peer in self.nodes[by].scheduler.new_in(frame) {
            let Some(other) = number_of(&peer, self.nodes.len()) else {
                continue;
            };
            if !self.knows(to, other) && self.knows(by, other) {
                self.nodes[to].known_peers.insert(other);
                self.step(to, Event::Introduced { outgoing, peer });
            }
        }
    }

    /// Ends a response after what is queued.
    pub(crate) fn end_call(&mut self, id: u64, end: End) {
        if self
            .calls
            .get_mut(&id)
            .is_some_and(|call| !std::mem::replace(&mut call.closed, true))
        {
            self.queue(id, Part::Small(Packet::End(end)));
        }
    }

    /// Ends a response after what is written.
    pub(crate) fn abort_call(&mut self, id: u64) {
        self.streams.entry(id).and_modify(|stream| stream.parts.clear());
        self.end_call(id, End::Broken);
    }

    /// Notifies the requester that a call has ended.
    pub(crate) fn closed(&mut self, id: u64, end: End) {
        self.streams.remove(&id);
        let Some(Call {
            from,
            to,
            outgoing,
            left: false,
            ..
        }) = self.calls.remove(&id)
        else {
            return;
        };
        if end == End::Finished {
            self.nodes[from].pools.entry(to).or_default().put(self.now);
        }
        self.release(from, to, outgoing);
        self.step(from, Event::Ended { outgoing, end });
    }

    fn release(&mut self, from: usize, to: usize, outgoing: OutgoingId) {
        let id = self
            .by_exchange
            .remove(&(from, outgoing.0))
            .filter(|_| self.nodes[from].attack != Some(Attack::Floods));
        if let Some(next) = id.and_then(|id| self.nodes[from].pools.entry(to).or_default().release(id)) {
            self.connect(next);
        }
    }

    /// The requester cancels a call, which closes its connection.
    pub(crate) fn leave(&mut self, from: usize, outgoing: OutgoingId) {
        let Some(id) = self.by_exchange.get(&(from, outgoing.0)).copied() else {
            return;
        };
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.left = true;
        let to = call.to;
        if call.request.is_some() {
            self.calls.remove(&id);
        } else if self.reaches(from, to) {
            self.schedule(
                self.now + self.delay(Some(from), Some(to)),
                SimEvent::Work(to, Job::Hung { call: id }),
            );
        }
        self.release(from, to, outgoing);
    }

    pub(crate) fn hung(&mut self, id: u64) {
        self.streams.remove(&id);
        let Some(call) = self.calls.get_mut(&id) else { return };
        let to = call.to;
        let was_open = call.request.is_none() && !std::mem::replace(&mut call.closed, true);
        // Otherwise the requester has yet to give up.
        if call.left {
            self.calls.remove(&id);
        }
        if was_open && self.nodes[to].attack.is_none_or(|attack| !silent(attack)) {
            self.step(
                to,
                Event::Disconnected {
                    incoming: IncomingId(id),
                },
            );
        }
    }

    pub(crate) fn report(&mut self, from: usize, to: Peer, report: Report) {
        self.outcome.messages += 1;
        *self.outcome.kinds.entry("report").or_default() += 1;
        let Some(to) = number_of(&to, self.nodes.len()).filter(|to| self.reaches(from, *to)) else {
            return;
        };
        let there = self.delay(Some(from), Some(to));
        let back = self.delay(Some(to), Some(from));
        let pool = self.nodes[from].pools.entry(to).or_default();
        let begin = self.now.max(pool.reported);
        let arrives = begin
            + there
            + if pool.take(begin) {
                0
            } else {
                u64::from(HANDSHAKE / 2) * (there + back)
            };
        pool.reported = arrives + back;
        pool.put(arrives + back);
        if self.nodes[to].attack.is_none_or(|attack| !silent(attack)) {
            let report = if self.scenario.encode { recode(&report) } else { report };
            self.notify(
                arrives,
                to,
                Event::Reported {
                    from: peer(from),
                    report,
                },
            );
        }
    }
}

/// Encodes and decodes a message.
pub(crate) fn recode<M: Message>(message: &M) -> M {
    M::decode(&message.encode()).expect("an encoded message decodes")
}
