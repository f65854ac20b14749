//! Several nodes: cold crowds, outages, the last release and liars.

use std::collections::HashMap;
use std::process::Command;
use std::sync::atomic::Ordering;

use nix::sys::signal::Signal;
use nydus_test_support::needs::{Need, met};
use nydus_test_support::sources::clients::installed;
use nydus_test_support::sources::hub::TOKEN;

use super::*;
use crate::hostile::MaliciousPeer;
use crate::node::program;
use crate::node::settle;

/// Runs `read` for all nodes at once, and checks that the origins send little more than `size` meanwhile.
#[track_caller]
fn assert_fetched_once(origins: &Origins, nodes: &[Node], size: u64, read: impl Fn(&Node) + Sync) {
    origins.servers().iter().for_each(|server| server.state().sent = 0);
    std::thread::scope(|scope| nodes.iter().for_each(|node| drop(scope.spawn(|| read(node)))));
    settle(nodes);
    let sent: u64 = origins.servers().iter().map(|server| server.state().sent).sum();
    assert!(
        (size..=size * 105 / 100).contains(&sent),
        "the origins sent {sent} bytes of {size}"
    );
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn cold_crowd_fetches_each_byte_once() {
    if !installed() {
        return;
    }
    let origins = Origins::start();
    let hub = &origins.hub;
    // Four Python clients can keep one node from running for most of a second. Its peers would pass it over or end its
    // leases, and read its share again.
    let nodes = cluster(&vec![
        format!(
            "peer_timeout = \"5s\"\nlease = \"5s\"\n{}",
            origins.sources()
        );
        4
    ]);
    let public = model(1, 24 * MIB);
    let gated = model(2, 24 * MIB);
    hub.server.state().finds_callers = true;
    hub.push("org/public", &public);
    assert_fetched_once(&origins, &nodes, 24 * MIB, |node| {
        let user = user();
        hf_download(&user, "current", node, &["org/public"]).unwrap();
        assert_model(&user, &public);
    });
    let mut counts = HashMap::<_, Vec<String>>::new();
    for request in hub.server.take_requests() {
        let file = request.path().split_once("/resolve").map(|(_, file)| file.to_owned());
        counts
            .entry((request.caller.unwrap(), file))
            .or_default()
            .push(request.target);
    }
    for ((_, file), requests) in counts {
        assert!(
            requests.len() <= if file.is_some() { 2 } else { 4 },
            "one node sent {requests:#?}"
        );
    }

    hub.push("org/gated", &gated);
    assert_fetched_once(&origins, &nodes, 24 * MIB, |node| {
        let token = format!("Authorization: Bearer {TOKEN}");
        assert_whole(
            &get(node, "/hf/hub/org/gated/resolve/main/model.safetensors", &[&token]),
            &gated[0].1,
        );
    });
    let payload = Content::noise(3, 12 * MIB);
    let size = ["app", "unhashed"]
        .iter()
        .map(|project| origins.index.publish(project, "1.0", &[], &payload).size)
        .sum();
    assert_fetched_once(&origins, &nodes, size, |node| {
        let user = user();
        install(&user, "uv", &url(node, "/pypi/pypi/simple/"), &["app", "unhashed"]).unwrap();
        assert_saved(&user, "site/unhashed/1.0.bin", &payload);
    });
    origins.files.put("/public/file", &payload);
    assert_fetched_once(&origins, &nodes, payload.size, |node| {
        assert_whole(&get(node, "/files/data/file", &[]), &payload);
    });
}

fn a_day_later() -> Command {
    let mut command = program();
    command.env(
        "LD_PRELOAD",
        format!(
            "/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1",
            std::env::consts::ARCH
        ),
    );
    command.envs([
        ("FAKETIME", "+1d"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("NO_FAKE_STAT", "1"),
    ]);
    command
}

#[test]
fn peers_serve_a_day_into_an_outage() {
    if !installed() || !met(&[Need::Program("faketime")]) {
        return;
    }
    let origins = Origins::start();
    let hub = &origins.hub;
    let payload = index::publish(&origins.index);
    let mut nodes = cluster(&vec![origins.offline_sources(); 4]);
    // Each is fetched by one client, and later read by the other.
    let models = [("current", "old", model(1, 5 * MIB)), ("old", "current", model(2, MIB))];
    for (client, _, files) in &models {
        hub.push(&format!("org/{client}"), files);
        hf_download(&user(), client, &nodes[0], &[&format!("org/{client}")]).unwrap();
    }
    install(&user(), "uv", &url(&nodes[0], "/pypi/pypi/simple/"), &["app"]).unwrap();
    let token = format!("Authorization: Bearer {TOKEN}");
    let gated = format!(
        "/hf/hub/org/gated/resolve/{}/model.safetensors",
        hub.push("org/gated", &model(3, MIB))
    );
    assert_status(&get(&nodes[0], &gated, &[&token]), &[200]);

    origins.set(Some(Fault::Down));
    let old_seed = nodes[0].swarm.clone();
    nodes
        .iter_mut()
        .for_each(|node| assert_eq!(node.kill(Signal::SIGTERM), Some(0)));
    nodes[0].run_as(a_day_later());
    let seed = nodes[0].swarm.clone();
    nodes[1..].iter().for_each(|node| node.edit(&old_seed, &seed));
    nodes.push(prepare(&origins.offline_sources(), nodes.first()));
    nodes[1..].iter_mut().for_each(|node| node.run_as(a_day_later()));
    nodes.iter().for_each(|node| node.wait_for_members(5));
    assert_ne!(nodes[0].log()[..10], nodes[4].log()[..10], "the date has not changed");

    for ((fetcher, reader, files), node) in models.iter().zip(&nodes[3..]) {
        let user = user();
        hf_download(&user, reader, node, &[&format!("org/{fetcher}")]).unwrap();
        assert_model(&user, files);
    }
    for (client, node) in ["uv", "pip"].into_iter().zip(&nodes[3..]) {
        let user = user();
        install(&user, client, &url(node, "/pypi/pypi/simple/"), &["app"]).unwrap();
        index::assert_installed(&user, "2.0", &payload);
    }
    for node in &nodes {
        let stale = get(node, "/hf/hub/api/models/org/current/revision/main", &[NO_CACHE]);
        assert!(
            stale.status == 200 && stale.header("warning").starts_with("110"),
            "{stale:?}"
        );
        assert_status(&get(node, &gated, &[&token]), &[429, 502, 503, 504]);
    }
    let mut strict = prepare(
        &format!("trust = \"proof\"\n{}", origins.offline_sources()),
        nodes.first(),
    );
    strict.run_as(a_day_later());
    strict.wait_for_members(6);
    assert_status(
        &get(&strict, "/hf/hub/api/models/org/current/revision/main", &[]),
        &[429, 502, 503, 504],
    );
}

/// Two of four nodes run this program, without sources.
fn assert_others_do_no_harm(other: impl Fn() -> Command) {
    let origins = Origins::start();
    let mut nodes = cluster(&vec![origins.sources(); 2]);
    for _ in 0..2 {
        let mut node = prepare("", nodes.first());
        node.edit("keep_free = \"0%\"", "");
        node.run_as(other());
        nodes.push(node);
    }
    nodes.iter().for_each(|node| node.wait_for_members(4));
    // With this many objects the others are the home nodes of some.
    let files: Vec<_> = (0..12)
        .map(|at| (at.to_string(), Content::noise(at, if at < 4 { 5 * MIB } else { 999 })))
        .collect();
    origins.hub.push("org/model", &files);
    origins.files.put("/public/file", &files[0].1);
    assert_fetched_once(&origins, &nodes[..2], 25 * MIB, |node| {
        for (path, content) in &files {
            assert_whole(
                &get(node, &format!("/hf/hub/org/model/resolve/main/{path}"), &[]),
                content,
            );
        }
        assert_whole(&get(node, "/files/data/file", &[]), &files[0].1);
    });
    assert!(nodes.iter().all(|node| !node.log().contains("quarantine")));
}

#[test]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
fn nodes_without_the_source_do_no_harm() {
    assert_others_do_no_harm(program);
}

#[test]
#[ignore = "tool: the programs of the last release"]
fn released_nodes_do_no_harm() {
    let Some(released) = nydus_test_support::needs::released("nydus-p2p") else {
        return;
    };
    assert_others_do_no_harm(|| Command::new(&released));
}

#[tokio::test(flavor = "multi_thread")]
async fn lying_peer_spoils_no_file() {
    if !installed() {
        return;
    }
    let origins = Origins::start();
    let node = origins.node();
    let (liar, _member, _dir) = MaliciousPeer::join(&node).await;
    node.wait_for_members(2);
    // The liar is the home node of about every second group, so a round without a lie is rare.
    for seed in 1..=8 {
        let user = user();
        let files = model(seed, 24 * MIB);
        let commit = origins.hub.push("org/model", &files);
        hf_download(&user, "current", &node, &["org/model", "--revision", &commit]).unwrap();
        assert_model(&user, &files);
        node.settle();
        // A lie that arrives after the origin's bytes is discarded unread, and one wrong file may be the hub's fault.
        if node.metric("nydus_p2p_refuted_blobs_total") > 1 || node.metric("nydus_p2p_swarm_quarantines_total") > 0 {
            assert!(
                liar.reported.load(Ordering::SeqCst) > 0,
                "an honest peer was quarantined"
            );
            assert_eq!(node.metric("nydus_p2p_swarm_quarantines_total"), 1);
            return node.wait_for_log(&["WARN", "peer quarantined"]);
        }
    }
    panic!("the liar was not quarantined");
}
