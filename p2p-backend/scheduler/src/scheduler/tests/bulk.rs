//! Bulk transfers: how far they exceed the windows, and what bounds them.

use super::*;
use crate::FixedLimits;
use crate::wire::Message;

const NOW: Time = Time(100_000_000);

fn among(peers: u8) -> Scheduler {
    let mut scheduler = new_scheduler(Config::default());
    scheduler.step(NOW, view(&Vec::from_iter((10..10 + peers).map(other))));
    scheduler
}

fn want_all(urgency: Urgency) -> Event {
    Event::Want {
        want: ReaderId(1),
        object: OBJECT,
        size: Some(1000 * PIECE),
        origin: ORIGIN.into(),
        pieces: 0..1000,
        urgency,
        order: Order::InOrder,
        reader: Reader {
            authorized: true,
            verifies: true,
            ..Reader::default()
        },
    }
}

/// Counts the requests and reads that are open once every home node has said that it reads the registry.
fn open_requests(mut scheduler: Scheduler, is_bulk: bool, urgency: Urgency) -> usize {
    scheduler.set_bulk(NOW, OBJECT, is_bulk);
    let mut commands = scheduler.step(NOW, want_all(urgency));
    let mut open = 0;
    while !commands.is_empty() {
        open += reads(&commands).len();
        for (outgoing, _, request) in asks(&std::mem::take(&mut commands)) {
            open += 1;
            let frame = Frame::Pending {
                mask: request.mask,
                depth: Some(0),
                retry_after: 0,
            };
            commands.extend(scheduler.step(NOW, Event::Framed { outgoing, frame }));
        }
    }
    open
}

#[test]
fn waits_for_the_registry_take_no_room() {
    assert!(open_requests(among(100), false, Urgency::Demand) <= 6);
    assert!(open_requests(among(100), true, Urgency::Demand) > 100);
    assert!(open_requests(among(100), true, Urgency::Prefetch) > 100);
    assert_eq!(open_requests(among(0), true, Urgency::Demand), 64);
}

#[test]
fn prefetch_is_not_widened_beside_demand() {
    let mut scheduler = among(100);
    let group = (300..5000)
        .find(|group| scheduler.node.is_first_home(OBJECT.at(group * GROUP)))
        .unwrap();
    scheduler.step(
        NOW,
        asked(
            other(10),
            1,
            request(OBJECT, ORIGIN, group, RequestMode::Home, Urgency::Demand),
        ),
    );
    assert!(open_requests(scheduler, true, Urgency::Prefetch) <= 6);
}

#[test]
fn paused_preheat_ends_the_reads_of_home_nodes() {
    for (urgency, ends) in [(Urgency::Prefetch, true), (Urgency::Demand, false)] {
        let mut scheduler = among(100);
        let group = (0..5000)
            .find(|group| scheduler.node.is_first_home(OBJECT.at(group * GROUP)))
            .unwrap();
        scheduler.mark_as_bulk(IncomingId(1));
        scheduler.step(
            NOW,
            asked(other(10), 1, request(OBJECT, ORIGIN, group, RequestMode::Home, urgency)),
        );
        let commands = scheduler.step(
            NOW,
            Event::Disconnected {
                incoming: IncomingId(1),
            },
        );
        assert_eq!(
            commands
                .iter()
                .any(|command| matches!(command, Command::StopRead { .. })),
            ends
        );
    }
}

#[test]
fn operators_limits_hold() {
    let none = FixedLimits::default();
    for (fixed, peers, urgency, most) in [
        (FixedLimits { window: true, ..none }, 100, Urgency::Demand, 6),
        (
            FixedLimits {
                node_window: true,
                ..none
            },
            100,
            Urgency::Demand,
            12,
        ),
        (
            FixedLimits {
                prefetch_window: true,
                ..none
            },
            100,
            Urgency::Prefetch,
            6,
        ),
        (
            FixedLimits {
                prefetch_reads: true,
                ..none
            },
            0,
            Urgency::Prefetch,
            4,
        ),
    ] {
        let mut scheduler = among(peers);
        scheduler.fix_limits(fixed);
        let open = open_requests(scheduler, true, urgency);
        assert!((4..=most).contains(&open), "{open} with {fixed:?}");
    }
}

#[test]
fn home_node_admits_only_its_share() {
    let mut scheduler = among(200);
    let own: Vec<u32> = (0..5000)
        .filter(|group| scheduler.node.is_first_home(OBJECT.at(group * GROUP)))
        .take(9)
        .collect();
    let mut is_read = |group: u32, is_bulk: bool| {
        if is_bulk {
            scheduler.mark_as_bulk(IncomingId(group.into()));
        }
        let request = request(OBJECT, ORIGIN, group, RequestMode::Home, Urgency::Demand);
        !reads(&scheduler.step(NOW, asked(other(10), group.into(), request))).is_empty()
    };
    assert_eq!(own[..8].iter().filter(|group| is_read(**group, true)).count(), 4);
    assert!(is_read(own[8], false));
}

#[test]
fn refusal_narrows_and_fails_no_reader() {
    let mut scheduler = among(0);
    scheduler.set_bulk(NOW, OBJECT, true);
    let begun = scheduler.step(NOW, want_all(Urgency::Demand));
    let mut later = Vec::new();
    for command in begun
        .iter()
        .filter(|command| matches!(command, Command::Read(_)))
        .take(60)
    {
        let reading = reading(std::slice::from_ref(command));
        later.extend(scheduler.step(
            NOW,
            Event::ReadEnded {
                reading,
                end: ReadEnd::RateLimited(Duration::from_secs(1)),
            },
        ));
    }
    assert!(scheduler.is_throttled(OBJECT));
    later.extend(until(&mut scheduler, NOW + Duration::from_millis(999)));
    assert!(later.is_empty(), "{later:?}");
    let repeated = reads(&until(&mut scheduler, NOW + Duration::from_secs(2)));
    assert_eq!(
        Vec::from_iter(repeated.into_iter().map(|read| read.2.start)),
        [0],
        "only what the reader waits for"
    );
}

#[test]
fn slow_disk_holds_requests_back() {
    let mut scheduler = among(100);
    scheduler.set_disk_behind(true);
    assert!(asks(&scheduler.step(NOW, want_all(Urgency::Demand))).is_empty());
    scheduler.set_disk_behind(false);
    assert!(!asks(&scheduler.step(NOW, Event::Tick)).is_empty());
}

#[test]
fn mark_leaves_the_request_as_it_is() {
    let request = request(OBJECT, ORIGIN, 3, RequestMode::Home, Urgency::Demand);
    let marked = request.encode_as_bulk();
    assert_eq!(PieceRequest::decode(&marked).unwrap().encode(), request.encode());
    assert!(request.is_bulk_in(&marked) && !request.is_bulk_in(&request.encode()));
}

#[test]
fn blob_that_lacked_a_connection_goes_on_when_another_frees_one() {
    let mut scheduler = among(1);
    scheduler.set_bulk(NOW, OBJECT, true);
    let mut open = asks(&scheduler.step(NOW, want_all(Urgency::Prefetch)));
    while let Some((outgoing, _, request)) = open.pop() {
        let frame = Frame::Pending {
            mask: request.mask,
            depth: Some(0),
            retry_after: 0,
        };
        open.extend(asks(&scheduler.step(NOW, Event::Framed { outgoing, frame })));
    }
    let mut others = (20..).map(|number| Object(Digest([number; 32])));
    let object = others
        .find(|object| !scheduler.node.is_first_home(object.at(0)))
        .unwrap();
    scheduler.set_bulk(NOW, object, true);
    let want = Event::Want {
        want: ReaderId(2),
        object,
        size: Some(99),
        origin: ORIGIN.into(),
        pieces: 0..1,
        urgency: Urgency::Prefetch,
        order: Order::InOrder,
        reader: Reader {
            authorized: true,
            verifies: true,
            ..Reader::default()
        },
    };
    assert!(asks(&scheduler.step(NOW, want)).is_empty());
    let mut commands = scheduler.step(NOW, Event::Unwant { want: ReaderId(1) });
    commands.extend(scheduler.step(NOW + Duration::from_millis(20), Event::Tick));
    assert!(
        asks(&commands).iter().any(|(.., request)| request.object == object),
        "{commands:?}"
    );
}
