//! More blocked reads than threads: other requests are still answered, and a successor loses none.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd::failover::{HolderClient, ON, VARIABLE};

use super::daemon::{Daemon, Sandbox, can_mount, has_programs};
use super::failover::{end, kill_and_wait, mount, start_with_holder};
use super::fixture::file;
use super::registry::{backend_of, registry_of};
use super::{assert_tree, block_on};

const FILES: [&str; 3] = ["sizes/m3_5", "sizes/m1", "sizes/m1plus1"];

/// Triggers read-ahead with one request per page; returns the number of requests.
fn preload(image: &Path) -> usize {
    let mut requests = 0;
    // Open all files first: a nydusd of layout 1 answers no lookup afterwards.
    for file in FILES.map(|name| File::open(image.join(name)).unwrap()) {
        for at in (0..file.metadata().unwrap().len().cast_signed()).step_by(4096) {
            posix_fadvise(&file, at, 4096, PosixFadviseAdvice::POSIX_FADV_WILLNEED).unwrap();
            requests += 1;
        }
    }
    requests
}

fn wait_for_reads(daemon: &Daemon<'_>, count: usize) {
    wait::until(&format!("{count} reads"), || {
        block_on(daemon.client().inflight()).is_ok_and(|all| all.len() == count)
    })
    .unwrap();
}

#[test]
fn parked_reads_block_nothing_and_survive_failover() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let mut config = sandbox.config(backend_of(&registry));
    config["amplify_io"] = 0.into();
    ["/1", "/2"].iter().for_each(|name| mount(&first, name, &config));
    let mut other = sandbox.localfs(&file("v6-none", "blobs"));
    other["device"]["cache"]["config"]["work_dir"] = serde_json::json!(sandbox.path("other"));
    mount(&first, "/other", &other);
    let cached = std::fs::read(sandbox.mnt().join("1/hl-in-root")).unwrap();
    registry.set(Mode::Stall);
    let waiting = preload(&sandbox.mnt().join("1")) + preload(&sandbox.mnt().join("2"));
    assert!(waiting > 2048);
    for _ in 0..2 {
        wait_for_reads(&first, waiting);
        super::disk::drop_pages(&sandbox.mnt().join("2/hl-in-root"));
        assert_eq!(std::fs::read(sandbox.mnt().join("2/hl-in-root")).unwrap(), cached);
        assert_tree(&sandbox.mnt().join("other"));
        // All reads are still waiting.
        wait_for_reads(&first, waiting);
        kill_and_wait(&holder);
    }
    registry.set(Mode::Plain);
    wait_for_reads(&first, 0);
    ["1", "2"]
        .iter()
        .for_each(|name| assert_tree(&sandbox.mnt().join(name)));
    first.wait();
    end(&sandbox, &holder);
}

#[test]
#[ignore = "tool: SHOAL_RELEASED, a nydusd of layout 1"]
fn layout_1_upgrade_and_rollback_lose_no_request() {
    let released = std::env::var("SHOAL_RELEASED").unwrap_or_else(|_| "SHOAL_RELEASED".to_owned());
    if !can_mount() || !has_programs(&[&released]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Stall);
    let sandbox = Sandbox::new();
    let mut command = Command::new(&released);
    command.env(VARIABLE, ON);
    let mut first = sandbox.spawn_as(command, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    wait::until("the API", || block_on(first.client().info()).is_ok()).unwrap();
    ["/1", "/2"]
        .iter()
        .for_each(|name| mount(&first, name, &sandbox.config(backend_of(&registry))));
    let number = || std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(sandbox.mnt().join("1/sizes/m1")).unwrap());
    let before = number();
    let current = Path::new(env!("CARGO_BIN_EXE_nydusd"));
    let waiting = preload(&sandbox.mnt().join("1"));
    wait_for_reads(&first, 1024);
    holder.upgrade(current).unwrap();
    wait_for_reads(&first, waiting);
    std::fs::write("/proc/sys/vm/drop_caches", "2").unwrap();
    assert_eq!(number(), before);

    let waiting = waiting + preload(&sandbox.mnt().join("2"));
    wait_for_reads(&first, waiting);
    holder.upgrade(Path::new(&released)).unwrap();
    wait_for_reads(&first, 1024);
    holder.upgrade(current).unwrap();
    wait_for_reads(&first, waiting);
    registry.set(Mode::Plain);
    ["1", "2"]
        .iter()
        .for_each(|name| assert_tree(&sandbox.mnt().join(name)));
    first.wait();
    end(&sandbox, &holder);

    // The released nydusd cannot handle the file handles of a new connection.
    let mut second = start_with_holder(&sandbox, &[]);
    assert!(
        holder
            .upgrade(Path::new(&released))
            .unwrap_err()
            .to_string()
            .contains("cannot take over")
    );
    kill(Pid::from_raw(holder.status().unwrap().pid.unwrap()), Signal::SIGTERM).unwrap();
    second.wait();
}

#[test]
fn blocked_threads_use_little_memory() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let daemon = sandbox.start(&[]);
    let megabytes = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
    };
    // The second round reuses the memory that the first has freed.
    for name in ["1", "2"] {
        let mut config = sandbox.config(backend_of(&registry));
        config["amplify_io"] = 0.into();
        config["device"]["cache"]["config"]["work_dir"] = serde_json::json!(sandbox.path(name));
        registry.set(Mode::Plain);
        mount(&daemon, &format!("/{name}"), &config);
        std::fs::read(sandbox.mnt().join(name).join("hl-in-root")).unwrap();
        registry.set(Mode::Stall);
        wait_for_reads(&daemon, preload(&sandbox.mnt().join(name)));
        assert!(megabytes() < 160, "{} MiB for 256 threads", megabytes());
        registry.set(Mode::Plain);
        wait_for_reads(&daemon, 0);
        wait::until("the memory to be given back", || megabytes() < 32).unwrap();
    }
}
