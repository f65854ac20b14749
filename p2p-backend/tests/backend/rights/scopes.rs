//! What the snapshotter and the operator do with the blobs of a registry that only `*` admits.

use std::sync::atomic::Ordering::SeqCst;

use nix::sys::signal::Signal;
use nydus_test_support::registry::{MockRegistry, Mode, digest};
use serde_json::{Value, json};

use super::origins::{DIGEST, LAYER, MANIFEST, OWNER, Origin, Origins};
use super::{Way, node, pair};
use crate::any_registry::isolated_at;
use crate::node::{Node, ask};

/// Sends a request of the owner to the control socket, and returns the last line of its answer.
pub(super) fn control(node: &Node, request: &str, body: &Value) -> Value {
    node.control(request, OWNER, body)
}

/// The honest repository is at both registries.
pub(super) fn read_unlisted(node: &Node) {
    let path = format!("/v2/honest/blobs/{}?ns=registry.test", *DIGEST);
    assert!(ask(&node.listen, "GET", &path, OWNER).unwrap().1 == *LAYER);
}

fn cached(node: &Node) -> Vec<String> {
    control(node, "GET /cache", &Value::Null)["blobs"]
        .as_object()
        .unwrap()
        .keys()
        .cloned()
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_pieces_stay_in_their_scope() {
    let Some(authority) = isolated_at("rights::scopes::wrong_pieces_stay_in_their_scope").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let nodes = pair(&origins);
    for way in [Way::Range, Way::PackageRange] {
        let answer = ask(
            &nodes[0].listen,
            "GET",
            &way.target(Origin::Liar),
            "Range: bytes=1-9\r\n",
        )
        .unwrap();
        assert_eq!(answer, (206, vec![0; 9]));
        nodes
            .iter()
            .for_each(|node| assert!(way.opens(node, Origin::Honest, OWNER)));
        let whole = super::exchange(&nodes[1], &format!("GET {} HTTP/1.0\r\n\r\n", way.target(Origin::Liar)));
        assert!(
            whole.len() < LAYER.len(),
            "{way:?}: the whole is not compared with the sha256"
        );
    }
    assert!(
        nodes
            .iter()
            .all(|node| node.metric("nydus_p2p_swarm_quarantines_total") == 0)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn operator_finds_a_scoped_blob_by_its_digest() {
    let Some(authority) = isolated_at("rights::scopes::operator_finds_a_scoped_blob_by_its_digest").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let mut node = node(&origins, &[]);
    let hex = &DIGEST[7..];
    node.run();
    read_unlisted(&node);
    node.settle();
    let files = || {
        std::fs::read_dir(node.dir.path().join("data/blobs"))
            .unwrap()
            .map(|file| file.unwrap().path())
    };
    node.until("the offload file", || {
        files().find(|path| path.extension().is_some_and(|it| it == "offload"))
    })
    .unwrap();
    node.kill(Signal::SIGTERM);
    node.run();
    assert_eq!(cached(&node), [hex]);
    assert_ne!(
        control(&node, "POST /cache/prune", &json!({"blobs": [hex], "to": 0}))["freed"],
        0
    );
    assert!(cached(&node).is_empty());

    read_unlisted(&node);
    assert!(Way::Package.opens(&node, Origin::Honest, OWNER));
    node.until("both blobs", || node.metric("nydus_p2p_finished_blobs_total") == 2)
        .unwrap();
    assert_eq!(cached(&node), [hex], "the package has that hash too");
    control(&node, &format!("POST /swarm/forget/{}", *DIGEST), &Value::Null);
    node.until("an empty cache", || cached(&node).is_empty()).unwrap();
    assert!(
        !Way::Package.opens(&node, Origin::Honest, OWNER),
        "the tombstone does not cover the copy"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn index_needs_a_registry_that_has_delivered() {
    let Some(authority) = isolated_at("rights::scopes::index_needs_a_registry_that_has_delivered").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let [builder, peer] = pair(&origins);
    let hex = &DIGEST[7..];
    let publish = || {
        control(
            &builder,
            &format!("PUT /indexes/{hex}/{hex}/{}/1", &digest(b"7")[7..]),
            &json!(7),
        )
    };
    let finds = |registry: &str| {
        let layers = json!({"layers": [hex], "is_urgent": false});
        !control(&peer, &format!("POST /indexes/find?registry={registry}"), &layers)[0].is_null()
    };
    let registries = ["inner.test", "registry.test", "other.test"];
    publish();
    assert_eq!(registries.map(finds), [true, false, false]);
    read_unlisted(&builder);
    builder.settle();
    publish();
    assert_eq!(registries.map(finds), [true, true, false]);
}

/// containerd does not download what it has, so an image of any registry can have private parts.
#[tokio::test(flavor = "multi_thread")]
async fn records_for_outages_open_nothing_private() {
    let Some(authority) = isolated_at("rights::scopes::records_for_outages_open_nothing_private").await else {
        return;
    };
    let origins = Origins::start(&authority).await;
    let mut node = node(&origins, &[]);
    node.run();
    assert!(Way::Blob.opens(&node, Origin::Honest, OWNER));
    for origin in Origin::ALL {
        // A refused manifest would end the questions before the blob.
        for manifests in [vec![], vec![std::str::from_utf8(&MANIFEST).unwrap()]] {
            let blobs = if manifests.is_empty() {
                vec![(&DIGEST[7..], LAYER.len())]
            } else {
                vec![]
            };
            let image = json!({"registry": origin.registry(), "repository": origin.name(), "tag": "1", "manifests": manifests, "blobs": blobs});
            assert_eq!(control(&node, "POST /store/images", &image), true, "{origin:?}");
        }
    }
    origins.is_down.store(true, SeqCst);
    super::assert_no_leak(&node, "with records");
}

#[test]
fn records_end_with_the_repository_and_not_with_a_caller() {
    let registry = MockRegistry::start();
    let manifest = std::str::from_utf8(&MANIFEST).unwrap();
    let path = registry.manifest("a", "1", manifest);
    let mut node = Node::start(&registry.host, 7, &[]);
    let image = json!({"registry": registry.host, "repository": "a", "tag": "1", "manifests": [manifest], "blobs": []});
    assert_eq!(control(&node, "POST /store/images", &image), true);
    registry.only("a", "Basic owner");
    registry.ask_for_password();
    for (mode, caller, in_outage) in [
        (Mode::Plain, "Authorization: Basic wrong\r\n", 200),
        (Mode::Status(403), "", 200),
        (Mode::Plain, "", 502),
    ] {
        registry.set(mode);
        assert!([401, 403].contains(&ask(&node.listen, "GET", "/v2/a/manifests/other", caller).unwrap().0));
        registry.set(Mode::Down);
        node.kill(Signal::SIGTERM);
        node.run();
        assert_eq!(node.get(&path).0, in_outage, "{caller:?}");
    }
}
