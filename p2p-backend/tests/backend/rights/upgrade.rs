//! The data directory and the nodes of commit a148f01, which takes a redirect for consent and has no scopes.

use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;

use nix::sys::signal::Signal;
use nydus_test_support::needs::skip;

use super::origins::{OWNER, Origin, Origins};
use super::scopes::read_unlisted;
use super::{Way, node};
use crate::any_registry::isolated_at;
use crate::node::{Node, ask};

const RELEASED: &str = "SHOAL_UNSCOPED_MIRROR";

/// Returns a stopped node as that release leaves it: the layer is cached under its digest, and a package at `origin`
/// states that.
fn stopped_node(origins: &Origins, origin: Origin, caller: &str) -> Node {
    let mut node = node(origins, &[]);
    node.run();
    assert!(Way::Blob.opens(&node, Origin::Honest, OWNER));
    assert_eq!(
        ask(&node.listen, "HEAD", &Way::Package.target(origin), caller)
            .unwrap()
            .0,
        200
    );
    node.settle();
    node.kill(Signal::SIGTERM);

    let path = node.dir.path().join("data/rights");
    let rights = std::fs::read(&path).unwrap();
    let body = [b"shoalrt1", &rights[8..rights.len() - 32]].concat();
    std::fs::write(path, [&body[..], blake3::hash(&body).as_bytes()].concat()).unwrap();
    node
}

#[tokio::test(flavor = "multi_thread")]
async fn old_grants_and_claims_open_nothing() {
    let Some(authority) = isolated_at("rights::upgrade::old_grants_and_claims_open_nothing").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let mut node = stopped_node(&origins, Origin::Liar, "");
    origins.is_down.store(true, SeqCst);
    node.run();
    assert!(!Way::Blob.opens(&node, Origin::Honest, OWNER));
    origins.is_down.store(false, SeqCst);
    assert!(!Way::PackageRange.opens(&node, Origin::Liar, ""));

    let before = origins.server.seen().len();
    assert!(Way::Blob.opens(&node, Origin::Honest, OWNER));
    let methods: Vec<String> = origins
        .server
        .seen()
        .drain(before..)
        .filter(|seen| seen.path().contains("/blobs/"))
        .map(|seen| seen.method)
        .collect();
    assert_eq!(methods, ["HEAD"], "the blob stays cached");
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_package_opens_in_an_outage() {
    let Some(authority) = isolated_at("rights::upgrade::cached_package_opens_in_an_outage").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let mut node = stopped_node(&origins, Origin::Honest, OWNER);
    // Without its name the layer is known only as that package.
    let names = hex::encode(blake3::derive_key(
        "shoal documents: the names of blobs, version 1",
        &[],
    ));
    std::fs::remove_file(node.dir.path().join("data/documents").join(names)).unwrap();
    origins.is_down.store(true, SeqCst);
    for _start in 0..2 {
        node.run();
        assert!(Way::Package.opens(&node, Origin::Honest, OWNER));
        assert!(!Way::Package.opens(&node, Origin::Honest, ""));
        node.kill(Signal::SIGTERM);
    }
    assert_eq!(origins.downloads.load(SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the mirror of commit a148f01"]
async fn released_node_is_upgraded_and_is_a_peer() {
    let Some(released) = std::env::var_os(RELEASED) else {
        return skip(RELEASED);
    };
    let Some(authority) = isolated_at("rights::upgrade::released_node_is_upgraded_and_is_a_peer").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let mut new = node(&origins, &[]);
    new.run_as(Command::new(&released));
    assert!(Way::Package.opens(&new, Origin::Honest, OWNER));
    new.wait_for_log(&["blob finished"]);
    new.kill(Signal::SIGTERM);
    let downloads = origins.downloads.load(SeqCst);
    new.run();
    assert!(Way::Package.opens(&new, Origin::Honest, OWNER));
    assert_eq!(origins.downloads.load(SeqCst), downloads);

    let old = [(); 3].map(|()| {
        let mut old = node(&origins, &[&new]);
        old.run_as(Command::new(&released));
        old
    });
    let all = || old.iter().chain([&new]);
    all().for_each(|node| node.wait_for_members(4));
    for old in &old {
        assert!(Way::Blob.opens(old, Origin::Honest, OWNER));
        assert!(
            Way::Blob.opens(old, Origin::Front, ""),
            "it now announces the layer as public"
        );
    }
    for origin in [Origin::Front, Origin::Liar] {
        assert_eq!(
            Way::ALL.into_iter().find(|way| way.opens(&new, origin, "")),
            None,
            "{origin:?}"
        );
    }
    for node in all() {
        read_unlisted(node);
        assert!(Way::Package.opens(node, Origin::Portal, OWNER));
    }
    assert!(all().all(|node| node.metric("nydus_p2p_swarm_quarantines_total") == 0));
    assert!(old.iter().all(|node| node.metric("nydus_p2p_refuted_blobs_total") == 0));
}
