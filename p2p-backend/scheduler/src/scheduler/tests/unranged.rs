//! Registries that ignore ranges.

use super::*;

/// Returns the registry reads: their pieces, and whether the whole blob is accepted.
fn taken(commands: &[Command]) -> Vec<(std::ops::Range<u32>, bool)> {
    let read = |command: &Command| match command {
        Command::Read(ReadRequest { pieces, all, .. }) => Some((pieces.clone(), *all)),
        _ => None,
    };
    commands.iter().filter_map(read).collect()
}

/// Returns a node among others, and a group of which the first of `homes` is the home while the second keeps the whole.
fn among(homes: [Peer; 2]) -> (Scheduler, u32) {
    let object = |number: u8| Object(Digest([number; 32]));
    assert_eq!(object(7), OBJECT);
    let others = (1..60).map(other).filter(|peer| homes.contains(peer));
    let mut scheduler = new_scheduler(Config::default());
    let all: Vec<Peer> = others.collect();
    scheduler.step(at(100_000), view(&all));
    let first = |group| scheduler.node.peers.view().homes(&ME, &OBJECT, group).all[0];
    let group = (1..24).find(|group| first(*group) == homes[0] && first(0) == homes[1]);
    (scheduler, group.unwrap_or(0))
}

/// Finds a member with which [`among`] finds a group.
fn with(homes: impl Fn(Peer) -> [Peer; 2]) -> (Scheduler, u32, Peer) {
    let found = (1..8).chain(10..60).map(other).find_map(|peer| {
        let (scheduler, group) = among(homes(peer));
        (group > 0).then_some((scheduler, group, peer))
    });
    found.expect("one of fifty ranks right")
}

#[test]
fn home_requests_unranged_blob_from_keeper() {
    let (mut scheduler, group, keeper) = with(|peer| [ME, peer]);
    let piece = group * GROUP;
    let commands = scheduler.step(at(100_001), want(1, piece..piece + 1, Urgency::Demand, None));
    let mut commands = [commands, until(&mut scheduler, at(100_900))].concat();
    assert_eq!(taken(&commands), [(piece..piece + 1, false)], "{commands:?}");
    let reading = reading(&commands);
    commands = scheduler.step(
        at(101_000),
        Event::ReadEnded {
            reading,
            end: ReadEnd::RangesIgnored,
        },
    );
    let asked = asks(&commands);
    assert!(
        asked.len() == 1 && asked[0].1 == keeper && asked[0].2.group == group,
        "{commands:?}"
    );
    // No timeout applies while keepalives arrive.
    let outgoing = asked[0].0;
    for second in 1..60 {
        let frame = Frame::Pending {
            mask: Mask::of(piece),
            depth: Some(0),
            retry_after: 0,
        };
        let mut commands = scheduler.step(at(101_000 + second * 200), Event::Framed { outgoing, frame });
        commands.extend(until(&mut scheduler, at(101_100 + second * 200)));
        assert!(
            taken(&commands).is_empty() && asks(&commands).is_empty(),
            "{commands:?}"
        );
    }
    // If the keeper's registry read fails, this node's may still succeed.
    let mut commands = Vec::new();
    for time in (114_000..130_000).step_by(200) {
        let frame = Frame::Pending {
            mask: Mask::of(piece),
            depth: Some(0),
            retry_after: 500,
        };
        commands.extend(scheduler.step(at(time), Event::Framed { outgoing, frame }));
        commands.extend(until(&mut scheduler, at(time + 100)));
    }
    assert_eq!(taken(&commands), [(piece..piece + 1, true)], "{commands:?}");
}

#[test]
fn keeper_reads_for_home_without_cycle() {
    let (mut scheduler, group, home) = with(|peer| [peer, ME]);
    let piece = group * GROUP;
    // It wanted the same, and had asked the home.
    let commands = scheduler.step(at(100_001), want(1, piece..piece + 1, Urgency::Demand, None));
    assert_eq!(asks(&commands)[0].1, home, "{commands:?}");
    let question = PieceRequest {
        group,
        mask: Mask::of(piece),
        ..request(OBJECT, ORIGIN, group, RequestMode::Home, Urgency::Demand)
    };
    let mut commands = scheduler.step(at(100_002), asked(home, 1, question));
    commands.extend(until(&mut scheduler, at(100_900)));
    assert_eq!(taken(&commands), [(piece..piece + 1, true)], "{commands:?}");
    // The whole blob arrives, so the rest is not requested.
    scheduler.step(at(100_901), Event::RangesIgnored { object: OBJECT });
    let commands = scheduler.step(at(100_902), want(2, 0..24, Urgency::Demand, None));
    assert!(
        asks(&commands).is_empty() && !taken(&commands).is_empty(),
        "{commands:?}"
    );
}

#[test]
fn sizeless_node_waits_while_keeper_reads() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(99_000), view(&[other(1), other(2)]));
    let (number, commands) = begin_elsewhere(&mut scheduler, &mut (20..60), None);
    let outgoing = asks(&commands).remove(0).0;
    let object = Object(Digest([number; 32]));
    scheduler.step(at(100_020), Event::SizeUnknown { object });
    for time in (100_050..112_000).step_by(50) {
        let frame = Frame::Pending {
            mask: Mask::of(0),
            depth: Some(0),
            retry_after: 0,
        };
        let mut commands = scheduler.step(at(time), Event::Framed { outgoing, frame });
        commands.extend(until(&mut scheduler, at(time + 40)));
        let gives_up = |command: &Command| match command {
            Command::Read(ReadRequest { object: read, .. }) => *read == object,
            Command::Cancel { outgoing: left } => *left == outgoing,
            _ => false,
        };
        assert!(!commands.iter().any(gives_up), "at {time}: {commands:?}");
    }
}

#[test]
fn keeper_gets_full_time_once_sending() {
    for begins in (112_000..115_000).step_by(250) {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(99_000), view(&[other(1), other(2)]));
        let (number, commands) = begin_elsewhere(&mut scheduler, &mut (20..60), None);
        let outgoing = asks(&commands).remove(0).0;
        scheduler.step(
            at(100_020),
            Event::SizeUnknown {
                object: Object(Digest([number; 32])),
            },
        );
        for time in (100_050..begins + 1000_u32).step_by(50) {
            let event = match time.checked_sub(begins) {
                Some(since) => Event::Bytes {
                    outgoing,
                    piece: 0,
                    got: 1 + since * 1000,
                },
                None => Event::Framed {
                    outgoing,
                    frame: Frame::Pending {
                        mask: Mask::of(0),
                        depth: Some(0),
                        retry_after: 0,
                    },
                },
            };
            let mut commands = scheduler.step(at(time.into()), event);
            commands.extend(until(&mut scheduler, at((time + 40).into())));
            let gives_up =
                |command: &Command| matches!(command, Command::Cancel { outgoing: left } if *left == outgoing);
            assert!(!commands.iter().any(gives_up), "begun at {begins}, cancelled at {time}");
        }
    }
}

#[test]
fn late_search_for_replicas_does_not_take_whole_blob() {
    let (mut scheduler, group, keeper) = with(|peer| [ME, peer]);
    let piece = group * GROUP;
    scheduler.node.cx.config.newcomer = Duration::from_secs(600);
    for time in (100_000..110_500).step_by(100) {
        until(&mut scheduler, at(time));
    }
    // A newcomer that no longer awaits reports asks for replicas beside its read.
    let commands = scheduler.step(at(110_500), want(1, piece..piece + 1, Urgency::Demand, None));
    assert_eq!(taken(&commands), [(piece..piece + 1, false)], "{commands:?}");
    let (outgoing, _, search) = asks(&commands).remove(0);
    assert_eq!(search.mode, RequestMode::CachedOnly);
    let reading = reading(&commands);
    let mut commands = scheduler.step(
        at(110_510),
        Event::ReadEnded {
            reading,
            end: ReadEnd::RangesIgnored,
        },
    );
    // The keeper is alive, and its handshake is slow.
    for time in (110_520..110_800).step_by(20) {
        commands.extend(scheduler.connecting(at(time), outgoing));
    }
    let frame = Frame::Gone { mask: Mask::of(piece) };
    commands.extend(scheduler.step(at(110_800), Event::Framed { outgoing, frame }));
    commands.extend(until(&mut scheduler, at(111_400)));
    assert_eq!(taken(&commands), [], "{commands:?}");
    assert!(
        asks(&commands)
            .iter()
            .any(|(_, to, asked)| *to == keeper && asked.mode == RequestMode::Home),
        "{commands:?}"
    );
}
