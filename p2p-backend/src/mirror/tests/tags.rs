//! Tags during an outage of their registry.

use super::*;

const TAG: &str = "/v2/a/manifests/latest";
const KIND: &str = "application/vnd.oci.image.manifest.v1+json";

/// Pulls as containerd does, with HEAD of the tag and GET by digest. Returns the manifest, or the status.
async fn pull(node: &Node, token: Option<&str>) -> Result<String, u16> {
    let ask = async |method, path: &str| {
        let request = node.request(method, path).header("Accept", KIND);
        let (status, headers, body) = tell(token.into_iter().fold(request, reqwest::RequestBuilder::bearer_auth)).await;
        if status == 200 { Ok((headers, String::from_utf8(body).unwrap())) } else { Err(status) }
    };
    let digest = ask(Method::HEAD, TAG).await?.0["docker-content-digest"].to_str().unwrap().to_owned();
    Ok(ask(Method::GET, &format!("/v2/a/manifests/{digest}")).await?.1)
}

async fn start(more: &str) -> (tempfile::TempDir, Arc<Origin>, Node) {
    let (dir, origin) = (tempfile::tempdir().unwrap(), Origin::start().await);
    origin.manifest("a", "latest", "old");
    let node = Node::start(dir.path(), &origin, more).await;
    (dir, origin, node)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tag_that_was_pulled_once_survives_an_outage_for_that_caller() {
    let (_dir, origin, node) = start("").await;
    for image in ["old", "new"] {
        origin.set(Mode::Plain);
        origin.manifest("a", "latest", image);
        assert_eq!(pull(&node, Some("ann")).await.unwrap(), image);
        for (status, refused) in [(429, 429), (503, 502)] {
            origin.set(Mode::Status(status));
            assert_eq!(pull(&node, Some("ann")).await.unwrap(), image);
            assert_eq!((pull(&node, Some("bob")).await, pull(&node, None).await), (Err(refused), Err(refused)));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_newer_answer_to_any_caller_replaces_the_fallback() {
    let (_dir, origin, node) = start("").await;
    assert_eq!(pull(&node, Some("ann")).await.unwrap(), "old");
    origin.manifest("a", "latest", "new");
    // With another token and another `Accept`, and the manifest is not fetched.
    assert_eq!(tell(node.request(Method::HEAD, TAG).bearer_auth("bob")).await.0, 200);
    origin.set(Mode::Status(503));
    assert_eq!(pull(&node, Some("ann")).await, Err(502), "it has no grant for the new manifest");
    assert_eq!(tell(node.get(TAG).bearer_auth("bob")).await.0, 502);
    origin.set(Mode::Plain);
    assert_eq!(node.whole(TAG).await, b"new");
    origin.set(Mode::Status(503));
    assert_eq!(pull(&node, Some("ann")).await.unwrap(), "new", "it is public");
    assert_eq!(tell(node.get(TAG).bearer_auth("ann").header("Accept", "text/plain")).await.0, 502);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_tag_has_no_fallback_and_a_stranger_s_404_deletes_none() {
    let (_dir, origin, node) = start("").await;
    for token in ["ann", "bob"] {
        pull(&node, Some(token)).await.unwrap();
    }
    for (refused, fallback) in [("stranger", Ok("old".to_owned())), ("bob", Err(502))] {
        origin.set(Mode::Status(404));
        assert_eq!(pull(&node, Some(refused)).await, Err(404));
        origin.set(Mode::Status(503));
        assert_eq!(pull(&node, Some("ann")).await, fallback);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_fallback_ends_with_its_grant() {
    let (_dir, origin, node) = start("[rights]\ngrant = \"1s\"\ngrace = \"0s\"").await;
    pull(&node, Some("ann")).await.unwrap();
    origin.set(Mode::Status(503));
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(tell(node.get(TAG).bearer_auth("ann").header("Accept", KIND)).await.0, 502);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_fallback_of_a_mirror_does_not_replace_a_newer_answer() {
    let origin = Origin::start().await;
    // The mirror reads a registry of its own under the same name, so that it can fail alone.
    let (dirs, behind) = ([(); 2].map(|()| tempfile::tempdir().unwrap()), Origin::start().await);
    behind.manifest("a", "latest", "old");
    let entry = format!("[[registry]]\nname = \"{}\"\nurl = \"http://{}\"", origin.name(), behind.name());
    let mirror = Node::with(config(dirs[0].path(), &[], &entry), origin.name()).await;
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
