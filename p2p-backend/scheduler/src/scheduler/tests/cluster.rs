//! A node in a cluster: queueing, request limits, joining, leaving and tombstones.

use super::*;
use crate::wire::Message as _;

#[test]
fn leaving_node_announces_and_keeps_cache() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1), other(2)]));
    let pieces = (0..8)
        .map(|piece| (piece, protocol::PieceAttestation { by: ME, sum: [0; 32] }))
        .collect();
    scheduler.step(
        at(100_000),
        Event::Restored {
            object: OBJECT,
            size: Some(8 * PIECE),
            pieces,
            sealed: true,
        },
    );
    let commands = scheduler.step(at(100_001), Event::Drain);
    let place = |what: fn(&Command) -> bool| commands.iter().position(what);
    let announced = place(
        |command| matches!(command, Command::Report { report, .. } if report.updates.iter().all(|updates| updates.have.is_empty())),
    );
    let gossip = place(|command| matches!(command, Command::Gossip { summary } if summary.objects.is_empty()));
    let drained = place(|command| matches!(command, Command::Drained));
    assert!(
        announced.is_some() && announced < drained && gossip.is_some() && gossip < drained,
        "{commands:?}"
    );
    let later = until(&mut scheduler, at(160_000));
    assert!(!later.iter().any(|command| matches!(command, Command::Unlink { .. })));
    let commands = scheduler.step(
        at(160_000),
        asked(
            other(1),
            1,
            request(OBJECT, ORIGIN, 0, RequestMode::Home, Urgency::Demand),
        ),
    );
    assert!(matches!(
        commands[0],
        Command::Answer {
            frame: Frame::Gone { .. },
            ..
        }
    ));
}

#[test]
fn demand_repeats_prefetch_request() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Prefetch, None));
    let (early, _, question) = asks(&commands)[0].clone();
    assert_eq!(question.urgency, Urgency::Prefetch);
    let piece = question.mask.pieces(question.group).next().unwrap();
    let commands = scheduler.step(at(100_001), want(2, piece..piece + 1, Urgency::Demand, None));
    assert!(
        commands
            .iter()
            .any(|command| matches!(command, Command::Cancel { outgoing } if *outgoing == early))
    );
    let urgent = |request: &PieceRequest| {
        request.urgency == Urgency::Demand && request.group == question.group && request.mask.has(piece)
    };
    assert!(
        asks(&commands).iter().any(|(_, _, request)| urgent(request)),
        "{commands:?}"
    );
}

#[test]
fn interrupted_piece_resumes_at_another_peer() {
    let whole = u32::try_from(PIECE).unwrap();
    for (came, from) in [(0, 0), (1, 0), (1000, 999), (whole, whole - 1)] {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[other(1), other(2)]));
        let commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
        let (outgoing, to, question) = asks(&commands)[0].clone();
        let piece = question.mask.pieces(question.group).next().unwrap();
        scheduler.step(
            at(100_001),
            Event::Bytes {
                outgoing,
                piece,
                got: came,
            },
        );
        let mut commands = scheduler.step(
            at(100_002),
            Event::Ended {
                outgoing,
                end: End::Refused,
            },
        );
        commands.extend(until(&mut scheduler, at(102_000)));
        let again = |(_, other, request): &(OutgoingId, Peer, PieceRequest)| {
            *other != to && request.group == question.group && request.mask.has(piece)
        };
        let (_, _, request) = asks(&commands).into_iter().find(again).expect("another peer is asked");
        assert_eq!((came, request.offset), (came, from));
        assert_eq!(
            PieceRequest::decode(&request.encode()),
            Ok(request),
            "the request round-trips"
        );
    }
}

#[test]
fn declining_peer_stays_reachable() {
    for (end, lives) in [(End::Declined, true), (End::Finished, true), (End::Refused, false)] {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[other(1), other(2)]));
        let commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
        let (outgoing, to, question) = asks(&commands)[0].clone();
        let commands = scheduler.step(at(100_001), Event::Ended { outgoing, end });
        assert_eq!(scheduler.node.usable(&to), lives, "{end:?}");
        let same =
            |(_, peer, request): &(OutgoingId, Peer, PieceRequest)| *peer == to && request.group == question.group;
        assert!(
            !asks(&commands).iter().any(same),
            "it is not asked for the same again at once: {end:?}"
        );
    }
}

#[test]
fn home_limits_prefetch_but_not_demand() {
    let mut scheduler = new_scheduler(Config {
        prefetch_reads: 1,
        ..Config::default()
    });
    scheduler.step(at(100_000), view(&[]));
    let commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Prefetch, None));
    assert_eq!(reads(&commands).len(), 1);
    // The same applies to peer requests.
    let early = scheduler.step(
        at(100_000),
        asked(
            other(1),
            1,
            request(OBJECT, ORIGIN, 20, RequestMode::Home, Urgency::Prefetch),
        ),
    );
    assert!(reads(&early).is_empty());
    let commands = scheduler.step(
        at(100_000),
        asked(
            other(1),
            2,
            request(OBJECT, ORIGIN, 22, RequestMode::Home, Urgency::Demand),
        ),
    );
    assert_eq!(reads(&commands).len(), 1);
    // Once one is done, the next one begins.
    let first = reading(&early_reads(&mut scheduler));
    assert!(first.0 > 0);
}

/// Ends the oldest request; returns what follows.
fn early_reads(scheduler: &mut Scheduler) -> Vec<Command> {
    let mut commands = scheduler.step(
        at(100_050),
        Event::ReadEnded {
            reading: RegistryReadId(1),
            end: ReadEnd::Finished,
        },
    );
    commands.extend(until(scheduler, at(100_100)));
    commands
}

#[test]
fn new_cache_epoch_invalidates_announcements() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let summary = |generation| Summary {
        generation,
        objects: vec![(OBJECT, 10)],
        forgotten: Vec::new(),
    };
    scheduler.step(
        at(100_000),
        Event::Summarized {
            from: other(1),
            summary: summary(4),
        },
    );
    let updates = HolderUpdate {
        object: OBJECT,
        group: 0,
        have: Mask::ALL,
        reading: Mask::NONE,
        all: true,
    };
    scheduler.step(
        at(100_000),
        Event::Reported {
            from: other(1),
            report: Report {
                backlog: 0,
                updates: vec![updates],
            },
        },
    );
    assert!(scheduler.node.is_held(OBJECT));
    scheduler.step(
        at(100_000),
        Event::Summarized {
            from: other(1),
            summary: summary(3),
        },
    );
    scheduler.step(
        at(100_000),
        Event::Summarized {
            from: other(1),
            summary: summary(4),
        },
    );
    assert!(scheduler.node.is_held(OBJECT), "an older or the same one is no news");
    scheduler.step(
        at(100_000),
        Event::Summarized {
            from: other(1),
            summary: summary(5),
        },
    );
    assert!(!scheduler.node.is_held(OBJECT));
}

#[test]
fn excess_uploads_per_piece_queue() {
    let mut scheduler = new_scheduler(Config {
        uploads: 16,
        uploads_per_piece: 2,
        ..Config::default()
    });
    scheduler.step(at(100_000), view(&[other(1)]));
    let pieces = (0..8)
        .map(|piece| (piece, protocol::PieceAttestation { by: ME, sum: [0; 32] }))
        .collect();
    scheduler.step(
        at(100_000),
        Event::Restored {
            object: OBJECT,
            size: Some(8 * PIECE),
            pieces,
            sealed: true,
        },
    );
    let one = |piece: u32| PieceRequest {
        mask: Mask::of(piece),
        ..request(OBJECT, ORIGIN, 0, RequestMode::CachedOnly, Urgency::Demand)
    };
    let mut sent = Vec::new();
    for number in 1..=5 {
        sent.extend(scheduler.step(at(100_000), asked(other(number), u64::from(number), one(0))));
    }
    sent.extend(scheduler.step(at(100_000), asked(other(6), 6, one(1))));
    let sends = |commands: &[Command]| {
        let send = |command: &Command| {
            if let Command::Send { incoming, .. } = command {
                Some(incoming.0)
            } else {
                None
            }
        };
        commands.iter().filter_map(send).collect::<Vec<_>>()
    };
    assert_eq!(sends(&sent), [1, 2, 6]);
    assert_eq!(
        sends(&scheduler.step(
            at(100_005),
            Event::Sent {
                incoming: IncomingId(1),
                piece: 0
            }
        )),
        [3]
    );
}

#[test]
fn home_hands_over_peers_that_take_no_referral() {
    let now = at(100_000);
    let crowd: Vec<Peer> = (1..=12).map(other).collect();
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(now, view(&crowd));
    let restored = Event::Restored {
        object: OBJECT,
        size: Some(PIECE),
        pieces: [(0, protocol::PieceAttestation { by: ME, sum: [0; 32] })].into(),
        sealed: true,
    };
    scheduler.step(now, restored);
    for (number, peer) in (1..).zip(crowd) {
        let request = PieceRequest {
            mask: Mask::of(0),
            ..request(OBJECT, ORIGIN, 0, RequestMode::NoReferral, Urgency::Demand)
        };
        scheduler.step(now, asked(peer, number, request));
    }

    let incoming = IncomingId(1);
    let commands = scheduler.step(at(100_005), Event::Sent { incoming, piece: 0 });
    let names_first_receiver = |command: &Command| match command {
        Command::Answer {
            frame: Frame::Busy { holders, .. },
            ..
        } => holders[0].peer == other(1),
        _ => false,
    };
    assert!(commands.iter().any(names_first_receiver), "{commands:?}");
}

#[test]
fn unusable_lease_causes_backoff() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let (outgoing, _, question) = asks(&commands)[0].clone();
    let frame = Frame::Lease { mask: question.mask };
    let commands = scheduler.step(at(100_001), Event::Framed { outgoing, frame });
    assert!(
        !asks(&commands)
            .iter()
            .any(|(_, to, request)| *to == other(1) && request.group == question.group),
        "{commands:?}"
    );
    let _ = scheduler.step(
        at(100_002),
        Event::Ended {
            outgoing,
            end: End::Finished,
        },
    );
}

#[test]
fn idle_node_announces_pieces_once() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1), other(2)]));
    let pieces = (0..8)
        .map(|piece| (piece, protocol::PieceAttestation { by: ME, sum: [0; 32] }))
        .collect();
    scheduler.step(
        at(100_000),
        Event::Restored {
            object: OBJECT,
            size: Some(8 * PIECE),
            pieces,
            sealed: true,
        },
    );
    let sent = until(&mut scheduler, at(700_000));
    let gossip = sent
        .iter()
        .filter(|command| matches!(command, Command::Gossip { .. }))
        .count();
    // Two groups are reported to their homes, in one report to each.
    assert!(gossip == 1 && sent.len() <= 3, "{sent:?}");
}

#[test]
fn rejoined_peer_is_asked_again() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1), other(2)]));
    scheduler.node.peers.health.mark_unreachable(other(1), at(900_000));
    scheduler.node.peers.health.mark_unreachable(other(2), at(900_000));
    scheduler.step(at(100_010), view(&[other(2)]));
    scheduler.step(at(100_020), view(&[other(1), other(2)]));
    assert!(scheduler.node.usable(&other(1)), "it is back");
    assert!(!scheduler.node.usable(&other(2)), "it never left the view");

    let mut members = scheduler.node.peers.view().members().to_vec();
    members.iter_mut().for_each(|member| member.since = at(100_030));
    scheduler.step(at(100_030), Event::View(Arc::new(View::new(members, at(100_030)))));
    assert!(scheduler.node.usable(&other(2)), "it has restarted");
}

#[test]
fn tombstones_are_rebroadcast() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    scheduler.step(
        at(100_000),
        Event::Forget {
            object: OBJECT,
            lasts: Duration::from_secs(7200),
        },
    );
    let mut announced = |hours: std::ops::Range<u64>, joins: Option<Peer>| {
        let begin = at(100_000 + hours.start * 3_600_000);
        let mut sent = scheduler.step(
            begin,
            view(&[Some(other(1)), joins].into_iter().flatten().collect::<Vec<_>>()),
        );
        // Long enough for a summary and its jitter.
        sent.extend(until(&mut scheduler, begin + Duration::from_secs(30)));
        let soon = gossips(&sent);
        sent.extend(until(&mut scheduler, at(100_000 + hours.end * 3_600_000)));
        (soon, gossips(&sent))
    };
    let (soon, all) = announced(0..1, None);
    assert!(soon >= 2 && all <= 12, "{soon} times soon, {all} times in an hour");
    let (soon, all) = announced(1..2, Some(other(2)));
    assert!(
        soon >= 1 && all <= 12,
        "{soon} times soon after a join, {all} times in an hour"
    );
    assert_eq!(announced(3..9, None).1, 0, "the tombstone has expired");
}

/// Counts the tombstone broadcasts.
fn gossips(sent: &[Command]) -> usize {
    sent.iter()
        .filter(|command| matches!(command, Command::Gossip { summary } if !summary.forgotten.is_empty()))
        .count()
}

#[test]
fn new_home_waits_for_peers_before_registry() {
    let mut scheduler = new_scheduler(Config {
        newcomer: Duration::from_secs(1000),
        ..Config::default()
    });
    scheduler.step(at(100_000), view(&[other(1), other(2)]));
    let (_, commands) = begin_asking(&mut scheduler, &mut (10..200), None, RequestMode::CachedOnly);
    let probes = asks(&commands);
    assert!(probes.len() == 2 && reads(&commands).is_empty(), "{commands:?}");
    // None of them has it.
    let nothing = |outgoing| Event::Ended {
        outgoing,
        end: End::Finished,
    };
    let after: Vec<usize> = probes
        .into_iter()
        .map(|(outgoing, ..)| reads(&scheduler.step(at(100_001), nothing(outgoing))).len())
        .collect();
    assert_eq!(after, [0, 1]);
}
