//! Sole readers: blobs that only one node reads.

use super::*;

fn leases(commands: &[Command]) -> Vec<Mask> {
    let lease = |command: &Command| match command {
        Command::Answer {
            frame: Frame::Lease { mask },
            ..
        } => Some(*mask),
        _ => None,
    };
    commands.iter().filter_map(lease).collect()
}

fn reader() -> PieceRequest {
    PieceRequest {
        can_read: true,
        mask: Mask::of(1),
        ..request(OBJECT, ORIGIN, 0, RequestMode::Home, Urgency::Demand)
    }
}

/// The registry allows anonymous reads.
fn free() -> Event {
    Event::Checked {
        access: Access {
            caller: None,
            object: OBJECT,
            origin: ORIGIN.into(),
        },
        verdict: Verdict::Granted,
    }
}

#[test]
fn sole_reader_reads_registry_and_gets_referrals() {
    let outcome = |group| {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[other(1), other(2)]));
        scheduler.step(at(100_000), free());
        let commands = scheduler.step(at(100_000), asked(other(1), 1, PieceRequest { group, ..reader() }));
        (!leases(&commands).is_empty()).then_some((scheduler, group))
    };
    let (mut scheduler, group) = (0..100).find_map(outcome).expect("this node is the home of some");
    let commands = scheduler.step(at(100_001), asked(other(2), 2, PieceRequest { group, ..reader() }));
    let sent_on = |command: &Command| match command {
        Command::Answer {
            frame: Frame::Refer { holders, .. },
            ..
        } => holders[0].peer == other(1),
        _ => false,
    };
    assert!(commands.iter().any(sent_on), "{commands:?}");
    assert!(reads(&commands).is_empty() && leases(&commands).is_empty());
}

/// containerd hangs up after each part of a parallel download, so its mirror drops leases that it has not acknowledged
/// yet.
#[test]
fn reader_that_has_dropped_its_lease_gets_another_at_once() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[]));
    scheduler.step(at(100_000), free());
    for number in 1..=2 {
        let commands = scheduler.step(at(100_000 + 50 * number), asked(other(1), number, reader()));
        assert_eq!(leases(&commands), [Mask::of(1)], "request {number}: {commands:?}");
    }
}

#[test]
fn home_reads_for_ineligible_peers() {
    let elsewhere = Object(Digest([8; 32]));
    let busy = request(elsewhere, ORIGIN, 0, RequestMode::Home, Urgency::Demand);
    let known = |from| {
        asked(
            from,
            1,
            PieceRequest {
                have: (7..8).into(),
                ..reader()
            },
        )
    };
    let copies = PieceRequest {
        mode: RequestMode::CachedOnly,
        ..reader()
    };
    let cases: [(&str, PieceRequest, Option<Event>, bool); 11] = [
        ("alone", reader(), None, true),
        ("alone, and has some", reader(), Some(known(other(1))), true),
        (
            "alone, and a home looks for copies",
            reader(),
            Some(asked(other(2), 1, copies)),
            true,
        ),
        ("another peer reads it", reader(), Some(known(other(2))), true),
        (
            "a local reader reads it",
            reader(),
            Some(want(1, 0..1, Urgency::Demand, None)),
            false,
        ),
        (
            "cannot read",
            PieceRequest {
                can_read: false,
                ..reader()
            },
            None,
            false,
        ),
        ("sends to others", PieceRequest { backlog: 1, ..reader() }, None, false),
        (
            "prefetches",
            PieceRequest {
                urgency: Urgency::Prefetch,
                ..reader()
            },
            None,
            false,
        ),
        ("others ask, too", reader(), Some(asked(other(2), 1, busy)), true),
        (
            "followed a failed referral",
            PieceRequest {
                mode: RequestMode::NoReferral,
                ..reader()
            },
            None,
            false,
        ),
        (
            "may not be public",
            PieceRequest {
                origin: "a.example/team/other".into(),
                ..reader()
            },
            None,
            true,
        ),
    ];
    for (what, request, before, is_leased) in cases {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[]));
        scheduler.step(at(100_000), free());
        // That one wanted another group.
        before
            .into_iter()
            .for_each(|event| drop(scheduler.step(at(100_000), event)));
        let commands = scheduler.step(at(100_001), asked(other(1), 2, PieceRequest { group: 5, ..request }));
        assert_eq!(
            (leases(&commands).len(), reads(&commands).len()),
            (is_leased.into(), (!is_leased).into()),
            "{what}: {commands:?}"
        );
    }
}

#[test]
fn new_home_assumes_no_sole_reader() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(1000), view(&[]));
    scheduler.step(at(1000), free());
    let commands = scheduler.step(at(1000), asked(other(1), 1, reader()));
    assert!(leases(&commands).is_empty(), "{commands:?}");
}

#[test]
fn sole_reader_skips_home_until_registry_fails() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let mut numbers = 1..200;
    // Nothing is known of this origin yet.
    let (number, commands) = begin_elsewhere(&mut scheduler, &mut numbers, None);
    assert!(!asks(&commands)[0].2.can_read);
    let object = Object(Digest([number; 32]));
    scheduler.step(
        at(100_001),
        Event::Checked {
            access: Access {
                caller: None,
                object,
                origin: ORIGIN.into(),
            },
            verdict: Verdict::Granted,
        },
    );
    let (number, commands) = begin_elsewhere(&mut scheduler, &mut numbers, None);
    let (outgoing, _, request) = asks(&commands).remove(0);
    assert!(request.can_read);
    let commands = scheduler.step(
        at(100_002),
        Event::Framed {
            outgoing,
            frame: Frame::Lease { mask: request.mask },
        },
    );
    assert_eq!(reads(&commands).len(), 1, "{commands:?}");
    // The first byte proves access.
    let reading = reading(&commands);
    let mut failing = scheduler.step(
        at(100_003),
        Event::ReadEnded {
            reading,
            end: ReadEnd::Failed,
        },
    );
    failing.extend(until(&mut scheduler, at(101_000)));
    let again = asks(&failing);
    assert!(
        !again.is_empty()
            && again
                .iter()
                .all(|(.., request)| request.mode == RequestMode::NoReferral),
        "{number}: {failing:?}"
    );
}

/// Completes the registry reads.
fn read(scheduler: &mut Scheduler, time: u64, commands: &[Command]) {
    for (.., pieces, _) in reads(commands) {
        let event = Event::ReadPiece {
            reading: reading(commands),
            piece: pieces.start,
            sum: [1; 32],
        };
        scheduler.step(at(time), event);
    }
}

#[test]
fn confirmed_sole_reader_reads_while_asking() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    scheduler.step(at(100_000), free());
    // One piece every 100 ms; this node's registry reads complete.
    let mut pieces = 0..100;
    let mut next = |scheduler: &mut Scheduler| {
        let asked = pieces.find_map(|piece| {
            let time = 100_000 + 100 * u64::from(piece);
            let commands = scheduler.step(at(time), want(piece.into(), piece..piece + 1, Urgency::Demand, None));
            match asks(&commands).pop() {
                Some((outgoing, _, request)) => Some((time, outgoing, request.mask, commands)),
                None => {
                    read(scheduler, time + 30, &commands);
                    None
                }
            }
        });
        asked.expect("the other one is home of many")
    };
    let mut first = None;
    let (time, outgoing, mask, ahead) = loop {
        let (time, outgoing, mask, commands) = next(&mut scheduler);
        let first = *first.get_or_insert(time);
        if !reads(&commands).is_empty() {
            assert!(time >= first + 500);
            break (time, outgoing, mask, commands);
        }
        let outcome = scheduler.step(
            at(time + 1),
            Event::Framed {
                outgoing,
                frame: Frame::Lease { mask },
            },
        );
        assert_eq!(reads(&outcome).len(), 1, "{outcome:?}");
        read(&mut scheduler, time + 30, &outcome);
    };
    // The lease causes no second read.
    let outcome = scheduler.step(
        at(time + 1),
        Event::Framed {
            outgoing,
            frame: Frame::Lease { mask },
        },
    );
    assert!(reads(&outcome).is_empty() && !stops(&outcome), "{outcome:?}");
    read(&mut scheduler, time + 30, &ahead);
    let (time, outgoing, mask, ahead) = next(&mut scheduler);
    assert_eq!(reads(&ahead).len(), 1);
    let holders = vec![Holder {
        peer: other(1),
        have: mask,
        coming: Mask::NONE,
        backlog: 0,
    }];
    let outcome = scheduler.step(
        at(time + 1),
        Event::Framed {
            outgoing,
            frame: Frame::Refer { mask, holders },
        },
    );
    assert!(stops(&outcome) && asks(&outcome).len() == 1, "{outcome:?}");
    assert!(reads(&next(&mut scheduler).3).is_empty());
}

#[test]
fn unauthorized_home_lease_implies_no_sole_reader() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let ann = Some([1; 32]);
    scheduler.step(
        at(100_000),
        Event::Checked {
            access: Access {
                caller: ann,
                object: OBJECT,
                origin: ORIGIN.into(),
            },
            verdict: Verdict::Granted,
        },
    );
    for piece in 0..20 {
        let time = 100_000 + 100 * u64::from(piece);
        let commands = scheduler.step(at(time), want(piece.into(), piece..piece + 1, Urgency::Demand, ann));
        let Some((outgoing, _, request)) = asks(&commands).pop() else {
            read(&mut scheduler, time + 30, &commands);
            continue;
        };
        assert!(reads(&commands).is_empty(), "piece {piece}: {commands:?}");
        let outcome = scheduler.step(
            at(time + 1),
            Event::Framed {
                outgoing,
                frame: Frame::Lease { mask: request.mask },
            },
        );
        assert_eq!(reads(&outcome).len(), 1, "{outcome:?}");
        read(&mut scheduler, time + 30, &outcome);
    }
}

fn stops(commands: &[Command]) -> bool {
    commands
        .iter()
        .any(|command| matches!(command, Command::StopRead { .. }))
}

/// A home node reads for a peer that states a backlog.
#[test]
fn reader_that_reads_while_asking_states_no_backlog() {
    for is_unfit in [false, true] {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[other(1)]));
        scheduler.step(at(100_000), free());
        for time in [100_000, 100_500] {
            scheduler.node.sole_reader.leased(&ORIGIN.into(), at(time));
        }
        if is_unfit {
            scheduler.cannot_store(at(100_500));
        }
        let commands = scheduler.step(at(100_500), want(1, 0..32, Urgency::Demand, None));
        assert!(asks(&commands).len() > 1, "{commands:?}");
        for (.., request) in asks(&commands) {
            let is_read = reads(&commands)
                .iter()
                .any(|(.., pieces, _)| pieces.start / GROUP == request.group);
            assert_eq!((is_read, request.backlog > 0), (!is_unfit, is_unfit), "{request:?}");
        }
    }
}
