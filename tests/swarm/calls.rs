//! Requests between nodes: delivery, responses and completion.

use nydus_scheduler::grid::Mask;
use nydus_scheduler::port::{End, IncomingId, OutgoingId};
use nydus_scheduler::protocol::{Frame, Holder, PieceRequest, RequestMode};
use nydus_scheduler::wire::Message;
use nydus_scheduler::{Event, Peer};

use crate::call::Call;
use crate::event::Happening;
use crate::liar::{Lie, silent};
use crate::node::peer;
use crate::world::{World, number_of, object_number};

impl World<'_> {
    pub(crate) fn call(&mut self, from: usize, outgoing: OutgoingId, to: Peer, request: PieceRequest) {
        self.outcome.messages += 1;
        let kind = match request.mode {
            RequestMode::Holder => "ask holder",
            RequestMode::Home => "ask home",
            RequestMode::NoReferral => "ask bytes only",
            RequestMode::CachedOnly => "ask spare",
        };
        *self.outcome.kinds.entry(kind).or_default() += 1;
        let Some(to) = number_of(&to, self.nodes.len()).filter(|to| self.knows(from, *to)) else {
            if self.scenario.lie == Some(Lie::MadeUp) {
                // Packets to its claimed address are lost.
                return;
            }
            // The peer is invented, or the driver has no address for it.
            let event = Event::Ended { outgoing, end: End::Refused };
            self.plan(self.now + self.scenario.half, Happening::Event(from, Box::new(event)));
            return;
        };
        self.next += 1;
        let id = self.next;
        let call = Call {
            from,
            to,
            outgoing,
            object: object_number(&request.object),
            group: request.group,
            promised: Mask::NONE,
            flow: None,
            left: false,
            closed: false,
        };
        self.calls.insert(id, call);
        self.by_exchange.insert((from, outgoing.0), id);
        let idle = self.nodes[from].idle.entry(to).or_default();
        let connect = if *idle > 0 {
            *idle -= 1;
            0
        } else {
            // Two round trips and a millisecond of work.
            4 * self.scenario.half + 1000
        };
        let (bytes, request) =
            if self.scenario.encode { (request.encode(), None) } else { (Vec::new(), Some(Box::new(request))) };
        self.plan(self.now + connect + self.scenario.half, Happening::PieceRequest { call: id, bytes, request });
    }

    pub(crate) fn ask_arrives(&mut self, id: u64, bytes: &[u8], request: Option<Box<PieceRequest>>) {
        let Some(call) = self.calls.get(&id) else { return };
        let (from, to) = (call.from, call.to);
        if !self.reaches(from, to) {
            // A dead process refuses; a dead host, or one behind a cut, is silent.
            if self.nodes[to].side == self.nodes[from].side && !self.nodes[to].silent {
                self.end_call(id, End::Refused);
            }
            return;
        }
        self.nodes[to].asked += 1;
        // A request carries the sender's address.
        self.nodes[to].met.insert(from);
        let request = match request {
            Some(request) => *request,
            None => match PieceRequest::decode(bytes) {
                Ok(request) => request,
                Err(error) => {
                    self.outcome.wrong(format!("an ask cannot be read: {error}"));
                    return;
                }
            },
        };
        let lie = self.nodes[to].lie;
        match lie {
            Some(lie) if self.lies(lie, id, to, &request) => {}
            _ => self.step(to, Event::Requested { from: peer(from), incoming: IncomingId(id), request }),
        }
    }

    pub(crate) fn answer(&mut self, _by: usize, incoming: IncomingId, frame: Frame) {
        self.outcome.messages += 1;
        *self
            .outcome
            .kinds
            .entry(match &frame {
                Frame::Pending { depth: None, .. } => "pending queue",
                Frame::Pending { .. } => "pending",
                Frame::Refer { .. } => "refer",
                Frame::Busy { mask, .. } => {
                    let Some(c) = self.calls.get(&incoming.0) else { return };
                    if mask.pieces(c.group).all(|p| self.nodes[_by].disk.contains_key(&(c.object, p))) {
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
        self.say(incoming.0, frame);
    }

    /// Checks for referrals to a node that deleted the object and announced that long enough ago.
    fn check_referral(&mut self, id: u64, holders: &[Holder]) {
        let Some(object) = self.calls.get(&id).map(|call| call.object) else { return };
        for holder in holders {
            let Some(to) = number_of(&holder.peer, self.nodes.len()) else { continue };
            let deleted = self.nodes[to].unlinked.get(&object).copied();
            let there = self.nodes[to].disk.keys().any(|(other, _)| *other == object);
            if deleted.is_some_and(|at| self.now > at + 500_000) && !there && self.nodes[to].alive {
                let now = self.now;
                self.outcome.wrong(format!("{now} us: somebody is sent to node {to}, which deleted it and said so"));
            }
        }
    }

    pub(crate) fn say(&mut self, id: u64, frame: Frame) {
        let frame = if self.scenario.encode { recode(&frame) } else { frame };
        self.plan(self.now + self.scenario.half, Happening::Frame { call: id, frame: Box::new(frame) });
    }

    pub(crate) fn frame_arrives(&mut self, id: u64, frame: Frame) {
        let Some(call) = self.calls.get_mut(&id) else { return };
        if call.left {
            return;
        }
        let (from, to, outgoing) = (call.from, call.to, call.outgoing);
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
        let (object, group) = (call.object, call.group);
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
            let Some(other) = number_of(&peer, self.nodes.len()) else { continue };
            if !self.knows(to, other) && self.knows(by, other) {
                self.nodes[to].met.insert(other);
                self.step(to, Event::Introduced { outgoing, peer });
            }
        }
    }

    /// The response is complete, or the connection is lost.
    pub(crate) fn end_call(&mut self, id: u64, end: End) {
        if let Some(call) = self.calls.get_mut(&id)
            && !call.closed
        {
            call.closed = true;
            self.plan(self.now + self.scenario.half, Happening::Closed { call: id, end });
        }
    }

    pub(crate) fn closed(&mut self, id: u64, end: End) {
        let Some(call) = self.calls.remove(&id) else { return };
        self.by_exchange.remove(&(call.from, call.outgoing.0));
        if call.left {
            return;
        }
        if end == End::Finished {
            *self.nodes[call.from].idle.entry(call.to).or_default() += 1;
        }
        let cut = self.nodes[call.from].side != self.nodes[call.to].side;
        if self.nodes[call.from].alive && !cut {
            self.step(call.from, Event::Ended { outgoing: call.outgoing, end });
        }
    }

    pub(crate) fn leave(&mut self, from: usize, outgoing: OutgoingId) {
        let Some(id) = self.by_exchange.get(&(from, outgoing.0)).copied() else { return };
        let Some(call) = self.calls.get_mut(&id) else { return };
        call.left = true;
        let closed = call.closed;
        self.stop_call_flow(id);
        if !closed {
            self.plan(self.now + self.scenario.half, Happening::Hung { call: id });
        }
    }

    pub(crate) fn hung(&mut self, id: u64) {
        let Some(call) = self.calls.remove(&id) else { return };
        self.by_exchange.remove(&(call.from, call.outgoing.0));
        if self.reaches(call.from, call.to) && !call.closed && self.nodes[call.to].lie.is_none_or(|lie| !silent(lie)) {
            self.step(call.to, Event::Disconnected { incoming: IncomingId(id) });
        }
    }
}

/// A message after its way over the wire.
pub(crate) fn recode<M: Message>(message: &M) -> M {
    M::decode(&message.encode()).expect("what a node says can be read")
}
