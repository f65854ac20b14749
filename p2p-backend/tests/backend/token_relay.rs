//! containerd's logins at a token service to which its destination policy does not let the mirror send it.
//! `tests/system/unconverted/pulls.rs` has the real containerd.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use nydus_test_support::sources::answer::Answer;

use crate::any_registry::isolated_at;
use crate::node::Node;
use crate::server::{Reply, Server};

const AGENT: &str = "User-Agent: containerd/v2.4.4";
const FORM: &str = "grant_type=refresh_token&refresh_token=identity";

/// Returns the token service to which the mirror sends a caller for a repository.
fn realm(node: &Node, repository: &str, agent: &str) -> String {
    let path = format!("/v2/{repository}/manifests/1?ns=registry.test");
    let answer = node.ask(&node.listen, "HEAD", &path, &[agent]).unwrap();
    answer.headers["www-authenticate"].split('"').nth(1).unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn login_goes_only_to_the_token_service_that_the_registry_has_named() {
    let Some(authority) =
        isolated_at("token_relay::login_goes_only_to_the_token_service_that_the_registry_has_named").await
    else {
        return;
    };
    let server = Server::start(|seen| match seen.path().split('/').nth(2) {
        Some(host) => {
            let host = host.replace("closed", "registry.test:444");
            let challenge = format!("Bearer realm=\"https://{host}/token?tenant=a\",service=\"test\"");
            Reply::new(401).header("WWW-Authenticate", challenge)
        }
        None => Reply::new(200).body(r#"{"token": "granted"}"#),
    })
    .await;
    authority.wrap_at("0.0.0.0:443", server.address).await.unwrap();
    let entry = format!(
        "[[registry]]\nname = 'registry.test'\nca_files = [{:?}]\n",
        authority.ca()
    );
    let mut node = Node::prepare("unused.test", 7, &[], &entry);
    node.edit(
        "data_dir",
        "pod_listen = '127.0.0.1:4004'\npod_registries = true\ndata_dir",
    );
    node.run();

    // The policy admits loopback, and binds no other caller.
    assert_eq!(realm(&node, "inner.test", AGENT), "https://inner.test/token?tenant=a");
    for agent in ["User-Agent: containerd/v2.4.3", "User-Agent: curl/8"] {
        assert_eq!(
            realm(&node, "registry.test", agent),
            "https://registry.test/token?tenant=a"
        );
    }
    let stand_in = realm(&node, "registry.test", AGENT);
    let path = stand_in.strip_prefix(&format!("http://{}", node.listen)).unwrap();

    let login = "Authorization: Basic dXNlcjpzZWNyZXQ=";
    let answer = Answer::to("GET", &format!("{stand_in}?scope=pull"), &[login]).unwrap();
    assert_eq!(answer.body, br#"{"token": "granted"}"#);
    let seen = server.seen().pop().unwrap();
    assert_eq!(seen.target, "/token?tenant=a&scope=pull");
    assert!(login.ends_with(&format!(" {}", seen.header("authorization"))));

    let mut stream = TcpStream::connect(&node.listen).unwrap();
    write!(
        stream,
        "POST {path} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{FORM}",
        FORM.len()
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.contains("granted"), "{answer}");
    assert_eq!(server.seen().pop().unwrap().form()["refresh_token"], "identity");

    for url in [format!("http://127.0.0.1:4004{path}"), format!("{stand_in}0")] {
        assert_ne!(Answer::to("GET", &url, &[login]).unwrap().status, 200, "{url}");
    }
    assert_eq!(server.count("/token"), 2);

    // Nothing listens at this port, and containerd quotes a location that it cannot parse.
    let closed = realm(&node, "closed", AGENT);
    let path = closed.strip_prefix(&format!("http://{}", node.listen)).unwrap();
    let answer = node.ask(&node.listen, "GET", path, &[login]).unwrap();
    assert!(
        answer.headers["location"].contains("connection refused"),
        "{:?}",
        answer.headers
    );
    assert!(!node.log().contains("dXNlcjpzZWNyZXQ") && !node.log().contains("refresh_token"));
}
