//! `[[registry]] name = "*"`.
//!
//! Each test of a node reruns in a network namespace, where one server has both an address that counts as public and
//! those of loopback.

use std::sync::Arc;

use nydus_registry::http::{Pools, Proxy};
use nydus_registry::registry::{Client, ClientOptions};
use nydus_test_support::authority::Authority;
use nydus_test_support::needs;
use nydus_test_support::registry::{MockRegistry, blob_path, digest};

use crate::child;
use crate::node::{Node, ask};
use crate::server::{Reply, Server, random_bytes, sample};

/// Reserved for documentation.
const PUBLIC: &str = "203.0.113.7";

/// Returns a CA in the process that has the namespace; else runs the test `name` in one.
async fn isolated(name: &str) -> Option<Authority> {
    isolated_at(&format!("any_registry::{name}")).await
}

/// The same for a test of any module.
pub(crate) async fn isolated_at(path: &str) -> Option<Authority> {
    let authority = Authority::temporary()?;
    if child::is_child() {
        resolve_to(PUBLIC);
        return Some(authority);
    }
    let hosts = tempfile::NamedTempFile::new().unwrap();
    match child::run_in_network(path, hosts.path(), PUBLIC).await {
        Some(output) => child::succeeded(&output),
        None => needs::skip("a network namespace"),
    }
    None
}

fn resolve_to(address: &str) {
    std::fs::write(
        "/etc/hosts",
        format!("127.0.0.1 localhost inner.test\n{address} registry.test\n"),
    )
    .unwrap();
}

fn entry(name: &str, authority: &Authority) -> String {
    format!("[[registry]]\nname = {name:?}\nca_files = [{:?}]\n", authority.ca())
}

fn node(entries: &str, seeds: &[&Node]) -> Node {
    Node::start_with("unused.test", 7, seeds, entries)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_public_addresses_are_reached() {
    let Some(authority) = isolated("only_public_addresses_are_reached").await else {
        return;
    };
    let server = Server::start(|seen| Reply::ranged(seen, &sample(100))).await;
    for port in [443, 444] {
        authority
            .wrap_at(&format!("0.0.0.0:{port}"), server.address)
            .await
            .unwrap();
    }
    let node = node(&(entry("*", &authority) + &entry("inner.test:444", &authority)), &[]);
    let get = |registry: &str| node.get(&format!("{}?ns={registry}", blob_path("a", &sample(100))));
    let is_refused =
        |(status, body): (u16, Vec<u8>)| status == 502 && String::from_utf8_lossy(&body).contains("UNSUPPORTED");

    for registry in ["inner.test", "127.0.0.1", "localhost", "*", &server.host()] {
        assert!(is_refused(get(registry)), "{registry}");
    }
    assert_eq!(server.seen().len(), 0);
    for registry in ["registry.test", "inner.test:444"] {
        assert_eq!(get(registry), (200, sample(100).into()), "{registry}");
    }
    // Another port, and so a new connection.
    resolve_to("127.0.0.1");
    assert!(is_refused(get("registry.test:444")));
}

#[tokio::test(flavor = "multi_thread")]
async fn redirects_and_token_services_follow_the_rule() {
    let Some(authority) = isolated("redirects_and_token_services_follow_the_rule").await else {
        return;
    };
    let target = Server::start_at("0.0.0.0:80".parse().unwrap(), |seen| match seen.path() {
        "/token" => Reply::new(200).body(r#"{"token": "granted"}"#),
        _ => Reply::ranged(seen, &sample(100)),
    })
    .await;
    authority
        .wrap_at("0.0.0.0:444", "127.0.0.1:80".parse().unwrap())
        .await
        .unwrap();
    let places = [
        "https://inner.test:444",
        "https://127.0.0.1:444",
        "http://registry.test",
        "https://registry.test:444",
    ];
    let registry = Server::start(move |seen| {
        let parts: Vec<_> = seen.path().split('/').collect();
        match (parts[2], places[parts[3].parse::<usize>().unwrap()]) {
            ("redirect", place) => Reply::new(307).header("Location", format!("{place}/blob")),
            _ if seen.header("authorization") == "Bearer granted" => Reply::ranged(seen, &sample(100)),
            (_, place) => Reply::new(401).header("WWW-Authenticate", format!("Bearer realm=\"{place}/token\"")),
        }
    })
    .await;
    authority.wrap_at("0.0.0.0:443", registry.address).await.unwrap();
    let mut node = node(&entry("*", &authority), &[]);
    node.configure("default_registry = \"unused.test\"", "");

    for (index, place) in places.iter().enumerate() {
        for (kind, path) in [("redirect", "/blob"), ("realm", "/token")] {
            let (status, _) = node.get(&blob_path(&format!("registry.test/{kind}/{index}"), &sample(100)));
            assert_ne!(registry.count(&format!("/{kind}/{index}/")), 0);
            let is_allowed = index == places.len() - 1;
            assert_eq!(
                (status == 200, target.count(path) > 0),
                (is_allowed, is_allowed),
                "{kind} {place}: {status}"
            );
        }
    }
}

#[tokio::test]
async fn proxy_is_not_asked() {
    let proxy = Server::start(|_| Reply::new(403)).await;
    for (pools, is_asked) in [(Pools::public_only(), false), (Pools::default(), true)] {
        let options = ClientOptions {
            pools,
            proxy: Proxy::Url(proxy.url("")),
            ..ClientOptions::default()
        };
        Client::new("r.invalid", options)
            .unwrap()
            .blob_range("a", &digest(b"x"), 0..1)
            .await
            .unwrap_err();
        assert_eq!(!proxy.seen().is_empty(), is_asked);
    }
}

/// Starts a registry at `registry.test` and `inner.test`.
async fn large_blob(authority: &Authority) -> (MockRegistry, Arc<Vec<u8>>) {
    let content = random_bytes(40 << 20);
    let registry = MockRegistry::start();
    registry.answer_any_digest(&content);
    authority.wrap_at("0.0.0.0:443", registry.address()).await.unwrap();
    (registry, content)
}

fn pair(first: &str, second: &str) -> [Node; 2] {
    let first = node(first, &[]);
    let nodes = [node(second, &[&first]), first];
    nodes.iter().for_each(|node| node.wait_for_members(2));
    let [second, first] = nodes;
    [first, second]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: bounds egress, which rises if a busy node is taken for a slow one"]
async fn nodes_share_an_unlisted_registry() {
    let Some(authority) = isolated("nodes_share_an_unlisted_registry").await else {
        return;
    };
    let (registry, content) = large_blob(&authority).await;
    for node in &pair(&entry("*", &authority), &entry("*", &authority)) {
        assert!(node.get(&(blob_path("a", &content) + "?ns=registry.test")).1 == *content);
    }
    assert!(registry.sent() < 2 * content.len(), "both nodes read it");
}

#[tokio::test(flavor = "multi_thread")]
async fn home_node_reads_only_what_it_may() {
    let Some(authority) = isolated("home_node_reads_only_what_it_may").await else {
        return;
    };
    let (_registry, content) = large_blob(&authority).await;
    let any = entry("*", &authority);
    let listed = entry("inner.test", &authority);
    for (registry, reader, other) in [("registry.test", &*any, ""), ("inner.test", &listed, &any)] {
        let [reader, other] = pair(reader, other);
        assert!(
            reader.get(&format!("{}?ns={registry}", blob_path("a", &content))).1 == *content,
            "{registry}"
        );
        // Home nodes follow from the digest, and the registry has this content under any.
        let was_asked = |number: u8| {
            let path = format!("{}?ns={registry}", blob_path("a", &[number]));
            assert_eq!(
                ask(&reader.listen, "GET", &path, "Range: bytes=1-20000000\r\n")
                    .unwrap()
                    .1
                    .len(),
                20_000_000
            );
            other.log().contains("this node keeps that origin in a scope")
        };
        assert!(registry != "inner.test" || (0..32).any(was_asked));
        assert_eq!(other.metric("nydus_p2p_source_bytes_total{source=\"registry\"}"), 0);
        assert_eq!(reader.metric("nydus_p2p_swarm_quarantines_total"), 0);
    }
}
