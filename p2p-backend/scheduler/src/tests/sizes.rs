//! How large an object is of which the registry says nothing.

use super::*;

fn told(outputs: &[Output]) -> Vec<u64> {
    let told = |output: &Output| if let Output::Told { size, .. } = output { Some(*size) } else { None };
    outputs.iter().filter_map(told).collect()
}

fn map(bytes: u64) -> Frame {
    let size = Some(Size { bytes, sure: true });
    Frame::Map(HaveMap { have: Pieces::from(0..2), size, ..HaveMap::default() })
}

/// A reader whom the registry has to let in, and a member that is asked for what it wants.
fn beginning(trust: config::Trust) -> (Swarm, Object, Exchange, Peer) {
    let mut swarm = mind(Config { trust, ..Config::default() });
    swarm.step(at(100_000), view(&[other(1)]));
    let (number, outputs) = begin_elsewhere(&mut swarm, &mut (1..200), Some([3; 32]));
    let (exchange, to, _) = asks(&outputs).remove(0);
    (swarm, Object(Digest([number; 32])), exchange, to)
}

#[test]
fn a_member_says_the_size_that_the_registry_does_not_say_and_lets_nobody_in_by_that() {
    let (mut swarm, object, exchange, _) = beginning(config::Trust::Members);
    let outputs = swarm.step(at(100_001), Input::Framed { exchange, frame: map(1_500_000) });
    assert!(told(&outputs).is_empty() && swarm.believed_size(&object).is_none(), "the registry may say it yet");
    let outputs = swarm.step(at(100_002), Input::Unsized { object });
    assert_eq!((told(&outputs), grants(&outputs)), (vec![1_500_000], vec![]));
    assert_eq!(swarm.believed_size(&object), Some(1_500_000));
    // It is told on as what it is.
    assert_eq!(swarm.have_map(object).size, Some(Size { bytes: 1_500_000, sure: false }));
    swarm.step(at(100_003), Input::Sized { object, size: 1_500_000 });
    assert_eq!(swarm.have_map(object).size, Some(Size { bytes: 1_500_000, sure: true }));
}

#[test]
fn a_size_that_a_member_says_later_is_heard_and_one_that_is_wrong_is_asked_of_the_registry() {
    let (mut swarm, object, exchange, liar) = beginning(config::Trust::Members);
    assert!(told(&swarm.step(at(100_001), Input::Unsized { object })).is_empty());
    let outputs = swarm.step(at(100_002), Input::Framed { exchange, frame: map(700) });
    assert_eq!(told(&outputs), [700]);
    swarm.step(at(100_003), Input::Wrong { object, pieces: Pieces::from(0..1) });
    assert_eq!(swarm.believed_size(&object), None);
    let outputs = swarm.step(at(100_004), Input::Sized { object, size: 1_500_000 });
    let blamed = |output: &Output| matches!(output, Output::Quarantine { peer, .. } if *peer == liar);
    assert!(outputs.iter().any(blamed), "{outputs:?}");
    assert_eq!(swarm.believed_size(&object), Some(1_500_000));
}

#[test]
fn where_proof_is_asked_for_a_members_size_is_none() {
    let (mut swarm, object, exchange, _) = beginning(config::Trust::Proof);
    swarm.step(at(100_001), Input::Unsized { object });
    assert!(told(&swarm.step(at(100_002), Input::Framed { exchange, frame: map(700) })).is_empty());
}
