//! Manifests and referrers.

use bytes::Bytes;
use nydus_registry::registry::{MAX_MANIFEST, RegistryError};
use nydus_test_support::registry::digest;

use crate::server::{Framing, Reply, Seen, Server};

const MANIFEST: &str = r#"{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","layers":[]}"#;

#[tokio::test]
async fn manifest_digest_is_computed_locally() {
    let registry = Server::start(|seen: &Seen| {
        assert!(seen.header("accept").contains("vnd.oci.image.index.v1+json"));
        Reply::new(200)
            .header("Docker-Content-Digest", digest(b"a lie"))
            .body(MANIFEST)
    })
    .await;
    let manifest = registry.client().manifest("r", "latest").await.unwrap();
    assert_eq!(manifest.digest, digest(MANIFEST.as_bytes()));
    assert_eq!(
        (manifest.bytes, manifest.media_type.contains("oci")),
        (Bytes::from(MANIFEST), true)
    );
    registry.client().manifest("r", &manifest.digest).await.unwrap();
    let error = registry.client().manifest("r", &digest(b"other")).await.unwrap_err();
    assert!(matches!(error, RegistryError::Digest { .. }), "{error}");
}

#[tokio::test]
async fn endless_manifest_is_refused() {
    let registry = Server::start(|_| Reply::new(200).body(vec![b' '; 1 << 16]).framing(Framing::Endless)).await;
    let error = registry.client().manifest("r", "latest").await.unwrap_err();
    assert!(
        error.to_string().contains(&MAX_MANIFEST.to_string()) && !error.is_transient(),
        "{error}"
    );
}

#[tokio::test]
async fn endless_token_fails_permanently() {
    let service = Server::start(|_| Reply::new(200).body(vec![b' '; 1 << 16]).framing(Framing::Endless)).await;
    let challenge = format!(r#"Bearer realm="{}""#, service.url("/token"));
    let registry = Server::start(move |_| Reply::new(401).header("WWW-Authenticate", challenge.clone())).await;
    let error = registry.client().manifest("r", "latest").await.unwrap_err();
    assert!(error.to_string().contains("limit") && !error.is_transient(), "{error}");
}

#[tokio::test]
async fn manifest_existence_uses_head() {
    let registry = Server::start(|seen: &Seen| match seen.path() {
        path if path.ends_with("/there") => Reply::new(200).header("Docker-Content-Digest", "sha256:x"),
        path if path.ends_with("/silent") => Reply::new(200),
        path if path.ends_with("/denied") => Reply::new(403),
        _ => Reply::new(404),
    })
    .await;
    let client = registry.client();
    assert_eq!(
        client.has_manifest("r", "there").await.unwrap(),
        Some(Some("sha256:x".to_owned()))
    );
    assert_eq!(client.has_manifest("r", "silent").await.unwrap(), Some(None));
    assert_eq!(client.has_manifest("r", "absent").await.unwrap(), None);
    assert!(client.has_manifest("r", "denied").await.is_err());
}

#[tokio::test]
async fn has_tags_handles_empty_and_denied() {
    for (status, body, wanted) in [
        (200, r#"{"name":"r","tags":["1"]}"#, Some(true)),
        (200, r#"{"name":"r","tags":[]}"#, Some(false)),
        (200, r#"{"name":"r","tags":null}"#, Some(false)),
        (404, r#"{"errors":[{"code":"NAME_UNKNOWN"}]}"#, Some(false)),
        (200, "<html>", None),
        (405, "", None),
        (503, "", None),
    ] {
        let registry = Server::start(move |seen: &Seen| match seen.path() {
            "/v2/r/tags/list" => Reply::new(status).body(body),
            _ => Reply::new(500),
        });
        let found = registry.await.client().has_tags("r").await;
        assert_eq!(found.ok(), wanted, "{status} {body}");
    }
}

#[tokio::test]
async fn referrers_use_api_or_tag_and_filter() {
    let entry = |kind: &str| {
        format!(
            r#"{{"mediaType":"application/vnd.oci.image.manifest.v1+json","digest":"{}","size":1,"artifactType":"{kind}"}}"#,
            digest(kind.as_bytes())
        )
    };
    let index = format!(
        r#"{{"schemaVersion":2,"manifests":[{},{}]}}"#,
        entry("application/a"),
        entry("application/b")
    );
    let subject = digest(b"subject");
    for by_tag in [false, true] {
        let index = index.clone();
        let tag = subject.replace(':', "-");
        let registry = Server::start(move |seen: &Seen| {
            let found = if by_tag {
                seen.path().ends_with(&tag)
            } else {
                seen.path().contains("/referrers/")
            };
            if found {
                Reply::new(200).body(index.clone())
            } else {
                Reply::new(404)
            }
        })
        .await;
        let client = registry.client();
        assert_eq!(client.referrers("r", &subject, None).await.unwrap().len(), 2);
        assert_eq!(
            client
                .referrers("r", &subject, Some("application/a"))
                .await
                .unwrap()
                .len(),
            1
        );
    }
    let paged = Server::start(move |seen: &Seen| {
        let page = Reply::new(200).body(index.clone());
        if format!("{seen:?}").contains("last=2") {
            page
        } else {
            page.header("link", "</v2/r/referrers/any?last=2>; rel=\"next\"")
        }
    })
    .await;
    assert_eq!(paged.client().referrers("r", &subject, None).await.unwrap().len(), 4);
    let registry = Server::start(|_| Reply::new(404)).await;
    assert!(
        registry
            .client()
            .referrers("r", &subject, None)
            .await
            .unwrap()
            .is_empty()
    );
    let registry = Server::start(|_| Reply::new(503)).await;
    assert!(registry.client().referrers("r", &subject, None).await.is_err());
}
