//! Access rights: tokens, lent accounts, the listener for pods, and paths.

use nydus_test_support::registry::{MockRegistry, blob_path};
use nydus_test_support::sources::hub::TOKEN;
use tempfile::NamedTempFile;

use super::*;
use crate::server::random_bytes;

/// Returns a `[source.lend]` with further keys, and its password file.
pub(super) fn lend(password: &str, keys: &str) -> (String, NamedTempFile) {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, format!("{password}\n")).unwrap();
    (
        format!("[source.lend]\npassword_file = {:?}\n{keys}\n", file.path()),
        file,
    )
}

fn as_pod(node: &Node, method: &str, path: &str, headers: &[&str]) -> Answer {
    let log = node.log();
    let address = log.rsplit_once(" pod_listen=\"").unwrap().1.split('"').next().unwrap();
    Answer::to(method, &format!("http://{address}{path}"), headers).unwrap()
}

#[test]
fn token_is_needed_and_goes_only_to_the_hub() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let files = model(1, 17 * MIB);
    let nodes = cluster(&vec![origins.sources(); 3]);
    let token = format!("Authorization: Bearer {TOKEN}");
    let wrong = &["Authorization: Bearer hf_wrong"][..];
    hub.server.state().finds_callers = true;
    // The same bytes in a public repository do not open the others.
    hub.push("org/open", &files[1..]);
    assert_whole(
        &get(&nodes[0], "/hf/hub/org/open/resolve/main/config.json", &[]),
        &files[1].1,
    );
    for (name, code) in [("gated", "GatedRepo"), ("private", "RepoNotFound")] {
        let commit = hub.push(&format!("org/{name}"), &files);
        let tree = format!("/hf/hub/api/models/org/{name}/tree/{commit}?recursive=true&expand=false");
        for is_cached in [false, true] {
            for (node, headers) in nodes.iter().flat_map(|node| [(node, &[][..]), (node, wrong)]) {
                let listing = get(node, &tree, headers);
                assert_eq!(listing.status == 200, name == "gated", "{listing:?}");
                assert!(!listing.text().contains(&files[0].1.sha256()), "{listing:?}");
                for (method, (path, _)) in ["HEAD", "GET"]
                    .into_iter()
                    .flat_map(|method| [(method, &files[0]), (method, &files[1])])
                {
                    let path = url(node, &format!("/hf/hub/org/{name}/resolve/{commit}/{path}"));
                    let answer = Answer::to(method, &path, headers).unwrap();
                    assert!(
                        answer.status >= 400 && answer.header("x-error-code") == code,
                        "cached: {is_cached}: {answer:?}"
                    );
                }
            }
            assert!(get(&nodes[0], &tree, &[&token]).text().contains(&files[0].1.sha256()));
            for (path, content) in &files[..2] {
                assert_whole(
                    &get(
                        &nodes[0],
                        &format!("/hf/hub/org/{name}/resolve/{commit}/{path}"),
                        &[&token],
                    ),
                    content,
                );
            }
        }
    }
    let with_token = hub
        .server
        .take_requests()
        .into_iter()
        .filter(|request| format!("{request:?}").contains(TOKEN));
    assert_eq!(
        with_token
            .map(|request| request.caller)
            .collect::<std::collections::HashSet<_>>(),
        [Some(pid(&nodes[0]))].into()
    );
    assert!(
        hub.cdn
            .take_requests()
            .iter()
            .all(|request| request.header("authorization").is_empty())
    );
    for node in &nodes {
        let found = std::process::Command::new("grep")
            .args(["-rlF", "-D", "skip", TOKEN])
            .arg(node.dir.path())
            .output()
            .unwrap();
        assert_eq!(
            found.status.code(),
            Some(1),
            "the token is in a log or in the cache: {found:?}"
        );
    }
}

#[test]
fn lent_account_opens_nothing_for_others() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let files = model(1, 2 * MIB);
    let commit = hub.push("org/private", &files);
    let (for_node, _file) = lend(TOKEN, "");
    let (for_pods, _other) = lend(TOKEN, "pods = true");
    let [plain, generous] =
        ["hub", "generous"].map(|name| source(name, "huggingface", &hub.server.url()) + "offline = \"1h\"\n");
    let nodes = cluster(&[format!("{plain}{for_node}{generous}{for_pods}"), plain + &generous]);
    let lender = &nodes[0];
    let peer = &nodes[1];
    let weights = format!("/hf/hub/org/private/resolve/{commit}/model.safetensors");
    let paths = [
        &weights,
        "/hf/hub/org/private/resolve/main/config.json",
        "/hf/hub/api/models/org/private/revision/main",
    ];

    assert_whole(&get(lender, &weights, &[]), &files[0].1);
    assert_whole(
        &as_pod(lender, "GET", &weights.replace("/hub/", "/generous/"), &[]),
        &files[0].1,
    );
    assert_whole(
        &as_pod(lender, "GET", &weights, &[&format!("Authorization: Bearer {TOKEN}")]),
        &files[0].1,
    );
    assert_status(&get(lender, &weights, &["Authorization: Bearer hf_wrong"]), &[404]);
    assert_status(&get(lender, "/hf/hub/api/whoami-v2", &[]), &[401]);
    paths
        .iter()
        .for_each(|path| assert_status(&get(lender, path, &[]), &[200]));
    for (fault, statuses) in [(Some(Fault::Down), &[401, 429, 502, 503, 504][..]), (None, &[401])] {
        origins.set(fault);
        for path in paths {
            assert_status(&get(lender, path, &[NO_CACHE]), &[200]);
            assert_status(&as_pod(lender, "GET", path, &[]), statuses);
            assert_status(&get(peer, path, &[]), statuses);
        }
    }
}

#[test]
fn pods_reach_only_sources() {
    let origins = Origins::start();
    let content = random_bytes(1000);
    let registry = MockRegistry::with_blob(&content);
    let blob = blob_path("some/repo", &content);
    origins.files.put("/public/file", &Content::of("public"));
    let mut node = prepare(&origins.sources(), None);
    node.edit("registry.invalid", &registry.host);
    node.run();
    assert_status(&get(&node, &blob, &[]), &[200]);
    assert_whole(&as_pod(&node, "GET", "/files/data/file", &[]), &Content::of("public"));
    for path in ["/v2/", &blob] {
        assert_status(&as_pod(&node, "GET", path, &[]), &[400, 403, 404]);
    }
    let log = node.log();
    let pods = log.split_once(" pod_listen=\"").unwrap().1.split('"').next().unwrap();
    let (status, _) = crate::node::ask(pods, "CONNECT", &registry.host, "").unwrap();
    assert!((400..500).contains(&status), "CONNECT got {status}");
}

#[test]
fn paths_stay_within_their_source() {
    let origins = Origins::start();
    let node = origins.node();
    origins.files.put("/secret", &Content::of("secret"));
    let wheels = format!("/pypi/pypi/files/{}/packages", origins.index.cdn.address);
    for base in [
        "/files/data",
        "/hf/hub",
        "/hf/hub/org/model/resolve/main",
        "/hf/hub/api/models/org/model/tree",
        "/pypi/pypi/simple",
        &wheels,
    ] {
        for step in [
            "../",
            "%2e%2e/",
            ".%2E/",
            "..%2f",
            "a%2F..%2F..%2F",
            "./",
            "..%5c",
            "..\\",
            "%00",
            "a%0d%0a",
        ] {
            let answer = get(&node, &format!("{base}/{step}secret"), &[]);
            assert_eq!(answer.status, 400, "{base}/{step}: {answer:?}");
        }
    }
    for path in [
        "/files/unknown/secret",
        "/files/hub/secret",
        "/hf/data/api/models/org/model",
    ] {
        assert_status(&get(&node, path, &[]), &[400, 403, 404, 502]);
    }
    assert!(origins.servers().iter().all(|server| server.take_requests().is_empty()));

    // Only a page can name a host, or a path outside the index.
    origins.index.publish("app", "1.0", &[], &Content::of(""));
    let elsewhere = origins.files.server.address;
    origins.files.put("/app-1.0-py3-none-any.whl", &Content::of("secret"));
    for path in ["secret", "app-1.0-py3-none-any.whl"] {
        assert_status(
            &get(&node, &format!("/pypi/pypi/files/{elsewhere}/{path}"), &[]),
            &[400, 403, 404],
        );
    }
    for path in [
        format!("/files/data//{elsewhere}/secret"),
        "/files/data/%252e%252e/secret".into(),
    ] {
        assert_status(&get(&node, &path, &[]), &[400, 404]);
    }
    let requests = origins.files.server.take_requests();
    assert!(
        requests
            .iter()
            .all(|request| request.path().starts_with("/public/") && !request.path().contains("..")),
        "{requests:?}"
    );
}
