//! Origins that send very much.

use std::io::Read as _;
use std::process::{Command, Stdio};

use nydus_test_support::wait;

use super::*;

/// Returns `VmRSS` of a node, or its peak `VmHWM`, in bytes.
fn memory(node: &Node, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", pid(node))).unwrap();
    status
        .split_once(field)
        .unwrap()
        .1
        .split_whitespace()
        .nth(1)
        .unwrap()
        .parse::<u64>()
        .unwrap()
        << 10
}

#[test]
fn huge_page_is_refused_at_the_limit() {
    let origins = Origins::start();
    let node = origins.node();
    let before = memory(&node, "VmHWM");
    for project in ["huge", "huge-unsized"] {
        let answer = get(&node, &format!("/pypi/pypi/simple/{project}/"), &[]);
        assert!(answer.status == 502 && answer.text().contains("32 MiB"), "{answer:?}");
    }
    let grown = memory(&node, "VmHWM") - before;
    assert!(grown < 80 * MIB, "{grown} bytes of memory");
}

#[test]
fn endless_tree_is_paged_through_the_mirror() {
    let origins = Origins::start();
    let hub = &origins.hub;
    let files = model(1, MIB);
    let node = origins.node();
    for (name, entries) in [("endless", 10_000), ("endless-paged", 100)] {
        let commit = hub.push(&format!("org/{name}"), &files);
        let tree = format!("/hf/hub/api/models/org/{name}/tree/{commit}?recursive=true");
        let mut next = url(&node, &tree);
        let mut paths = std::collections::HashSet::new();
        for pages in 1..=2 {
            let page = Answer::to("GET", &next, &[]).unwrap();
            assert_status(&page, &[200]);
            let listed: Vec<serde_json::Value> = serde_json::from_slice(&page.body).unwrap();
            paths.extend(listed.iter().map(|entry| entry["path"].to_string()));
            assert_eq!((listed.len(), paths.len()), (entries, pages * entries));
            next = page
                .header("link")
                .strip_prefix('<')
                .unwrap()
                .strip_suffix(">; rel=\"next\"")
                .unwrap()
                .to_owned();
            assert!(next.starts_with(&url(&node, "/hf/hub/api/")), "{next}");
        }
        let behind_proxy = get(&node, &tree, &["X-Forwarded-Proto: https"]);
        assert!(
            behind_proxy
                .header("link")
                .starts_with(&format!("<https://{}/hf/hub/", node.listen)),
            "{:?}",
            behind_proxy.headers
        );
    }
    // A part of a tree does not show that a file is missing.
    let mut files: Vec<_> = (0..120).map(|at| (format!("a{at}"), Content::of(""))).collect();
    files.push(("last".into(), Content::of("last")));
    let commit = hub.push("org/paged", &files);
    assert_status(
        &get(
            &node,
            &format!("/hf/hub/api/models/org/paged/tree/{commit}?recursive=true&expand=false"),
            &[],
        ),
        &[200],
    );
    assert_whole(
        &get(&node, &format!("/hf/hub/org/paged/resolve/{commit}/last"), &[]),
        &files[120].1,
    );
}

#[test]
#[ignore = "slow: hashes and writes 10 GB"]
fn ten_gigabytes_pass_in_flat_memory() {
    const GB: u64 = 1_000_000_000;
    // How many of the possible reads begin depends on the read-ahead, which widens with the speed of the moment.
    const READS: u64 = 64 * 4 * MIB;
    const RECENT_PIECES: u64 = 128 * MIB;
    // The mirror keeps its last pieces for up to 4 s, and trims its heap within another 5 s.
    const COMES_TO_REST: std::time::Duration = std::time::Duration::from_secs(12);
    let origins = Origins::start();
    let content = Content::noise(1, 10 * GB);
    origins.hub.push("org/large", &[("weights", content.clone())]);
    let mut node = prepare(&format!("[timeouts]\nstall = '600s'\n{}", origins.sources()), None);
    node.run();
    let mut curl = Command::new("curl");
    curl.args([
        "-qsSf",
        "--noproxy",
        "*",
        &url(&node, "/hf/hub/org/large/resolve/main/weights"),
    ]);
    let mut curl = curl.stdout(Stdio::piped()).spawn().unwrap();
    let mut body = curl.stdout.take().unwrap();
    let mut received = Vec::new();
    let mut read = |gigabytes: std::ops::Range<u64>| {
        for part in content.parts(gigabytes.start * GB..gigabytes.end * GB) {
            received.resize(part.len(), 0);
            body.read_exact(&mut received).unwrap();
            assert!(received == part);
        }
    };
    // While bytes flow, the memory varies with their speed. So the reader pauses for each comparison.
    read(0..1);
    std::thread::sleep(COMES_TO_REST);
    let first = memory(&node, "VmRSS");
    read(1..9);
    let is_flat = || memory(&node, "VmRSS") < first + 16 * MIB;
    wait::until("the memory to return to its level after the first gigabyte", is_flat).unwrap();
    read(9..10);
    assert!(curl.wait().unwrap().success());
    let peak = memory(&node, "VmHWM");
    assert!(peak < READS + RECENT_PIECES, "{} MiB", peak / MIB);
    assert!(origins.hub.sent() <= content.size * 105 / 100);
}

#[test]
fn file_beyond_the_quota_is_still_verified() {
    let origins = Origins::start();
    let content = Content::noise(1, 12 * MIB);
    origins.hub.push("org/large", &[("weights", content.clone())]);
    let mut node = prepare(&origins.sources(), None);
    let path = "/hf/hub/org/large/resolve/main/weights";
    node.edit("data_dir", "quota = \"4MiB\"\ndata_dir");
    node.run();
    origins.hub.cdn.state().fault = Some(Fault::Wrong(20));
    let wrong = get(&node, path, &[]);
    assert!(!wrong.is_complete, "{wrong:?}");
    assert_whole(
        &get(&node, path, &[&format!("Range: bytes={}-", wrong.body.len())]),
        &content,
    );
}
