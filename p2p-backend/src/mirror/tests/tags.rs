//! Tags during an outage of their registry.

use super::*;

const TAG: &str = "/v2/a/manifests/latest";
const KIND: &str = "application/vnd.oci.image.manifest.v1+json";

/// Pulls as containerd does, with HEAD of the tag and GET by digest. Returns the manifest, or the status.
async fn pull(node: &Node, token: Option<&str>) -> Result<String, u16> {
    let ask = async |method, path: &str| {
        let request = node.request(method, path).header("Accept", KIND);
        let (status, headers, body) = send(token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth)).await;
        if status == 200 {
            Ok((headers, String::from_utf8(body).unwrap()))
        } else {
            Err(status)
        }
    };
    let digest = ask(Method::HEAD, TAG).await?.0["docker-content-digest"]
        .to_str()
        .unwrap()
        .to_owned();
    Ok(ask(Method::GET, &format!("/v2/a/manifests/{digest}")).await?.1)
}

async fn start(more: &str) -> (tempfile::TempDir, MockRegistry, Node) {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    origin.manifest("a", "latest", "old");
    let node = Node::start(dir.path(), &origin, more).await;
    (dir, origin, node)
}

#[tokio::test(flavor = "multi_thread")]
async fn pulled_tag_survives_outage() {
    let (_dir, origin, node) = start("").await;
    for image in ["old", "new"] {
        origin.set(Mode::Plain);
        origin.manifest("a", "latest", image);
        assert_eq!(pull(&node, Some("ann")).await.unwrap(), image);
        for (status, refused) in [(429, 429), (503, 502)] {
            origin.set(Mode::Status(status));
            assert_eq!(pull(&node, Some("ann")).await.unwrap(), image);
            assert_eq!(
                (pull(&node, Some("bob")).await, pull(&node, None).await),
                (Err(refused), Err(refused))
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn newer_answer_replaces_fallback() {
    let (_dir, origin, node) = start("").await;
    assert_eq!(pull(&node, Some("ann")).await.unwrap(), "old");
    origin.manifest("a", "latest", "new");
    // With another token and another `Accept`, and the manifest is not fetched.
    assert_eq!(send(node.request(Method::HEAD, TAG).bearer_auth("bob")).await.0, 200);
    origin.set(Mode::Status(503));
    assert_eq!(
        pull(&node, Some("ann")).await,
        Err(502),
        "it has no grant for the new manifest"
    );
    assert_eq!(send(node.get(TAG).bearer_auth("bob")).await.0, 502);
    origin.set(Mode::Plain);
    assert_eq!(node.whole(TAG).await, b"new");
    origin.set(Mode::Status(503));
    assert_eq!(pull(&node, Some("ann")).await.unwrap(), "new", "it is public");
    assert_eq!(
        send(node.get(TAG).bearer_auth("ann").header("Accept", "text/plain"))
            .await
            .0,
        502
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tag_that_is_hidden_from_one_caller_stays_for_others() {
    let (_dir, origin, node) = start("").await;
    for token in ["ann", "bob"] {
        pull(&node, Some(token)).await.unwrap();
    }
    for refused in ["stranger", "bob"] {
        origin.set(Mode::Status(404));
        assert_eq!(pull(&node, Some(refused)).await, Err(404));
        origin.set(Mode::Status(503));
        assert_eq!(
            (pull(&node, Some("ann")).await, pull(&node, Some(refused)).await),
            (Ok("old".into()), Err(502))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn fallback_expires_with_grant() {
    let (_dir, origin, node) = start("[rights]\ngrant = \"1s\"\ngrace = \"0s\"").await;
    pull(&node, Some("ann")).await.unwrap();
    origin.set(Mode::Status(503));
    // Time is the subject: the grant expires.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(
        send(node.get(TAG).bearer_auth("ann").header("Accept", KIND)).await.0,
        502
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn mirror_fallback_never_replaces_newer_answer() {
    let origin = MockRegistry::start();
    // The mirror reads a separate registry under the same name, so that it can fail alone.
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let behind = MockRegistry::start();
    behind.manifest("a", "latest", "old");
    let entry = format!(
        "[[registry]]\nname = \"{}\"\nurl = \"http://{}\"",
        origin.host, behind.host
    );
    let mirror = Node::with(config(dirs[0].path(), &[], &entry), origin.host.clone()).await;
    let entry = format!("[[mirror]]\nurl = \"http://{}\"\ntrusted = true", mirror.at);
    let node = Node::start(dirs[1].path(), &origin, &entry).await;
    assert_eq!(pull(&mirror, None).await.unwrap(), "old");
    behind.set(Mode::Status(429));
    origin.manifest("a", "latest", "new");
    // The mirror has no fallback for this caller, so the registry answers.
    assert_eq!(pull(&node, Some("ann")).await.unwrap(), "new");
    origin.set(Mode::Status(503));
    assert_eq!(pull(&mirror, None).await.unwrap(), "old");
    assert_eq!(pull(&node, None).await, Err(502));
}

/// Waits until the registry has seen `count` requests with the anonymous token.
async fn probed(origin: &MockRegistry, count: usize) {
    let probes = || {
        origin
            .requests()
            .iter()
            .filter(|seen| seen.header("authorization") == "Bearer anonymous")
            .count()
    };
    wait::until_async("a request with the anonymous token", async || probes() >= count)
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn outage_repeats_challenge_and_rejects_new_tokens() {
    let (_dir, origin, node) = start("").await;
    origin.issue_token("anonymous", None);
    let challenge = origin.challenge("a");
    let layer = origin.blob("a", b"layer");
    origin.only("a", "Bearer ann");
    assert_eq!(pull(&node, None).await, Err(401));
    assert_eq!(pull(&node, Some("ann")).await.unwrap(), "old");
    assert_eq!(send(node.get(&layer).bearer_auth("ann")).await.0, 200);
    probed(&origin, 1).await;
    let manifest = format!("/v2/a/manifests/{}", digest(b"old"));
    for outage in [429, 503] {
        origin.set(Mode::Status(outage));
        for path in [TAG, &manifest] {
            let (status, headers, _) = send(node.get(path)).await;
            assert_eq!(
                (status, headers["www-authenticate"].to_str().unwrap()),
                (401, &*challenge)
            );
        }
        for path in [TAG, &manifest, &layer] {
            assert_eq!(send(node.get(path).bearer_auth("ann")).await.0, 200);
            for token in ["new", "anonymous"] {
                assert!([429, 502, 503].contains(&send(node.get(path).bearer_auth(token)).await.0));
            }
        }
        assert_ne!(
            send(node.get("/v2/b/manifests/latest")).await.0,
            401,
            "another repository"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn anonymous_grants_survive_outage_for_all() {
    let (_dir, origin, node) = start("").await;
    origin.issue_token("anonymous", None);
    let [layer, last, private] = ["layer", "last", "private"].map(|bytes| origin.blob("a", bytes.as_bytes()));
    origin.only("a", "Bearer ann");
    origin.also("a", "Bearer anonymous");
    assert_eq!(pull(&node, None).await, Err(401));
    assert_eq!(
        send(
            node.request(Method::HEAD, TAG)
                .bearer_auth("ann")
                .header("Accept", KIND)
        )
        .await
        .0,
        200
    );
    probed(&origin, 1).await;
    // Probes run in turn, so the earlier ones are recorded when the registry sees the next.
    for (count, path) in [(2, &layer), (3, &last)] {
        assert_eq!(send(node.get(path).bearer_auth("ann")).await.0, 200);
        probed(&origin, count).await;
    }
    assert_eq!(pull(&node, Some("ann")).await.unwrap(), "old");
    assert_eq!(
        send(node.get(&layer)).await.0,
        401,
        "while the registry answers, it decides"
    );
    for outage in [429, 503] {
        origin.set(Mode::Status(outage));
        for token in [None, Some("new")] {
            assert_eq!(pull(&node, token).await.unwrap(), "old");
            let get = |path| {
                send(
                    token
                        .into_iter()
                        .fold(node.get(path), reqwest::RequestBuilder::bearer_auth),
                )
            };
            assert_eq!(get(&layer).await.2, b"layer");
            assert_eq!(get(&private).await.0, outage);
        }
    }
    // The repository becomes private.
    origin.set(Mode::Plain);
    origin.only("a", "Bearer ann");
    // An outage may cut a probe short, and the next read repeats it.
    let is_ended = async || {
        origin.set(Mode::Status(503));
        let status = send(node.get(&layer).bearer_auth("new")).await.0;
        origin.set(Mode::Plain);
        assert_eq!(send(node.get(&private).bearer_auth("ann")).await.0, 200);
        status == 503
    };
    wait::until_async("the end of the anonymous grants", is_ended)
        .await
        .unwrap();
}
