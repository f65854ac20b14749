//! The memory use of `nydus-p2p`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use nydus_test_support::mirror::Mirror;
use nydus_test_support::registry::{MockRegistry, blob_path};

use crate::node::standalone;
use crate::server::random_bytes;

/// Returns a number from the process's status.
fn status(daemon: &Mirror, label: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(label)).unwrap();
    line.trim_end_matches("kB").trim().parse().unwrap()
}

#[cfg(target_env = "gnu")]
#[test]
fn memory_is_released_after_load() {
    let dir = tempfile::tempdir().unwrap();
    let content = random_bytes(8 << 20);
    let path = blob_path("some/repo", &content);
    let registry = MockRegistry::with_blob(&content);
    let daemon = standalone(dir.path(), &registry);
    let kib = || status(&daemon, "RssAnon:");
    let ask = |method: &str| {
        let mut stream = TcpStream::connect(&daemon.listen).unwrap();
        write!(stream, "{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        stream.read_exact(&mut [0]).unwrap();
        stream
    };
    assert_eq!(daemon.get(&path, &[]).unwrap().status, 200);
    let before = kib();
    // Connections that stay leave blocks in use amid the freed ones.
    let (crowd, _idle): (Vec<_>, Vec<_>) = (0..100).map(|_| (ask("GET"), ask("HEAD"))).unzip();
    let during = kib();
    drop(crowd);
    let is_back = daemon
        .until("the release", || kib() < before + during.saturating_sub(before) / 4)
        .is_ok();
    let after = kib();
    assert!(is_back, "{before} KiB before, {during} during and {after} after");
}

#[cfg(target_env = "gnu")]
#[test]
fn cached_manifests_keep_no_read_buffers() {
    let dir = tempfile::tempdir().unwrap();
    let registry = MockRegistry::start();
    let daemon = standalone(dir.path(), &registry);
    let mut layer = random_bytes(1 << 20).to_vec();
    // The layer makes the read buffer of the connection grow, and the manifest then arrives in it.
    let mut pull = |number: u8| {
        layer[0] = number;
        registry.blob("some/repo", &layer);
        registry.manifest(
            "some/repo",
            &number.to_string(),
            &format!(r#"{{"schemaVersion":2,"number":{number}}}"#),
        );
        for path in [
            blob_path("some/repo", &layer),
            format!("/v2/some/repo/manifests/{number}"),
        ] {
            assert_eq!(daemon.get(&path, &[]).unwrap().status, 200);
        }
    };
    pull(0);
    let kib = || status(&daemon, "RssAnon:");
    let before = kib();
    (1..=200).for_each(pull);
    let is_back = daemon.until("the release", || kib() < before + (12 << 10)).is_ok();
    assert!(is_back, "{before} KiB before and {} after", kib());
}

#[test]
fn threads_end_after_load() {
    let dir = tempfile::tempdir().unwrap();
    let registry = MockRegistry::start();
    let daemon = standalone(dir.path(), &registry);
    let threads = || status(&daemon, "Threads:");
    let before = threads();
    std::thread::scope(|scope| {
        for number in 0..64 {
            let layer = vec![number; 1 << 20];
            registry.blob("some/repo", &layer);
            let path = blob_path("some/repo", &layer);
            let daemon = &daemon;
            scope.spawn(move || assert_eq!(daemon.get(&path, &[]).unwrap().status, 200));
        }
    });
    let during = threads();
    // The periodic jobs keep a few of them busy.
    let is_back = daemon
        .until("the end of the threads", || threads() <= before + 6)
        .is_ok();
    assert!(
        is_back,
        "{before} threads before, {during} during and {} after",
        threads()
    );
}
