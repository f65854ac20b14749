//! Mirrors before the registry, and a node without peers.

use super::*;

fn alone(mirrors: &[bool]) -> Scheduler {
    let mut scheduler = new_scheduler(Config {
        mirrors: mirrors.to_vec(),
        ..Config::default()
    });
    scheduler.step(at(0), Event::View(Arc::default()));
    scheduler
}

fn read(commands: &[Command]) -> Option<ReadRequest> {
    commands.iter().find_map(|command| {
        if let Command::Read(read) = command {
            Some(read.clone())
        } else {
            None
        }
    })
}

#[test]
fn attestation_requires_trusted_upstreams() {
    for trusted in [true, false] {
        let mut scheduler = alone(&[trusted]);
        let first = read(&scheduler.step(at(1), want(1, 0..2, Urgency::Demand, None))).unwrap();
        assert_eq!(scheduler.piece_state(&OBJECT, 0), Some(PieceState::ReadingMirror));
        let commands = scheduler.step(
            at(2),
            Event::ReadBytes {
                reading: first.reading,
                piece: 0,
                got: 9,
            },
        );
        assert_eq!(grants(&commands).len(), usize::from(trusted));
        let commands = scheduler.step(
            at(3),
            Event::ReadEnded {
                reading: first.reading,
                end: ReadEnd::Failed,
            },
        );
        let ReadRequest {
            reading,
            upstream,
            offset,
            ..
        } = read(&commands).unwrap();
        assert_eq!((upstream, offset), (Upstream::Registry, 9));
        for (piece, attested) in [(0, trusted), (1, true)] {
            let commands = scheduler.step(
                at(4),
                Event::ReadPiece {
                    reading,
                    piece,
                    sum: [1; 32],
                },
            );
            assert!(commands.iter().any(|command| matches!(command, Command::Keep { .. })));
            assert_eq!(
                commands.iter().any(|command| matches!(command, Command::Attest { .. })),
                attested
            );
            assert_eq!(have_map(&mut scheduler, OBJECT, &ME).have.has(piece), attested);
        }
    }
}

#[test]
fn token_is_used_until_refused() {
    let mut scheduler = alone(&[]);
    let first = read(&scheduler.step(at(1), want(1, 0..8, Urgency::Demand, Some([1; 32])))).unwrap();
    assert_eq!(
        (first.credential, first.pieces, first.authorizes),
        (Credential::Caller([1; 32]), 0..8, true)
    );
    for (reader, checks) in [(2, 1), (3, 0)] {
        let commands = scheduler.step(at(2), want(reader, 0..8, Urgency::Demand, Some([2; 32])));
        assert_eq!(
            commands.len(),
            checks,
            "readers share reads, and callers a check: {commands:?}"
        );
    }
    let commands = scheduler.step(
        at(3),
        Event::ReadEnded {
            reading: first.reading,
            end: ReadEnd::Denied,
        },
    );
    assert!(matches!(
        commands[0],
        Command::Fail {
            want: ReaderId(1),
            why: Failure::Denied,
            ..
        }
    ));
    assert_eq!(read(&commands).unwrap().credential, Credential::Caller([2; 32]));
    assert_eq!(
        grants(&scheduler.step(
            at(4),
            Event::ReadAccepted {
                reading: reading(&commands)
            }
        )),
        [2, 3]
    );
}

#[test]
fn externally_granted_reader_changes_no_grant() {
    let mut scheduler = alone(&[]);
    let mut event = want(1, 0..1, Urgency::Demand, None);
    let Event::Want { reader, .. } = &mut event else {
        unreachable!()
    };
    reader.authorized = true;
    let read = read(&scheduler.step(at(1), event)).unwrap();
    scheduler.step(
        at(2),
        Event::ReadBytes {
            reading: read.reading,
            piece: 0,
            got: 9,
        },
    );
    assert_eq!(
        scheduler.auth_cache().lookup(&read.access(), at(2)),
        crate::Authorization::Unknown
    );
    assert!(!scheduler.readers.seems_public(&scheduler.node, OBJECT));
}
