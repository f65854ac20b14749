//! Files of HTTP servers and S3.

use std::io::{Read as _, Write as _};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use nydus_test_support::needs::{Need, met};
use nydus_test_support::sources::files::{KEY_ID, REGION, SECRET};
use nydus_test_support::sources::server::Request;

use super::*;

#[test]
fn only_strong_etags_are_shared() {
    let origins = Origins::start();
    let files = &origins.files;
    let nodes = cluster(&vec![origins.sources(); 2]);
    for (seed, name, copies) in [(1, "strong", 1), (2, "weak", 3), (3, "untagged", 3), (4, "unsized", 3)] {
        let content = Content::noise(seed, 3 * MIB);
        let path = format!("/files/data/a%20b/{name}");
        files.put(&format!("/public/a b/{name}"), &Content::noise(seed, 3 * MIB));
        files.server.take_requests();
        for node in [&nodes[0], &nodes[1], &nodes[0]] {
            assert_whole(&get(node, &path, &[]), &content);
        }
        let whole_reads = files
            .server
            .take_requests()
            .into_iter()
            .filter(|request| request.method == "GET" && request.header("range").is_empty());
        let sent = std::mem::take(&mut files.server.state().sent);
        assert!(
            if copies == 1 {
                sent <= content.size * 105 / 100
            } else {
                whole_reads.count() >= copies
            },
            "{name}: {sent} bytes"
        );
    }
    assert_status(&get(&nodes[0], "/files/data/missing", &[]), &[404]);
}

#[test]
fn changed_file_is_never_mixed() {
    let origins = Origins::start();
    let files = &origins.files;
    let node = origins.node();
    for name in ["careful", "careless"] {
        let old = Content::noise(1, 24 * MIB);
        let new = Content::noise(2, 24 * MIB);
        let at_origin = format!("/public/{name}");
        let path = format!("/files/data/{name}");
        files.put(&at_origin, &old);
        files.server.state().sent = 0;
        let start = get(&node, &path, &["Range: bytes=0-1999999"]);
        assert!(
            start.status == 206 && start.body == old.bytes()[..2_000_000],
            "{start:?}"
        );
        files.put(&at_origin, &new);
        assert!(
            files.server.state().sent < old.size,
            "the node has all of the old version"
        );

        let answer = get(&node, &path, &[]);
        let is_one_version = [&old, &new]
            .iter()
            .any(|version| version.bytes().starts_with(&answer.body));
        assert!(
            answer.status >= 500 || (answer.status == 200 && is_one_version),
            "{name}: {answer:?}"
        );
        assert_whole(&get(&node, &path, &[NO_CACHE]), &new);
        assert_whole(
            &get(
                &node,
                &path,
                &["Range: bytes=2000000-", &format!("If-Range: {}", start.header("etag"))],
            ),
            &new,
        );
    }
}

#[test]
fn presigned_callers_share_bytes() {
    let origins = Origins::start();
    let files = &origins.files;
    let content = Content::noise(1, 5 * MIB);
    let nodes = cluster(&vec![origins.sources(); 2]);
    files.put("/public/signed", &content);
    for (expires, node) in (600..).zip(&nodes) {
        let query = files.presign("/public/signed", expires);
        assert_whole(&get(node, &format!("/files/data/signed?{query}"), &[]), &content);
        for query in [String::new(), format!("?{}", files.presign("/public/other", expires))] {
            assert_status(&get(node, &format!("/files/data/signed{query}"), &[]), &[403]);
        }
        assert!(
            nodes
                .iter()
                .all(|node| !node.log().contains(query.rsplit('=').next().unwrap())),
            "a signature is in a log"
        );
    }
    assert!(files.server.state().sent <= content.size * 105 / 100);
}

#[test]
fn lent_s3_account_signs_requests() {
    if !met(&[Need::Program("curl")]) {
        return;
    }
    let origins = Origins::start();
    let files = &origins.files;
    let content = Content::noise(1, 2 * MIB);
    let bucket = format!("{}/signed/", origins.files.server.url());
    files.put("/signed/plain", &Content::of("plain"));
    files.put("/signed/year=2026/a b+ü(1).bin", &content);
    // curl confirms that the mock verifies signatures as S3 does.
    for (secret, body) in [(SECRET, "plain"), ("wrong", "")] {
        let mut curl = Command::new("curl");
        curl.args([
            "-qs",
            "--noproxy",
            "*",
            "--aws-sigv4",
            &format!("aws:amz:{REGION}:s3"),
            "-u",
            &format!("{KEY_ID}:{secret}"),
        ]);
        let output = curl
            .args([
                "-H",
                "x-amz-content-sha256: UNSIGNED-PAYLOAD",
                &format!("{bucket}plain"),
            ])
            .output()
            .unwrap();
        assert!(
            output.status.success() && output.stdout == body.as_bytes(),
            "{output:?}"
        );
    }
    let (lend, _secret) = access::lend(SECRET, &format!("username = {KEY_ID:?}\ns3_region = {REGION:?}"));
    let node = cluster(&[source("bucket", "files", &bucket) + &lend]).remove(0);
    assert_whole(
        &get(&node, "/files/bucket/year=2026/a%20b+%C3%BC(1).bin", &[]),
        &content,
    );
    assert!(!node.log().contains(SECRET));
}

#[test]
fn bytes_are_reported_by_source() {
    let origins = Origins::start();
    let content = Content::noise(1, 2 * MIB);
    origins.hub.push("org/model", &[("weights", content.clone())]);
    let node = origins.node();
    for _ in 0..2 {
        assert_whole(&get(&node, "/hf/hub/org/model/resolve/main/weights", &[]), &content);
    }
    let bytes =
        |kind: &str, name: &str| node.metric(&format!("nydus_p2p_sources_{kind}_bytes_total{{name=\"{name}\"}}"));
    assert_eq!(
        [
            bytes("fetched", "hub"),
            bytes("served", "hub"),
            bytes("fetched", "data")
        ],
        [2 * MIB, 4 * MIB, 0]
    );
    node.settle();
    let mut curl = Command::new("curl");
    curl.args(["-qsSf", "--noproxy", "*", "--unix-socket"])
        .arg(node.dir.path().join("data/control.sock"));
    let cache: nydus_control::socket::Cache =
        serde_json::from_slice(&curl.arg("http://x/cache").output().unwrap().stdout).unwrap();
    assert_eq!(
        cache.sources,
        [("hub".to_owned(), cache.blobs.into_keys().collect())].into()
    );
}

#[test]
fn replicas_may_differ_in_their_etags() {
    let content = Content::noise(1, 20 * MIB);
    let count = AtomicU32::new(0);
    let served = content.clone();
    let balancer = Server::start(Ipv4Addr::LOCALHOST.into(), move |request| {
        let etag = format!("\"{}\"", count.fetch_add(1, Ordering::Relaxed) % 3);
        let is_meant = ["", &etag].contains(&request.header("if-match"));
        if is_meant {
            Response::file(request, &served).header("ETag", etag)
        } else {
            Response::new(412)
        }
    });
    let balancer = balancer.unwrap();
    let node = cluster(&[source("data", "files", &balancer.url())]).remove(0);
    assert_whole(&get(&node, "/files/data/file", &[]), &content);
}

#[test]
fn url_signed_for_head_is_answered() {
    let only_head = |request: &Request| Response::new(if request.method == "HEAD" { 200 } else { 403 });
    let bucket = Server::start(Ipv4Addr::LOCALHOST.into(), only_head).unwrap();
    let node = cluster(&[source("data", "files", &bucket.url())]).remove(0);
    assert_status(&head(&node, "/files/data/file?X-Amz-Signature=1", &[]), &[200]);
    assert_status(&get(&node, "/files/data/file?X-Amz-Signature=1", &[]), &[403]);
}

#[test]
fn path_reaches_its_server_as_it_is_spelled() {
    // As a CDN that signs the path. Each spelling has its own content.
    let server = Server::start(Ipv4Addr::LOCALHOST.into(), |request| {
        let (path, signed) = request
            .target
            .split_once("?Signature=")
            .unwrap_or((&request.target, &request.target));
        let content = Content::of(path);
        if path == signed {
            Response::file(request, &content).header("ETag", format!("{:?}", content.sha256()))
        } else {
            Response::new(403)
        }
    })
    .unwrap();
    let nodes = cluster(&vec![source("cdn", "files", &server.url()); 3]);
    for path in [
        "/year=2026/a,b:c@d",
        "/year%3d2026/a,b:c@d",
        "/torch+cpu",
        "/torch%2Bcpu",
        "/%7Euser",
    ] {
        for query in [format!("?Signature={path}"), String::new()] {
            assert_whole(
                &get(&nodes[0], &format!("/files/cdn{path}{query}"), &[]),
                &Content::of(path),
            );
        }
    }
}

#[test]
fn uncached_file_is_reported_with_its_reason() {
    let origins = Origins::start();
    let node = origins.node();
    for (name, reason, count) in [
        ("sound", "no_etag", 0),
        ("weak", "no_etag", 1),
        ("unsized", "no_length", 1),
    ] {
        origins.files.put(&format!("/public/{name}"), &Content::of(name));
        assert_whole(&get(&node, &format!("/files/data/{name}"), &[]), &Content::of(name));
        assert_eq!(
            node.metric(&format!(
                "nydus_p2p_sources_uncached_total{{name=\"data\",reason={reason:?}}}"
            )),
            count
        );
    }
    node.wait_for_log(&["passed through uncached", "weak", "no strong ETag"]);
}

#[test]
fn file_that_is_replaced_under_its_etag_is_noticed() {
    let (server, replace) = with_one_etag(&Content::of(""));
    let nodes = cluster(&vec![source("data", "files", &server.url()); 3]);
    let path = "/files/data/weights.bin";

    // The node that notices it has the old file, or only its peers have.
    for (seed, first) in [(1, 0), (2, 0), (3, 2), (4, 1)] {
        let content = Content::noise(seed, 3 * MIB);
        replace(&content);
        for node in [first, 0, 1, first] {
            assert_whole(&get(&nodes[node], path, &[]), &content);
        }
        server.state().sent = 0;
        assert_whole(&get(&nodes[first], path, &[]), &content);
        assert_eq!(server.state().sent, 4096, "only a sample is read");
    }

    // No sample would find one byte.
    let mut bytes = Content::noise(4, 3 * MIB).bytes();
    bytes[5] ^= 1;
    let patched = Content::of(bytes);
    replace(&patched);
    assert_whole(&get(&nodes[0], path, &[NO_CACHE]), &patched);
    assert_whole(&get(&nodes[1], path, &[]), &patched);
}

#[test]
fn file_that_is_replaced_under_its_etag_is_not_mixed_in_a_collection() {
    let (server, replace) = with_one_etag(&Content::of(""));
    let nodes = cluster(&vec![source("data", "files", &server.url()); 2]);
    for seed in [10, 20, 30] {
        let path = format!("/files/data/{seed}.bin");
        let [old, new] = [seed, seed + 1].map(|seed| Content::noise(seed, 9 * MIB));
        replace(&old);
        assert_whole(&get(&nodes[0], &path, &[]), &old);
        replace(&new);
        // The samples bring old pieces from the other node.
        let url = format!("{}/{seed}.bin", server.url());
        let pinned = nodes[1].control("POST /cache/pin", "", &serde_json::json!({"url": url}));
        assert!(pinned.to_string().contains("\"pinned\":true"), "{pinned}");
        assert_whole(&get(&nodes[1], &path, &[]), &new);
    }
}

/// A server whose one file keeps its `ETag`, and the function that replaces that file.
fn with_one_etag(content: &Content) -> (Server, impl Fn(&Content) + use<>) {
    let current = std::sync::Arc::new(std::sync::Mutex::new(content.clone()));
    let served = current.clone();
    // As nginx makes it, of the file's time and size.
    let answer =
        move |request: &Request| Response::file(request, &served.lock().unwrap()).header("ETag", "\"6553f100-300000\"");
    let server = Server::start(Ipv4Addr::LOCALHOST.into(), answer).unwrap();
    (server, move |content: &Content| {
        *current.lock().unwrap() = content.clone();
    })
}

#[test]
fn pieces_of_earlier_reads_never_join_a_new_file_with_their_etag() {
    let old = Content::noise(5, 24 * MIB);
    let (server, replace) = with_one_etag(&old);
    let nodes = cluster(&vec![source("data", "files", &server.url()); 3]);
    // No sample would find these two bytes, of which only the first gets cached.
    let mut bytes = old.bytes();
    bytes[9 * MIB as usize + 99_999] ^= 1;
    bytes[23 * MIB as usize] ^= 1;
    let patched = Content::of(bytes);
    let range = format!("Range: bytes={}-{}", 9 * MIB, 10 * MIB - 1);

    for (reader, downloader) in [(0, 0), (0, 1), (1, 2), (2, 0)] {
        let path = format!("/files/data/{reader}-{downloader}.bin");
        replace(&old);
        assert_status(&get(&nodes[reader], &path, &[&range]), &[206]);
        nodes.iter().for_each(|node| node.settle());
        replace(&patched);
        assert_whole(&get(&nodes[downloader], &path, &[]), &patched);

        // The complete copy stays, and serves the others.
        nodes.iter().for_each(|node| node.settle());
        server.state().sent = 0;
        assert_whole(&get(&nodes[(downloader + 1) % 3], &path, &[]), &patched);
        assert!(server.state().sent < MIB, "only samples are read");
    }
}

#[test]
fn first_download_fails_if_its_file_is_replaced_meanwhile() {
    let old = Content::noise(1, 200 * MIB);
    let (server, replace) = with_one_etag(&old);
    let node = cluster(&[source("data", "files", &server.url())]).remove(0);
    let path = "/files/data/weights.bin";
    let mut slow = std::net::TcpStream::connect(&node.listen).unwrap();
    write!(slow, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
    slow.read_exact(&mut vec![0; MIB as usize]).unwrap();

    let new = Content::noise(2, old.size);
    replace(&new);
    let mut rest = Vec::new();
    let outcome = slow.read_to_end(&mut rest);
    assert!(MIB + (rest.len() as u64) < old.size, "{outcome:?}");
    assert_whole(&get(&node, path, &[]), &new);
}

#[test]
fn running_download_never_joins_two_files_with_one_etag() {
    let old = Content::noise(1, 40 * MIB);
    let (server, replace) = with_one_etag(&old);
    let node = cluster(&[source("data", "files", &server.url())]).remove(0);
    let path = "/files/data/weights.bin";
    assert_whole(&get(&node, path, &[]), &old);

    for (next, is_broken_off) in [(old.clone(), false), (Content::noise(2, old.size), true)] {
        let mut slow = std::net::TcpStream::connect(&node.listen).unwrap();
        write!(slow, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        let mut received = vec![0; MIB as usize];
        slow.read_exact(&mut received).unwrap();

        replace(&next);
        assert_whole(&get(&node, path, &[NO_CACHE]), &next);
        let outcome = slow.read_to_end(&mut received);
        let body = &received[received.windows(4).position(|it| it == b"\r\n\r\n").unwrap() + 4..];
        assert!(old.bytes().starts_with(body), "{outcome:?}");
        assert_eq!((body.len() as u64) < old.size, is_broken_off, "{outcome:?}");
    }
}
