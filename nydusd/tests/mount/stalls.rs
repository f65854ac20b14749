//! More blocked reads than threads: other requests are still answered, and a successor loses none.

use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nydus_test_support::needs::released;
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd_api::holder::{HolderClient, ON, VARIABLE};

use super::daemon::{Daemon, Sandbox, can_mount};
use super::failover::{end, kill_and_wait, mount, start_with_holder};
use super::fixture::file;
use super::registry::{backend_of, registry_of};
use super::{assert_tree, block_on};

const FILES: [&str; 3] = ["sizes/m3_5", "sizes/m1", "sizes/m1plus1"];

/// Triggers read-ahead with one request per page; returns the number of requests.
fn preload(image: &Path) -> usize {
    let mut requests = 0;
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
#[ignore = "tool: the programs of the last release"]
fn released_upgrade_and_rollback_lose_no_request() {
    let Some(released) = released("nydusd").filter(|_| can_mount()) else {
        return;
    };
    let current = Path::new(env!("CARGO_BIN_EXE_nydusd"));
    // The holder stays that of the first program.
    for [first, second] in [[&*released, current], [current, &*released]] {
        let registry = registry_of("v6-none", Mode::Stall);
        let sandbox = Sandbox::new();
        let mut command = Command::new(first);
        command.env(VARIABLE, ON);
        let mut daemon = sandbox.spawn_as(command, &[]);
        let holder = HolderClient::of(&sandbox.path("api.sock"));
        sandbox.wait_for_api();

        let number = |image: &str| sandbox.mnt().join(image).join(FILES[0]).metadata().unwrap().ino();
        let mut numbers = Vec::new();
        let mut waiting = 0;
        for (image, next) in [("1", second), ("2", first), ("3", second)] {
            mount(&daemon, &format!("/{image}"), &sandbox.config(backend_of(&registry)));
            numbers.push((image, number(image)));
            waiting += preload(&sandbox.mnt().join(image));
            wait_for_reads(&daemon, waiting);
            holder.upgrade(next).unwrap();
            wait_for_reads(&daemon, waiting);
        }
        registry.set(Mode::Plain);
        for (image, before) in numbers {
            assert_tree(&sandbox.mnt().join(image));
            assert_eq!(number(image), before);
        }
        daemon.wait();
        end(&sandbox, &holder);
    }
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
