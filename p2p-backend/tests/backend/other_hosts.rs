//! No credential reaches a host that a response names, or a token service that such a host names.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use nydus_registry::Credential;
use nydus_registry::registry::{Client, ClientOptions};
use nydus_test_support::registry::digest;

use crate::node::Node;
use crate::server::{Reply, Server, client};

const OWN_HEADER: &str = "x-api-key";

fn password() -> Credential {
    Credential::Basic {
        user: "u".into(),
        password: "secret".into(),
    }
}

fn user(host: &str, credential: Credential) -> Client {
    let headers = HeaderMap::from_iter([(HeaderName::from_static(OWN_HEADER), HeaderValue::from_static("secret"))]);
    client(
        host,
        ClientOptions {
            credential,
            headers,
            ..ClientOptions::default()
        },
    )
}

/// Starts a host that refuses everything, also the token that its own token service gives to anyone.
async fn stranger() -> Server {
    Server::start(|seen| match seen.path() {
        "/token" => Reply::new(200).body(r#"{"token": "anonymous"}"#),
        _ => Reply::new(401).header(
            "WWW-Authenticate",
            format!("Bearer realm=\"http://{}/token\"", seen.header("host")),
        ),
    })
    .await
}

#[track_caller]
fn assert_got_no_secret(stranger: &Server) {
    assert!(stranger.count("/token") > 0);
    for seen in stranger.seen() {
        assert!(
            ["", "Bearer anonymous"].contains(&seen.header("authorization")),
            "{seen:?}"
        );
        assert!(
            seen.header(OWN_HEADER).is_empty() && !seen.form().contains_key("password"),
            "{seen:?}"
        );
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
        upload
            .part(1, futures::stream::iter([std::io::Result::Ok(Bytes::from("x"))]))
            .await
            .unwrap_err();
        upload.resume().await.unwrap_err();
        upload.finish(&digest(b""), Bytes::new()).await.unwrap_err();
        upload.cancel().await;
        assert_got_no_secret(&stranger);
        let steps = stranger.seen().into_iter().filter(|seen| seen.path() == "/session");
        let mut methods: Vec<_> = steps.map(|seen| seen.method).collect();
        methods.dedup();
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
async fn challenge_of_redirect_target_is_answered_anonymously_and_not_relayed() {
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
    let answer = plain
        .get(format!("http://{}/files/s/a", node.listen))
        .bearer_auth("secret")
        .send()
        .await
        .unwrap();
    assert_eq!(
        (answer.status().as_u16(), answer.headers().get("www-authenticate")),
        (401, None)
    );
    assert_got_no_secret(&stranger);
}

#[tokio::test]
async fn challenge_of_storage_does_not_outlast_its_url() {
    let storage = Server::start(|seen| match seen.path() {
        "/v2/a/manifests/valid" => Reply::new(200),
        _ => Reply::new(401).header("WWW-Authenticate", "Bearer realm=\"/accounts\""),
    })
    .await;
    let target = storage.url("");
    let registry =
        Server::start(move |seen| Reply::new(307).header("Location", format!("{target}{}", seen.path()))).await;
    let client = registry.client();
    client.has_manifest("a", "expired").await.unwrap_err();
    assert!(client.has_manifest("a", "valid").await.unwrap().is_some());
}

#[tokio::test]
async fn redirect_to_login_page_is_no_push() {
    let page = Server::start(|_| Reply::new(200).body("log in")).await;
    let target = page.url("/login");
    let registry = Server::start(move |_| Reply::new(302).header("Location", &target)).await;
    let error = registry
        .client()
        .put_manifest("a", "1", "application/json", "{}".into())
        .await
        .unwrap_err();
    assert!(error.to_string().contains("login page"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_passes_only_the_realm_on_the_registrys_host() {
    let stranger = stranger().await;
    let elsewhere = stranger.url("/token");
    let registry = Server::start(move |seen| {
        let realm = match seen.path() {
            "/service/token" => {
                return Reply::new(200).body([seen.header("authorization").as_bytes(), &seen.body].concat());
            }
            "/v2/" => format!("http://{}/service/token", seen.header("host")),
            _ => elsewhere.clone(),
        };
        Reply::new(401).header("WWW-Authenticate", format!("Bearer realm=\"{realm}\""))
    })
    .await;
    let node = Node::start(&registry.host(), 7, &[]);
    // It installs the TLS provider.
    drop(registry.client());
    let proxy = reqwest::Proxy::http(format!("http://{}", node.listen)).unwrap();
    let caller = reqwest::Client::builder().proxy(proxy).build().unwrap();
    let realm = registry.url("/service/token?service=r");
    for (request, echo) in [
        (caller.get(&realm).bearer_auth("own"), "Bearer own"),
        (caller.post(&realm).body("form"), "form"),
    ] {
        assert_eq!(request.send().await.unwrap().text().await.unwrap(), echo);
    }
    assert_eq!(
        caller
            .get(registry.url("/v2/a/manifests/1"))
            .send()
            .await
            .unwrap()
            .status(),
        401
    );
    for request in [
        caller.get(registry.url("/api/users?service=r")),
        caller.get(registry.url("/service/token/more?service=r")),
        caller.get(stranger.url("/token?service=r")),
        caller.delete(&realm),
    ] {
        assert_eq!(request.send().await.unwrap().status(), 403);
    }
    assert!(stranger.seen().is_empty());
}
