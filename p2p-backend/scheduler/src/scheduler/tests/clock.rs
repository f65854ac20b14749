//! The reader's clock, and home nodes that cannot serve well.

use super::slow_peers::{START, asking, ranked, settled};
use super::*;
use crate::protocol::PASSES_OVER;

/// Lets time pass until an event, and answers all new requests at once.
fn answering(scheduler: &mut Scheduler, now: Time, event: Event) -> Vec<Command> {
    let mut commands = until(scheduler, now);
    commands.extend(scheduler.step(now, event));
    for (outgoing, _, request) in asks(&commands) {
        commands.extend(scheduler.step(
            now,
            Event::Framed {
                outgoing,
                frame: Frame::Gone { mask: request.mask },
            },
        ));
    }
    commands
}

/// Lets the home node send at 1 Mbit/s for three seconds, or until this node reads the registry.
fn trickle(is_streamed: bool) -> (Scheduler, Peer, Vec<Command>) {
    let (mut scheduler, outgoing, home, piece) = asking();
    let access = Access {
        caller: None,
        object: OBJECT,
        origin: ORIGIN.into(),
    };
    scheduler.step(
        at(START),
        Event::Checked {
            access,
            verdict: Verdict::Granted,
        },
    );
    let pieces = Pieces::from(piece..piece + 1);
    let map = if is_streamed {
        HaveMap {
            coming: pieces,
            ..HaveMap::default()
        }
    } else {
        HaveMap {
            have: pieces,
            ..HaveMap::default()
        }
    };
    scheduler.step(
        at(START + 1),
        Event::Framed {
            outgoing,
            frame: Frame::Map(map),
        },
    );
    for turn in 1..=100 {
        let now = at(START + u64::from(turn) * 30);
        let commands = answering(
            &mut scheduler,
            now,
            Event::Bytes {
                outgoing,
                piece,
                got: turn * 3750,
            },
        );
        if !reads(&commands).is_empty() {
            return (scheduler, home, commands);
        }
    }
    (scheduler, home, Vec::new())
}

#[test]
fn slow_sole_holder_is_passed_over_for_a_while() {
    let (scheduler, home, commands) = trickle(false);
    assert!(
        scheduler.node.cx.now < at(START + 1000) && reads(&commands).len() == 1,
        "{commands:?}"
    );
    assert_eq!(scheduler.slow_peers(at(START + 10_000)), [home]);
    assert_eq!(scheduler.slow_peers(at(START + 11_000)), []);
}

fn stops_a_read(commands: &[Command]) -> bool {
    commands
        .iter()
        .any(|command| matches!(command, Command::StopRead { .. }))
}

#[test]
fn home_behind_slow_registry_is_raced_once_and_awaited() {
    let (mut scheduler, home, commands) = trickle(true);
    let outgoing = scheduler
        .traffic
        .requests
        .matching(|request| request.receiving().is_some())[0];
    let piece = reads(&commands)[0].2.start;
    let mut later = Vec::new();
    // The race runs into its time limit after one second, and five more seconds bring no other.
    for turn in 1..=200 {
        let now = scheduler.node.cx.now + Duration::from_millis(30);
        later.extend(answering(
            &mut scheduler,
            now,
            Event::Bytes {
                outgoing,
                piece,
                got: 200_000 + turn * 3750,
            },
        ));
    }
    assert!(
        stops_a_read(&later) && reads(&later).is_empty() && scheduler.node.usable(&home),
        "{later:?}"
    );
}

#[test]
fn home_that_loses_a_race_is_told() {
    let (mut scheduler, home, commands) = trickle(true);
    let won = Event::ReadPiece {
        reading: reading(&commands),
        piece: reads(&commands)[0].2.start,
        sum: [1; 32],
    };
    let commands = scheduler.step(scheduler.node.cx.now, won);
    assert!(
        commands
            .iter()
            .any(|command| matches!(command, Command::Keep { from: None, .. })),
        "{commands:?}"
    );
    assert!(
        asks(&commands)
            .iter()
            .any(|(_, to, request)| *to == home && request.below == PASSES_OVER),
        "{commands:?}"
    );
}

#[test]
fn rate_limit_of_a_second_read_is_obeyed() {
    let (mut scheduler, home, commands) = trickle(true);
    let end = ReadEnd::RateLimited(Duration::from_secs(50));
    scheduler.step(
        scheduler.node.cx.now,
        Event::ReadEnded {
            reading: reading(&commands),
            end,
        },
    );
    assert!(scheduler.node.is_in_backoff(OBJECT) && scheduler.node.usable(&home));
}

#[test]
fn home_is_not_pinged_between_its_backoffs() {
    for (backoff, is_pinged) in [(0, true), (100, false)] {
        let (mut scheduler, outgoing, _, piece) = asking();
        let mut commands = Vec::new();
        for turn in 0..20 {
            let frame = Frame::Pending {
                mask: Mask::of(piece),
                depth: Some(0),
                retry_after: if turn == 0 { backoff } else { 0 },
            };
            let now = at(START + 1 + turn * 100);
            commands.extend(answering(&mut scheduler, now, Event::Framed { outgoing, frame }));
        }
        assert_eq!(!asks(&commands).is_empty(), is_pinged, "{commands:?}");
    }
}

#[test]
fn home_believes_a_lost_race_only_if_its_read_is_late() {
    for (after, is_late) in [(10, false), (500, true)] {
        let mut scheduler = settled(3);
        let request = able_reader(ranked(&scheduler, 0).0);
        scheduler.step(at(START), asked(other(1), 1, request.clone()));
        let now = at(START + after);
        until(&mut scheduler, now);
        let notice = PieceRequest {
            mode: RequestMode::CachedOnly,
            below: PASSES_OVER,
            ..request.clone()
        };
        assert_eq!(stops_a_read(&scheduler.step(now, asked(other(1), 2, notice))), is_late);
        assert_eq!(only_leases(&scheduler.step(now, asked(other(2), 3, request))), is_late);
        assert_eq!(scheduler.has_slow_route(now), is_late);
    }
}

#[test]
fn slow_holder_is_asked_again_if_the_registry_does_not_help() {
    let ends = [
        ReadEnd::Failed,
        ReadEnd::Denied,
        ReadEnd::Invalid,
        ReadEnd::RateLimited(Duration::from_secs(30)),
    ];
    for end in ends.map(Some).into_iter().chain([None]) {
        let (mut scheduler, home, commands) = trickle(false);
        let now = scheduler.node.cx.now;
        let commands = match end {
            Some(end) => scheduler.step(
                now,
                Event::ReadEnded {
                    reading: reading(&commands),
                    end,
                },
            ),
            None => until(&mut scheduler, now + Duration::from_millis(1500)),
        };
        assert!(
            asks(&commands).iter().any(|(_, to, _)| *to == home),
            "{end:?}: {commands:?}"
        );
    }
}

fn able_reader(piece: u32) -> PieceRequest {
    PieceRequest {
        can_read: true,
        backlog: 1,
        ..request(OBJECT, ORIGIN, piece / GROUP, RequestMode::Home, Urgency::Demand)
    }
}

fn only_leases(commands: &[Command]) -> bool {
    let is_lease = |command: &Command| {
        matches!(
            command,
            Command::Answer {
                frame: Frame::Lease { mask: Mask::ALL },
                ..
            }
        )
    };
    commands.iter().any(is_lease) && asks(commands).is_empty() && reads(commands).is_empty()
}

#[test]
fn next_home_does_not_ask_the_slow_one() {
    for below in [PASSES_OVER, u8::MAX] {
        let mut scheduler = settled(3);
        let request = PieceRequest {
            below,
            ..able_reader(ranked(&scheduler, 1).0)
        };
        let commands = scheduler.step(at(START), asked(other(4), 1, request));
        assert_eq!(only_leases(&commands), below == PASSES_OVER, "{commands:?}");
    }
}

#[test]
fn home_without_disk_or_route_leases() {
    let mut scheduler = settled(3);
    let request = able_reader(ranked(&scheduler, 0).0);
    assert_eq!(
        reads(&scheduler.step(at(START), asked(other(1), 1, request.clone()))).len(),
        1
    );
    let commands = scheduler.cannot_connect(at(START + 1), &ORIGIN.into());
    assert!(only_leases(&commands), "{commands:?}");

    let mut scheduler = settled(3);
    scheduler.cannot_store(at(START));
    assert!(only_leases(&scheduler.step(at(START), asked(other(1), 1, request))));
}

#[test]
fn home_whose_read_has_timed_out_leases_although_it_can_connect() {
    let mut scheduler = settled(3);
    let request = able_reader(ranked(&scheduler, 0).0);
    let reading = reading(&scheduler.step(at(START), asked(other(1), 1, request.clone())));
    let commands = scheduler.step(
        at(START + 1),
        Event::ReadEnded {
            reading,
            end: ReadEnd::TimedOut,
        },
    );
    assert!(only_leases(&commands), "{commands:?}");

    scheduler.can_connect(&ORIGIN.into());
    let busy = PieceRequest {
        backlog: u8::MAX,
        ..request.clone()
    };
    let referred_twice = PieceRequest {
        mode: RequestMode::NoReferral,
        ..request.clone()
    };
    for (number, request) in (3..).zip([request, busy, referred_twice]) {
        let now = at(START + number * 10_000);
        until(&mut scheduler, now);
        let commands = scheduler.step(now, asked(other(1), number, request));
        assert!(only_leases(&commands), "{number}: {commands:?}");
    }
}

#[test]
fn sick_home_reads_for_sick_peers() {
    let mut scheduler = settled(3);
    scheduler.cannot_store(at(START));
    scheduler.cannot_connect(at(START), &ORIGIN.into());
    let request = PieceRequest {
        can_read: false,
        ..able_reader(ranked(&scheduler, 0).0)
    };
    assert_eq!(reads(&scheduler.step(at(START), asked(other(1), 1, request))).len(), 1);
}

#[test]
fn home_does_not_read_what_it_has_leased() {
    let mut scheduler = settled(3);
    let piece = ranked(&scheduler, 0).0;
    let request = PieceRequest {
        mask: Mask::ALL.without(Mask::of(piece)),
        backlog: 0,
        ..able_reader(piece)
    };
    scheduler.step(at(START), asked(other(1), 1, request));
    assert!(scheduler.node.directory.is_leased(OBJECT.at(piece + 1), at(START)));
    let commands = scheduler.step(at(START), want(1, piece..piece + GROUP, Urgency::Demand, None));
    assert_eq!(
        reads(&commands)
            .iter()
            .map(|(.., pieces, _)| pieces.len())
            .sum::<usize>(),
        1,
        "{commands:?}"
    );
}

#[test]
fn home_leases_past_a_slow_holder_unless_it_knows_another() {
    for holders in [1, 2] {
        let mut scheduler = settled(3);
        let piece = ranked(&scheduler, 0).0;
        let update = HolderUpdate {
            object: OBJECT,
            group: piece / GROUP,
            have: Mask::ALL,
            reading: Mask::NONE,
            all: true,
        };
        for holder in 1..=holders {
            let report = Report {
                backlog: 0,
                updates: vec![update.clone()],
            };
            scheduler.step(
                at(START),
                Event::Reported {
                    from: other(holder),
                    report,
                },
            );
        }
        let request = PieceRequest {
            mode: RequestMode::NoReferral,
            below: PASSES_OVER,
            backlog: 0,
            ..able_reader(piece)
        };
        let commands = scheduler.step(at(START), asked(other(3), 1, request));
        assert_eq!(only_leases(&commands), holders == 1, "{commands:?}");
    }
}

#[test]
fn new_lease_outlasts_a_slow_handshake() {
    let mut scheduler = settled(3);
    let piece = ranked(&scheduler, 0).0;
    scheduler.step(
        at(START),
        asked(
            other(1),
            1,
            PieceRequest {
                backlog: 0,
                ..able_reader(piece)
            },
        ),
    );
    assert!(scheduler.node.directory.is_leased(OBJECT.at(piece), at(START + 1400)));
    assert!(!scheduler.node.directory.is_leased(OBJECT.at(piece), at(START + 1600)));
}
