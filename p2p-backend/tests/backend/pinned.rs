//! A pinned image is pulled in an outage, also after a restart of the mirror.

use nix::sys::signal::Signal;
use nydus_test_support::registry::{MockRegistry, Mode, digest};
use serde_json::json;

use crate::node::Node;

#[test]
fn manifest_outlasts_a_restart_and_admits_nobody() {
    let registry = MockRegistry::start();
    let layer = registry.blob("app", b"layer");
    let described =
        json!({"mediaType": "application/vnd.oci.image.layer.v1.tar", "digest": digest(b"layer"), "size": 5});
    let manifest =
        json!({"mediaType": "application/vnd.oci.image.manifest.v1+json", "layers": [described]}).to_string();
    registry.manifest("app", "1", &manifest);
    let by_digest = format!("/v2/app/manifests/{}", digest(manifest.as_bytes()));
    let password = "Basic cHVsbGVyOnBhc3M=";
    registry.only("app", password);
    registry.ask_for_password();

    let mut node = Node::start(&registry.host, 7, &[]);
    let url = format!("oci://{}/app:1", registry.host);
    let login = format!("Authorization: {password}\r\n");
    let pinned = node.control("POST /cache/pin", &login, &json!({"url": url}));
    assert!(pinned.to_string().contains(r#""pinned":true"#), "{pinned}");
    node.settle();
    node.kill(Signal::SIGTERM);
    registry.set(Mode::Status(503));
    node.run();

    assert_eq!(node.get_as(&by_digest, password), (200, manifest.into_bytes()));
    assert_eq!(node.get_as(&layer, password), (200, b"layer".into()));
    assert_ne!(node.get(&by_digest).0, 200);
    assert_ne!(node.get_as(&by_digest, "Basic cHVsbGVyOndyb25n").0, 200);
}
