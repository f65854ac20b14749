//! What a registry sends whole or not at all.

use super::*;

/// Returns what is asked of the registry: which pieces, and whether all would be taken.
fn taken(outputs: &[Output]) -> Vec<(std::ops::Range<u32>, bool)> {
    let read = |output: &Output| match output {
        Output::Read { pieces, all, .. } => Some((pieces.clone(), *all)),
        _ => None,
    };
    outputs.iter().filter_map(read).collect()
}

/// Returns a node among others, and a group of which the first of `homes` is the home while the second keeps the whole.
fn among(homes: [Peer; 2]) -> (Swarm, u32) {
    let object = |number: u8| Object(Digest([number; 32]));
    assert_eq!(object(7), THING);
    let others = (1..60).map(other).filter(|peer| homes.contains(peer));
    let mut swarm = mind(Config::default());
    let all: Vec<Peer> = others.collect();
    swarm.step(at(100_000), view(&all));
    let first = |group| swarm.view.homes(&ME, &THING, group).all[0];
    let group = (1..24).find(|group| first(*group) == homes[0] && first(0) == homes[1]);
    (swarm, group.unwrap_or(0))
}

/// Finds a member with which [`among`] finds a group.
fn with(homes: impl Fn(Peer) -> [Peer; 2]) -> (Swarm, u32, Peer) {
    let found = (1..8).chain(10..60).map(other).find_map(|peer| {
        let (swarm, group) = among(homes(peer));
        (group > 0).then_some((swarm, group, peer))
    });
    found.expect("one of fifty ranks right")
}

#[test]
fn a_home_leaves_it_to_the_keeper_and_asks_that() {
    let (mut swarm, group, keeper) = with(|peer| [ME, peer]);
    let piece = group * GROUP;
    let outputs = swarm.step(at(100_001), want(1, piece..piece + 1, Urgency::Demand, None));
    let mut outputs = [outputs, until(&mut swarm, at(100_900))].concat();
    assert_eq!(taken(&outputs), [(piece..piece + 1, false)], "{outputs:?}");
    let reading = reading(&outputs);
    outputs = swarm.step(at(101_000), Input::ReadEnded { reading, end: ReadEnd::Undivided });
    let asked = asks(&outputs);
    assert!(asked.len() == 1 && asked[0].1 == keeper && asked[0].2.group == group, "{outputs:?}");
    // However long that takes, as long as it is promised.
    let exchange = asked[0].0;
    for second in 1..60 {
        let frame = Frame::Pending { mask: Mask::of(piece), depth: Some(0), retry_after: 0 };
        let mut outputs = swarm.step(at(101_000 + second * 200), Input::Framed { exchange, frame });
        outputs.extend(until(&mut swarm, at(101_100 + second * 200)));
        assert!(taken(&outputs).is_empty() && asks(&outputs).is_empty(), "{outputs:?}");
    }
    // But where the registry fails the keeper, it may not fail us.
    let mut outputs = Vec::new();
    for time in (114_000..130_000).step_by(200) {
        let frame = Frame::Pending { mask: Mask::of(piece), depth: Some(0), retry_after: 500 };
        outputs.extend(swarm.step(at(time), Input::Framed { exchange, frame }));
        outputs.extend(until(&mut swarm, at(time + 100)));
    }
    assert_eq!(taken(&outputs), [(piece..piece + 1, true)], "{outputs:?}");
}

#[test]
fn the_keeper_reads_what_a_home_asks_it_for_and_does_not_ask_that_home() {
    let (mut swarm, group, home) = with(|peer| [peer, ME]);
    let piece = group * GROUP;
    // It wanted the same, and had asked the home.
    let outputs = swarm.step(at(100_001), want(1, piece..piece + 1, Urgency::Demand, None));
    assert_eq!(asks(&outputs)[0].1, home, "{outputs:?}");
    let question = Ask { group, mask: Mask::of(piece), ..ask(THING, HERE, group, Manner::Home, Urgency::Demand) };
    let mut outputs = swarm.step(at(100_002), asked(home, 1, question));
    outputs.extend(until(&mut swarm, at(100_900)));
    assert_eq!(taken(&outputs), [(piece..piece + 1, true)], "{outputs:?}");
    // All of it comes: nobody is asked for the rest.
    swarm.step(at(100_901), Input::Undivided { object: THING });
    let outputs = swarm.step(at(100_902), want(2, 0..24, Urgency::Demand, None));
    assert!(asks(&outputs).is_empty() && !taken(&outputs).is_empty(), "{outputs:?}");
}

#[test]
fn who_hears_no_size_waits_for_the_keeper_however_long_it_reads() {
    let mut swarm = mind(Config::default());
    swarm.step(at(99_000), view(&[other(1), other(2)]));
    let (number, outputs) = begin_elsewhere(&mut swarm, &mut (20..60), None);
    let exchange = asks(&outputs).remove(0).0;
    let object = Object(Digest([number; 32]));
    swarm.step(at(100_020), Input::Unsized { object });
    for time in (100_050..112_000).step_by(50) {
        let frame = Frame::Pending { mask: Mask::of(0), depth: Some(0), retry_after: 0 };
        let mut outputs = swarm.step(at(time), Input::Framed { exchange, frame });
        outputs.extend(until(&mut swarm, at(time + 40)));
        let gives_up = |output: &Output| match output {
            Output::Read { object: read, .. } => *read == object,
            Output::Leave { exchange: left } => *left == exchange,
            _ => false,
        };
        assert!(!outputs.iter().any(gives_up), "at {time}: {outputs:?}");
    }
}
