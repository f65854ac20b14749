//! The memory use of `nydus-p2p`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use nix::sys::signal::Signal;

use crate::daemon::{Daemon, config};
use crate::registry::{Registry, blob, random_bytes};

#[cfg(target_env = "gnu")]
#[test]
fn memory_is_released_after_load() {
    let (dir, content) = (tempfile::tempdir().unwrap(), random_bytes(8 << 20));
    let (path, registry) = (blob("some/repo", &content), Registry::start(content.clone()));
    let daemon = Daemon::start(&config(dir.path(), &registry.name));
    let kib = || -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse().unwrap()
    };
    let ask = |method: &str| {
        let mut stream = TcpStream::connect(&daemon.address).unwrap();
        write!(stream, "{method} {path} HTTP/1.1\r\nHost: x\r\n\r\n").unwrap();
        stream.read_exact(&mut [0]).unwrap();
        stream
    };
    daemon.get(&path);
    let before = kib();
    // Connections that stay leave blocks in use amid the freed ones.
    let (crowd, _idle): (Vec<_>, Vec<_>) = (0..100).map(|_| (ask("GET"), ask("HEAD"))).unzip();
    let during = kib();
    drop(crowd);
    let is_back = (0..600).any(|_| {
        std::thread::sleep(Duration::from_millis(100));
        kib() < before + during.saturating_sub(before) / 4
    });
    let after = kib();
    daemon.end(Signal::SIGKILL);
    assert!(is_back, "{before} KiB before, {during} during and {after} after");
}
