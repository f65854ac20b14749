//! One node and what the tests say to it: among members that mean no good, among many, and with readers of all rights.

use nydus_rafs::Digest;

use super::grid::{GROUP, Mask, PIECE, Pieces};
use super::message::{Ask, Frame, HaveMap, Holder, Manner, News, Origin, Report, Size, Summary};
use super::port::{Credential, End, ReadEnd, Reader, Verdict};
use super::*;

mod absent;
mod hostile;
mod manners;
mod rights;
mod sizes;
mod sole;
mod undivided;

const ME: Peer = Peer([9; 32]);
const THING: Object = Object(Digest([7; 32]));
const HERE: &str = "a.example/team/image";

fn other(number: u8) -> Peer {
    Peer([number; 32])
}

fn mind(config: Config) -> Swarm {
    let registries = vec!["a.example".to_owned(), "b.example".to_owned()];
    Swarm::new(ME, 1, Config { registries, ..config }, 1, Time(0))
}

/// A view of these and us, long ago.
fn view(others: &[Peer]) -> Input {
    let member = |peer| Member { peer, zone: Zone::default(), since: Time(0), home: true };
    let members = others.iter().copied().chain([ME]).map(member).collect();
    Input::View(Arc::new(View::new(members, at(100_000))))
}

fn at(milliseconds: u64) -> Time {
    Time(milliseconds * 1000)
}

fn want(number: u64, pieces: std::ops::Range<u32>, urgency: Urgency, caller: port::Caller) -> Input {
    Input::Want {
        want: Want(number),
        object: THING,
        size: Some(100 * PIECE),
        origin: HERE.into(),
        pieces,
        urgency,
        order: Order::InOrder,
        reader: Reader { caller, verifies: true, no_peer: false },
    }
}

fn ask(object: Object, origin: &str, group: u32, manner: Manner, urgency: Urgency) -> Ask {
    Ask {
        object,
        size: None,
        origin: origin.into(),
        group,
        mask: Mask::ALL,
        offset: 0,
        manner,
        below: u8::MAX,
        urgency,
        can_read: false,
        unsure: false,
        have: Pieces::new(),
        backlog: 0,
    }
}

fn asked(from: Peer, number: u64, ask: Ask) -> Input {
    Input::Asked { from, inbound: Inbound(number), ask }
}

fn reads(outputs: &[Output]) -> Vec<(Origin, Credential, std::ops::Range<u32>, u32)> {
    let read = |output: &Output| match output {
        Output::Read { origin, credential, pieces, offset, .. } => {
            Some((origin.clone(), *credential, pieces.clone(), *offset))
        }
        _ => None,
    };
    outputs.iter().filter_map(read).collect()
}

fn reading(outputs: &[Output]) -> port::Reading {
    let found = outputs.iter().find_map(|output| match output {
        Output::Read { reading, .. } => Some(*reading),
        _ => None,
    });
    found.expect("the registry is read")
}

fn asks(outputs: &[Output]) -> Vec<(Exchange, Peer, Ask)> {
    let asks = |output: &Output| match output {
        Output::Ask { exchange, to, ask } => Some((*exchange, *to, ask.clone())),
        _ => None,
    };
    outputs.iter().filter_map(asks).collect()
}

/// Lets time pass until nothing is due.
fn until(swarm: &mut Swarm, end: Time) -> Vec<Output> {
    let mut all = Vec::new();
    while let Some(next) = swarm.wake().filter(|next| *next <= end) {
        all.extend(swarm.step(next, Input::Tick));
    }
    all.extend(swarm.step(end, Input::Tick));
    all
}

/// Somebody wants the first piece of an object of which nothing is known.
fn begin(number: u8, caller: port::Caller) -> Input {
    Input::Want {
        want: Want(number.into()),
        object: Object(Digest([number; 32])),
        size: None,
        origin: HERE.into(),
        pieces: 0..1,
        urgency: Urgency::Demand,
        order: Order::InOrder,
        reader: Reader { caller, verifies: true, no_peer: false },
    }
}

/// Lets a reader begin with the next object of which others are asked in this manner; returns its number and what came of that.
fn begin_asking(
    swarm: &mut Swarm,
    numbers: &mut std::ops::Range<u8>,
    caller: port::Caller,
    manner: Manner,
) -> (u8, Vec<Output>) {
    let begun = numbers.map(|number| (number, swarm.step(at(100_000), begin(number, caller))));
    let asks = |outputs: &[Output]| asks(outputs).iter().any(|(.., ask)| ask.manner == manner);
    begun.into_iter().find(|(_, outputs)| asks(outputs)).expect("there is one among so many")
}

/// The same with the next object whose home is somebody else.
fn begin_elsewhere(swarm: &mut Swarm, numbers: &mut std::ops::Range<u8>, caller: port::Caller) -> (u8, Vec<Output>) {
    begin_asking(swarm, numbers, caller, Manner::Home)
}

fn grants(outputs: &[Output]) -> Vec<u64> {
    let grant = |output: &Output| if let Output::Grant { want } = output { Some(want.0) } else { None };
    outputs.iter().filter_map(grant).collect()
}
