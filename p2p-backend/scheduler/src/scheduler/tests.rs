//! Tests of one scheduler, driven by scripted events.

use std::sync::Arc;

use nydus_rafs::Digest;

use super::*;
use crate::config::Trust;
use crate::grid::{GROUP, Mask, PIECE, Pieces};
use crate::port::{self, IncomingId, ReadRequest, ReaderId};
use crate::port::{Credential, End, Order, ReadEnd, Reader, Upstream, Verdict};
use crate::protocol::{Frame, HaveMap, Holder, HolderUpdate, Origin, PieceRequest, Report, RequestMode, Size, Summary};
use crate::{Member, View, Zone, protocol};

mod access;
mod bulk;
mod clock;
mod cluster;
mod deleted;
mod hostile;
mod sizes;
mod slow_peers;
mod sole_reader;
mod stalls;
mod unranged;
mod upstreams;

const ME: Peer = Peer([9; 32]);
const OBJECT: Object = Object(Digest([7; 32]));
const ORIGIN: &str = "a.example/team/image";

fn other(number: u8) -> Peer {
    Peer([number; 32])
}

fn new_scheduler(config: Config) -> Scheduler {
    let registries = vec!["a.example".to_owned(), "b.example".to_owned()];
    Scheduler::new(ME, 1, Config { registries, ..config }, 1, Time(0))
}

/// A long-settled view of these peers and this node.
fn view(others: &[Peer]) -> Event {
    let member = |peer| Member {
        peer,
        zone: Zone::default(),
        since: Time(0),
        home: true,
    };
    let members = others.iter().copied().chain([ME]).map(member).collect();
    Event::View(Arc::new(View::new(members, at(100_000))))
}

fn at(milliseconds: u64) -> Time {
    Time(milliseconds * 1000)
}

fn want(number: u64, pieces: std::ops::Range<u32>, urgency: Urgency, caller: port::Caller) -> Event {
    Event::Want {
        want: ReaderId(number),
        object: OBJECT,
        size: Some(100 * PIECE),
        origin: ORIGIN.into(),
        pieces,
        urgency,
        order: Order::InOrder,
        reader: Reader {
            caller,
            verifies: true,
            ..Reader::default()
        },
    }
}

fn request(object: Object, origin: &str, group: u32, mode: RequestMode, urgency: Urgency) -> PieceRequest {
    PieceRequest {
        object,
        size: None,
        origin: origin.into(),
        group,
        mask: Mask::ALL,
        offset: 0,
        mode,
        below: u8::MAX,
        urgency,
        can_read: false,
        unauthorized: false,
        have: Pieces::new(),
        backlog: 0,
    }
}

fn asked(from: Peer, number: u64, request: PieceRequest) -> Event {
    Event::Requested {
        from,
        incoming: IncomingId(number),
        request,
    }
}

fn reads(commands: &[Command]) -> Vec<(Origin, Credential, std::ops::Range<u32>, u32)> {
    let read = |command: &Command| match command {
        Command::Read(ReadRequest {
            origin,
            credential,
            pieces,
            offset,
            ..
        }) => Some((origin.clone(), *credential, pieces.clone(), *offset)),
        _ => None,
    };
    commands.iter().filter_map(read).collect()
}

fn reading(commands: &[Command]) -> RegistryReadId {
    let found = commands.iter().find_map(|command| match command {
        Command::Read(ReadRequest { reading, .. }) => Some(*reading),
        _ => None,
    });
    found.expect("the registry is read")
}

fn asks(commands: &[Command]) -> Vec<(OutgoingId, Peer, PieceRequest)> {
    let asks = |command: &Command| match command {
        Command::Request { outgoing, to, request } => Some((*outgoing, *to, request.clone())),
        _ => None,
    };
    commands.iter().filter_map(asks).collect()
}

fn have_map(scheduler: &mut Scheduler, object: Object, to: &Peer) -> HaveMap {
    serving::have_map(&mut scheduler.node, &scheduler.traffic, object, to)
}

/// Lets time pass until nothing is due.
fn until(scheduler: &mut Scheduler, end: Time) -> Vec<Command> {
    let mut all = Vec::new();
    while let Some(next) = scheduler.wake().filter(|next| *next <= end) {
        all.extend(scheduler.step(next, Event::Tick));
    }
    all.extend(scheduler.step(end, Event::Tick));
    all
}

/// A reader requests the first piece of an unknown object.
fn begin(number: u8, caller: port::Caller) -> Event {
    Event::Want {
        want: ReaderId(number.into()),
        object: Object(Digest([number; 32])),
        size: None,
        origin: ORIGIN.into(),
        pieces: 0..1,
        urgency: Urgency::Demand,
        order: Order::InOrder,
        reader: Reader {
            caller,
            verifies: true,
            ..Reader::default()
        },
    }
}

/// Starts a reader on the next object that causes a peer request in this mode; returns its number and the commands.
fn begin_asking(
    scheduler: &mut Scheduler,
    numbers: &mut std::ops::Range<u8>,
    caller: port::Caller,
    mode: RequestMode,
) -> (u8, Vec<Command>) {
    let begun = numbers.map(|number| (number, scheduler.step(at(100_000), begin(number, caller))));
    let asks = |commands: &[Command]| asks(commands).iter().any(|(.., request)| request.mode == mode);
    begun
        .into_iter()
        .find(|(_, commands)| asks(commands))
        .expect("there is one among so many")
}

/// The same with the next object whose home is another node.
fn begin_elsewhere(
    scheduler: &mut Scheduler,
    numbers: &mut std::ops::Range<u8>,
    caller: port::Caller,
) -> (u8, Vec<Command>) {
    begin_asking(scheduler, numbers, caller, RequestMode::Home)
}

/// Uses up a peer's excuse that the origin has misled it, so that its next wrong blob quarantines it.
fn catch_once(scheduler: &mut Scheduler, peer: Peer) {
    let earlier = Object(Digest([0xee; 32]));
    assert!(
        scheduler
            .node
            .peers
            .health
            .doubt(peer, earlier, at(100_000), at(1_000_000))
    );
}

fn grants(commands: &[Command]) -> Vec<u64> {
    let grant = |command: &Command| {
        if let Command::Grant { want } = command {
            Some(want.0)
        } else {
            None
        }
    };
    commands.iter().filter_map(grant).collect()
}
