//! One among many: it takes its turn, asks for little, comes, goes and forgets.

use super::*;
use crate::wire::Message as _;

#[test]
fn one_who_leaves_tells_everybody_and_keeps_its_cache() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1), other(2)]));
    let pieces = (0..8).map(|piece| (piece, message::Vouch { by: ME, sum: [0; 32] })).collect();
    swarm.step(at(100_000), Input::Restored { object: THING, size: Some(8 * PIECE), pieces, sealed: true });
    let outputs = swarm.step(at(100_001), Input::Drain);
    let place = |what: fn(&Output) -> bool| outputs.iter().position(what);
    let told = place(
        |output| matches!(output, Output::Report { report, .. } if report.news.iter().all(|news| news.have.is_empty())),
    );
    let gossip = place(|output| matches!(output, Output::Gossip { summary } if summary.objects.is_empty()));
    let drained = place(|output| matches!(output, Output::Drained));
    assert!(told.is_some() && told < drained && gossip.is_some() && gossip < drained, "{outputs:?}");
    let later = until(&mut swarm, at(160_000));
    assert!(!later.iter().any(|output| matches!(output, Output::Unlink { .. })));
    let outputs = swarm.step(at(160_000), asked(other(1), 1, ask(THING, HERE, 0, Manner::Home, Urgency::Demand)));
    assert!(matches!(outputs[0], Output::Answer { frame: Frame::Gone { .. }, .. }));
}

#[test]
fn what_somebody_waits_for_is_asked_for_again_if_it_was_only_prefetched() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Prefetch, None));
    let (early, _, question) = asks(&outputs)[0].clone();
    assert_eq!(question.urgency, Urgency::Prefetch);
    let piece = question.mask.pieces(question.group).next().unwrap();
    let outputs = swarm.step(at(100_001), want(2, piece..piece + 1, Urgency::Demand, None));
    assert!(outputs.iter().any(|output| matches!(output, Output::Leave { exchange } if *exchange == early)));
    let urgent = |ask: &Ask| ask.urgency == Urgency::Demand && ask.group == question.group && ask.mask.has(piece);
    assert!(asks(&outputs).iter().any(|(_, _, ask)| urgent(ask)), "{outputs:?}");
}

#[test]
fn a_piece_that_broke_off_goes_on_elsewhere_even_if_only_who_vouches_for_it_is_missing() {
    let whole = u32::try_from(PIECE).unwrap();
    for (came, from) in [(0, 0), (1, 0), (1000, 999), (whole, whole - 1)] {
        let mut swarm = mind(Config::default());
        swarm.step(at(100_000), view(&[other(1), other(2)]));
        let outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
        let (exchange, to, question) = asks(&outputs)[0].clone();
        let piece = question.mask.pieces(question.group).next().unwrap();
        swarm.step(at(100_001), Input::Bytes { exchange, piece, got: came });
        let mut outputs = swarm.step(at(100_002), Input::Ended { exchange, end: End::Refused });
        outputs.extend(until(&mut swarm, at(102_000)));
        let again = |(_, other, ask): &(Exchange, Peer, Ask)| {
            *other != to && ask.group == question.group && ask.mask.has(piece)
        };
        let (_, _, ask) = asks(&outputs).into_iter().find(again).expect("somebody else is asked");
        assert_eq!((came, ask.offset), (came, from));
        assert_eq!(Ask::decode(&ask.encode()), Ok(ask), "whoever is asked understands it");
    }
}

#[test]
fn who_declines_is_not_dead() {
    for (end, lives) in [(End::Declined, true), (End::Finished, true), (End::Refused, false)] {
        let mut swarm = mind(Config::default());
        swarm.step(at(100_000), view(&[other(1), other(2)]));
        let outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
        let (exchange, to, question) = asks(&outputs)[0].clone();
        let outputs = swarm.step(at(100_001), Input::Ended { exchange, end });
        assert_eq!(swarm.usable(&to), lives, "{end:?}");
        let same = |(_, peer, ask): &(Exchange, Peer, Ask)| *peer == to && ask.group == question.group;
        assert!(!asks(&outputs).iter().any(same), "it is not asked for the same again at once: {end:?}");
    }
}

#[test]
fn a_home_reads_little_ahead_at_a_time_and_at_once_what_somebody_waits_for() {
    let mut swarm = mind(Config { prefetch_reads: 1, ..Config::default() });
    swarm.step(at(100_000), view(&[]));
    let outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Prefetch, None));
    assert_eq!(reads(&outputs).len(), 1);
    // And so for others.
    let early = swarm.step(at(100_000), asked(other(1), 1, ask(THING, HERE, 20, Manner::Home, Urgency::Prefetch)));
    assert!(reads(&early).is_empty());
    let outputs = swarm.step(at(100_000), asked(other(1), 2, ask(THING, HERE, 22, Manner::Home, Urgency::Demand)));
    assert_eq!(reads(&outputs).len(), 1);
    // Once one is done, the next one begins.
    let first = reading(&early_reads(&mut swarm));
    assert!(first.0 > 0);
}

/// Ends the oldest request; returns what follows.
fn early_reads(swarm: &mut Swarm) -> Vec<Output> {
    let mut outputs = swarm.step(at(100_050), Input::ReadEnded { reading: port::Reading(1), end: ReadEnd::Finished });
    outputs.extend(until(swarm, at(100_100)));
    outputs
}

#[test]
fn a_new_life_of_a_cache_voids_what_was_said_of_the_old_one() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let summary = |generation| Summary { generation, objects: vec![(THING, 10)], forgotten: Vec::new() };
    swarm.step(at(100_000), Input::Summarized { from: other(1), summary: summary(4) });
    let news = News { object: THING, group: 0, have: Mask::ALL, reading: Mask::NONE, all: true };
    swarm.step(at(100_000), Input::Reported { from: other(1), report: Report { backlog: 0, news: vec![news] } });
    assert!(!swarm.blobs[&THING].ledgers[&0].is_empty());
    swarm.step(at(100_000), Input::Summarized { from: other(1), summary: summary(3) });
    swarm.step(at(100_000), Input::Summarized { from: other(1), summary: summary(4) });
    assert!(!swarm.blobs[&THING].ledgers[&0].is_empty(), "an older or the same one is no news");
    swarm.step(at(100_000), Input::Summarized { from: other(1), summary: summary(5) });
    assert!(swarm.blobs[&THING].ledgers[&0].is_empty());
}

#[test]
fn one_piece_is_sent_to_few_at_a_time_and_the_others_wait_in_line() {
    let mut swarm = mind(Config { uploads: 16, uploads_per_piece: 2, ..Config::default() });
    swarm.step(at(100_000), view(&[other(1)]));
    let pieces = (0..8).map(|piece| (piece, message::Vouch { by: ME, sum: [0; 32] })).collect();
    swarm.step(at(100_000), Input::Restored { object: THING, size: Some(8 * PIECE), pieces, sealed: true });
    let one = |piece: u32| Ask { mask: Mask::of(piece), ..ask(THING, HERE, 0, Manner::Spare, Urgency::Demand) };
    let mut sent = Vec::new();
    for number in 1..=5 {
        sent.extend(swarm.step(at(100_000), asked(other(number), u64::from(number), one(0))));
    }
    sent.extend(swarm.step(at(100_000), asked(other(6), 6, one(1))));
    let sends = |outputs: &[Output]| {
        let send = |output: &Output| if let Output::Send { inbound, .. } = output { Some(inbound.0) } else { None };
        outputs.iter().filter_map(send).collect::<Vec<_>>()
    };
    assert_eq!(sends(&sent), [1, 2, 6]);
    assert_eq!(sends(&swarm.step(at(100_005), Input::Sent { inbound: Inbound(1), piece: 0 })), [3]);
}

#[test]
fn one_who_is_told_to_read_what_it_cannot_does_not_ask_at_once_again() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    let outputs = swarm.step(at(100_000), want(1, 0..100, Urgency::Demand, None));
    let (exchange, _, question) = asks(&outputs)[0].clone();
    let frame = Frame::Lease { mask: question.mask };
    let outputs = swarm.step(at(100_001), Input::Framed { exchange, frame });
    assert!(!asks(&outputs).iter().any(|(_, to, ask)| *to == other(1) && ask.group == question.group), "{outputs:?}");
    let _ = swarm.step(at(100_002), Input::Ended { exchange, end: End::Finished });
}

#[test]
fn a_node_that_nobody_asks_says_what_it_holds_once_and_nothing_more() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1), other(2)]));
    let pieces = (0..8).map(|piece| (piece, message::Vouch { by: ME, sum: [0; 32] })).collect();
    swarm.step(at(100_000), Input::Restored { object: THING, size: Some(8 * PIECE), pieces, sealed: true });
    let said = until(&mut swarm, at(700_000));
    let gossip = said.iter().filter(|output| matches!(output, Output::Gossip { .. })).count();
    // Two groups are told to their homes, in one report to each.
    assert!(gossip == 1 && said.len() <= 3, "{said:?}");
}

#[test]
fn who_was_cut_off_and_is_a_member_again_is_asked_again() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1), other(2)]));
    swarm.standings.dead(other(1), at(900_000));
    swarm.standings.dead(other(2), at(900_000));
    swarm.step(at(100_010), view(&[other(2)]));
    swarm.step(at(100_020), view(&[other(1), other(2)]));
    assert!(swarm.usable(&other(1)), "it is back");
    assert!(!swarm.usable(&other(2)), "nobody said that it was gone");
}

#[test]
fn what_is_to_be_forgotten_is_told_again_to_whom_gossip_did_not_reach() {
    let mut swarm = mind(Config::default());
    swarm.step(at(100_000), view(&[other(1)]));
    swarm.step(at(100_000), Input::Forget { object: THING, lasts: Duration::from_secs(7200) });
    let mut told = |hours: std::ops::Range<u64>, joins: Option<Peer>| {
        let begin = at(100_000 + hours.start * 3_600_000);
        let mut said = swarm.step(begin, view(&[Some(other(1)), joins].into_iter().flatten().collect::<Vec<_>>()));
        // Within what a summary and its jitter take.
        said.extend(until(&mut swarm, begin + Duration::from_secs(30)));
        let soon = gossips(&said);
        said.extend(until(&mut swarm, at(100_000 + hours.end * 3_600_000)));
        (soon, gossips(&said))
    };
    let (soon, all) = told(0..1, None);
    assert!(soon >= 2 && all <= 12, "{soon} times soon, {all} times in an hour");
    let (soon, all) = told(1..2, Some(other(2)));
    assert!(soon >= 1 && all <= 12, "{soon} times soon after somebody came, {all} times in an hour");
    assert_eq!(told(3..9, None).1, 0, "nothing is to be forgotten any more");
}

/// Counts the messages that tell everybody of something to be forgotten.
fn gossips(said: &[Output]) -> usize {
    said.iter().filter(|output| matches!(output, Output::Gossip { summary } if !summary.forgotten.is_empty())).count()
}

#[test]
fn a_new_home_hears_the_others_before_it_reads_a_registry_that_is_nearer() {
    let mut swarm = mind(Config { newcomer: Duration::from_secs(1000), ..Config::default() });
    swarm.step(at(100_000), view(&[other(1), other(2)]));
    let (_, outputs) = begin_asking(&mut swarm, &mut (10..200), None, Manner::Spare);
    let spares = asks(&outputs);
    assert!(spares.len() == 2 && reads(&outputs).is_empty(), "{outputs:?}");
    // None of them has it.
    let nothing = |exchange| Input::Ended { exchange, end: End::Finished };
    let after: Vec<usize> =
        spares.into_iter().map(|(exchange, ..)| reads(&swarm.step(at(100_001), nothing(exchange))).len()).collect();
    assert_eq!(after, [0, 1]);
}
