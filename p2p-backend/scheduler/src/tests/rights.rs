//! Who may have what: callers, tokens and what members say of them.

use super::*;

#[test]
fn a_token_is_shown_only_where_its_owner_reads() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[]));
    // A member names another place first, which this node reads, too.
    swarm.step(at(100_000), asked(other(1), 1, ask(THING, "b.example/evil/image", 0, Manner::Holder, Urgency::Demand)));
    swarm.step(at(100_000), asked(other(1), 2, ask(THING, "b.example/evil/image", 9, Manner::Home, Urgency::Demand)));
    let caller = Some([3; 32]);
    let mut outputs = swarm.step(at(100_010), want(1, 0..4, Urgency::Demand, caller));
    let checked = Input::Checked { caller, object: THING, origin: HERE.into(), verdict: Verdict::Granted };
    outputs.extend(swarm.step(at(100_020), checked));
    outputs.extend(until(&mut swarm, at(110_000)));
    let reads = reads(&outputs);
    assert!(!reads.is_empty());
    assert!(reads.iter().all(|(origin, ..)| **origin == *HERE), "{reads:?}");
}

fn checks(outputs: &[Output]) -> usize {
    outputs.iter().filter(|output| matches!(output, Output::Check { .. })).count()
}

#[test]
fn a_member_that_read_it_without_a_credential_lets_readers_in_and_spares_the_registry_the_next_question() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let (mut numbers, ann) = (1..200, Some([3; 32]));
    let public = Frame::Public { size: 70_000, lasts: 100 };
    for (caller, questions) in [(ann, 1), (None, 0), (ann, 0)] {
        let (number, outputs) = begin_elsewhere(&mut swarm, &mut numbers, caller);
        let (exchange, _, ask) = asks(&outputs).remove(0);
        assert_eq!((ask.unsure, checks(&outputs), grants(&outputs)), (true, questions, vec![]));
        let outputs = swarm.step(at(100_001), Input::Framed { exchange, frame: public.clone() });
        assert_eq!(grants(&outputs), [u64::from(number)]);
        assert!(matches!(outputs[0], Output::Told { size: 70_000, .. }), "{outputs:?}");
        assert_eq!(
            checks(&swarm.step(at(100_002), Input::Framed { exchange, frame: Frame::Map(Default::default()) })),
            0
        );
    }
    // Who gives it and does not say so leaves the question to the registry, and the next one is asked at once.
    let (_, outputs) = begin_elsewhere(&mut swarm, &mut numbers, ann);
    let (exchange, ..) = asks(&outputs)[0];
    assert_eq!(checks(&outputs), 0);
    let outputs = swarm.step(at(100_003), Input::Framed { exchange, frame: Frame::Map(Default::default()) });
    assert_eq!((checks(&outputs), grants(&outputs)), (1, vec![]));
    assert_eq!(checks(&begin_elsewhere(&mut swarm, &mut numbers, ann).1), 1);
}

#[test]
fn a_copy_that_comes_while_the_registry_is_read_says_nothing_of_who_may_have_it() {
    // For so long a node looks for copies of what it reads as their home.
    let mut swarm = mind(Config { newcomer: Duration::from_secs(1000), ..Config::default() });
    swarm.step(at(90_000), view(&[other(1)]));
    until(&mut swarm, at(100_000));
    let mut numbers = 1..200;
    let (_, outputs) = begin_elsewhere(&mut swarm, &mut numbers, None);
    let public = Frame::Public { size: 70_000, lasts: 100 };
    swarm.step(at(100_001), Input::Framed { exchange: asks(&outputs)[0].0, frame: public });
    let (_, outputs) = begin_asking(&mut swarm, &mut numbers, None, Manner::Spare);
    assert_eq!((reads(&outputs).len(), checks(&outputs)), (1, 0));
    let (exchange, vouch) = (asks(&outputs)[0].0, Some(message::Vouch { by: other(1), sum: [5; 32] }));
    let outputs = swarm.step(at(100_002), Input::Arrived { exchange, piece: 0, sum: [5; 32], vouch });
    assert_eq!(checks(&outputs), 1, "the read of the registry that would have told is over");
    assert_eq!(checks(&begin_elsewhere(&mut swarm, &mut numbers, None).1), 0, "a home says it as before");
}

#[test]
fn who_is_refused_by_the_registry_gives_its_lease_back_and_the_next_one_gets_it() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[]));
    // Somebody who sends to others is not alone, and the home tries first.
    let busy = Ask { can_read: true, backlog: 1, ..ask(THING, HERE, 0, Manner::Home, Urgency::Demand) };
    let ask = Ask { mask: Mask::of(0), ..busy };
    let reading = reading(&swarm.step(at(100_000), asked(other(1), 1, ask.clone())));
    // It is not sent to the first one.
    swarm.step(at(100_009), asked(other(2), 2, Ask { manner: Manner::BytesOnly, ..ask }));
    let leased = |outputs: &[Output]| {
        let lease = |output: &Output| match output {
            Output::Answer { inbound, frame: Frame::Lease { .. } } => Some(inbound.0),
            _ => None,
        };
        outputs.iter().filter_map(lease).collect::<Vec<_>>()
    };
    assert_eq!(leased(&swarm.step(at(100_010), Input::ReadEnded { reading, end: ReadEnd::Denied })), [1]);
    // Before anybody is told that we do not know who reads it.
    let mut says = |time, reading, end| {
        let news = News { object: THING, group: 0, have: Mask::NONE, reading, all: false };
        swarm.step(at(time), Input::Reported { from: other(1), report: Report { backlog: 0, news: vec![news] } });
        leased(&until(&mut swarm, at(end)))
    };
    assert!(says(100_011, Mask::NONE, 100_012).is_empty(), "that was on its way when it got the lease");
    assert!(says(100_013, Mask::of(0), 100_014).is_empty());
    assert_eq!(says(100_015, Mask::NONE, 100_028), [2]);
}

#[test]
fn where_proof_is_asked_for_a_member_lets_nobody_in() {
    let mut swarm = mind(Config { trust: config::Trust::Proof, ..Config::default() });
    swarm.step(at(100_000), view(&[other(1)]));
    let (_, outputs) = begin_elsewhere(&mut swarm, &mut (1..200), None);
    let (exchange, _, ask) = asks(&outputs).remove(0);
    assert!(!ask.unsure && checks(&outputs) == 1);
    let frame = Frame::Public { size: 70_000, lasts: 100 };
    assert!(grants(&swarm.step(at(100_001), Input::Framed { exchange, frame })).is_empty());
}

#[test]
fn a_home_says_that_anybody_may_have_what_it_read_without_a_credential_to_those_who_wait_for_that() {
    let unsure = |unsure| Ask { unsure, mask: Mask::of(0), ..ask(THING, HERE, 0, Manner::Home, Urgency::Demand) };
    let lent = vec!["a.example".to_owned()];
    for (lent, ask, says) in [(vec![], unsure(true), true), (vec![], unsure(false), false), (lent, unsure(true), false)]
    {
        let mut swarm = mind(Config { lent, ..Config::default() });
        swarm.step(at(100_000), view(&[]));
        let reading = reading(&swarm.step(at(100_000), asked(other(1), 1, ask)));
        swarm.step(at(100_001), Input::Sized { object: THING, size: 70_000 });
        let outputs = swarm.step(at(100_001), Input::ReadBytes { reading, piece: 0, got: 1000 });
        let public = |output: &Output| {
            matches!(output, Output::Answer { frame: Frame::Public { size: 70_000, lasts: 3600 }, .. })
        };
        let (said, sent) =
            (outputs.iter().position(public), outputs.iter().position(|output| matches!(output, Output::Send { .. })));
        assert_eq!((said.is_some(), sent.is_some()), (says, true), "{outputs:?}");
        assert!(said < sent, "before the bytes");
    }
}
