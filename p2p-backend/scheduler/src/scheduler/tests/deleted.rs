//! A blob that the registry deletes after it has authorized a reader. No time passes in these tests.

use super::*;

const NOW: u64 = 100_000;

/// Answers all commands as a registry and a peer without the blob do, and returns them.
fn read_deleted(is_home: bool, caller: port::Caller) -> Vec<Command> {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(90_000), view(&[other(1)]));
    until(&mut scheduler, at(NOW));
    let piece = (0..100)
        .find(|piece| scheduler.node.is_first_home(OBJECT.at(*piece)) == is_home)
        .unwrap();
    let access = Access {
        caller,
        object: OBJECT,
        origin: ORIGIN.into(),
    };
    scheduler.step(
        at(NOW),
        Event::Checked {
            access,
            verdict: Verdict::Granted,
        },
    );
    let mut commands = scheduler.step(at(NOW), want(1, piece..piece + 1, Urgency::Demand, caller));
    for next in 0..100 {
        let event = match commands.get(next) {
            Some(Command::Read(read)) => Event::ReadEnded {
                reading: read.reading,
                end: ReadEnd::Denied,
            },
            Some(Command::Request { outgoing, request, .. }) => {
                let mask = request.mask;
                let frame = match request.mode {
                    RequestMode::CachedOnly => Frame::Gone { mask },
                    _ if request.can_read => Frame::Lease { mask },
                    _ => Frame::Busy {
                        mask,
                        holders: Vec::new(),
                    },
                };
                Event::Framed {
                    outgoing: *outgoing,
                    frame,
                }
            }
            _ => continue,
        };
        commands.extend(scheduler.step(at(NOW), event));
    }
    commands
}

#[test]
fn refusal_is_passed_on_after_one_search() {
    for is_home in [true, false] {
        for caller in [None, Some([3; 32])] {
            let commands = read_deleted(is_home, caller);
            let failure = commands
                .iter()
                .position(|command| matches!(command, Command::Fail { .. }));
            let before = asks(&commands[..failure.unwrap_or_else(|| panic!("the reader waits: {commands:?}"))]);
            assert_eq!(
                before
                    .iter()
                    .filter(|(.., request)| request.mode == RequestMode::CachedOnly)
                    .count(),
                1
            );
        }
    }
}

#[test]
fn refused_lease_holder_does_not_wait_for_itself() {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(at(NOW), view(&[]));
    let request = PieceRequest {
        mask: Mask::of(0),
        ..request(OBJECT, ORIGIN, 0, RequestMode::Home, Urgency::Demand)
    };
    let first = scheduler.step(
        at(NOW),
        asked(
            other(1),
            1,
            PieceRequest {
                can_read: true,
                backlog: 1,
                ..request.clone()
            },
        ),
    );
    scheduler.step(
        at(NOW),
        Event::ReadEnded {
            reading: reading(&first),
            end: ReadEnd::Denied,
        },
    );
    assert!(scheduler.node.directory.is_leased(OBJECT.at(0), at(NOW)));
    let commands = scheduler.step(at(NOW), asked(other(1), 2, request));
    let is_dismissal = |command: &Command| {
        matches!(
            command,
            Command::Answer {
                frame: Frame::Busy { .. },
                ..
            }
        )
    };
    assert!(commands.iter().any(is_dismissal), "{commands:?}");
}
