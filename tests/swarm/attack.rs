//! Malicious members. They have the cluster key, so the other nodes' schedulers are the only defence.

use nydus_scheduler::grid::{GROUP, Mask, Pieces};
use nydus_scheduler::port::{End, OutgoingId};
use nydus_scheduler::protocol::{Frame, HaveMap, Holder, MOST_HOLDERS, Other, PieceRequest, RequestMode, Urgency};
use nydus_scheduler::{Event, Peer};

use crate::event::{Happening, Job};
use crate::node::peer;
use crate::world::{ORIGIN, World, object};

/// The behavior of a malicious member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lie {
    /// It changes the bytes that it sends.
    WrongBytes,
    /// It signs hashes of wrong bytes when it has read the registry, and sends those.
    FalseAttestation,
    /// It advertises every piece, and serves none.
    FalseMaps,
    /// It refers every request to other peers, forever.
    Referrals,
    /// It refers every request to invented peers at unreachable addresses.
    MadeUp,
    /// It accepts requests and never responds.
    Stalls,
    /// It sends only keepalives.
    Promises,
    /// It sends very slowly.
    Drips,
    /// It floods all peers with requests, and ignores the leases that it gets.
    Floods,
    /// It sends malformed messages.
    HugeFrames,
    /// It always replies busy.
    Busy,
}

/// All attacks.
pub const ALL: [Lie; 11] = [
    Lie::WrongBytes,
    Lie::FalseAttestation,
    Lie::FalseMaps,
    Lie::Referrals,
    Lie::MadeUp,
    Lie::Stalls,
    Lie::Promises,
    Lie::Drips,
    Lie::Floods,
    Lie::HugeFrames,
    Lie::Busy,
];

impl World<'_> {
    /// Responds to a piece request as an attacker. Returns false if the scheduler should handle it instead.
    pub(crate) fn lies(&mut self, lie: Lie, id: u64, liar: usize, request: &PieceRequest) -> bool {
        let Some((asker, outgoing)) = self.calls.get(&id).map(|call| (call.from, call.outgoing)) else { return true };
        let mask = request.mask;
        let everything = || Frame::Map(HaveMap { have: Pieces::from(0..self.scenario.pieces), ..HaveMap::default() });
        match lie {
            Lie::WrongBytes | Lie::FalseAttestation | Lie::Floods => return false,
            Lie::FalseMaps => {
                let map = everything();
                self.say(id, map);
                self.say(id, Frame::Gone { mask });
                self.end_call(id, End::Finished);
            }
            Lie::Referrals => {
                let holder = |peer| Holder { peer, have: Mask::ALL, coming: Mask::NONE, backlog: 0 };
                let made_up = made_up(&mut self.rng);
                let other = peer(self.rng.usize(..self.nodes.len()));
                let holders = vec![holder(peer(liar)), holder(other), holder(made_up)];
                self.say(id, Frame::Refer { mask, holders });
                self.end_call(id, End::Finished);
            }
            Lie::MadeUp => {
                let names: Vec<Peer> = (0..4 * MOST_HOLDERS).map(|_| made_up(&mut self.rng)).collect();
                for peer in &names {
                    self.tell(self.now, asker, Event::Introduced { outgoing, peer: *peer });
                }
                let holder = |peer: &Peer| Holder { peer: *peer, have: Mask::ALL, coming: Mask::NONE, backlog: 0 };
                let have = Pieces::from(0..self.scenario.pieces);
                let other = |peer: &Peer| Other { peer: *peer, have: have.clone(), backlog: 0 };
                let others = names[..MOST_HOLDERS].iter().map(other).collect();
                self.say(id, Frame::Map(HaveMap { have: have.clone(), others, ..HaveMap::default() }));
                let holders = names[MOST_HOLDERS..2 * MOST_HOLDERS].iter().map(holder).collect();
                self.say(id, Frame::Refer { mask, holders });
                self.end_call(id, End::Finished);
            }
            Lie::Stalls => {}
            Lie::Busy => {
                self.say(id, Frame::Busy { mask, holders: Vec::new() });
                self.end_call(id, End::Finished);
            }
            Lie::Promises => {
                for turn in 0..100 {
                    let frame = Frame::Pending { mask, depth: Some(0), retry_after: 0 };
                    self.plan(
                        self.now + self.scenario.half + turn * 100_000,
                        Happening::Work(asker, Job::Frame { call: id, frame: Box::new(frame) }),
                    );
                }
            }
            Lie::Drips => {
                if let Some(piece) = mask.pieces(request.group).next() {
                    for turn in 0..100_u32 {
                        let at = self.now + self.scenario.half + u64::from(turn) * 200_000;
                        self.plan(at, Happening::Work(asker, Job::Drip { call: id, piece, got: (turn + 1) * 100 }));
                    }
                }
            }
            Lie::HugeFrames => self.end_call(id, End::Broken),
        }
        true
    }

    pub(crate) fn flood(&mut self, liar: usize) {
        for _ in 0..self.nodes.len().min(20) {
            let to = self.rng.usize(..self.nodes.len());
            if to == liar {
                continue;
            }
            let request = PieceRequest {
                object: object(0),
                size: None,
                origin: ORIGIN.into(),
                group: self.rng.u32(..self.scenario.pieces.div_ceil(GROUP)),
                mask: Mask::ALL,
                offset: 0,
                mode: RequestMode::NoReferral,
                below: u8::MAX,
                urgency: Urgency::Demand,
                can_read: self.scenario.tokens,
                unauthorized: false,
                have: Pieces::new(),
                backlog: 0,
            };
            self.next += 1;
            let outgoing = OutgoingId(u64::MAX - self.next);
            self.call(liar, outgoing, peer(to), request);
            self.outcome.messages -= 1;
        }
    }
}

/// Returns the ID of a nonexistent peer.
fn made_up(rng: &mut fastrand::Rng) -> Peer {
    let mut name = [0; 32];
    rng.fill(&mut name);
    name[28..].fill(0xff);
    Peer(name)
}

/// Whether the attacker bypasses its scheduler entirely.
pub(crate) fn silent(lie: Lie) -> bool {
    !matches!(lie, Lie::WrongBytes | Lie::FalseAttestation)
}
