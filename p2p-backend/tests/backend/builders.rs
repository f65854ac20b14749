//! Callers that name no registry, as Docker does, and the registries on `pod_listen`.

use std::path::Path;

use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::process::free_port;
use nydus_test_support::registry::{ANY, MockRegistry, Mode, blob_path};

use crate::node::program;
use crate::server::random_bytes;

const TOKEN: &str = "Bearer of-the-caller";

fn with_hub(hub: &MockRegistry) -> Config {
    Config::any_ports().text(&format!(
        "[[registry]]\nname = 'docker.io'\nurl = 'http://{}'",
        hub.host
    ))
}

/// Starts a mirror, and returns it with the address of its `pod_listen`.
fn for_pods(dir: &Path, config: Config) -> (Mirror, String) {
    let address = format!("127.0.0.1:{}", free_port().unwrap());
    let mirror = Mirror::start(program(), dir, &config.set("pod_listen", &address)).unwrap();
    (mirror, address)
}

#[test]
fn docker_hub_gets_no_private_name_and_no_password() {
    let content = random_bytes(5000);
    let hub = MockRegistry::with_blob(&content);
    let dir = tempfile::tempdir().unwrap();
    let mirror = Mirror::start(program(), dir.path(), &with_hub(&hub)).unwrap();
    for repository in [
        "r.example/app",
        "lan-5000/app",
        "localhost/app",
        "hf/hub/app",
        "put/app",
    ] {
        let answer = mirror.get(&blob_path(repository, &content), &[]).unwrap();
        assert!(answer.status >= 400, "{repository}: {answer:?}");
    }
    assert_eq!(hub.take_requests().len(), 0);

    let public = mirror.get(&blob_path("library/app", &content), &[]).unwrap();
    assert!(public.status == 200 && public.body == *content, "{}", public.status);

    hub.only(ANY, TOKEN);
    let path = blob_path("team/private", &content);
    let refused = mirror
        .get(&path, &["Authorization: Basic dXNlcjpwYXNzd29yZA=="])
        .unwrap();
    assert_eq!((refused.status, refused.header("www-authenticate")), (401, ""));
    let requests = hub.take_requests();
    assert!(
        requests
            .iter()
            .all(|seen| !seen.header("authorization").contains("dXNlcj"))
    );
    assert_eq!(
        mirror.get(&path, &[&format!("Authorization: {TOKEN}")]).unwrap().status,
        200
    );
}

#[test]
fn pod_reads_only_what_its_own_login_opens() {
    let content = random_bytes(5000);
    let [private, lent] = [(); 2].map(|()| MockRegistry::with_blob(&content));
    private.only(ANY, TOKEN);
    let dir = tempfile::tempdir().unwrap();
    let password = dir.path().join("password");
    std::fs::write(&password, "of-the-node").unwrap();
    let account = format!("lend = {{ username = 'node', password_file = {password:?} }}");
    let config = Config::any_ports().set("pod_registries", true).registry(&private.host);
    let config = config
        .registry(&lent.host)
        .text(&account)
        .text("[[registry]]\nname = '*'");
    let (mirror, pods) = for_pods(dir.path(), config);
    let path = blob_path("team/app", &content);
    let at = |registry: &str| format!("{path}?ns={registry}");
    let login = format!("Authorization: {TOKEN}");
    let status = |method: &str, path: &str, headers: &[&str]| mirror.ask(&pods, method, path, headers).unwrap().status;

    // The node has cached both.
    assert_eq!(mirror.get(&at(&private.host), &[&login]).unwrap().status, 200);
    assert_eq!(mirror.get(&at(&lent.host), &[]).unwrap().status, 200);
    mirror.settle().unwrap();
    lent.take_requests();

    assert_eq!(status("GET", &at(&private.host), &[]), 401);
    let read = mirror.ask(&pods, "GET", &at(&private.host), &[&login]).unwrap();
    assert!(read.status == 200 && read.body == *content, "{}", read.status);
    let prefixed = blob_path(&format!("{}/team/app", lent.host.replace(':', "-")), &content);
    let profile = at(&private.host).replace("/blobs/", "/profiles/");
    for closed in [at(&lent.host), prefixed, at("unlisted.invalid"), profile.clone()] {
        assert_eq!(status("GET", &closed, &[&login]), 403, "{closed}");
    }
    // nydusd's header names no registry for a pod.
    let as_nydusd = format!("X-Dragonfly-Registry: http://{}", lent.host);
    assert_eq!(status("GET", &at(&private.host), &[&as_nydusd]), 401);
    for (method, path) in [
        ("PUT", &profile),
        ("POST", &at(&private.host)),
        ("DELETE", &at(&private.host)),
    ] {
        assert_eq!(status(method, path, &[&login]), 405, "{method}");
    }
    assert_eq!(lent.take_requests().len(), 0);
}

#[test]
fn pods_get_docker_hub_only_on_request() {
    let content = random_bytes(5000);
    let hub = MockRegistry::with_blob(&content);
    for is_open in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (mirror, pods) = for_pods(dir.path(), with_hub(&hub).set("pod_registries", is_open));
        let answer = mirror
            .ask(&pods, "GET", &blob_path("library/app", &content), &[])
            .unwrap();
        assert_eq!((answer.status == 200, answer.body == *content), (is_open, is_open));
    }
}

#[test]
fn anonymous_rate_limit_does_not_hold_podman_at_the_mirror() {
    let hub = MockRegistry::start();
    hub.set(Mode::Status(429));
    let dir = tempfile::tempdir().unwrap();
    let mirror = Mirror::start(program(), dir.path(), &with_hub(&hub)).unwrap();
    let path = "/v2/docker.io/library/app/manifests/1";
    assert_eq!(mirror.get(path, &[]).unwrap().status, 503);
    let with_token = mirror.get(path, &[&format!("Authorization: {TOKEN}")]).unwrap();
    assert_eq!(with_token.status, 429);
}
