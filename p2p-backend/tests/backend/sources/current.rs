//! With default settings, a name means what its source says now, and a withdrawn right ends.

use std::time::Duration;

use nydus_test_support::registry::{MockRegistry, Mode};
use serde_json::json;

use super::*;

const FILE: &str = "/files/data/table.csv";
const BRANCH: &str = "/hf/hub/org/model/resolve/main/weights.bin";
const PAGE: &str = "/pypi/pypi/simple/demo/";

/// Replaces the content behind each name, and returns the commit and the contents of [`FILE`] and [`BRANCH`].
fn upload(origins: &Origins, version: u64) -> (String, Content) {
    let content = Content::noise(version, 100_000);
    origins.files.put("/public/table.csv", &content);
    origins.index.publish("demo", &format!("{version}.0"), &[], &content);
    let commit = origins.hub.push("org/model", &[("weights.bin", content.clone())]);
    (commit, content)
}

/// Returns each name with a text that only the answer for this version has; none for a download.
fn names(commit: &str, version: u64) -> [(&'static str, Option<String>); 6] {
    [
        (FILE, None),
        (BRANCH, None),
        (PAGE, Some(format!("demo-{version}.0-"))),
        ("/hf/hub/api/models/org/model", Some(commit.to_owned())),
        ("/hf/hub/api/models/org/model/refs", Some(commit.to_owned())),
        (
            "/hf/hub/api/models/org/model/tree/main",
            Some(Content::noise(version, 100_000).sha256()),
        ),
    ]
}

#[track_caller]
fn assert_version(answer: &Answer, text: Option<&str>, content: &Content) {
    match text {
        Some(text) => assert!(answer.status == 200 && answer.text().contains(text), "{answer:?}"),
        None => assert_whole(answer, content),
    }
}

#[test]
fn each_name_follows_an_upload_at_once() {
    let origins = Origins::start();
    let node = origins.node();
    // No other request tells the node of the upload before the one that is checked.
    for version in 0..24 {
        let (commit, content) = upload(&origins, version);
        let (path, text) = &names(&commit, version)[version as usize % 6];
        let caller = if version < 12 {
            "X-Anonymous: 1".into()
        } else {
            bearer()
        };
        assert_version(&get(&node, path, &[&caller]), text.as_deref(), &content);
    }
    for (version, path) in [(24, FILE), (25, BRANCH)] {
        let (_, content) = upload(&origins, version);
        let part = get(&node, path, &["Range: bytes=10-99"]);
        assert!(part.body == content.bytes()[10..100], "{part:?}");
    }
}

#[test]
fn replaced_package_is_the_new_one_without_its_page() {
    let origins = Origins::start();
    let node = origins.node();
    for seed in [1, 2] {
        let wheel = origins.index.publish("demo", "1.0", &[], &Content::noise(seed, 5000));
        assert_whole(&get(&node, &origins.wheel("demo-1.0"), &[]), &wheel);
    }
}

#[test]
fn slow_source_is_waited_for_even_with_offline() {
    let origins = Origins::start();
    let mut node = prepare(&origins.offline_sources(), None);
    node.edit("[swarm]", "[timeouts]\nheaders = \"50ms\"\n[swarm]");
    node.run();
    for (version, delay) in [(1, 0), (2, 200)] {
        let (commit, content) = upload(&origins, version);
        for server in origins.servers() {
            server.state().delay = Duration::from_millis(delay);
        }
        for (path, text) in names(&commit, version) {
            assert_version(&get(&node, path, &[]), text.as_deref(), &content);
        }
    }
}

#[test]
fn failure_reaches_the_caller_of_a_name_but_not_of_a_commit() {
    for (fault, statuses) in [
        (Fault::Down, &[429, 502][..]),
        (Fault::Status(503), &[429, 502, 503]),
        (Fault::Status(429), &[429]),
    ] {
        let origins = Origins::start();
        let nodes = [origins.node(), origins.offline_node()];
        let (commit, content) = upload(&origins, 1);
        let names = names(&commit, 1);
        for (node, (path, text)) in nodes.iter().flat_map(|node| names.iter().map(move |name| (node, name))) {
            assert_version(&get(node, path, &[]), text.as_deref(), &content);
        }

        origins.set(Some(fault));
        let [by_default, with_offline] = &nodes;
        for (path, text) in &names {
            assert_status(&get(by_default, path, &[]), statuses);
            assert_version(&get(with_offline, path, &[]), text.as_deref(), &content);
        }
        assert_whole(&get(by_default, &BRANCH.replace("main", &commit), &[]), &content);
    }
}

#[test]
fn range_of_a_caller_with_chunk_digests_outlasts_an_outage() {
    let origins = Origins::start();
    let node = origins.node();
    let (commit, content) = upload(&origins, 1);
    let names = names(&commit, 1);
    let (path, _) = names.iter().find(|(path, _)| path.starts_with("/files/")).unwrap();
    assert_whole(&get(&node, path, &[]), &content);

    origins.set(Some(Fault::Down));
    let range = "Range: bytes=1-9";
    assert_status(&get(&node, path, &[range]), &[502]);
    assert_status(&get(&node, path, &[range, "X-Shoal-Verifies: 1"]), &[206]);
}

fn pin(node: &Node, url: &str) {
    let answer = node.control("POST /cache/pin", "", &json!({"url": url}));
    assert!(answer.to_string().contains("\"pinned\":true"), "{answer}");
}

#[test]
fn only_a_pinned_name_outlasts_an_outage() {
    let origins = Origins::start();
    let node = origins.node();
    let (_, content) = upload(&origins, 1);
    pin(&node, "hf://org/model");
    pin(&node, &format!("{}/public/table.csv", origins.files.server.url()));
    assert_status(&get(&node, PAGE, &[]), &[200]);

    origins.set(Some(Fault::Down));
    assert_status(&get(&node, PAGE, &[]), &[502]);
    for path in [FILE, BRANCH] {
        assert_whole(&get(&node, path, &[]), &content);
    }
    origins.set(Some(Fault::Status(429)));
    for path in [FILE, BRANCH] {
        assert_status(&get(&node, path, &[]), &[429]);
    }
}

/// Returns a node that has read the tags `1` and `2` of `app`, and has pinned the first.
fn node_with_tags(registry: &MockRegistry) -> Node {
    let node = Node::start(&registry.host, 7, &[]);
    let repository = registry.repository("app");
    for tag in ["1", "2"] {
        let config = repository.blob("application/vnd.oci.image.config.v1+json", b"{}");
        let layer = repository.blob("application/vnd.oci.image.layer.v1.tar", tag.as_bytes());
        registry.manifest(
            "app",
            tag,
            &json!({"schemaVersion": 2, "config": config, "layers": [layer]}).to_string(),
        );
        assert_status(&get(&node, &format!("/v2/app/manifests/{tag}"), &[]), &[200]);
    }
    pin(&node, &format!("oci://{}/app:1", registry.host));
    node
}

#[test]
fn tag_fails_under_a_rate_limit() {
    let registry = MockRegistry::start();
    let node = node_with_tags(&registry);
    registry.set(Mode::Status(429));
    for path in ["/v2/app/manifests/1", "/v2/app/manifests/2"] {
        assert_status(&get(&node, path, &[]), &[429]);
    }
}

#[test]
#[ignore = "slow: an outage must last 20 s"]
fn only_a_pinned_tag_outlasts_an_outage() {
    let registry = MockRegistry::start();
    let node = node_with_tags(&registry);
    registry.set(Mode::Down);
    assert_status(&get(&node, "/v2/app/manifests/1", &[]), &[200]);
    assert_status(&get(&node, "/v2/app/manifests/2", &[]), &[502, 503]);
}

#[test]
fn whole_download_of_a_commit_ends_with_its_right() {
    for range in [
        "X-Whole: 1",
        "Range: bytes=0-",
        "Range: bytes=5-\r\nIf-Range: \"other\"",
    ] {
        let origins = Origins::start();
        let mut node = prepare(&origins.sources(), None);
        node.edit("[swarm]", "[timeouts]\nheaders = \"50ms\"\n[swarm]");
        node.run();
        let (commit, content) = upload(&origins, 1);
        let path = BRANCH.replace("main", &commit);
        assert_whole(&get(&node, &path, &[]), &content);

        origins.hub.server.take_requests();
        origins.hub.set_habit("org/model", "private");
        origins.hub.server.state().delay = Duration::from_millis(200);
        assert_status(&get(&node, &path, &["Range: bytes=5-9"]), &[206]);
        assert_status(&get(&node, &path, &Vec::from_iter(range.split("\r\n"))), &[401]);
        let methods = origins
            .hub
            .server
            .take_requests()
            .into_iter()
            .map(|request| request.method);
        assert_eq!(Vec::from_iter(methods), ["HEAD"]);
        assert_status(&get(&node, &path, &["Range: bytes=5-9"]), &[401]);
    }
}

#[test]
fn package_ends_with_its_right_for_one_request() {
    let origins = Origins::start();
    let node = origins.node();
    let wheel = origins.index.publish("demo", "1.0", &[], &Content::noise(1, 5000));
    let path = origins.wheel("demo-1.0");
    assert_whole(&get(&node, &path, &[]), &wheel);
    origins.servers().iter().for_each(|server| drop(server.take_requests()));
    assert_whole(&get(&node, &path, &[]), &wheel);
    let requests = origins.servers().map(Server::take_requests).concat();
    assert!(matches!(&requests[..], [only] if only.method == "HEAD"), "{requests:?}");

    origins.set(Some(Fault::Status(401)));
    assert_status(&get(&node, &path, &[]), &[401]);
}

#[test]
fn status_port_lists_no_gated_file() {
    let origins = Origins::start();
    let node = origins.node();
    let files = [
        ("README.md", Content::of("open")),
        ("weights.bin", Content::noise(1, 100_000)),
    ];
    origins.hub.push("org/gated", &files);
    for (name, content) in &files {
        assert_whole(
            &get(&node, &format!("/hf/hub/org/gated/resolve/main/{name}"), &[&bearer()]),
            content,
        );
    }
    node.settle();
    let sizes = Vec::from_iter(node.public_blobs().iter().map(|blob| blob.size));
    assert_eq!(sizes, [files[0].1.size]);
}
