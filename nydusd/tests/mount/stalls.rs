//! More blocked reads than threads: other requests are still answered, and a successor loses none.

use std::fs::File;
use std::path::Path;
use std::process::Command;

use nix::fcntl::{PosixFadviseAdvice, posix_fadvise};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydusd::failover::{HolderClient, ON, VARIABLE};

use super::daemon::{Daemon, Place, can_mount, has, wait_for};
use super::failover::{end, held, kill_and_wait, mount};
use super::fixture::{describe, differences, file, manifest};
use super::origin::{Mood, Origin};
use super::{BUILT, block_on};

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
    wait_for(&format!("{count} reads"), || block_on(daemon.client().inflight()).is_ok_and(|all| all.len() == count));
}

fn assert_whole(image: &Path) {
    assert_eq!(differences(&describe(image), &manifest("manifest-base.jsonl"), BUILT), [""; 0]);
}

#[test]
fn thousands_of_waiting_reads_stall_no_other_and_outlive_nydusd() {
    if !can_mount() {
        return;
    }
    let (origin, place) = (Origin::serve(file("v6-none", "blobs"), Mood::Serve), Place::new());
    let (mut first, holder) = (held(&place, &[]), HolderClient::of(&place.path("api.sock")));
    let mut config = place.config(origin.backend());
    config["amplify_io"] = 0.into();
    ["/1", "/2"].iter().for_each(|name| mount(&first, name, &config));
    let mut other = place.localfs(&file("v6-none", "blobs"));
    other["device"]["cache"]["config"]["work_dir"] = serde_json::json!(place.path("other"));
    mount(&first, "/other", &other);
    let cached = std::fs::read(place.mnt().join("1/hl-in-root")).unwrap();
    origin.set(Mood::Hold);
    let waiting = preload(&place.mnt().join("1")) + preload(&place.mnt().join("2"));
    assert!(waiting > 2048);
    for _ in 0..2 {
        wait_for_reads(&first, waiting);
        super::disk::drop_pages(&place.mnt().join("2/hl-in-root"));
        assert_eq!(std::fs::read(place.mnt().join("2/hl-in-root")).unwrap(), cached);
        assert_whole(&place.mnt().join("other"));
        // All reads are still waiting.
        wait_for_reads(&first, waiting);
        kill_and_wait(&holder);
    }
    origin.set(Mood::Serve);
    wait_for_reads(&first, 0);
    ["1", "2"].iter().for_each(|name| assert_whole(&place.mnt().join(name)));
    first.wait();
    end(&place, &holder);
}

#[test]
#[ignore = "needs SHOAL_RELEASED, a nydusd of layout 1: make test-all builds it"]
fn an_upgrade_from_layout_1_and_its_rollback_lose_no_request() {
    let released = std::env::var("SHOAL_RELEASED").unwrap_or_else(|_| "SHOAL_RELEASED".to_owned());
    if !can_mount() || !has(&[&released]) {
        return;
    }
    let (origin, place) = (Origin::serve(file("v6-none", "blobs"), Mood::Hold), Place::new());
    let mut command = Command::new(&released);
    command.env(VARIABLE, ON);
    let (mut first, holder) = (place.spawn_as(command, &[]), HolderClient::of(&place.path("api.sock")));
    wait_for("the API", || block_on(first.client().info()).is_ok());
    ["/1", "/2"].iter().for_each(|name| mount(&first, name, &place.config(origin.backend())));
    let number = || std::os::unix::fs::MetadataExt::ino(&std::fs::metadata(place.mnt().join("1/sizes/m1")).unwrap());
    let (before, current) = (number(), Path::new(env!("CARGO_BIN_EXE_nydusd")));
    let waiting = preload(&place.mnt().join("1"));
    wait_for_reads(&first, 1024);
    holder.upgrade(current).unwrap();
    wait_for_reads(&first, waiting);
    std::fs::write("/proc/sys/vm/drop_caches", "2").unwrap();
    assert_eq!(number(), before);

    let waiting = waiting + preload(&place.mnt().join("2"));
    wait_for_reads(&first, waiting);
    holder.upgrade(Path::new(&released)).unwrap();
    wait_for_reads(&first, 1024);
    holder.upgrade(current).unwrap();
    wait_for_reads(&first, waiting);
    origin.set(Mood::Serve);
    ["1", "2"].iter().for_each(|name| assert_whole(&place.mnt().join(name)));
    first.wait();
    end(&place, &holder);

    // The released nydusd cannot handle the file handles of a new connection.
    let mut second = held(&place, &[]);
    assert!(holder.upgrade(Path::new(&released)).unwrap_err().to_string().contains("cannot take over"));
    kill(Pid::from_raw(holder.status().unwrap().pid.unwrap()), Signal::SIGTERM).unwrap();
    second.wait();
}

#[test]
fn waiting_threads_take_little_memory_and_give_it_back() {
    if !can_mount() {
        return;
    }
    let (origin, place) = (Origin::serve(file("v6-none", "blobs"), Mood::Serve), Place::new());
    let daemon = place.start(&[]);
    let megabytes = || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", daemon.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
        line.trim_end_matches("kB").trim().parse::<u64>().unwrap() >> 10
    };
    // The second round reuses the memory that the first has freed.
    for name in ["1", "2"] {
        let mut config = place.config(origin.backend());
        config["amplify_io"] = 0.into();
        config["device"]["cache"]["config"]["work_dir"] = serde_json::json!(place.path(name));
        origin.set(Mood::Serve);
        mount(&daemon, &format!("/{name}"), &config);
        std::fs::read(place.mnt().join(name).join("hl-in-root")).unwrap();
        origin.set(Mood::Hold);
        wait_for_reads(&daemon, preload(&place.mnt().join(name)));
        assert!(megabytes() < 160, "{} MiB for 256 threads", megabytes());
        origin.set(Mood::Serve);
        wait_for_reads(&daemon, 0);
        wait_for("the memory to be given back", || megabytes() < 32);
    }
}
