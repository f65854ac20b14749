//! The mirror reads at the hosts that it is handed.

use nydus_control::client::Client;
use serde_json::{Value, json};

use super::*;

const NAME: &str = "closed.invalid";

fn host(registry: &MockRegistry) -> Value {
    json!({"root": format!("{}/v2", registry.url())})
}

async fn start(dir: &Path, entry: &str) -> Node {
    Node::with(
        config(dir, &[], &format!("[[registry]]\nname = {NAME:?}\n{entry}")),
        NAME.into(),
    )
    .await
}

async fn hand_over(dir: &Path, hosts: &[Value]) {
    let table = json!({"registries": {"_default": hosts}}).to_string();
    Client::mirror(dir)
        .call(Method::PUT, "/hosts", table.into())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn token_reaches_only_the_host_that_has_challenged() {
    let dir = tempfile::tempdir().unwrap();
    let [empty, mut private, last] = [(); 3].map(|()| MockRegistry::start());
    private.only("a", "Bearer theirs");
    private.issue_token("anonymous", None);
    let path = private.blob("a", b"private");
    let node = start(dir.path(), "").await;
    hand_over(dir.path(), &[&empty, &private, &last].map(host)).await;

    let (status, headers, _) = send(node.get(&path)).await;
    assert_eq!(
        (status, headers["www-authenticate"].to_str().unwrap()),
        (401, &*private.challenge("a"))
    );
    assert_eq!(send(node.get(&path).bearer_auth("theirs")).await.2, b"private");
    assert_eq!(last.requests(), []);
    assert_eq!(send(node.get(&path).bearer_auth("wrong")).await.0, 401);
    private.stop();
    assert_eq!(
        send(node.get(&last.blob("a", b"public")).bearer_auth("theirs")).await.2,
        b"public"
    );
    for request in [empty.requests(), last.requests()].concat() {
        assert!(
            request.header("authorization").is_empty() && request.target.ends_with("?ns=closed.invalid"),
            "{request:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn own_address_makes_no_loop_and_default_admits_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let site = MockRegistry::start();
    let path = site.blob("a", b"content");
    let mut node = start(dir.path(), "").await;
    // It listens on port 0, so only the hops tell it that this is its own address.
    hand_over(
        dir.path(),
        &[json!({"root": format!("http://{}/v2", node.at)}), host(&site)],
    )
    .await;
    assert_eq!(node.whole(&path).await, b"content");
    node.registry = "other.invalid".into();
    site.take_requests();
    assert_eq!(send(node.get(&path)).await.0, 502);
    assert_eq!(site.requests(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn url_with_a_path_wins_over_hosts() {
    let dir = tempfile::tempdir().unwrap();
    let [named, site] = [(); 2].map(|()| MockRegistry::start());
    named.blob("project/a", b"content");
    let node = start(dir.path(), &format!("url = '{}/v2/project'", named.url())).await;
    hand_over(dir.path(), &[host(&site)]).await;
    assert_eq!(node.whole(&site.blob("a", b"content")).await, b"content");
    assert_eq!(site.requests(), []);
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_host_is_asked_last() {
    let dir = tempfile::tempdir().unwrap();
    let [silent, site] = [(); 2].map(|()| MockRegistry::start());
    silent.set(Mode::Silent);
    let node = start(dir.path(), "[timeouts]\nfirst_byte_registry = '3s'\nheaders = '100s'").await;
    hand_over(dir.path(), &[&silent, &site].map(host)).await;
    for content in [b"one", b"two"] {
        assert_eq!(node.part(&site.blob("a", content), "bytes=1-2").await.2, content[1..]);
    }
    assert_eq!(silent.requests().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn grants_end_with_the_lent_header() {
    let dir = tempfile::tempdir().unwrap();
    let site = MockRegistry::start();
    site.only("a", "Basic node");
    let path = site.blob("a", b"content");
    let node = start(dir.path(), "").await;
    let mut lent = host(&site);
    lent["headers"] = json!([["Authorization", "Basic node"]]);
    for (host, status) in [(lent, 200), (host(&site), 401)] {
        hand_over(dir.path(), &[host]).await;
        assert_eq!(send(node.get(&path)).await.0, status);
    }
}

fn has_seen(host: &MockRegistry, token: &str) -> bool {
    host.requests()
        .iter()
        .any(|request| request.header("authorization").contains(token))
}

/// Makes the repository `a` of a host private, and returns the path of a blob in it.
fn protect(host: &MockRegistry, token: &str) -> String {
    host.only("a", &format!("Bearer {token}"));
    host.issue_token("anonymous", None);
    host.blob("a", b"private")
}

#[tokio::test(flavor = "multi_thread")]
async fn token_stays_with_its_host_through_a_restart_and_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let [mut site, last] = [(); 2].map(|()| MockRegistry::start());
    let path = protect(&site, "for-site");
    protect(&last, "for-last");
    let node = start(dir.path(), "").await;
    hand_over(dir.path(), &[&site, &last].map(host)).await;
    assert_eq!(send(node.get(&path)).await.0, 401);
    assert_eq!(send(node.get(&path).bearer_auth("for-site")).await.0, 200);
    node.stop().await;
    site.stop();

    let node = start(dir.path(), "").await;
    let cold = site.blob("a", b"cold");
    assert_eq!(
        send(node.get(&cold)).await.0,
        503,
        "no other host's challenge is relayed"
    );
    assert_eq!(send(node.get(&cold).bearer_auth("for-site")).await.0, 503);
    assert_eq!(send(node.get(&path).bearer_auth("for-site")).await.2, b"private");
    site.restart().unwrap();
    assert_eq!(send(node.get(&cold).bearer_auth("for-site")).await.2, b"cold");
    assert!(!has_seen(&last, "for-site"));
}

#[tokio::test(flavor = "multi_thread")]
async fn host_that_begins_to_refuse_gets_no_token_of_another() {
    let dir = tempfile::tempdir().unwrap();
    let [site, last] = [(); 2].map(|()| MockRegistry::start());
    let path = protect(&last, "for-last");
    let node = start(dir.path(), "").await;
    hand_over(dir.path(), &[&site, &last].map(host)).await;
    assert_eq!(send(node.get(&path)).await.1["www-authenticate"], last.challenge("a"));
    protect(&site, "for-site");
    assert_eq!(send(node.get(&path).bearer_auth("for-last")).await.2, b"private");

    hand_over(dir.path(), &[host(&site)]).await;
    let cold = site.blob("a", b"cold");
    assert_eq!(
        send(node.get(&cold).bearer_auth("for-last")).await.1["www-authenticate"],
        site.challenge("a")
    );
    assert_eq!(send(node.get(&cold).bearer_auth("for-site")).await.2, b"cold");
    assert!(!has_seen(&site, "for-last"));
}

#[tokio::test(flavor = "multi_thread")]
async fn token_that_answers_no_challenge_reaches_no_host() {
    let dir = tempfile::tempdir().unwrap();
    let [site, last] = [(); 2].map(|()| MockRegistry::start());
    let path = protect(&last, "new");
    let node = start(dir.path(), "").await;
    hand_over(dir.path(), &[&site, &last].map(host)).await;
    // containerd repeats its token after a challenge.
    for _ in 0..2 {
        assert_eq!(
            send(node.get(&path).bearer_auth("stray")).await.1["www-authenticate"],
            last.challenge("a")
        );
    }
    assert_eq!(send(node.get(&path).bearer_auth("new")).await.2, b"private");
    assert!(!has_seen(&site, "stray") && !has_seen(&last, "stray"));
}

#[tokio::test(flavor = "multi_thread")]
async fn successor_of_a_sole_host_gets_no_unseen_token_before_its_challenge() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [(); 2].map(|()| MockRegistry::start());
    let path = protect(&old, "for-old");
    protect(&new, "for-new");
    let node = start(dir.path(), &format!("url = '{}'", old.url())).await;
    assert_eq!(send(node.get(&path)).await.0, 401);
    node.stop().await;

    let node = start(dir.path(), "").await;
    hand_over(dir.path(), &[host(&new)]).await;
    for _ in 0..2 {
        assert_eq!(
            send(node.get(&path).bearer_auth("for-old")).await.1["www-authenticate"],
            new.challenge("a")
        );
    }
    assert_eq!(send(node.get(&path).bearer_auth("for-new")).await.2, b"private");
    assert!(!has_seen(&new, "for-old"));
}

#[tokio::test(flavor = "multi_thread")]
async fn own_client_logs_in_anew_although_the_mirror_has_forgotten_all() {
    use nydus_registry::registry::{Access, Call, Client, ClientOptions, Scheme};

    let [old, new] = ["for-old", "for-new"].map(|token| {
        let host = MockRegistry::start();
        host.only("a", &format!("Bearer {token}"));
        host.issue_token(token, None);
        host
    });
    let address = format!("127.0.0.1:{}", nydus_test_support::process::free_port().unwrap());
    let client = Client::new(
        &address,
        ClientOptions {
            scheme: Scheme::Http,
            ..ClientOptions::default()
        },
    )
    .unwrap();
    for site in [&old, &new] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path(), &[], &format!("[[registry]]\nname = {NAME:?}"));
        config.listen = address.parse().unwrap();
        let node = Node::with(config, NAME.into()).await;
        hand_over(dir.path(), &[host(site)]).await;
        let url = client
            .url(&format!("{}?ns={NAME}", &site.blob("a", b"private")[1..]))
            .await
            .unwrap();
        let answer = client
            .call(&Call::new(Method::GET, url, "a", Access::Pull))
            .await
            .unwrap();
        assert_eq!(answer.bytes().await.unwrap(), "private");
        node.stop().await;
    }
    assert!(has_seen(&old, "for-old") && !has_seen(&new, "for-old"));
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_of_a_new_host_repeats_no_challenge_of_the_old_one() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [(); 2].map(|()| MockRegistry::start());
    protect(&old, "for-old");
    new.set(Mode::Down);
    let node = start(dir.path(), "").await;
    for (site, is_challenged) in [(&old, true), (&new, false)] {
        hand_over(dir.path(), &[host(site)]).await;
        assert_eq!(
            send(node.get("/v2/a/manifests/1"))
                .await
                .1
                .contains_key("www-authenticate"),
            is_challenged
        );
    }
}
