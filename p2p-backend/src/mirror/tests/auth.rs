//! Authorization of callers.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn cached_private_blob_needs_authorization() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 10);
    let path = origin.blob("private/x", &content);
    let digest = path.rsplit('/').next().unwrap();
    origin.only("private/x", "Bearer good");
    origin.only("own/y", "Bearer other");
    let node = Node::start(dir.path(), &origin, "").await;

    let (status, headers, _) = send(node.get(&path)).await;
    assert_eq!(status, 401);
    assert_eq!(
        headers["www-authenticate"],
        origin.challenge("private/x"),
        "the challenge is passed on as it is"
    );
    assert!(
        !headers.contains_key("x-dragonfly-error-type"),
        "it is the registry's answer, not our trouble"
    );
    let (status, _, body) = send(node.get(&path).header("Authorization", "Bearer good")).await;
    assert!(status == 200 && body == content);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    let served = node.metric("nydus_p2p_served_bytes_total").await;

    let own = format!("/v2/own/y/blobs/{digest}");
    let open = format!("/v2/open/z/blobs/{digest}");
    for (path, authorization, wanted) in [
        (&path, None, 401),
        (&path, Some("Bearer bad"), 401),
        (&path, Some("Bearer other"), 401),
        (&path, Some("Basic Z29vZA=="), 401),
        (&own, Some("Bearer other"), 404),
        (&own, Some("Bearer good"), 401),
        (&open, None, 404),
        (&open, Some("Bearer good"), 404),
    ] {
        for range in [None, Some("bytes=0-9")] {
            for method in [Method::GET, Method::HEAD] {
                let mut request = node.request(method, path);
                if let Some(authorization) = authorization {
                    request = request.header("Authorization", authorization);
                }
                if let Some(range) = range {
                    request = request.header("Range", range);
                }
                let (status, _, body) = send(request).await;
                assert_eq!(status, wanted, "{path} as {authorization:?}");
                assert!(
                    !body
                        .windows(8)
                        .any(|window| content.windows(8).take(64).any(|known| known == window))
                );
            }
        }
    }
    assert_eq!(
        node.metric("nydus_p2p_served_bytes_total").await,
        served,
        "not a byte went out"
    );

    let sent = origin.sent();
    let (status, _, body) = send(node.get(&path).header("Authorization", "Bearer good")).await;
    assert!(status == 200 && body == content);
    assert_eq!(origin.sent(), sent, "an authorized caller is served from the cache");

    origin.set(Mode::Status(503));
    let (status, _, body) = send(node.get(&path).header("Authorization", "Bearer good")).await;
    assert!(status == 200 && body == content, "a known grant outlives the registry");
    let (status, headers, _) = send(node.get(&path).header("Authorization", "Bearer new")).await;
    assert_eq!(status, 503, "a caller without a grant is refused");
    assert_eq!(headers["x-dragonfly-error-type"], "proxy");
    origin.set(Mode::Status(429));
    let (status, headers, _) = send(node.get(&path).header("Authorization", "Bearer new")).await;
    assert_eq!((status, headers["retry-after"].to_str().unwrap()), (429, "7"));
}

#[tokio::test(flavor = "multi_thread")]
async fn redirect_is_followed_to_authorize() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let elsewhere = MockRegistry::start();
    let content = random_bytes(2 * MIB, 12);
    let path = origin.blob("private/x", &content);
    elsewhere.blob("private/x", &content);
    origin.set(Mode::Redirect(elsewhere.url()));
    let node = Node::start(dir.path(), &origin, "").await;
    let read = async |caller: &str| {
        origin.only("private/x", caller);
        let (status, _, body) = send(node.get(&path).header("Authorization", caller)).await;
        assert!(status == 200 && body == content);
        (origin.requests().len(), elsewhere.requests().len())
    };
    let before = read("Bearer one").await;
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    assert_eq!(
        read("Bearer two").await,
        (before.0 + 2, before.1 + 1),
        "HEAD, and the GET of one byte"
    );
    assert_eq!(
        read("Bearer three").await,
        (before.0 + 3, before.1 + 2),
        "HEAD is known to be redirected"
    );

    let empty = MockRegistry::start();
    origin.set(Mode::Redirect(empty.url()));
    origin.only("private/x", "Bearer four");
    assert_eq!(
        send(node.get(&path).header("Authorization", "Bearer four")).await.0,
        404
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn range_of_a_public_blob_needs_no_second_check() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("open", b"for all");
    let node = Node::start(dir.path(), &origin, "").await;
    assert_eq!(node.whole(&path).await, b"for all");
    let range = node.get(&path).header("Range", "bytes=4-6");
    let (status, _, body) = send(range.header("Authorization", "Bearer anything")).await;
    assert_eq!((status, &body[..]), (206, &b"all"[..]));
    assert_eq!(origin.requests().len(), 1, "the cold read was its own check");
}

#[tokio::test(flavor = "multi_thread")]
async fn token_goes_only_to_its_registry() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let other = MockRegistry::start();
    let content = random_bytes(3 * MIB, 11);
    let path = origin.blob("private", &content);
    other.blob("private", &content);
    origin.only("private", "Bearer good");
    origin.set(Mode::Redirect(other.url()));
    let node = Node::start(dir.path(), &origin, "").await;
    for range in ["bytes=0-9", "bytes=2097152-2097160"] {
        let (status, _, _) = send(
            node.get(&path)
                .header("Authorization", "Bearer good")
                .header("Range", range),
        )
        .await;
        assert_eq!(status, 206);
    }
    assert!(
        other
            .requests()
            .iter()
            .all(|seen| seen.header("authorization").is_empty())
    );
    assert_eq!(
        origin.requests().len(),
        1,
        "the second piece was asked where the first was found: {:?}",
        origin.requests()
    );
    // The redirect target expires, so the registry is asked again.
    other.set(Mode::Status(403));
    origin.set(Mode::Plain);
    let request = node
        .get(&path)
        .header("Authorization", "Bearer good")
        .header("Range", "bytes=1048576-1048580");
    assert_eq!(send(request).await.2, content[MIB..MIB + 5]);
}

#[tokio::test(flavor = "multi_thread")]
async fn saved_grants_serve_restart_during_outage() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 12);
    let private = origin.blob("private", &content);
    let open = origin.blob("open", &content);
    origin.only("private", "Bearer good");
    let get = async |node: &Node, path: &str, token: &str| {
        let (status, _, body) = send(node.get(path).header("Authorization", token)).await;
        (status, body == content)
    };
    let node = Node::start(dir.path(), &origin, "").await;
    assert_eq!(get(&node, &private, "Bearer good").await, (200, true));
    assert!(node.whole(&open).await == content);
    node.stop().await;
    origin.set(Mode::Status(503));
    let node = Node::start(dir.path(), &origin, "").await;
    assert_eq!(get(&node, &private, "Bearer good").await, (200, true));
    assert_eq!(get(&node, &open, "Bearer any").await, (200, true));
    assert_eq!(
        get(&node, &private, "Bearer other").await,
        (503, false),
        "a caller without a grant is refused"
    );
    // The registry is back and has revoked the access, which overrides the saved grant.
    origin.set(Mode::Plain);
    origin.only("private", "Bearer new");
    assert_eq!(get(&node, &private, "Bearer good").await, (401, false));
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_waits_for_grants_that_are_being_saved() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("a", b"content");
    let node = Node::start(dir.path(), &origin, "").await;
    // A full pipe in the place of the file's draft stands for a slow disk.
    let draft = dir.path().canonicalize().unwrap().join("rights.new");
    nix::unistd::mkfifo(&draft, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut options = std::fs::File::options();
    options.read(true).write(true).custom_flags(nix::libc::O_NONBLOCK);
    let mut pipe = options.open(&draft).unwrap();
    while pipe.write(&[0; 4096]).is_ok() {}

    node.whole(&path).await;
    let is_saving = async || {
        let open = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let files = open.filter_map(|descriptor| descriptor.path().read_link().ok());
        files.filter(|file| *file == draft).count() == 2
    };
    wait::until_async("the periodic save", is_saving).await.unwrap();
    std::fs::remove_file(&draft).unwrap();
    let mut stop = tokio::spawn(node.stop());
    let has_stopped = tokio::time::timeout(Duration::from_secs(2), &mut stop).await.is_ok();
    drop(pipe);
    assert!(!has_stopped, "older grants could replace those that the stop saves");
    stop.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn mark_identifies_tokenless_caller_during_outage() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(2 * MIB, 13);
    let path = origin.blob("private", &content);
    origin.only("private", "Bearer good");
    let get = async |node: &Node, mark: &str, token: Option<&str>| {
        let request = node.get(&path).header("X-Shoal-Caller", mark);
        let request = token
            .into_iter()
            .fold(request, |request, token| request.header("Authorization", token));
        let (status, _, body) = send(request).await;
        (status, body == content)
    };
    let node = Node::start(dir.path(), &origin, "").await;
    assert_eq!(get(&node, "ann", Some("Bearer good")).await, (200, true));
    assert_eq!(
        get(&node, "ann", None).await,
        (401, false),
        "a reachable registry decides"
    );
    origin.set(Mode::Status(503));
    for token in [None, Some("Bearer old")] {
        assert_eq!(get(&node, "ann", token).await, (200, true));
        assert_eq!(get(&node, "bob", token).await, (503, false));
    }
    node.stop().await;
    let node = Node::start(dir.path(), &origin, "").await;
    assert_eq!(get(&node, "ann", None).await, (200, true));
    // The registry is back, and denies the access.
    origin.set(Mode::StatusWithBody(403, DENIED));
    assert_eq!(get(&node, "ann", Some("Bearer good")).await, (403, false));
    origin.set(Mode::Status(503));
    assert_eq!(get(&node, "ann", None).await, (503, false));
}

const DENIED: &str = r#"{"errors": [{"code": "DENIED"}]}"#;

#[tokio::test(flavor = "multi_thread")]
async fn refusal_ends_one_caller_in_one_repository() {
    let origin = MockRegistry::start();
    let kept = [origin.blob("a", b"layer"), origin.blob("b", b"layer")];
    let [unread, manifest] = [origin.blob("a", b"unread"), origin.manifest("a", "1", "{}")];
    ["a", "b"]
        .iter()
        .for_each(|repo| ["Bearer ann", "Bearer bob"].iter().for_each(|it| origin.also(repo, it)));
    // What is left to the token, and to its credential.
    for (refusal, left) in [
        (Mode::Status(401), [503, 200]),
        (Mode::StatusWithBody(403, DENIED), [503, 503]),
        (Mode::StatusWithBody(403, "<html>Blocked</html>"), [200, 200]),
        (Mode::Status(404), [200, 200]),
    ] {
        for refused in [&unread, &manifest, "/v2/a/manifests/1"] {
            let dir = tempfile::tempdir().unwrap();
            let get = async |node: &Node, path: &str, mark: &str, token: &str| {
                send(node.get(path).header("X-Shoal-Caller", mark).bearer_auth(token))
                    .await
                    .0
            };
            origin.set(Mode::Plain);
            let node = Node::start(dir.path(), &origin, "").await;
            for (path, caller) in [(&kept[0], "ann"), (&kept[1], "ann"), (&kept[0], "bob")] {
                assert_eq!(get(&node, path, caller, caller).await, 200);
            }
            node.stop().await;
            let node = Node::start(dir.path(), &origin, "").await;
            origin.set(refusal.clone());
            assert!([401, 403, 404].contains(&get(&node, refused, "ann", "ann").await));
            if matches!(refusal, Mode::StatusWithBody(_, body) if body != DENIED) {
                assert_eq!(get(&node, &kept[0], "ann", "ann").await, 403);
            }
            node.stop().await;
            origin.set(Mode::Status(503));
            let node = Node::start(dir.path(), &origin, "").await;
            let found = [
                get(&node, &kept[0], "none", "ann").await,
                get(&node, &kept[0], "ann", "new").await,
            ];
            assert_eq!(found, left, "{refusal:?} for {refused}");
            assert_eq!(
                [
                    get(&node, &kept[1], "none", "ann").await,
                    get(&node, &kept[0], "none", "bob").await
                ],
                [200; 2]
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_grant_skips_silent_registry() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("private", b"secret thing");
    origin.only("private", "Bearer good");
    let node = Node::start(dir.path(), &origin, "").await;
    let get = async || {
        send(
            node.get(&path)
                .header("Authorization", "Bearer good")
                .header("Range", "bytes=1-"),
        )
        .await
        .0
    };
    assert_eq!(get().await, 206);
    node.stop().await;
    let node = Node::start(dir.path(), &origin, "[timeouts]\nfirst_byte_registry = \"500ms\"").await;
    let get = async || {
        send(
            node.get(&path)
                .header("Authorization", "Bearer good")
                .header("Range", "bytes=1-"),
        )
        .await
        .0
    };
    origin.set(Mode::Silent);
    let asked = origin.requests().len();
    for _ in 0..5 {
        assert_eq!(get().await, 206);
    }
    assert_eq!(origin.requests().len(), asked + 1, "one caller waited for all");
    // The registry is rechecked periodically, and its answer wins.
    origin.set(Mode::Plain);
    origin.only("private", "Bearer new");
    wait::until_async("the next check", async || get().await == 401)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn whole_download_outlasts_a_silent_registry() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("open", b"for all");
    let node = Node::start(dir.path(), &origin, "[timeouts]\nfirst_byte_registry = \"500ms\"").await;
    assert_eq!(node.whole(&path).await, b"for all");
    origin.set(Mode::Silent);
    for _ in 0..2 {
        assert_eq!(node.whole(&path).await, b"for all");
    }
    origin.set(Mode::Plain);
    origin.only("open", "Bearer new");
    wait::until_async("the refusal", async || send(node.get(&path)).await.0 == 401)
        .await
        .unwrap();
}

/// Starts a node with the account `puller` and the password `pass`.
async fn node_with_account(dir: &Path, origin: &MockRegistry) -> Node {
    let password = dir.join("password");
    std::fs::write(&password, "pass\n").unwrap();
    let mut config = config(&dir.join("data"), &[origin], "");
    for registry in &mut config.registries {
        registry.lend = Some(nydus_backend_core::settings::upstreams::Account {
            username: "puller".into(),
            password_file: password.clone(),
        });
    }
    Node::with(config, origin.host.clone()).await
}

/// `puller:pass`.
const PULLER: &str = "Basic cHVsbGVyOnBhc3M=";

#[tokio::test(flavor = "multi_thread")]
async fn configured_account_serves_anonymous_callers() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("private", b"secret thing");
    origin.only("private", PULLER);
    origin.ask_for_password();
    let node = node_with_account(dir.path(), &origin).await;
    assert_eq!(node.whole(&path).await, b"secret thing");
    let (status, ..) = send(node.get(&path).header("Authorization", "Basic bad")).await;
    assert_eq!(status, 401, "a caller's own credential is checked, and not the account");
}

#[tokio::test(flavor = "multi_thread")]
async fn configured_account_gets_tokens_others_get_challenge() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.blob("private", b"secret thing");
    let other = origin.blob("closed", b"other thing");
    origin.only("private", "Bearer lent");
    origin.only("closed", "Bearer theirs");
    origin.issue_token("lent", None);
    let challenge = origin.challenge("closed");
    let node = node_with_account(dir.path(), &origin).await;
    assert_eq!(node.whole(&path).await, b"secret thing");
    let [asked] = &origin.token_requests()[..] else {
        panic!("{:?}", origin.token_requests())
    };
    assert_eq!((&*asked.target, asked.header("authorization")), ("/token", PULLER));
    let (status, headers, _) = send(node.get(&other).header("Authorization", "Bearer wrong")).await;
    assert_eq!(
        (status, headers["www-authenticate"].to_str().unwrap()),
        (401, &*challenge),
        "theirs is relayed"
    );
    assert_eq!(origin.token_requests().len(), 1, "and no token is got in their name");
}

#[tokio::test(flavor = "multi_thread")]
async fn profile_needs_the_right_to_read_its_repository() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let [private, open] =
        ["private/x", "open/z"].map(|repo| origin.blob(repo, b"layer").replace("/blobs/", "/profiles/"));
    origin.only("private/x", "Bearer good");
    let node = Node::start(dir.path(), &origin, "").await;
    let call = async |method: Method, path: &str, token: &str, body: &[u8]| {
        let (status, _, body) = send(node.request(method, path).bearer_auth(token).body(body.to_vec())).await;
        (status, body)
    };
    assert_eq!(call(Method::GET, &private, "good", b"").await, (200, Vec::new()));
    assert_eq!(call(Method::PUT, &private, "good", b"chunks").await.0, 200);
    assert_eq!(call(Method::PUT, &private, "bad", b"others").await.0, 401);
    assert_eq!(call(Method::GET, &private, "bad", b"").await.0, 401);
    assert_eq!(
        call(Method::GET, &open, "bad", b"").await,
        (200, Vec::new()),
        "the same blob in another repository"
    );
    assert!((400..500).contains(&call(Method::PUT, &private, "good", &vec![0; MIB + 1]).await.0));
    assert_eq!(
        call(Method::GET, &private, "good", b"").await,
        (200, b"chunks".to_vec())
    );
}
