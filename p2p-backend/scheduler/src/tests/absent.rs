//! Nodes that do not run for a while: ourselves, and those whom we ask.

use super::*;

const SILENCE: Duration = Duration::from_millis(250);

/// Somebody who reads, and was told that what it waits for will come.
fn waiting() -> (Swarm, Exchange, Peer, Ask) {
    let mut swarm = mind(Config { silence: SILENCE, ..Config::default() });
    swarm.step(at(100_000), view(&[other(1), other(2), other(3)]));
    let outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let (exchange, to, ask) =
        asks(&outputs).into_iter().find(|(.., ask)| ask.manner == Manner::Home).expect("a home is asked");
    let frame = Frame::Pending { mask: ask.mask, depth: Some(0), retry_after: 0 };
    swarm.step(at(100_010), Input::Framed { exchange, frame });
    (swarm, exchange, to, ask)
}

fn left(outputs: &[Output], exchange: Exchange) -> bool {
    outputs.iter().any(|output| matches!(output, Output::Leave { exchange: left } if *left == exchange))
}

#[test]
fn who_did_not_run_blames_nobody_for_the_silence() {
    let (mut swarm, exchange, to, _) = waiting();
    let outputs = until(&mut swarm, at(100_100));
    assert!(!left(&outputs, exchange));
    // All that was due meanwhile is due at once.
    let outputs = swarm.step(at(107_000), Input::Tick);
    assert!(!left(&outputs, exchange) && swarm.usable(&to), "{outputs:?}");
    // From now on its silence counts.
    let outputs = until(&mut swarm, at(107_400));
    assert!(left(&outputs, exchange) && !swarm.usable(&to), "{outputs:?}");
}

#[test]
fn a_home_that_did_not_run_asks_for_copies_before_it_reads_again() {
    let mut swarm = mind(Config { silence: SILENCE, ..Config::default() });
    swarm.step(at(10_000), view(&[other(1), other(2), other(3)]));
    until(&mut swarm, at(100_000));
    let first = |swarm: &mut Swarm, now: u64, group: u32| {
        let ask = ask(THING, HERE, group, Manner::Home, Urgency::Demand);
        let outputs = swarm.step(at(now), asked(other(1), u64::from(group), ask));
        (!reads(&outputs).is_empty(), asks(&outputs).iter().any(|(.., ask)| ask.manner == Manner::Spare))
    };
    let mut ours = (0..200).filter(|group| {
        let homes = swarm.view.homes(&ME, &THING, *group);
        homes.all.first() == Some(&ME)
    });
    let (before, after) = (ours.next().unwrap(), ours.next().unwrap());
    drop(ours);
    assert_eq!(first(&mut swarm, 100_001, before), (true, false));
    swarm.step(at(110_000), Input::Tick);
    assert_eq!(first(&mut swarm, 110_001, after), (false, true));
}

#[test]
fn who_was_silent_and_turns_to_us_is_asked_again() {
    let (mut swarm, _, to, question) = waiting();
    until(&mut swarm, at(101_000));
    assert!(!swarm.usable(&to));
    swarm.step(at(101_000), asked(to, 1, ask(THING, HERE, question.group, Manner::Holder, Urgency::Demand)));
    assert!(swarm.usable(&to));
}

#[test]
fn a_spare_that_says_nothing_is_left_after_half_a_second_however_patient_we_are() {
    let (patient, newcomer) = (Duration::from_secs(5), Duration::from_secs(1000));
    let mut swarm = mind(Config { silence: patient, hedge: patient, newcomer, ..Config::default() });
    swarm.step(at(100_000), view(&[other(1)]));
    let (_, outputs) = begin_asking(&mut swarm, &mut (1..200), None, Manner::Spare);
    let exchange = asks(&outputs)[0].0;
    assert!(!left(&until(&mut swarm, at(100_400)), exchange));
    assert!(left(&until(&mut swarm, at(100_600)), exchange));
}
