//! Malicious and faulty peers.

use super::*;

#[test]
fn peer_cannot_name_unconfigured_origin() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let pieces = vec![(0, protocol::PieceAttestation { by: ME, sum: [0; 32] })];
    scheduler.step(
        at(100_000),
        Event::Restored {
            object: OBJECT,
            size: Some(8 * PIECE),
            pieces,
            sealed: false,
        },
    );
    let one = PieceRequest {
        mask: Mask::of(0),
        ..request(OBJECT, "169.254.169.254/x/y", 0, RequestMode::Home, Urgency::Demand)
    };
    scheduler.step(at(100_000), asked(other(1), 1, one));
    let commands = scheduler.step(
        at(100_000),
        asked(
            other(1),
            2,
            request(OBJECT, ORIGIN, 1, RequestMode::NoReferral, Urgency::Demand),
        ),
    );
    let mut all = commands;
    all.extend(until(&mut scheduler, at(110_000)));
    assert!(reads(&all).iter().all(|(origin, ..)| **origin == *ORIGIN), "{all:?}");
}

#[test]
fn resume_offset_applies_to_one_piece() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[]));
    let commands = scheduler.step(at(100_000), want(1, 0..4, Urgency::Demand, None));
    let first = reading(&commands);
    scheduler.step(
        at(100_010),
        Event::ReadBytes {
            reading: first,
            piece: 0,
            got: 70_000,
        },
    );
    let mut commands = scheduler.step(
        at(100_020),
        Event::ReadEnded {
            reading: first,
            end: ReadEnd::Failed,
        },
    );
    commands.extend(until(&mut scheduler, at(101_000)));
    assert_eq!(reads(&commands)[0].2.start, 0);
    assert_eq!(reads(&commands)[0].3, 70_000, "it goes on where it broke off");
    let again = reading(&commands);
    // This time the first piece comes, and nothing of the second.
    scheduler.step(
        at(101_010),
        Event::ReadPiece {
            reading: again,
            piece: 0,
            sum: [0; 32],
        },
    );
    let mut commands = scheduler.step(
        at(101_020),
        Event::ReadEnded {
            reading: again,
            end: ReadEnd::Failed,
        },
    );
    commands.extend(until(&mut scheduler, at(103_000)));
    let next = reads(&commands);
    assert_eq!((next[0].2.start, next[0].3), (1, 0));
}

#[test]
fn invented_peers_are_not_remembered() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let mut commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let exchanges = asks(&commands);
    assert!(!exchanges.is_empty(), "another one is home of some");
    for (turn, (outgoing, _, request)) in exchanges.into_iter().enumerate() {
        let made_up = |number: u8| Holder {
            peer: Peer([100 + 10 * u8::try_from(turn).unwrap() + number; 32]),
            have: Mask::ALL,
            coming: Mask::NONE,
            backlog: 255,
        };
        let frame = Frame::Refer {
            mask: request.mask,
            holders: vec![made_up(0), made_up(1), made_up(2)],
        };
        commands = scheduler.step(at(100_001), Event::Framed { outgoing, frame });
        assert!(asks(&commands).iter().all(|(_, to, _)| *to == other(1)), "{commands:?}");
    }
    assert!(scheduler.node.peers.health.len() <= 2);
}

#[test]
fn introduced_peer_is_usable_before_view() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let (outgoing, _, request) = asks(&commands).remove(0);
    let holder = Holder {
        peer: other(2),
        have: Mask::ALL,
        coming: Mask::NONE,
        backlog: 0,
    };
    let frame = Frame::Refer {
        mask: request.mask,
        holders: vec![holder],
    };
    scheduler.step(
        at(100_001),
        Event::Introduced {
            outgoing,
            peer: other(2),
        },
    );
    let commands = scheduler.step(
        at(100_002),
        Event::Framed {
            outgoing,
            frame: frame.clone(),
        },
    );
    assert!(asks(&commands).iter().any(|(_, to, _)| *to == other(2)), "{commands:?}");
    assert_eq!(
        scheduler.new_in(&frame),
        [other(2)],
        "a referral must include the address"
    );
    scheduler.step(at(100_003), view(&[other(1), other(2)]));
    assert!(scheduler.new_in(&frame).is_empty(), "all know it");
}

#[test]
fn peer_reports_use_bounded_memory() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let mut number = 0_u32;
    for _ in 0..80 {
        let updates = |_| {
            number += 1;
            let mut name = [1; 32];
            name[..4].copy_from_slice(&(number / 8).to_le_bytes());
            let object = Object(Digest(name));
            let group = number % 8;
            HolderUpdate {
                object,
                group,
                have: Mask::ALL,
                reading: Mask::NONE,
                all: true,
            }
        };
        let report = Report {
            backlog: 0,
            updates: (0..1024).map(updates).collect(),
        };
        scheduler.step(at(100_001), Event::Reported { from: other(1), report });
    }
    let groups: usize = scheduler
        .node
        .catalog
        .objects()
        .into_iter()
        .map(|object| scheduler.node.directory.group_count(object))
        .sum();
    assert!(number > 80_000 && groups <= 65_536, "{groups}");
    // A peer's reports are dropped when it leaves.
    scheduler.step(at(100_002), view(&[]));
    until(&mut scheduler, at(300_000));
    assert!(scheduler.node.catalog.objects().is_empty());
}

#[test]
fn missing_object_requests_leave_no_state() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    for number in 0..200_u8 {
        let object = Object(Digest([number; 32]));
        let question = request(object, ORIGIN, 3, RequestMode::NoReferral, Urgency::Demand);
        let commands = scheduler.step(at(100_000), asked(other(1), u64::from(number), question));
        for command in commands {
            if let Command::Read(ReadRequest { reading, .. }) = command {
                scheduler.step(
                    at(100_000),
                    Event::ReadEnded {
                        reading,
                        end: ReadEnd::Denied,
                    },
                );
            }
        }
        scheduler.step(
            at(100_001),
            Event::Disconnected {
                incoming: IncomingId(u64::from(number)),
            },
        );
    }
    until(&mut scheduler, at(300_000));
    assert!(
        scheduler.node.catalog.objects().is_empty(),
        "{}",
        scheduler.node.catalog.objects().len()
    );
    assert!(scheduler.node.cx.timers().count() < 4, "{:?}", scheduler.node.cx);
}

#[test]
fn reads_stop_at_object_end() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    scheduler.step(at(100_000), want(1, 0..1, Urgency::Demand, None));
    let question = request(OBJECT, ORIGIN, 100 / GROUP, RequestMode::NoReferral, Urgency::Demand);
    let commands = scheduler.step(at(100_000), asked(other(1), 1, question));
    assert!(reads(&commands).is_empty());
    assert!(commands.iter().any(|command| matches!(
        command,
        Command::Answer {
            frame: Frame::Gone { .. },
            ..
        }
    )));
}

#[test]
fn registry_correction_drops_wrong_size() {
    for (said, lies) in [(70_000, false), (70_001, true)] {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[other(1)]));
        catch_once(&mut scheduler, other(1));
        let (number, commands) = begin_elsewhere(&mut scheduler, &mut (1..200), None);
        let object = Object(Digest([number; 32]));
        let outgoing = asks(&commands)[0].0;
        scheduler.step(
            at(100_001),
            Event::Framed {
                outgoing,
                frame: Frame::Public { size: said, lasts: 100 },
            },
        );
        assert!(scheduler.size_is_claimed(&object));
        let commands = scheduler.step(at(100_002), Event::Sized { object, size: 70_000 });
        let blamed = |command: &Command| matches!(command, Command::Quarantine { peer, misbehavior: Misbehavior::Size, .. } if *peer == other(1));
        let cut = |command: &Command| matches!(command, Command::Fail { .. });
        assert_eq!(
            (commands.iter().any(blamed), commands.iter().any(cut)),
            (lies, lies),
            "{commands:?}"
        );
        assert!(!scheduler.size_is_claimed(&object));
        scheduler.step(
            at(100_003),
            Event::Unwant {
                want: ReaderId(number.into()),
            },
        );
        let commands = scheduler.step(at(100_004), begin(number, None));
        // With no peer left, the registry read also checks the size.
        assert_eq!(
            (reads(&commands).len(), grants(&commands).len()),
            if lies { (1, 0) } else { (0, 1) }
        );
    }
}

#[test]
fn conflict_quarantines_a_peer_only_at_its_second_object_with_a_check() {
    for (object, is_second, is_blamed) in [
        (OBJECT, false, false),
        (OBJECT, true, true),
        (Object::git([7; 20]), true, true),
        (Object::unchecked(b"url"), true, false),
    ] {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[other(1)]));
        if is_second {
            catch_once(&mut scheduler, other(1));
        }
        let pieces = [0, 1]
            .map(|piece| {
                (
                    piece,
                    protocol::PieceAttestation {
                        by: other(1),
                        sum: [1; 32],
                    },
                )
            })
            .into();
        scheduler.step(
            at(100_000),
            Event::Restored {
                object,
                size: Some(2 * PIECE),
                pieces,
                sealed: false,
            },
        );
        let mut want = want(1, 0..1, Urgency::Demand, None);
        if let Event::Want {
            object: wanted,
            size,
            reader,
            ..
        } = &mut want
        {
            (*wanted, *size, reader.no_peer) = (object, Some(2 * PIECE), true);
        }
        let reading = reading(&scheduler.step(at(100_000), want));
        let commands = scheduler.step(
            at(100_001),
            Event::ReadPiece {
                reading,
                piece: 0,
                sum: [2; 32],
            },
        );
        assert_eq!(
            commands
                .iter()
                .any(|command| matches!(command, Command::Quarantine { .. })),
            is_blamed
        );
        assert!(
            scheduler.node.catalog.has(object.at(0)) && !scheduler.node.catalog.has(object.at(1)),
            "{commands:?}"
        );
    }
}

#[test]
fn signer_is_doubted_for_one_file_of_a_hub_and_quarantined_for_two() {
    let config = Config {
        registries: vec!["@hub".to_owned()],
        ..Config::default()
    };
    let mut scheduler = Scheduler::new(ME, 1, config, 1, Time(0));
    let now = at(100_000);
    scheduler.step(now, view(&[other(1)]));
    let objects = [1, 2].map(|number| Object(Digest([number; 32])));
    for object in objects {
        let pieces = [0, 1]
            .map(|piece| {
                (
                    piece,
                    protocol::PieceAttestation {
                        by: other(1),
                        sum: [1; 32],
                    },
                )
            })
            .into();
        scheduler.step(
            now,
            Event::Restored {
                object,
                size: Some(2 * PIECE),
                pieces,
                sealed: false,
            },
        );
    }
    for (number, object, is_banned) in [(1, objects[0], false), (2, objects[1], true)] {
        assert!(
            scheduler.node.catalog.has(object.at(1)),
            "the doubt about one file spares the other"
        );
        let mut want = want(number, 0..1, Urgency::Demand, None);
        if let Event::Want {
            object: wanted,
            size,
            origin,
            reader,
            ..
        } = &mut want
        {
            *wanted = object;
            *size = Some(2 * PIECE);
            *origin = "@hub/org/model".into();
            reader.no_peer = true;
        }
        let reading = reading(&scheduler.step(now, want));
        let commands = scheduler.step(
            now,
            Event::ReadPiece {
                reading,
                piece: 0,
                sum: [2; 32],
            },
        );
        assert_eq!(
            commands
                .iter()
                .any(|command| matches!(command, Command::Quarantine { .. })),
            is_banned
        );
        assert!(
            !scheduler.node.catalog.has(object.at(1)) && scheduler.node.peers.health.is_doubted(&other(1), object, now)
        );
    }
}

#[test]
fn peer_is_blamed_for_a_mismatch_only_once_the_registry_is_right() {
    let blames = |commands: Vec<Command>| {
        commands
            .iter()
            .any(|command| matches!(command, Command::Quarantine { .. }))
    };
    for (is_registry_right, outcome) in [
        (true, Event::Verified { object: OBJECT }),
        (
            false,
            Event::Corrupt {
                object: OBJECT,
                pieces: (0..1).into(),
            },
        ),
    ] {
        let mut scheduler = new_scheduler(Config::default());
        scheduler.step(at(100_000), view(&[other(1)]));
        catch_once(&mut scheduler, other(1));
        let pieces = vec![(
            0,
            protocol::PieceAttestation {
                by: other(1),
                sum: [1; 32],
            },
        )];
        scheduler.step(
            at(100_000),
            Event::Restored {
                object: OBJECT,
                size: Some(PIECE),
                pieces,
                sealed: false,
            },
        );
        scheduler.step(
            at(100_000),
            Event::Corrupt {
                object: OBJECT,
                pieces: (0..1).into(),
            },
        );
        let mut want = want(1, 0..1, Urgency::Demand, None);
        if let Event::Want { size, reader, .. } = &mut want {
            (*size, reader.no_mirror) = (Some(PIECE), true);
        }
        let reading = reading(&scheduler.step(at(100_000), want));
        assert!(!blames(scheduler.step(
            at(100_001),
            Event::ReadPiece {
                reading,
                piece: 0,
                sum: [2; 32]
            }
        )));
        assert_eq!(blames(scheduler.step(at(100_002), outcome)), is_registry_right);
    }
}

#[test]
fn accusation_outlasts_a_second_mismatch_if_its_read_was_right() {
    for (true_sum, has_lied) in [([2; 32], true), ([1; 32], false)] {
        let mut scheduler = new_scheduler(Config::default());
        let now = at(100_000);
        scheduler.step(now, view(&[other(1)]));
        catch_once(&mut scheduler, other(1));
        let pieces = vec![(
            0,
            protocol::PieceAttestation {
                by: other(1),
                sum: [1; 32],
            },
        )];
        scheduler.step(
            now,
            Event::Restored {
                object: OBJECT,
                size: Some(PIECE),
                pieces,
                sealed: false,
            },
        );
        let mut want = want(1, 0..1, Urgency::Demand, None);
        if let Event::Want { size, .. } = &mut want {
            *size = Some(PIECE);
        }
        scheduler.step(now, want);
        for sum in [[2; 32], true_sum] {
            let reading = reading(&scheduler.step(
                now,
                Event::Corrupt {
                    object: OBJECT,
                    pieces: (0..1).into(),
                },
            ));
            scheduler.step(now, Event::ReadPiece { reading, piece: 0, sum });
        }
        let commands = scheduler.step(now, Event::Verified { object: OBJECT });
        assert_eq!(
            commands
                .iter()
                .any(|command| matches!(command, Command::Quarantine { .. })),
            has_lied
        );
    }
}

#[test]
fn quarantined_node_reads_past_its_home_after_slow_pieces() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(100_000), view(&[other(1)]));
    let (_, mut commands) = begin_elsewhere(&mut scheduler, &mut (0..100), None);
    let object = asks(&commands).remove(0).2.object;
    for step in 0..600 {
        scheduler.node.cx.timing.received(Some(1000), at(40_000 + step * 100));
    }
    assert!(scheduler.node.cx.adaptive_timeout(Duration::ZERO) > Duration::from_secs(60));
    let is_read = (100_000..105_000).step_by(10).any(|now| {
        let mut next = Vec::new();
        for (outgoing, _, request) in asks(&commands)
            .into_iter()
            .filter(|(.., request)| request.object == object)
        {
            let frame = Frame::Busy {
                mask: request.mask,
                holders: Vec::new(),
            };
            next.extend(scheduler.step(at(now), Event::Framed { outgoing, frame }));
        }
        next.extend(until(&mut scheduler, at(now)));
        commands = next;
        commands
            .iter()
            .any(|command| matches!(command, Command::Read(read) if read.object == object))
    });
    assert!(is_read);
}
