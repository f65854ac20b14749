//! The registry in the path, with skopeo as the client.

use std::process::Command;

use nydus_test_support::needs::{Need, met};
use nydus_test_support::registry::digest;
use serde_json::json;

use crate::node::{Node, ask};
use crate::server::{Reply, Server, sample};

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

#[tokio::test(flavor = "multi_thread")]
async fn skopeo_reads_a_registry_that_wants_tokens() {
    if !met(&[Need::Program("skopeo")]) {
        return;
    }
    let describe = |kind: &str, bytes: &[u8]| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest(bytes), "size": bytes.len()});
    let config = describe("config.v1+json", b"{}");
    let layer = describe("layer.v1.tar", &sample(5000));
    let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]}).to_string();
    let registry = Server::start(move |seen| match seen.path() {
        "/token" => Reply::new(200).body(r#"{"token": "anonymous"}"#),
        _ if seen.header("authorization") != "Bearer anonymous" => Reply::new(401).header(
            "WWW-Authenticate",
            format!("Bearer realm=\"http://{}/token\"", seen.header("host")),
        ),
        path if path.starts_with("/v2/team/app/manifests/") => Reply::new(200)
            .header("Content-Type", MANIFEST)
            .header("Docker-Content-Digest", digest(manifest.as_bytes()))
            .body(manifest.clone()),
        "/v2/team/app/tags/list" if seen.query().contains_key("last") => Reply::new(200).body(r#"{"tags": ["next"]}"#),
        "/v2/team/app/tags/list" => Reply::new(200)
            .header("Link", "</v2/team/app/tags/list?last=1>; rel=\"next\"")
            .body(r#"{"tags": ["1"]}"#),
        path if path.ends_with(&digest(b"{}")) => Reply::ranged(seen, &"{}".into()),
        _ => Reply::ranged(seen, &sample(5000)),
    })
    .await;
    let mut node = Node::prepare(&registry.host(), 7, &[], "");
    node.edit(&format!("default_registry = \"{}\"", registry.host()), "");
    node.run();

    let skopeo = |words: &[&str]| {
        let output = Command::new("skopeo")
            .arg("--insecure-policy")
            .args(words)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    let prefix = format!("{}/{}", node.listen, registry.host().replace(':', "-"));
    let copy = node.dir.path().join("copy");
    let settings = node.dir.path().join("registries.conf");
    // The registry's own address does not resolve, so only the mirror can deliver.
    let text = format!(
        "[[registry]]\nlocation = \"r.invalid\"\n[[registry.mirror]]\nlocation = \"{prefix}\"\ninsecure = true\n"
    );
    std::fs::write(&settings, text).unwrap();
    let flag = format!("--registries-conf={}", settings.display());
    skopeo(&[
        &flag,
        "copy",
        "docker://r.invalid/team/app:1",
        &format!("dir:{}", copy.display()),
    ]);
    assert_eq!(
        std::fs::read(copy.join(&digest(&sample(5000))["sha256:".len()..])).unwrap(),
        sample(5000)
    );
    assert!(
        skopeo(&[
            "list-tags",
            "--tls-verify=false",
            &format!("docker://{prefix}/team/app")
        ])
        .contains("next")
    );
    // The token was anonymous, so the status page may name the image.
    let page = || String::from_utf8(ask(&node.metrics_listen, "GET", "/status.json", "").unwrap().1).unwrap();
    node.until("the name on the status page", || page().contains("/team/app:1"))
        .unwrap();
}
