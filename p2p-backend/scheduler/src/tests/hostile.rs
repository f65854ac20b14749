//! Members that mean no good, or are mistaken.

use super::*;

#[test]
fn a_member_cannot_name_a_place_that_is_not_read() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let pieces = vec![(0, message::Vouch { by: ME, sum: [0; 32] })];
    swarm.step(at(100_000), Input::Restored { object: THING, size: Some(8 * PIECE), pieces, sealed: false });
    let one = Ask { mask: Mask::of(0), ..ask(THING, "169.254.169.254/x/y", 0, Manner::Home, Urgency::Demand) };
    swarm.step(at(100_000), asked(other(1), 1, one));
    let outputs = swarm.step(at(100_000), asked(other(1), 2, ask(THING, HERE, 1, Manner::BytesOnly, Urgency::Demand)));
    let mut all = outputs;
    all.extend(until(&mut swarm, at(110_000)));
    assert!(reads(&all).iter().all(|(origin, ..)| **origin == *HERE), "{all:?}");
}

#[test]
fn what_came_of_one_piece_is_not_taken_for_another() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[]));
    let outputs = swarm.step(at(100_000), want(1, 0..4, Urgency::Demand, None));
    let first = reading(&outputs);
    swarm.step(at(100_010), Input::ReadBytes { reading: first, piece: 0, got: 70_000 });
    let mut outputs = swarm.step(at(100_020), Input::ReadEnded { reading: first, end: ReadEnd::Failed });
    outputs.extend(until(&mut swarm, at(101_000)));
    assert_eq!(reads(&outputs)[0].2.start, 0);
    assert_eq!(reads(&outputs)[0].3, 70_000, "it goes on where it broke off");
    let again = reading(&outputs);
    // This time the first piece comes, and nothing of the second.
    swarm.step(at(101_010), Input::ReadPiece { reading: again, piece: 0, sum: [0; 32] });
    let mut outputs = swarm.step(at(101_020), Input::ReadEnded { reading: again, end: ReadEnd::Failed });
    outputs.extend(until(&mut swarm, at(103_000)));
    let next = reads(&outputs);
    assert_eq!((next[0].2.start, next[0].3), (1, 0));
}

#[test]
fn names_that_are_made_up_are_not_remembered() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let mut outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let exchanges = asks(&outputs);
    assert!(!exchanges.is_empty(), "another one is home of some");
    for (turn, (exchange, _, ask)) in exchanges.into_iter().enumerate() {
        let made_up = |number: u8| Holder {
            peer: Peer([100 + 10 * u8::try_from(turn).unwrap() + number; 32]),
            have: Mask::ALL,
            coming: Mask::NONE,
            backlog: 255,
        };
        let frame = Frame::Refer { mask: ask.mask, holders: vec![made_up(0), made_up(1), made_up(2)] };
        outputs = swarm.step(at(100_001), Input::Framed { exchange, frame });
        assert!(asks(&outputs).iter().all(|(_, to, _)| *to == other(1)), "{outputs:?}");
    }
    assert!(swarm.standings.len() <= 2);
}

#[test]
fn who_was_introduced_is_asked_although_the_view_has_it_not_yet() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let (exchange, _, ask) = asks(&outputs).remove(0);
    let holder = Holder { peer: other(2), have: Mask::ALL, coming: Mask::NONE, backlog: 0 };
    let frame = Frame::Refer { mask: ask.mask, holders: vec![holder] };
    swarm.step(at(100_001), Input::Introduced { exchange, peer: other(2) });
    let outputs = swarm.step(at(100_002), Input::Framed { exchange, frame: frame.clone() });
    assert!(asks(&outputs).iter().any(|(_, to, _)| *to == other(2)), "{outputs:?}");
    assert_eq!(swarm.new_in(&frame), [other(2)], "whom we send there has to be told where it is");
    swarm.step(at(100_003), view(&[other(1), other(2)]));
    assert!(swarm.new_in(&frame).is_empty(), "all know it");
}

#[test]
fn what_members_say_is_remembered_within_bounds() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let mut number = 0_u32;
    for _ in 0..80 {
        let news = |_| {
            number += 1;
            let mut name = [1; 32];
            name[..4].copy_from_slice(&(number / 8).to_le_bytes());
            let (object, group) = (Object(Digest(name)), number % 8);
            News { object, group, have: Mask::ALL, reading: Mask::NONE, all: true }
        };
        let report = Report { backlog: 0, news: (0..1024).map(news).collect() };
        swarm.step(at(100_001), Input::Reported { from: other(1), report });
    }
    let ledgers: usize = swarm.blobs.values().map(|blob| blob.ledgers.len()).sum();
    assert!(number > 80_000 && ledgers <= 65_536, "{ledgers}");
    // The one that said so is gone, and so is what it said.
    swarm.step(at(100_002), view(&[]));
    until(&mut swarm, at(300_000));
    assert!(swarm.blobs.is_empty());
}

#[test]
fn asks_for_what_does_not_exist_leave_nothing_behind() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    for number in 0..200_u8 {
        let object = Object(Digest([number; 32]));
        let question = ask(object, HERE, 3, Manner::BytesOnly, Urgency::Demand);
        let outputs = swarm.step(at(100_000), asked(other(1), u64::from(number), question));
        for output in outputs {
            if let Output::Read { reading, .. } = output {
                swarm.step(at(100_000), Input::ReadEnded { reading, end: ReadEnd::Denied });
            }
        }
        swarm.step(at(100_001), Input::Hung { inbound: Inbound(u64::from(number)) });
    }
    until(&mut swarm, at(300_000));
    assert!(swarm.blobs.is_empty(), "{}", swarm.blobs.len());
    assert!(swarm.timers.len() < 4, "{:?}", swarm.timers);
}

#[test]
fn nothing_is_read_beyond_the_end() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    swarm.step(at(100_000), want(1, 0..1, Urgency::Demand, None));
    let question = ask(THING, HERE, 100 / GROUP, Manner::BytesOnly, Urgency::Demand);
    let outputs = swarm.step(at(100_000), asked(other(1), 1, question));
    assert!(reads(&outputs).is_empty());
    assert!(outputs.iter().any(|output| matches!(output, Output::Answer { frame: Frame::Gone { .. }, .. })));
}

#[test]
fn a_wrong_size_is_forgotten_with_what_came_of_it_once_the_registry_says_another_one() {
    for (said, lies) in [(70_000, false), (70_001, true)] {
        let mut swarm = mind(Config::default());
        swarm.step(at(100_000), view(&[other(1)]));
        let (number, outputs) = begin_elsewhere(&mut swarm, &mut (1..200), None);
        let (object, exchange) = (Object(Digest([number; 32])), asks(&outputs)[0].0);
        swarm.step(at(100_001), Input::Framed { exchange, frame: Frame::Public { size: said, lasts: 100 } });
        assert!(swarm.is_told(&object));
        let outputs = swarm.step(at(100_002), Input::Sized { object, size: 70_000 });
        let blamed = |output: &Output| matches!(output, Output::Quarantine { peer, blame: port::Blame::Size, .. } if *peer == other(1));
        let cut = |output: &Output| matches!(output, Output::Fail { .. });
        assert_eq!((outputs.iter().any(blamed), outputs.iter().any(cut)), (lies, lies), "{outputs:?}");
        assert!(!swarm.is_told(&object));
        swarm.step(at(100_003), Input::Unwant { want: Want(number.into()) });
        let outputs = swarm.step(at(100_004), begin(number, None));
        // With nobody left to ask, to read the registry is to ask it.
        assert_eq!((reads(&outputs).len(), grants(&outputs).len()), if lies { (1, 0) } else { (0, 1) });
    }
}
