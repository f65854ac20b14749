//! Malicious members. They have the cluster key, so the other nodes' schedulers are the only defence.

use nydus_scheduler::grid::{GROUP, Mask, Pieces};
use nydus_scheduler::port::{End, OutgoingId};
use nydus_scheduler::protocol::{Frame, HaveMap, Holder, MAX_HOLDERS, Other, PieceRequest, RequestMode, Urgency};
use nydus_scheduler::{Event, Peer};

use crate::event::{Job, SimEvent};
use crate::node::peer;
use crate::world::{ORIGIN, World, object};

/// The behavior of a malicious member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Attack {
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
pub const ALL: [Attack; 11] = [
    Attack::WrongBytes,
    Attack::FalseAttestation,
    Attack::FalseMaps,
    Attack::Referrals,
    Attack::MadeUp,
    Attack::Stalls,
    Attack::Promises,
    Attack::Drips,
    Attack::Floods,
    Attack::HugeFrames,
    Attack::Busy,
];

impl World<'_> {
    /// Responds to a piece request as an attacker. Returns false if the scheduler should handle it instead.
    pub(crate) fn attack_response(&mut self, attack: Attack, id: u64, attacker: usize, request: &PieceRequest) -> bool {
        let Some((requester, outgoing)) = self.calls.get(&id).map(|call| (call.from, call.outgoing)) else {
            return true;
        };
        let mask = request.mask;
        let everything = || {
            Frame::Map(HaveMap {
                have: Pieces::from(0..self.scenario.pieces),
                ..HaveMap::default()
            })
        };
        match attack {
            Attack::WrongBytes | Attack::FalseAttestation | Attack::Floods => return false,
            Attack::FalseMaps => {
                let map = everything();
                self.send_frame(id, map);
                self.send_frame(id, Frame::Gone { mask });
                self.end_call(id, End::Finished);
            }
            Attack::Referrals => {
                let holder = |peer| Holder {
                    peer,
                    have: Mask::ALL,
                    coming: Mask::NONE,
                    backlog: 0,
                };
                let made_up = made_up(&mut self.rng);
                let other = peer(self.rng.usize(..self.nodes.len()));
                let holders = vec![holder(peer(attacker)), holder(other), holder(made_up)];
                self.send_frame(id, Frame::Refer { mask, holders });
                self.end_call(id, End::Finished);
            }
            Attack::MadeUp => {
                let names: Vec<Peer> = (0..4 * MAX_HOLDERS).map(|_| made_up(&mut self.rng)).collect();
                for peer in &names {
                    self.notify(self.now, requester, Event::Introduced { outgoing, peer: *peer });
                }
                let holder = |peer: &Peer| Holder {
                    peer: *peer,
                    have: Mask::ALL,
                    coming: Mask::NONE,
                    backlog: 0,
                };
                let have = Pieces::from(0..self.scenario.pieces);
                let other = |peer: &Peer| Other {
                    peer: *peer,
                    have: have.clone(),
                    backlog: 0,
                };
                let others = names[..MAX_HOLDERS].iter().map(other).collect();
                self.send_frame(
                    id,
                    Frame::Map(HaveMap {
                        have: have.clone(),
                        others,
                        ..HaveMap::default()
                    }),
                );
                let holders = names[MAX_HOLDERS..2 * MAX_HOLDERS].iter().map(holder).collect();
                self.send_frame(id, Frame::Refer { mask, holders });
                self.end_call(id, End::Finished);
            }
            Attack::Stalls => {}
            Attack::Busy => {
                self.send_frame(
                    id,
                    Frame::Busy {
                        mask,
                        holders: Vec::new(),
                    },
                );
                self.end_call(id, End::Finished);
            }
            Attack::Promises => {
                for turn in 0..100 {
                    let frame = Frame::Pending {
                        mask,
                        depth: Some(0),
                        retry_after: 0,
                    };
                    self.schedule(
                        self.now + self.scenario.latency + turn * 100_000,
                        SimEvent::Work(
                            requester,
                            Job::Frame {
                                call: id,
                                frame: Box::new(frame),
                            },
                        ),
                    );
                }
            }
            Attack::Drips => {
                if let Some(piece) = mask.pieces(request.group).next() {
                    for turn in 0..100_u32 {
                        let at = self.now + self.scenario.latency + u64::from(turn) * 200_000;
                        self.schedule(
                            at,
                            SimEvent::Work(
                                requester,
                                Job::Drip {
                                    call: id,
                                    piece,
                                    got: (turn + 1) * 100,
                                },
                            ),
                        );
                    }
                }
            }
            Attack::HugeFrames => self.end_call(id, End::Broken),
        }
        true
    }

    pub(crate) fn flood(&mut self, attacker: usize) {
        for _ in 0..self.nodes.len().min(20) {
            let to = self.rng.usize(..self.nodes.len());
            if to == attacker {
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
            self.call(attacker, outgoing, peer(to), request);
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
pub(crate) fn silent(attack: Attack) -> bool {
    !matches!(attack, Attack::WrongBytes | Attack::FalseAttestation)
}
