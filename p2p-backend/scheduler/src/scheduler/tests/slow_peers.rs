//! Slow peers are waited for, and the registry is read only for pieces that no peer has.

use super::*;

pub(super) const START: u64 = 100_000;

pub(super) fn settled(peers: u8) -> Scheduler {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(10_000), view(&(1..=peers).map(other).collect::<Vec<_>>()));
    until(&mut scheduler, at(START));
    scheduler
}

/// Returns the first piece of a group in which this node has that rank, and the group's home nodes.
pub(super) fn ranked(scheduler: &Scheduler, rank: usize) -> (u32, Vec<Peer>) {
    let mut groups = (0..25).map(|group| {
        (
            group * GROUP,
            scheduler.node.peers.view().homes(&ME, &OBJECT, group).all,
        )
    });
    groups
        .find(|(_, homes)| homes[rank] == ME)
        .expect("one of so many groups")
}

/// Returns a scheduler that has asked the home node for a piece, and is the next in rank.
pub(super) fn asking() -> (Scheduler, OutgoingId, Peer, u32) {
    let mut scheduler = settled(3);
    let (piece, homes) = ranked(&scheduler, 1);
    let (outgoing, to, _) =
        asks(&scheduler.step(at(START), want(1, piece..piece + 1, Urgency::Demand, None))).remove(0);
    assert_eq!(to, homes[0]);
    (scheduler, outgoing, to, piece)
}

fn is_quiet(commands: &[Command]) -> bool {
    asks(commands).is_empty() && reads(commands).is_empty()
}

#[test]
fn late_home_causes_no_registry_hedge() {
    let (mut scheduler, ..) = asking();
    let commands = until(&mut scheduler, at(START + 450));
    assert!(is_quiet(&commands), "{commands:?}");
}

#[test]
fn node_with_busy_processors_waits_longer_for_a_silent_home() {
    for (tasks, waits) in [(2, false), (6, true)] {
        let (mut scheduler, ..) = asking();
        let mut commands = Vec::new();
        for now in (START..=START + 2000).step_by(100) {
            commands.extend(until(&mut scheduler, at(now)));
            scheduler.note_crowding(at(now), tasks);
        }
        assert_eq!(is_quiet(&commands), waits, "{tasks} tasks: {commands:?}");
        assert!(!waits || !is_quiet(&until(&mut scheduler, at(START + 4000))));
    }
}

#[test]
fn new_home_awaits_late_replicas_until_they_are_silent() {
    let mut scheduler = new_scheduler(Config {
        newcomer: Duration::from_secs(1000),
        ..Config::default()
    });
    scheduler.step(at(START), view(&[other(1), other(2)]));
    begin_asking(&mut scheduler, &mut (10..200), None, RequestMode::CachedOnly);
    let commands = until(&mut scheduler, at(START + 450));
    assert!(reads(&commands).is_empty(), "{commands:?}");
    assert!(!reads(&until(&mut scheduler, at(START + 1000))).is_empty());
}

#[test]
fn any_message_resets_peer_timeout() {
    let (mut scheduler, _, home, _) = asking();
    for now in (START..START + 2500).step_by(400) {
        assert!(is_quiet(&until(&mut scheduler, at(now))));
        scheduler.step(
            at(now),
            Event::Reported {
                from: home,
                report: Report::default(),
            },
        );
    }
    assert!(scheduler.node.usable(&home));
}

#[test]
fn accepted_connection_does_not_show_that_a_peer_runs() {
    let (mut scheduler, outgoing, home, _) = asking();
    scheduler.connecting(at(START + 1), outgoing);
    assert!(scheduler.node.peers.health.last_ran(&home) < at(START));
    scheduler.connecting(at(START + 2), outgoing);
    assert_eq!(scheduler.node.peers.health.last_ran(&home), at(START + 2));
}

#[test]
fn home_with_stalled_registry_is_awaited() {
    let (mut scheduler, outgoing, home, piece) = asking();
    scheduler.step(
        at(START + 1),
        Event::Bytes {
            outgoing,
            piece,
            got: 1000,
        },
    );
    let mut wait = |seconds: std::ops::Range<u64>| {
        (seconds.start * 10..seconds.end * 10).all(|tenth| {
            let now = at(START + 100 + tenth * 100);
            let mut commands = until(&mut scheduler, now);
            commands.extend(scheduler.step(
                now,
                Event::Reported {
                    from: home,
                    report: Report::default(),
                },
            ));
            let mut pings = asks(&commands);
            pings.retain(|(_, to, _)| *to == home);
            for (outgoing, _, request) in &pings {
                scheduler.step(
                    now,
                    Event::Framed {
                        outgoing: *outgoing,
                        frame: Frame::Gone { mask: request.mask },
                    },
                );
            }
            asks(&commands).len() == pings.len() && reads(&commands).is_empty()
        })
    };
    assert!(wait(0..15), "longer than the home node waits itself");
    assert!(!wait(15..45), "only for a limited time");
}

#[test]
fn slow_handshake_lengthens_timeout() {
    let (mut scheduler, outgoing, home, _) = asking();
    until(&mut scheduler, at(START + 400));
    scheduler.connecting(at(START + 400), outgoing);
    assert!(is_quiet(&until(&mut scheduler, at(START + 1800))));
    until(&mut scheduler, at(START + 3000));
    assert!(!scheduler.node.usable(&home));
}

#[test]
fn takeover_asks_all_peers_first() {
    let (mut scheduler, outgoing, _, piece) = asking();
    let commands = scheduler.step(
        at(START + 1),
        Event::Ended {
            outgoing,
            end: End::Refused,
        },
    );
    let probes = asks(&commands);
    assert!(reads(&commands).is_empty() && probes.len() == 2, "{commands:?}");
    let mut commands = Vec::new();
    for (outgoing, _, request) in probes {
        assert!(request.mode == RequestMode::CachedOnly && reads(&commands).is_empty());
        commands = until(&mut scheduler, at(START + 100));
        commands.extend(scheduler.step(
            at(START + 100),
            Event::Framed {
                outgoing,
                frame: Frame::Gone { mask: request.mask },
            },
        ));
    }
    scheduler.step(
        at(START + 110),
        Event::ReadBytes {
            reading: reading(&commands),
            piece,
            got: 1,
        },
    );
    assert_eq!(
        scheduler.registry_pieces().collect::<Vec<_>>(),
        [(ReadCause::Takeover, 1)]
    );
}

/// Returns a home node that has begun to read a group for peer 1.
fn reading_for_peer(urgency: Urgency) -> (Scheduler, RegistryReadId, u32) {
    let mut scheduler = settled(3);
    let (piece, _) = ranked(&scheduler, 0);
    let request = request(OBJECT, ORIGIN, piece / GROUP, RequestMode::Home, urgency);
    let reading = reading(&scheduler.step(at(START), asked(other(1), 1, request)));
    (scheduler, reading, piece)
}

#[test]
fn stalled_upload_sends_keepalives() {
    let (mut scheduler, reading, piece) = reading_for_peer(Urgency::Demand);
    scheduler.step(
        at(START + 1),
        Event::ReadBytes {
            reading,
            piece,
            got: 1000,
        },
    );
    let commands = until(&mut scheduler, at(START + 1000));
    let reports = commands
        .iter()
        .filter(|command| matches!(command, Command::Report { to, .. } if *to == other(1)));
    assert!(reports.count() >= 8, "{commands:?}");
}

#[test]
fn raised_request_keeps_its_read() {
    let (mut scheduler, _, piece) = reading_for_peer(Urgency::Prefetch);
    let mut commands = scheduler.step(
        at(START + 1),
        Event::Disconnected {
            incoming: IncomingId(1),
        },
    );
    let again = request(OBJECT, ORIGIN, piece / GROUP, RequestMode::Home, Urgency::Demand);
    commands.extend(scheduler.step(at(START + 2), asked(other(1), 2, again)));
    assert!(
        is_quiet(&commands)
            && !commands
                .iter()
                .any(|command| matches!(command, Command::StopRead { .. }))
    );
}

#[test]
fn prefetch_rate_counts_every_piece() {
    let mut scheduler = new_scheduler(Config {
        prefetch_rate: PIECE,
        ..Config::default()
    });
    scheduler.step(at(START), view(&[]));
    let mut commands = scheduler.step(at(START), want(1, 0..100, Urgency::Prefetch, None));
    commands.extend(until(&mut scheduler, at(START + 3000)));
    assert_eq!(
        reads(&commands)
            .iter()
            .map(|(.., pieces, _)| pieces.len())
            .sum::<usize>(),
        MAX_READ_PIECES as usize
    );
    let raised = scheduler.step(at(START + 3000), want(2, 50..51, Urgency::Demand, None));
    assert_eq!(
        reads(&raised)
            .into_iter()
            .map(|(.., pieces, _)| (pieces.start, pieces.end))
            .collect::<Vec<_>>(),
        [(50, 51)]
    );
}

#[test]
fn remote_holder_is_left_to_zone_home() {
    let mut scheduler = new_scheduler(Config::default());
    let member = |number: u8| Member {
        peer: other(number),
        zone: Zone(u32::from(number % 2)),
        since: Time(0),
        home: true,
    };
    scheduler.step(
        at(START),
        Event::View(Arc::new(View::new((0..16).map(member).collect(), at(START)))),
    );
    let far = other(14);
    let holds_all = PieceRequest {
        have: (0..100).into(),
        ..request(OBJECT, ORIGIN, 0, RequestMode::Holder, Urgency::Demand)
    };
    scheduler.step(at(START), want(1, 0..0, Urgency::Demand, None));
    scheduler.step(at(START), asked(far, 1, holds_all));
    let mut crossed = 0;
    for group in 0..25 {
        let number = u64::from(group) + 2;
        let piece = group * GROUP;
        let (_, to, _) =
            asks(&scheduler.step(at(START), want(number, piece..piece + 1, Urgency::Demand, None))).remove(0);
        assert_eq!(
            to == far,
            scheduler.node.homes(OBJECT, group).zone[0] == ME,
            "group {group}"
        );
        crossed += u32::from(to == far);
        scheduler.step(at(START), Event::Unwant { want: ReaderId(number) });
    }
    assert!(crossed > 0);
}

#[test]
fn stuck_uploads_do_not_count_as_load() {
    let mut scheduler = settled(8);
    let pieces = (0..8)
        .map(|piece| (piece, protocol::PieceAttestation { by: ME, sum: [0; 32] }))
        .collect();
    scheduler.step(
        at(START),
        Event::Restored {
            object: OBJECT,
            size: Some(8 * PIECE),
            pieces,
            sealed: true,
        },
    );
    let group = |group| request(OBJECT, ORIGIN, group, RequestMode::Holder, Urgency::Demand);
    for peer in 1..=3 {
        scheduler.step(at(START), asked(other(peer), peer.into(), group(0)));
    }
    until(&mut scheduler, at(START + 1000));
    let commands = scheduler.step(at(START + 1000), asked(other(4), 4, group(0)));
    assert!(
        matches!(
            commands[..],
            [Command::Send {
                incoming: IncomingId(4),
                ..
            }]
        ),
        "{commands:?}"
    );
}

#[test]
fn relaying_home_takes_size_from_holder() {
    let mut scheduler = settled(3);
    let group = ranked(&scheduler, 0).0 / GROUP;
    let update = HolderUpdate {
        object: OBJECT,
        group,
        have: Mask::ALL,
        reading: Mask::NONE,
        all: false,
    };
    scheduler.step(
        at(START),
        Event::Reported {
            from: other(2),
            report: Report {
                backlog: 0,
                updates: vec![update],
            },
        },
    );
    let request = request(OBJECT, ORIGIN, group, RequestMode::NoReferral, Urgency::Demand);
    let (outgoing, ..) = asks(&scheduler.step(at(START), asked(other(1), 1, request))).remove(0);
    let map = HaveMap {
        size: Some(Size {
            bytes: 100 * PIECE,
            sure: true,
        }),
        ..HaveMap::default()
    };
    scheduler.step(
        at(START + 1),
        Event::Framed {
            outgoing,
            frame: Frame::Map(map),
        },
    );
    assert_eq!(scheduler.known_size(&OBJECT), Some(100 * PIECE));
}
