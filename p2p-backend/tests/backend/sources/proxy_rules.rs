//! Dragonfly's proxy rules, with curl as the client.

use std::process::Command;

use nydus_test_support::authority::Authority;
use nydus_test_support::needs::{Need, met};
use nydus_test_support::registry::{MockRegistry, blob_path};

use super::*;
use crate::node::program;
use crate::server::random_bytes;

/// Returns the status and the body.
fn curl(proxy: &str, url: &str, words: &[&str]) -> (u16, Vec<u8>) {
    let mut curl = Command::new("curl");
    curl.args(["-qsg", "--noproxy", "", "--proxy", proxy, "-w", "%{stderr}%{http_code}"])
        .args(words)
        .arg(url);
    let output = curl.output().unwrap();
    (String::from_utf8_lossy(&output.stderr).parse().unwrap(), output.stdout)
}

#[tokio::test(flavor = "multi_thread")]
async fn translated_rules_read_each_origin_once() {
    let Some(authority) = Authority::temporary().filter(|_| met(&[Need::Program("curl")])) else {
        return;
    };
    let origins = Origins::start();
    let layer = random_bytes(3 << 20);
    let files = &origins.files;
    let registry = MockRegistry::with_blob(&layer);
    let plain = files.server.address;
    let secure = authority.wrap(files.server.address).await.unwrap();
    let yaml = tempfile::NamedTempFile::new().unwrap();
    let rules = format!(
        "proxy:\n  rules:\n  - regex: blobs/sha256.*\n  - {{regex: '{secure}/', useTLS: true}}\n  \
         - {{regex: '{plain}/direct', direct: true}}\n  - {{regex: some-registry/moved, redirect: '{plain}'}}\n  \
         - {{regex: '^http://some-registry/old/(.*)', redirect: 'http://{plain}/$1'}}\n  \
         - {{regex: '{plain}/token', filteredQueryParams: [t]}}\n  - regex: .*\\.bin"
    );
    std::fs::write(&yaml, rules).unwrap();
    let translated = program().arg("--from-dragonfly").arg(yaml.path()).output().unwrap();
    let translated = String::from_utf8(translated.stdout).unwrap();
    // Without the listeners and the cluster.
    let sections = translated
        .split("\n\n")
        .filter(|it| it.starts_with("[[proxy") || it.starts_with("[[source"));
    let trusted = format!("url = \"https://{secure}\"\nca_files = [{:?}]", authority.ca());
    let sections = sections
        .collect::<Vec<_>>()
        .join("\n")
        .replace(&format!("url = \"https://{secure}\""), &trusted);
    let first = Node::start_with(&registry.host, 7, &[], &sections);
    let nodes = [Node::start_with(&registry.host, 7, &[&first], &sections), first];
    nodes.iter().for_each(|node| node.wait_for_members(2));

    for (seed, (path, url, copies)) in (1..).zip([
        ("/a.bin", format!("{plain}/a.bin"), 1),
        ("/secure", format!("{secure}/secure"), 1),
        ("/moved", "some-registry/moved".into(), 1),
        ("/a b", "some-registry/old/a%20b".into(), 1),
        ("/token", format!("{plain}/token?t=[round]"), 1),
        (
            "/oss.bin",
            format!("{plain}/oss.bin?OSSAccessKeyId=[round]&q-ak=[round]"),
            1,
        ),
        ("/version.bin", format!("{plain}/version.bin?t=[round]"), 4),
        ("/direct.bin", format!("{plain}/direct.bin"), 4),
        ("/no-rule", format!("{plain}/no-rule"), 4),
    ]) {
        let content = Content::noise(seed, 2 * MIB);
        files.put(path, &content);
        files.server.state().sent = 0;
        for (round, node) in nodes.iter().chain(&nodes).enumerate() {
            let (status, body) = curl(
                &node.listen,
                &format!("http://{}", url.replace("[round]", &round.to_string())),
                &[],
            );
            assert!(
                status == 200 && body == content.bytes(),
                "{url}: {status} {:.300}",
                String::from_utf8_lossy(&body)
            );
        }
        // The server counts after it has sent.
        nodes[0]
            .until("the whole file", || files.server.state().sent >= copies * content.size)
            .unwrap();
        assert_eq!(files.server.state().sent / content.size, copies, "{url}");
    }
    let url = format!("http://{}{}", registry.host, blob_path("app", &layer));
    nodes
        .iter()
        .chain(&nodes)
        .for_each(|node| assert!(curl(&node.listen, &url, &[]) == (200, layer.to_vec())));
    assert_eq!(
        nodes[0].metric("nydus_p2p_requests_total{kind=\"blob\",code=\"200\"}"),
        2
    );
    assert_eq!(registry.sent() / layer.len(), 1);
    let ca = authority.ca();
    let tunnelled = curl(
        &nodes[0].listen,
        &format!("https://{secure}/secure"),
        &["--cacert", ca.to_str().unwrap()],
    );
    assert!(
        tunnelled == (200, Content::noise(2, 2 * MIB).bytes().to_vec()),
        "{}",
        tunnelled.0
    );
}

#[test]
fn rules_reach_only_configured_hosts() {
    if !met(&[Need::Program("curl")]) {
        return;
    }
    let origins = Origins::start();
    let content = Content::noise(1, 2 * MIB);
    let files = &origins.files;
    let other = Server::start(Ipv4Addr::LOCALHOST.into(), |_| Response::new(200)).unwrap();
    ["/public/signed", "/beside"]
        .iter()
        .for_each(|path| files.put(path, &content));
    let rules = format!(
        "[[proxy.rule]]\nregex = 'away'\nredirect = '{}'\n[[proxy.rule]]\nregex = '.*'\n",
        other.address
    );
    let nodes = cluster(&vec![origins.sources() + &rules; 2]);
    let own = files.server.url();
    let proxy = &nodes[0].listen;
    for url in [
        other.url() + "/a",
        format!("{own}/beside"),
        format!("{own}/public/../beside"),
        format!("{own}/public/away"),
    ] {
        let (status, body) = curl(proxy, &url, &["--path-as-is", "-H", "X-Dragonfly-Use-P2P: true"]);
        assert!(
            status == 403 && String::from_utf8_lossy(&body).contains("[[source]]"),
            "{url}: {status}"
        );
    }
    for url in [other.url(), own.clone()] {
        assert_eq!(curl(proxy, &url, &["--proxytunnel"]).0, 0, "a tunnel to {url}");
    }
    assert!(other.take_requests().is_empty() && files.server.take_requests().is_empty());

    // Each signature is checked, though the file is cached.
    for (expires, node) in (600..).zip(&nodes) {
        let signed = |path| format!("{own}/public/signed?{}", files.presign(path, expires));
        assert!(curl(&node.listen, &signed("/public/signed"), &[]) == (200, content.bytes().to_vec()));
        assert_eq!(curl(&node.listen, &signed("/public/other"), &[]).0, 403);
    }
    assert_eq!(files.server.state().sent / content.size, 1);
    // The mirror's own routes, for a client that sends everything to its proxy.
    assert_eq!(curl(proxy, &url(&nodes[0], "/files/data/missing"), &[]).0, 404);
}

#[test]
fn proxy_requests_need_the_password() {
    if !met(&[Need::Program("curl")]) {
        return;
    }
    let origins = Origins::start();
    let password = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&password, "se:cret\r\n").unwrap();
    origins.files.put("/public/a", &Content::of("a"));
    let account = format!("[proxy]\nusername = 'ci'\npassword_file = {:?}\n", password.path());
    let node = cluster(&[origins.sources() + &account]).remove(0);
    let file = origins.files.server.url() + "/public/a";
    for (account, status) in [("ci:se:cret", 200), ("ci:se", 407), ("other:se:cret", 407)] {
        assert_eq!(
            curl(&node.listen, &file, &["--proxy-anyauth", "--proxy-user", account]).0,
            status,
            "{account}"
        );
    }
    assert_eq!(curl(&node.listen, &file, &[]).0, 407);
    assert_status(&get(&node, "/files/data/a", &[]), &[200]);
    assert!(
        origins
            .files
            .server
            .take_requests()
            .iter()
            .all(|seen| seen.header("proxy-authorization").is_empty())
    );
}

#[test]
fn prefetch_header_decides_except_for_nydusd() {
    let origins = Origins::start();
    let layer = random_bytes(3 << 20);
    let registry = MockRegistry::with_blob(&layer);
    let asks = "X-Dragonfly-Prefetch: true";
    let declines = "X-Dragonfly-Prefetch: false";
    let nydusd = "X-Shoal-Verifies: 1";
    for (key, passive, active) in [
        (false, &[asks, nydusd][..], &[asks][..]),
        (true, &[declines], &[declines, nydusd]),
    ] {
        let mut node = Node::prepare(&registry.host, 7, &[], &origins.sources());
        node.edit("data_dir", &format!("prefetch = {key}\ndata_dir"));
        node.run();
        origins.files.put("/public/a", &Content::noise(1, 3 * MIB));
        origins.files.put("/public/b", &Content::noise(2, 3 * MIB));
        let part = |path: &str, headers: &[&str]| {
            assert_status(&get(&node, path, &[headers, &["Range: bytes=0-9"]].concat()), &[206]);
        };
        let cached = |bytes| {
            node.until("the cached bytes", || {
                Some(node.metric("nydus_p2p_disk_usage_bytes")).filter(|it| *it >= bytes)
            })
            .unwrap()
        };
        part(&blob_path("app", &layer), passive);
        part("/files/data/a", passive);
        part("/files/data/b", active);
        // Fetches in the background take turns, so wrong ones would have come first.
        assert_eq!(cached(5 * MIB), 5 * MIB, "prefetch = {key}");
        part(&blob_path("app", &layer), active);
        assert_eq!(cached(7 * MIB), 7 * MIB, "prefetch = {key}");
    }
}
