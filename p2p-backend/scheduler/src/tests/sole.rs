//! What only one node reads.

use super::*;

fn leases(outputs: &[Output]) -> Vec<Mask> {
    let lease = |output: &Output| match output {
        Output::Answer { frame: Frame::Lease { mask }, .. } => Some(*mask),
        _ => None,
    };
    outputs.iter().filter_map(lease).collect()
}

fn reader() -> Ask {
    Ask { can_read: true, mask: Mask::of(1), ..ask(THING, HERE, 0, Manner::Home, Urgency::Demand) }
}

/// The registry gives it to anybody.
fn free() -> Input {
    Input::Checked { caller: None, object: THING, origin: HERE.into(), verdict: Verdict::Granted }
}

#[test]
fn who_shares_with_nobody_reads_by_itself_and_whoever_comes_later_is_sent_to_it() {
    let told = |group| {
        let mut swarm = mind(Config::default());
        swarm.step(at(100_000), view(&[other(1), other(2)]));
        swarm.step(at(100_000), free());
        let outputs = swarm.step(at(100_000), asked(other(1), 1, Ask { group, ..reader() }));
        (!leases(&outputs).is_empty()).then_some((swarm, group))
    };
    let (mut swarm, group) = (0..100).find_map(told).expect("we are the home of some");
    let outputs = swarm.step(at(100_001), asked(other(2), 2, Ask { group, ..reader() }));
    let sent_on = |output: &Output| match output {
        Output::Answer { frame: Frame::Refer { holders, .. }, .. } => holders[0].peer == other(1),
        _ => false,
    };
    assert!(outputs.iter().any(sent_on), "{outputs:?}");
    assert!(reads(&outputs).is_empty() && leases(&outputs).is_empty());
}

#[test]
fn a_home_reads_for_all_who_are_not_alone_or_should_not_read() {
    let elsewhere = Object(Digest([8; 32]));
    let busy = ask(elsewhere, HERE, 0, Manner::Home, Urgency::Demand);
    let known = |from| asked(from, 1, Ask { have: (7..8).into(), ..reader() });
    let copies = Ask { manner: Manner::Spare, ..reader() };
    let cases: [(&str, Ask, Option<Input>, bool); 11] = [
        ("alone", reader(), None, true),
        ("alone, and has some", reader(), Some(known(other(1))), true),
        ("alone, and a home looks for copies", reader(), Some(asked(other(2), 1, copies)), true),
        ("somebody else reads it", reader(), Some(known(other(2))), false),
        ("somebody here reads it", reader(), Some(want(1, 0..1, Urgency::Demand, None)), false),
        ("cannot read", Ask { can_read: false, ..reader() }, None, false),
        ("sends to others", Ask { backlog: 1, ..reader() }, None, false),
        ("is in no hurry", Ask { urgency: Urgency::Prefetch, ..reader() }, None, false),
        ("others ask, too", reader(), Some(asked(other(2), 1, busy)), false),
        ("was sent on in vain", Ask { manner: Manner::BytesOnly, ..reader() }, None, false),
        ("may not be for anybody", Ask { origin: "a.example/team/other".into(), ..reader() }, None, false),
    ];
    for (what, ask, before, alone) in cases {
        let mut swarm = mind(Config::default());
        swarm.step(at(100_000), view(&[]));
        swarm.step(at(100_000), free());
        // That one wanted another group.
        before.into_iter().for_each(|input| drop(swarm.step(at(100_000), input)));
        let outputs = swarm.step(at(100_001), asked(other(1), 2, Ask { group: 5, ..ask }));
        assert_eq!(
            (leases(&outputs).len(), reads(&outputs).len()),
            (alone.into(), (!alone).into()),
            "{what}: {outputs:?}"
        );
    }
}

#[test]
fn a_new_home_does_not_know_who_is_alone() {
    let mut swarm = mind(Config::default());
    swarm.step(at(1000), view(&[]));
    swarm.step(at(1000), free());
    let outputs = swarm.step(at(1000), asked(other(1), 1, reader()));
    assert!(leases(&outputs).is_empty(), "{outputs:?}");
}

#[test]
fn who_is_told_to_reads_at_once_where_nobody_needs_a_token_and_asks_again_if_the_registry_fails_it() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let mut numbers = 1..200;
    // Nothing is known of this place yet.
    let (number, outputs) = begin_elsewhere(&mut swarm, &mut numbers, None);
    assert!(!asks(&outputs)[0].2.can_read);
    let object = Object(Digest([number; 32]));
    swarm.step(at(100_001), Input::Checked { caller: None, object, origin: HERE.into(), verdict: Verdict::Granted });
    let (number, outputs) = begin_elsewhere(&mut swarm, &mut numbers, None);
    let (exchange, _, ask) = asks(&outputs).remove(0);
    assert!(ask.can_read);
    let outputs = swarm.step(at(100_002), Input::Framed { exchange, frame: Frame::Lease { mask: ask.mask } });
    assert_eq!(reads(&outputs).len(), 1, "{outputs:?}");
    // Its first byte says who may have it.
    let reading = reading(&outputs);
    let mut failing = swarm.step(at(100_003), Input::ReadEnded { reading, end: ReadEnd::Failed });
    failing.extend(until(&mut swarm, at(101_000)));
    let again = asks(&failing);
    assert!(
        !again.is_empty() && again.iter().all(|(.., ask)| ask.manner == Manner::BytesOnly),
        "{number}: {failing:?}"
    );
}

/// Lets what is read of the registry come.
fn read(swarm: &mut Swarm, time: u64, outputs: &[Output]) {
    for (.., pieces, _) in reads(outputs) {
        let input = Input::ReadPiece { reading: reading(outputs), piece: pieces.start, sum: [1; 32] };
        swarm.step(at(time), input);
    }
}

#[test]
fn after_a_while_alone_a_node_reads_while_it_asks_until_a_home_knows_of_somebody_else() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    swarm.step(at(100_000), free());
    // A piece each tenth of a second; those that are ours to read come.
    let mut pieces = 0..100;
    let mut next = |swarm: &mut Swarm| {
        let asked = pieces.find_map(|piece| {
            let time = 100_000 + 100 * u64::from(piece);
            let outputs = swarm.step(at(time), want(piece.into(), piece..piece + 1, Urgency::Demand, None));
            match asks(&outputs).pop() {
                Some((exchange, _, ask)) => Some((time, exchange, ask.mask, outputs)),
                None => {
                    read(swarm, time + 30, &outputs);
                    None
                }
            }
        });
        asked.expect("the other one is home of many")
    };
    let mut first = None;
    let (time, exchange, mask, ahead) = loop {
        let (time, exchange, mask, outputs) = next(&mut swarm);
        let first = *first.get_or_insert(time);
        if !reads(&outputs).is_empty() {
            assert!(time >= first + 500);
            break (time, exchange, mask, outputs);
        }
        let told = swarm.step(at(time + 1), Input::Framed { exchange, frame: Frame::Lease { mask } });
        assert_eq!(reads(&told).len(), 1, "{told:?}");
        read(&mut swarm, time + 30, &told);
    };
    // Nothing is read a second time when it is told to.
    let told = swarm.step(at(time + 1), Input::Framed { exchange, frame: Frame::Lease { mask } });
    assert!(reads(&told).is_empty() && !stops(&told), "{told:?}");
    read(&mut swarm, time + 30, &ahead);
    let (time, exchange, mask, ahead) = next(&mut swarm);
    assert_eq!(reads(&ahead).len(), 1);
    let holders = vec![Holder { peer: other(1), have: mask, coming: Mask::NONE, backlog: 0 }];
    let told = swarm.step(at(time + 1), Input::Framed { exchange, frame: Frame::Refer { mask, holders } });
    assert!(stops(&told) && asks(&told).len() == 1, "{told:?}");
    assert!(reads(&next(&mut swarm).3).is_empty());
}

#[test]
fn to_read_with_a_token_in_the_stead_of_a_home_that_may_not_says_nothing_of_others() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let ann = Some([1; 32]);
    swarm.step(
        at(100_000),
        Input::Checked { caller: ann, object: THING, origin: HERE.into(), verdict: Verdict::Granted },
    );
    for piece in 0..20 {
        let time = 100_000 + 100 * u64::from(piece);
        let outputs = swarm.step(at(time), want(piece.into(), piece..piece + 1, Urgency::Demand, ann));
        let Some((exchange, _, ask)) = asks(&outputs).pop() else {
            read(&mut swarm, time + 30, &outputs);
            continue;
        };
        assert!(reads(&outputs).is_empty(), "piece {piece}: {outputs:?}");
        let told = swarm.step(at(time + 1), Input::Framed { exchange, frame: Frame::Lease { mask: ask.mask } });
        assert_eq!(reads(&told).len(), 1, "{told:?}");
        read(&mut swarm, time + 30, &told);
    }
}

fn stops(outputs: &[Output]) -> bool {
    outputs.iter().any(|output| matches!(output, Output::StopRead { .. }))
}
