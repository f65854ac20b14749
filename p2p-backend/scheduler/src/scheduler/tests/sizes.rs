//! Objects for which the registry reports no size.

use super::*;

fn stated_sizes(commands: &[Command]) -> Vec<u64> {
    let stated_sizes = |command: &Command| {
        if let Command::PeerSize { size, .. } = command {
            Some(*size)
        } else {
            None
        }
    };
    commands.iter().filter_map(stated_sizes).collect()
}

fn map(bytes: u64) -> Frame {
    let size = Some(Size { bytes, sure: true });
    Frame::Map(HaveMap {
        have: Pieces::from(0..2),
        size,
        ..HaveMap::default()
    })
}

/// A reader that awaits authorization, and a peer request for its pieces.
fn beginning(trust: Trust) -> (Scheduler, Object, OutgoingId, Peer) {
    let mut scheduler = new_scheduler(Config {
        trust,
        ..Config::default()
    });
    scheduler.step(at(100_000), view(&[other(1)]));
    let (number, commands) = begin_elsewhere(&mut scheduler, &mut (1..200), Some([3; 32]));
    let (outgoing, to, _) = asks(&commands).remove(0);
    (scheduler, Object(Digest([number; 32])), outgoing, to)
}

#[test]
fn peer_size_grants_no_access() {
    let (mut scheduler, object, outgoing, _) = beginning(Trust::Members);
    let commands = scheduler.step(
        at(100_001),
        Event::Framed {
            outgoing,
            frame: map(1_500_000),
        },
    );
    assert!(
        stated_sizes(&commands).is_empty() && scheduler.undoubted_size(&object).is_none(),
        "the registry may say it yet"
    );
    let commands = scheduler.step(at(100_002), Event::SizeUnknown { object });
    assert_eq!((stated_sizes(&commands), grants(&commands)), (vec![1_500_000], vec![]));
    assert_eq!(scheduler.undoubted_size(&object), Some(1_500_000));
    // It is passed on as a size from a peer.
    assert_eq!(
        have_map(&mut scheduler, object, &ME).size,
        Some(Size {
            bytes: 1_500_000,
            sure: false
        })
    );
    scheduler.step(
        at(100_003),
        Event::Sized {
            object,
            size: 1_500_000,
        },
    );
    assert_eq!(
        have_map(&mut scheduler, object, &ME).size,
        Some(Size {
            bytes: 1_500_000,
            sure: true
        })
    );
}

#[test]
fn late_peer_size_is_accepted_or_checked() {
    let (mut scheduler, object, outgoing, liar) = beginning(Trust::Members);
    catch_once(&mut scheduler, liar);
    assert!(stated_sizes(&scheduler.step(at(100_001), Event::SizeUnknown { object })).is_empty());
    let commands = scheduler.step(
        at(100_002),
        Event::Framed {
            outgoing,
            frame: map(700),
        },
    );
    assert_eq!(stated_sizes(&commands), [700]);
    scheduler.step(
        at(100_003),
        Event::Corrupt {
            object,
            pieces: Pieces::from(0..1),
        },
    );
    assert_eq!(scheduler.undoubted_size(&object), None);
    let commands = scheduler.step(
        at(100_004),
        Event::Sized {
            object,
            size: 1_500_000,
        },
    );
    let blamed = |command: &Command| matches!(command, Command::Quarantine { peer, .. } if *peer == liar);
    assert!(commands.iter().any(blamed), "{commands:?}");
    assert_eq!(scheduler.undoubted_size(&object), Some(1_500_000));
}

#[test]
fn proof_mode_ignores_peer_size() {
    let (mut scheduler, object, outgoing, _) = beginning(Trust::Proof);
    scheduler.step(at(100_001), Event::SizeUnknown { object });
    assert!(
        stated_sizes(&scheduler.step(
            at(100_002),
            Event::Framed {
                outgoing,
                frame: map(700)
            }
        ))
        .is_empty()
    );
}
