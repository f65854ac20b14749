//! No credential reaches a host that a response names, or a token service that such a host names.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use nydus_backend::Credential;
use nydus_backend::registry::{Client, ClientOptions};
use nydus_test_support::registry::digest;

use crate::node::Node;
use crate::server::{Reply, Server, client};

const OWN_HEADER: &str = "x-api-key";

fn password() -> Credential {
    Credential::Basic { user: "u".into(), password: "secret".into() }
}

fn user(host: &str, credential: Credential) -> Client {
    let headers = HeaderMap::from_iter([(HeaderName::from_static(OWN_HEADER), HeaderValue::from_static("secret"))]);
    client(host, ClientOptions { credential, headers, ..ClientOptions::default() })
}

/// Starts a host that asks for a login at its own token service.
async fn stranger() -> Server {
    Server::start(|seen| {
        Reply::new(401).header("WWW-Authenticate", format!("Bearer realm=\"http://{}/token\"", seen.header("host")))
    })
    .await
}

#[track_caller]
fn assert_got_no_secret(stranger: &Server) {
    for seen in stranger.seen() {
        assert!(seen.header("authorization").is_empty() && seen.header(OWN_HEADER).is_empty(), "{seen:?}");
        assert_ne!(seen.path(), "/token");
    }
}

#[tokio::test]
async fn no_step_of_upload_shows_credential_elsewhere() {
    for credential in [password(), Credential::Bearer("secret".into())] {
        let stranger = stranger().await;
        let session = stranger.url("/session");
        let registry = Server::start(move |seen| match seen.header("authorization") {
            "" => Reply::new(401).header("WWW-Authenticate", "Basic"),
            _ => Reply::new(202).header("Location", &session),
        })
        .await;
        let mut upload = user(&registry.host(), credential).start_upload("a").await.unwrap();
        upload.part(1, futures::stream::iter([std::io::Result::Ok(Bytes::from("x"))])).await.unwrap_err();
        upload.resume().await.unwrap_err();
        upload.finish(&digest(b""), Bytes::new()).await.unwrap_err();
        upload.cancel().await;
        assert_got_no_secret(&stranger);
        let methods: Vec<_> = stranger.seen().into_iter().map(|seen| seen.method).collect();
        assert_eq!(methods, ["PATCH", "GET", "PUT", "DELETE"]);
    }
}

#[tokio::test]
async fn redirect_of_token_service_takes_no_credential_along() {
    let stranger = stranger().await;
    let target = stranger.url("/token");
    let registry = Server::start(move |seen| match seen.path() {
        "/login" => Reply::new(307).header("Location", &target),
        _ => Reply::new(401).header("WWW-Authenticate", "Bearer realm=\"/login\""),
    })
    .await;
    user(&registry.host(), password()).ping().await.unwrap_err();
    assert!(registry.count("/login") > 0);
    assert_got_no_secret(&stranger);
}

#[tokio::test(flavor = "multi_thread")]
async fn challenge_of_redirect_target_is_neither_answered_nor_relayed() {
    let stranger = stranger().await;
    let target = stranger.url("/moved");
    let origin = Server::start(move |_| Reply::new(307).header("Location", &target)).await;
    let source = format!("[[source]]\nname = 's'\nkind = 'files'\nurl = '{}'", origin.url("/"));
    let node = Node::start_with(&origin.host(), 7, &[], &source);
    for host in [&origin.host(), &node.listen] {
        let before = stranger.count("/moved");
        let user = user(host, password());
        user.manifest("a", "1").await.unwrap_err();
        user.has_tags("a").await.unwrap_err();
        user.blob_range("a", &digest(b"x"), 0..1).await.unwrap_err();
        assert!(stranger.count("/moved") >= before + 3);
    }
    let plain = reqwest::Client::builder().no_proxy().build().unwrap();
    let answer = plain.get(format!("http://{}/files/s/a", node.listen)).bearer_auth("secret").send().await.unwrap();
    assert_eq!((answer.status().as_u16(), answer.headers().get("www-authenticate")), (401, None));
    assert_got_no_secret(&stranger);
}
