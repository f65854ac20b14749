//! The data directory of 0.1.0, which took a redirect for consent and had no scopes, and the nodes of the last release.
//!
//! Documents expire and name the ports of their origins, so this directory is not saved, but made from a current one.

use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;
use std::sync::atomic::Ordering::SeqCst;

use nix::sys::signal::Signal;
use nydus_test_support::needs::{released, skip};

use super::origins::{DIGEST, OWNER, Origin, Origins};
use super::scopes::read_unlisted;
use super::{Way, node};
use crate::any_registry::isolated_at;
use crate::node::{Node, ask};

/// Returns a stopped node as 0.1.0 leaves it: the layer is cached under its digest, and a package at `origin`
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

    for name in ["data/version", "data/deliveries"] {
        std::fs::remove_file(node.dir.path().join(name)).unwrap();
    }
    let path = node.dir.path().join("data/rights");
    let rights = std::fs::read(&path).unwrap();
    let body = [b"shoalrt1", &rights[8..rights.len() - 32]].concat();
    std::fs::write(path, [&body[..], blake3::hash(&body).as_bytes()].concat()).unwrap();
    node
}

/// The same with a layer that is known only as the owner's package.
fn stopped_with_package(origins: &Origins) -> Node {
    let node = stopped_node(origins, Origin::Honest, OWNER);
    let names = hex::encode(blake3::derive_key(
        "shoal documents: the names of blobs, version 1",
        &[],
    ));
    std::fs::remove_file(node.dir.path().join("data/documents").join(names)).unwrap();
    node
}

/// Also stops the node.
fn assert_package_opens_for_its_owner(node: &mut Node) {
    assert!(Way::Package.opens(node, Origin::Honest, OWNER));
    assert!(!Way::Package.opens(node, Origin::Honest, ""));
    node.kill(Signal::SIGTERM);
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
    let mut node = stopped_with_package(&origins);
    origins.is_down.store(true, SeqCst);
    for _start in 0..2 {
        node.run();
        assert_package_opens_for_its_owner(&mut node);
    }
    assert_eq!(origins.downloads.load(SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_migration_loses_no_package() {
    if Command::new("strace").arg("-V").output().is_err() {
        return skip("strace");
    }
    let Some(authority) = isolated_at("rights::upgrade::killed_migration_loses_no_package").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let renames = "?rename,?renameat,renameat2";
    // Each file that the migration touches, in its order, with the call that is not made any more.
    for (file, calls) in [
        ("data", renames),
        ("pieces", "?unlink,unlinkat"),
        ("rights.new", renames),
        ("deliveries", "openat"),
        ("version", "write"),
    ] {
        origins.is_down.store(false, SeqCst);
        let mut node = stopped_with_package(&origins);
        origins.is_down.store(true, SeqCst);
        let data = node.dir.path().join("data");
        let path = match file {
            "data" | "pieces" => data.join(format!("blobs/{}.{file}", DIGEST.trim_start_matches("sha256:"))),
            _ => data.join(file),
        };
        // `timeout` ends a mirror that never makes the call.
        let traced = Command::new("strace")
            .args(["-f", "-e", &format!("inject={calls}:signal=KILL"), "-P"])
            .arg(path)
            .args(["timeout", "60", env!("CARGO_BIN_EXE_nydus-p2p"), "--config"])
            .arg(node.dir.path().join("p2p.toml"))
            .output()
            .unwrap();
        assert_eq!(
            traced.status.signal(),
            Some(Signal::SIGKILL as i32),
            "{file}: {traced:?}"
        );
        node.run();
        assert_package_opens_for_its_owner(&mut node);
    }
    assert_eq!(origins.downloads.load(SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the programs of the last release"]
async fn released_mirror_opens_a_migrated_directory_and_adds_to_it() {
    let Some(released) = released("nydus-p2p") else {
        return;
    };
    let name = "rights::upgrade::released_mirror_opens_a_migrated_directory_and_adds_to_it";
    let Some(authority) = isolated_at(name).await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let mut node = stopped_with_package(&origins);
    node.run();
    assert_package_opens_for_its_owner(&mut node);

    // After the rollback, the layer is cached under its digest again, and a false page states that.
    node.run_as(Command::new(&released));
    assert!(Way::Blob.opens(&node, Origin::Honest, OWNER));
    let claim = ask(&node.listen, "HEAD", &Way::Package.target(Origin::Liar), "");
    assert_eq!(claim.unwrap().0, 200);
    node.settle();
    origins.is_down.store(true, SeqCst);
    assert_package_opens_for_its_owner(&mut node);

    node.run();
    assert!(Way::Blob.opens(&node, Origin::Honest, OWNER));
    assert!(!Way::PackageRange.opens(&node, Origin::Liar, ""));
    assert_package_opens_for_its_owner(&mut node);
    assert_eq!(origins.downloads.load(SeqCst), 0);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: the programs of the last release"]
async fn released_node_is_upgraded_and_is_a_peer() {
    let Some(released) = released("nydus-p2p") else {
        return;
    };
    let Some(authority) = isolated_at("rights::upgrade::released_node_is_upgraded_and_is_a_peer").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let mut new = node(&origins, &[]);
    new.run_as(Command::new(&released));
    assert!(Way::Package.opens(&new, Origin::Honest, OWNER));
    new.settle();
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
    }
    for origin in [Origin::Front, Origin::Liar] {
        assert_eq!(
            Way::ALL.into_iter().find(|way| way.opens(&new, origin, "")),
            None,
            "{origin:?}"
        );
    }
    // Old nodes may have fetched the liar's object for the new node, which they refute under the ID of its scope.
    let refutes_layer = |line: &str| line.contains("digest mismatch") && line.contains(DIGEST.as_str());
    assert!(!old.iter().any(|node| node.log().lines().any(refutes_layer)));
    for node in all() {
        read_unlisted(node);
        assert!(Way::Package.opens(node, Origin::Portal, OWNER));
    }
    assert!(all().all(|node| node.metric("nydus_p2p_swarm_quarantines_total") == 0));
}
