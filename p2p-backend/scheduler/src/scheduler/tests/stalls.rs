//! Stalls of this node and of its peers.

use super::*;

const SILENCE: Duration = Duration::from_millis(250);

/// A reader whose piece a peer has promised.
fn waiting() -> (Scheduler, OutgoingId, Peer, PieceRequest) {
    let mut scheduler = new_scheduler(Config {
        peer_timeout: SILENCE,
        ..Config::default()
    });
    scheduler.step(at(100_000), view(&[other(1), other(2), other(3)]));
    let commands = scheduler.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let (outgoing, to, request) = asks(&commands)
        .into_iter()
        .find(|(.., request)| request.mode == RequestMode::Home)
        .expect("a home is asked");
    let frame = Frame::Pending {
        mask: request.mask,
        depth: Some(0),
        retry_after: 0,
    };
    scheduler.step(at(100_010), Event::Framed { outgoing, frame });
    (scheduler, outgoing, to, request)
}

fn left(commands: &[Command], outgoing: OutgoingId) -> bool {
    commands
        .iter()
        .any(|command| matches!(command, Command::Cancel { outgoing: left } if *left == outgoing))
}

#[test]
fn stalled_node_does_not_time_out_peers() {
    let (mut scheduler, outgoing, to, _) = waiting();
    let commands = until(&mut scheduler, at(100_100));
    assert!(!left(&commands, outgoing));
    // All that was due meanwhile is due at once.
    let commands = scheduler.step(at(107_000), Event::Tick);
    assert!(!left(&commands, outgoing) && scheduler.node.usable(&to), "{commands:?}");
    // The peer timeout counts from here, lengthened by the stall.
    let commands = until(&mut scheduler, at(110_000));
    assert!(left(&commands, outgoing) && !scheduler.node.usable(&to), "{commands:?}");
}

#[test]
fn stalled_home_looks_for_replicas_first() {
    let mut scheduler = new_scheduler(Config {
        peer_timeout: SILENCE,
        ..Config::default()
    });
    scheduler.step(at(10_000), view(&[other(1), other(2), other(3)]));
    until(&mut scheduler, at(100_000));
    let first = |scheduler: &mut Scheduler, now: u64, group: u32| {
        let request = request(OBJECT, ORIGIN, group, RequestMode::Home, Urgency::Demand);
        let commands = scheduler.step(at(now), asked(other(1), u64::from(group), request));
        (
            !reads(&commands).is_empty(),
            asks(&commands)
                .iter()
                .any(|(.., request)| request.mode == RequestMode::CachedOnly),
        )
    };
    let mut ours = (0..200).filter(|group| {
        let homes = scheduler.node.peers.view().homes(&ME, &OBJECT, *group);
        homes.all.first() == Some(&ME)
    });
    let before = ours.next().unwrap();
    let after = ours.next().unwrap();
    drop(ours);
    assert_eq!(first(&mut scheduler, 100_001, before), (true, false));
    scheduler.step(at(110_000), Event::Tick);
    assert_eq!(first(&mut scheduler, 110_001, after), (false, true));
}

#[test]
fn contact_revives_unreachable_peer() {
    let (mut scheduler, _, to, question) = waiting();
    until(&mut scheduler, at(101_000));
    assert!(!scheduler.node.usable(&to));
    scheduler.step(
        at(101_000),
        asked(
            to,
            1,
            request(OBJECT, ORIGIN, question.group, RequestMode::Holder, Urgency::Demand),
        ),
    );
    assert!(scheduler.node.usable(&to));
}

#[test]
fn cached_only_request_has_short_deadline() {
    let adaptive_timeout = Duration::from_secs(5);
    let newcomer = Duration::from_secs(1000);
    let mut scheduler = new_scheduler(Config {
        peer_timeout: adaptive_timeout,
        hedge: adaptive_timeout,
        newcomer,
        ..Config::default()
    });
    scheduler.step(at(100_000), view(&[other(1)]));
    let (_, commands) = begin_asking(&mut scheduler, &mut (1..200), None, RequestMode::CachedOnly);
    let outgoing = asks(&commands)[0].0;
    assert!(!left(&until(&mut scheduler, at(100_400)), outgoing));
    assert!(left(&until(&mut scheduler, at(100_600)), outgoing));
}

#[test]
fn slow_blobs_leave_a_request_for_each_new_one() {
    let config = Config::default();
    let mut scheduler = new_scheduler(config.clone());
    let window = config.node_window;
    scheduler.step(at(100_000), view(&[other(1)]));
    let begins = |number: &u8| {
        let commands = scheduler.step(at(100_000), begin(*number, None));
        asks(&commands)
            .iter()
            .any(|(.., request)| request.mode == RequestMode::Home)
            || !reads(&commands).is_empty()
    };
    let begun = (0..100).filter(begins).count();
    assert!((window + 1..=2 * window).contains(&begun), "{begun}");
}
