//! Authorization: callers, tokens and what peers report about access.

use super::*;

#[test]
fn token_goes_only_to_callers_origin() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[]));
    // A peer first names another origin that this node may read.
    scheduler.step(
        at(100_000),
        asked(
            other(1),
            1,
            request(OBJECT, "b.example/evil/image", 0, RequestMode::Holder, Urgency::Demand),
        ),
    );
    scheduler.step(
        at(100_000),
        asked(
            other(1),
            2,
            request(OBJECT, "b.example/evil/image", 9, RequestMode::Home, Urgency::Demand),
        ),
    );
    let caller = Some([3; 32]);
    let mut commands = scheduler.step(at(100_010), want(1, 0..4, Urgency::Demand, caller));
    let checked = Event::Checked {
        access: Access {
            caller,
            object: OBJECT,
            origin: ORIGIN.into(),
        },
        verdict: Verdict::Granted,
    };
    commands.extend(scheduler.step(at(100_020), checked));
    commands.extend(until(&mut scheduler, at(110_000)));
    let reads = reads(&commands);
    assert!(!reads.is_empty());
    assert!(reads.iter().all(|(origin, ..)| **origin == *ORIGIN), "{reads:?}");
}

fn checks(commands: &[Command]) -> usize {
    commands
        .iter()
        .filter(|command| matches!(command, Command::Check { .. }))
        .count()
}

#[test]
fn peer_public_notice_replaces_registry_check() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let mut numbers = 1..200;
    let ann = Some([3; 32]);
    let public = Frame::Public {
        size: 70_000,
        lasts: 100,
    };
    for (caller, questions) in [(ann, 1), (None, 0), (ann, 0)] {
        let (number, commands) = begin_elsewhere(&mut scheduler, &mut numbers, caller);
        let (outgoing, _, request) = asks(&commands).remove(0);
        assert_eq!(
            (request.unauthorized, checks(&commands), grants(&commands)),
            (true, questions, vec![])
        );
        let commands = scheduler.step(
            at(100_001),
            Event::Framed {
                outgoing,
                frame: public.clone(),
            },
        );
        assert_eq!(grants(&commands), [u64::from(number)]);
        assert!(
            matches!(commands[0], Command::PeerSize { size: 70_000, .. }),
            "{commands:?}"
        );
        assert_eq!(
            checks(&scheduler.step(
                at(100_002),
                Event::Framed {
                    outgoing,
                    frame: Frame::Map(Default::default())
                }
            )),
            0
        );
    }
    // If the sender does not mark it public, the registry is checked, and immediately for the next object.
    let (_, commands) = begin_elsewhere(&mut scheduler, &mut numbers, ann);
    let (outgoing, ..) = asks(&commands)[0];
    assert_eq!(checks(&commands), 0);
    let commands = scheduler.step(
        at(100_003),
        Event::Framed {
            outgoing,
            frame: Frame::Map(Default::default()),
        },
    );
    assert_eq!((checks(&commands), grants(&commands)), (1, vec![]));
    assert_eq!(checks(&begin_elsewhere(&mut scheduler, &mut numbers, ann).1), 1);
}

#[test]
fn peer_copy_grants_no_access() {
    // For this long a node looks for copies of what it reads as their home.
    let mut scheduler = new_scheduler(Config {
        newcomer: Duration::from_secs(1000),
        ..Config::default()
    });
    scheduler.step(at(90_000), view(&[other(1)]));
    until(&mut scheduler, at(100_000));
    let mut numbers = 1..200;
    let (_, commands) = begin_elsewhere(&mut scheduler, &mut numbers, None);
    let public = Frame::Public {
        size: 70_000,
        lasts: 100,
    };
    scheduler.step(
        at(100_001),
        Event::Framed {
            outgoing: asks(&commands)[0].0,
            frame: public,
        },
    );
    let (_, commands) = begin_asking(&mut scheduler, &mut numbers, None, RequestMode::CachedOnly);
    assert_eq!((reads(&commands).len(), checks(&commands)), (1, 0));
    let outgoing = asks(&commands)[0].0;
    let attestation = Some(protocol::PieceAttestation {
        by: other(1),
        sum: [5; 32],
    });
    let commands = scheduler.step(
        at(100_002),
        Event::Arrived {
            outgoing,
            piece: 0,
            sum: [5; 32],
            attestation,
        },
    );
    assert_eq!(
        checks(&commands),
        1,
        "the registry read that would have authorized it has ended"
    );
    assert_eq!(
        checks(&begin_elsewhere(&mut scheduler, &mut numbers, None).1),
        0,
        "a home node still announces it"
    );
}

#[test]
fn lease_moves_on_after_registry_denial() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[]));
    // A peer that uploads is not a sole reader, so the home node tries first.
    let busy = PieceRequest {
        can_read: true,
        backlog: 1,
        ..request(OBJECT, ORIGIN, 0, RequestMode::Home, Urgency::Demand)
    };
    let request = PieceRequest {
        mask: Mask::of(0),
        ..busy
    };
    let reading = reading(&scheduler.step(at(100_000), asked(other(1), 1, request.clone())));
    // It is not sent to the first one.
    scheduler.step(
        at(100_009),
        asked(
            other(2),
            2,
            PieceRequest {
                mode: RequestMode::NoReferral,
                ..request
            },
        ),
    );
    let leased = |commands: &[Command]| {
        let lease = |command: &Command| match command {
            Command::Answer {
                incoming,
                frame: Frame::Lease { .. },
            } => Some(incoming.0),
            _ => None,
        };
        commands.iter().filter_map(lease).collect::<Vec<_>>()
    };
    assert_eq!(
        leased(&scheduler.step(
            at(100_010),
            Event::ReadEnded {
                reading,
                end: ReadEnd::Denied
            }
        )),
        [1]
    );
    // Comes before any response that no reader is known.
    let mut end_read = |time, reading, end| {
        let updates = HolderUpdate {
            object: OBJECT,
            group: 0,
            have: Mask::NONE,
            reading,
            all: false,
        };
        scheduler.step(
            at(time),
            Event::Reported {
                from: other(1),
                report: Report {
                    backlog: 0,
                    updates: vec![updates],
                },
            },
        );
        leased(&until(&mut scheduler, at(end)))
    };
    assert!(
        end_read(100_011, Mask::NONE, 100_012).is_empty(),
        "that was on its way when it got the lease"
    );
    assert!(end_read(100_013, Mask::of(0), 100_014).is_empty());
    assert_eq!(end_read(100_015, Mask::NONE, 100_028), [2]);
}

#[test]
fn lease_holder_is_asked_despite_earlier_miss() {
    let mut scheduler = new_scheduler(Config {
        newcomer: Duration::from_secs(1000),
        ..Config::default()
    });
    scheduler.step(at(90_000), view(&[other(1), other(2)]));
    until(&mut scheduler, at(100_000));
    let group = (0..)
        .find(|group| scheduler.node.is_first_home(OBJECT.at(group * GROUP)))
        .unwrap();
    let mask = Mask::of(0);
    let request = PieceRequest {
        mask,
        ..request(OBJECT, ORIGIN, group, RequestMode::NoReferral, Urgency::Demand)
    };

    let first = scheduler.step(at(100_000), asked(other(2), 1, request.clone()));
    let (outgoing, probed, _) = asks(&first).remove(0);
    assert_eq!(probed, other(1));
    scheduler.step(
        at(100_001),
        Event::Framed {
            outgoing,
            frame: Frame::Gone { mask: Mask::ALL },
        },
    );
    scheduler.step(
        at(100_002),
        asked(
            other(1),
            2,
            PieceRequest {
                can_read: true,
                ..request
            },
        ),
    );
    let mut commands = scheduler.step(
        at(100_003),
        Event::ReadEnded {
            reading: reading(&first),
            end: ReadEnd::Denied,
        },
    );
    assert!(commands.iter().any(|command| matches!(
        command,
        Command::Answer {
            frame: Frame::Lease { .. },
            ..
        }
    )));

    let updates = vec![HolderUpdate {
        object: OBJECT,
        group,
        have: mask,
        reading: Mask::NONE,
        all: false,
    }];
    commands.extend(scheduler.step(
        at(100_030),
        Event::Reported {
            from: other(1),
            report: Report { backlog: 0, updates },
        },
    ));
    commands.extend(until(&mut scheduler, at(100_060)));
    assert!(
        asks(&commands)
            .iter()
            .any(|(_, to, request)| *to == other(1) && request.mode == RequestMode::Holder)
    );
}

#[test]
fn proof_mode_ignores_peer_public_notice() {
    let mut scheduler = new_scheduler(Config {
        trust: Trust::Proof,
        ..Config::default()
    });
    scheduler.step(at(100_000), view(&[other(1)]));
    let (_, commands) = begin_elsewhere(&mut scheduler, &mut (1..200), None);
    let (outgoing, _, request) = asks(&commands).remove(0);
    assert!(!request.unauthorized && checks(&commands) == 1);
    let frame = Frame::Public {
        size: 70_000,
        lasts: 100,
    };
    assert!(grants(&scheduler.step(at(100_001), Event::Framed { outgoing, frame })).is_empty());
}

#[test]
fn home_announces_public_blob_to_waiters() {
    let unauthorized = |unauthorized| PieceRequest {
        unauthorized,
        mask: Mask::of(0),
        ..request(OBJECT, ORIGIN, 0, RequestMode::Home, Urgency::Demand)
    };
    let lent = vec!["a.example".to_owned()];
    for (lent, request, end_read) in [
        (vec![], unauthorized(true), true),
        (vec![], unauthorized(false), false),
        (lent, unauthorized(true), false),
    ] {
        let mut scheduler = new_scheduler(Config {
            lent,
            ..Config::default()
        });
        scheduler.step(at(100_000), view(&[]));
        let reading = reading(&scheduler.step(at(100_000), asked(other(1), 1, request)));
        scheduler.step(
            at(100_001),
            Event::Sized {
                object: OBJECT,
                size: 70_000,
            },
        );
        let commands = scheduler.step(
            at(100_001),
            Event::ReadBytes {
                reading,
                piece: 0,
                got: 1000,
            },
        );
        let public = |command: &Command| {
            matches!(
                command,
                Command::Answer {
                    frame: Frame::Public {
                        size: 70_000,
                        lasts: 300
                    },
                    ..
                }
            )
        };
        let stated = commands.iter().position(public);
        let sent = commands
            .iter()
            .position(|command| matches!(command, Command::Send { .. }));
        assert_eq!((stated.is_some(), sent.is_some()), (end_read, true), "{commands:?}");
        assert!(stated < sent, "before the bytes");
    }
}

#[test]
fn home_reads_for_a_peer_with_the_token_of_its_own_reader() {
    let caller = [1; 32];
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[]));
    let own = scheduler.step(at(100_000), want(1, 0..1, Urgency::Demand, Some(caller)));
    scheduler.step(at(100_001), Event::ReadAccepted { reading: reading(&own) });
    scheduler.step(at(100_001), view(&[other(1)]));

    let ask = |group| {
        let request = request(OBJECT, ORIGIN, group, RequestMode::Home, Urgency::Demand);
        reads(&scheduler.step(at(100_002), asked(other(1), group.into(), request)))
    };
    let credentials = Vec::from_iter((1..6).flat_map(ask).map(|(_, credential, ..)| credential));
    assert!(!credentials.is_empty());
    assert!(
        credentials.iter().all(|it| *it == Credential::Caller(caller)),
        "{credentials:?}"
    );
}
