//! Quirks of registries and callers: slow responses, missing range support, conditional requests and proxy clients.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn lengthless_unranged_registry_sends_blob_once() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(9 * MIB + 5, 81);
    let path = origin.blob("a", &content);
    origin.only("b", "Bearer b");
    let other = origin.blob("b", &content);
    origin.set(Mode::PullThrough);
    let node = Node::start(dir.path(), &origin, "").await;
    // The registry answers HEAD with 404 until the blob was read once.
    let (status, headers, _) = send(node.request(Method::HEAD, &path)).await;
    assert_eq!(
        (status, headers["content-length"].to_str().unwrap()),
        (200, content.len().to_string().as_str())
    );
    assert_eq!(node.part(&path, "bytes=9437180-").await.2, content[9 * MIB - 4..]);
    assert!(node.part(&path, "bytes=0-9437188").await.2 == content);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    let sent = origin.sent();
    assert_eq!(sent, content.len());
    // The registry still authorizes other callers, without sending the blob again.
    assert_eq!(node.part(&other, "bytes=0-9").await.0, 401);
    let (status, _, bytes) = send(node.get(&other).header("Authorization", "Bearer b")).await;
    assert!(
        status == 200 && bytes == content,
        "{status}: {:?}",
        String::from_utf8_lossy(&bytes[..bytes.len().min(300)])
    );
    node.stop().await;
    assert!(origin.sent() < sent + 4 * MIB);
}

#[tokio::test(flavor = "multi_thread")]
async fn whole_blob_request_waits_for_first_byte() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(3 * MIB, 82);
    let path = origin.blob("a", &content);
    origin.set(Mode::Stall);
    let limits = "[timeouts]\nheaders = \"200ms\"\nfirst_byte_registry = \"300ms\"\nstall = \"300ms\"";
    let node = Node::start(dir.path(), &origin, limits).await;
    let other = origin.blob("b", &content[1..]);
    let (whole, open_ended, _) = tokio::join!(node.whole(&path), node.part(&other, "bytes=0-"), async {
        // A range reader has its own deadline, and falls back to another source.
        for _ in 0..2 {
            assert_eq!(node.part(&path, "bytes=0-9").await.0, 503);
        }
        origin.set(Mode::Plain);
    });
    assert!(whole == content);
    assert!(open_ended.0 == 206 && open_ended.2 == content[1..], "{}", open_ended.0);
}

#[tokio::test(flavor = "multi_thread")]
async fn preconditions_apply_between_authorization_and_fetch() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let blob = origin.blob("a", b"{}");
    let manifest = origin.manifest("a", "latest", "{}");
    let referrers = origin.referrers("a", &digest(b"{}"));
    let node = Node::start(dir.path(), &origin, "").await;
    let same = format!("\"{}\"", digest(b"{}"));
    let other = "\"other\"";
    for path in [&*blob, "/v2/a/manifests/latest", &manifest, &referrers] {
        for method in [Method::HEAD, Method::GET] {
            let ask = |name: &str, tag: &str| send(node.request(method.clone(), path).header(name, tag));
            let (status, headers, body) = ask("If-None-Match", &same).await;
            assert_eq!((status, body.len()), (304, 0), "{method} {path}");
            assert_eq!(headers["docker-content-digest"], same.trim_matches('"'));
            assert_eq!(ask("If-Match", other).await.0, 412, "{method} {path}");
            assert!(path != blob || origin.gets().is_empty());
            assert_eq!(
                (ask("If-None-Match", other).await.0, ask("If-Match", &same).await.0),
                (200, 200)
            );
        }
    }
    assert_eq!(
        send(
            node.get(&blob)
                .header("Range", "bytes=9-")
                .header("If-None-Match", &same)
        )
        .await
        .0,
        304
    );
    origin.only("b", "Bearer b");
    assert_eq!(
        send(node.get(&origin.blob("b", b"{}")).header("If-None-Match", &same))
            .await
            .0,
        401
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn referrers_relay_applied_filters() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.referrers("a", &digest(b"subject"));
    let node = Node::start(dir.path(), &origin, "").await;
    let (status, headers, _) = send(node.get(&format!("{path}?artifactType=x"))).await;
    assert_eq!(
        (status, headers["oci-filters-applied"].to_str().unwrap()),
        (200, "artifactType")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_manifest_is_not_downloaded_again() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let path = origin.manifest("a", "latest", "{\"one\":1}");
    let node = Node::start(dir.path(), &origin, "").await;
    let tag = "/v2/a/manifests/latest";
    let ask = |method: Method, path: &str| {
        let request = node
            .request(method, path)
            .header("Accept", "application/vnd.oci.image.index.v1+json");
        send(request.header("Accept", "application/vnd.oci.image.manifest.v1+json"))
    };
    // A HEAD goes to the registry, which counts no pull for it.
    let (status, headers, _) = ask(Method::HEAD, tag).await;
    assert_eq!(
        (status, headers["docker-content-digest"].to_str().unwrap()),
        (200, path.rsplit('/').next().unwrap())
    );
    assert_eq!(origin.count("GET"), 0);
    for _ in 0..3 {
        assert_eq!(ask(Method::GET, tag).await.2, b"{\"one\":1}");
    }
    assert_eq!(origin.count("GET"), 1);
    let (status, _, body) = send(node.get(&path).header("Authorization", "Bearer other")).await;
    assert_eq!((status, &body[..], origin.count("GET")), (200, &b"{\"one\":1}"[..], 1));
    for seen in origin.requests() {
        let accept = seen.header("accept");
        assert!(
            accept.contains("image.index.v1") && accept.contains("image.manifest.v1"),
            "{accept}"
        );
    }
    // A tag that moves is followed.
    origin.manifest("a", "latest", "{\"two\":2}");
    assert_eq!(ask(Method::GET, tag).await.2, b"{\"two\":2}");
}

#[tokio::test(flavor = "multi_thread")]
async fn registry_error_and_namespace_are_relayed() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    let reply_text = r#"{"errors":[{"code":"TOOMANYREQUESTS","message":"log in for more","detail":null}]}"#;
    origin.set(Mode::StatusWithBody(429, reply_text));
    let (status, headers, body) = send(
        node.client
            .get(format!("http://{}/v2/a/manifests/x?ns={}", node.at, node.registry)),
    )
    .await;
    let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
    assert_eq!((status, &body), (429, &serde_json::from_str(reply_text).unwrap()));
    assert_eq!(headers["oci-namespace"].to_str().unwrap(), node.registry);
    origin.set(Mode::Plain);
    let code = async |path: &str| {
        let (status, _, body) = send(node.get(path)).await;
        let body: serde_json::Value = serde_json::from_slice(&body).unwrap();
        (status, body["errors"][0]["code"].as_str().unwrap().to_owned())
    };
    assert_eq!(code("/v2/a/manifests/x").await, (404, "MANIFEST_UNKNOWN".into()));
    assert_eq!(
        code(&format!("/v2/a/blobs/sha256:{}", "0".repeat(64))).await,
        (404, "BLOB_UNKNOWN".into())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_serves_only_configured_registries() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let unlisted = MockRegistry::start();
    let path = origin.blob("a", b"hello");
    unlisted.blob("a", b"hello");
    let node = Node::start(dir.path(), &origin, &format!("default_registry = \"{}\"", origin.host)).await;
    let proxy = reqwest::Proxy::all(format!("http://{}", node.at)).unwrap();
    let client = reqwest::Client::builder().proxy(proxy).build().unwrap();
    let get = async |of: &MockRegistry| send(client.get(format!("http://{}{path}", of.host))).await;
    for _ in 0..2 {
        assert_eq!(get(&origin).await.2, b"hello");
    }
    assert_eq!(origin.count("GET"), 1, "it is cached");
    assert_eq!((get(&unlisted).await.0, unlisted.requests().len()), (502, 0));

    let tunnel = async |place: String| {
        let mut stream = tokio::net::TcpStream::connect(node.at).await.unwrap();
        stream
            .write_all(format!("CONNECT {place} HTTP/1.1\r\nHost: {place}\r\n\r\n").as_bytes())
            .await
            .unwrap();
        let mut head = vec![0; 12];
        stream.read_exact(&mut head).await.unwrap();
        (String::from_utf8(head).unwrap(), stream)
    };
    assert_eq!(tunnel(unlisted.host.clone()).await.0, "HTTP/1.1 502");
    let (reply_text, mut stream) = tunnel(origin.host.clone()).await;
    assert_eq!(reply_text, "HTTP/1.1 200");
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.ends_with("hello"), "{answer}");
}
