//! Cache disk faults: reads still succeed from the backend, and never return wrong bytes.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};
use nix::sys::signal::Signal;
use nydus_test_support::disk::Disk;
use nydus_test_support::registry::{MockRegistry, Mode};

use super::DIR_BUILD_DIFFS;
use super::daemon::{Daemon, Sandbox, can_mount, has_programs};
use super::disk::{Tmpfs, drop_pages, drop_pages_below};
use super::fixture::{describe, differences, file, manifest};
use super::registry::{backend_of, registry_of};

const LIBFAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

struct Fixture {
    sandbox: Sandbox,
    registry: MockRegistry,
}

impl Fixture {
    fn new() -> Self {
        Self {
            sandbox: Sandbox::new(),
            registry: registry_of("v6-none", Mode::Plain),
        }
    }

    fn cache(&self) -> PathBuf {
        self.sandbox.path("cache")
    }

    fn start(&self) -> Daemon<'_> {
        self.start_as(Command::new(env!("CARGO_BIN_EXE_nydusd")))
    }

    fn start_as(&self, command: Command) -> Daemon<'_> {
        self.sandbox.start_as(
            command,
            &file("v6-none", "bootstrap"),
            &self.sandbox.config(backend_of(&self.registry)),
        )
    }

    /// Reads the whole image, bypassing the page cache, and compares it with the manifest.
    fn check(&self, when: &str) {
        drop_pages_below(&self.sandbox.mnt());
        let found = differences(
            &describe(&self.sandbox.mnt()),
            &manifest("manifest-base.jsonl"),
            DIR_BUILD_DIFFS,
        );
        assert_eq!(found, Vec::<String>::new(), "{when}\n{}", self.sandbox.log());
    }

    /// Returns the cache file with this suffix.
    fn cache_file(&self, end: &str) -> PathBuf {
        let mut all = std::fs::read_dir(self.cache())
            .unwrap()
            .map(|entry| entry.unwrap().path());
        all.find(|path| path.to_str().unwrap().ends_with(end)).unwrap()
    }

    fn data(&self) -> PathBuf {
        self.cache_file(".blob.data")
    }

    /// Evicts the cache file from the page cache, so that the disk is read.
    fn drop_cache_pages(&self) {
        File::open(self.data()).unwrap().sync_all().unwrap();
        drop_pages(&self.data());
    }

    fn assert_warned(&self, what: &str) {
        let log = self.sandbox.log();
        assert!(
            log.lines().any(|line| line.contains("WARN") && line.contains(what)),
            "no warning of {what:?}:\n{log}"
        );
    }

    /// As `check`, with the registry stalled.
    fn check_warm(&self, when: &str) {
        self.registry.set(Mode::Stall);
        self.check(when);
        self.registry.set(Mode::Plain);
    }
}

fn stop(mut daemon: Daemon<'_>) {
    daemon.signal(Signal::SIGTERM);
    assert_eq!(daemon.wait().code(), Some(0));
}

/// Runs nydusd under strace, which fails `calls`. With `-D` the daemon stays the test's direct child.
fn failing(calls: &str, errno: &str) -> Command {
    let mut command = Command::new("strace");
    command
        .args(["-D", "-f", "-qqq", "--seccomp-bpf", "-o", "/dev/null", "-e"])
        .arg(format!("trace={calls}"));
    command
        .arg("-e")
        .arg(format!("inject={calls}:error={errno}"))
        .arg(env!("CARGO_BIN_EXE_nydusd"));
    command
}

#[test]
fn full_disk_serves_and_recovers() {
    if !can_mount() {
        return;
    }
    let fixture = Fixture::new();
    let disk = Tmpfs::mount(&fixture.cache(), "size=2m");
    let daemon = fixture.start();
    fixture.check("full");
    fixture.assert_warned("No space left on device");
    disk.remount("size=64m");
    fixture.check("with room");
    fixture.check_warm("warm");
    stop(daemon);
}

#[test]
fn unreadable_disk_fails_no_read() {
    if !can_mount() || !has_programs(&["mkfs.ext4"]) {
        return;
    }
    let fixture = Fixture::new();
    let disk = Disk::mount(&fixture.cache(), 64).unwrap();
    disk.continue_on_errors().unwrap();
    let _daemon = fixture.start();
    fixture.check("well");
    let before = fixture.registry.requests().len();
    fixture.drop_cache_pages();
    disk.lose_all_behind(2).unwrap();
    let error = std::fs::read(fixture.data()).expect_err("the disk is broken");
    assert_eq!(error.raw_os_error(), Some(libc::EIO));
    fixture.check("broken");
    assert!(
        fixture.registry.requests().len() > before,
        "nothing was fetched again: the disk was not broken"
    );
    fixture.assert_warned("Input/output error");
}

#[test]
fn failed_writes_fail_no_read() {
    if !can_mount() || !has_programs(&["strace"]) {
        return;
    }
    let fixture = Fixture::new();
    let daemon = fixture.start_as(failing("pwrite64", "EIO"));
    fixture.check("without writes");
    fixture.assert_warned("Input/output error");
    stop(daemon);
    let _daemon = fixture.start();
    fixture.check("with writes again");
    fixture.check_warm("warm");
}

#[test]
fn unsynced_chunks_are_not_trusted() {
    if !can_mount() || !has_programs(&["strace"]) {
        return;
    }
    let fixture = Fixture::new();
    let daemon = fixture.start_as(failing("fdatasync", "EIO"));
    fixture.check("without syncs");
    stop(daemon);
    fixture.assert_warned("cannot sync cache file");
    // Simulates a machine crash: one block never reached the disk, and the mtime is unchanged.
    let time = std::fs::metadata(fixture.data()).unwrap().modified().unwrap();
    let data = File::options().write(true).open(fixture.data()).unwrap();
    data.write_all_at(&[0; 4096], 0).unwrap();
    data.set_modified(time).unwrap();
    let _daemon = fixture.start();
    fixture.check("with syncs again");
}

#[test]
fn read_only_disk_fails_no_read() {
    if !can_mount() || !has_programs(&["mkfs.ext4", "findmnt"]) {
        return;
    }
    let fixture = Fixture::new();
    let disk = Disk::mount(&fixture.cache(), 64).unwrap();
    let daemon = fixture.start();
    assert!(std::fs::read(fixture.sandbox.mnt().join("hl-in-root")).is_ok());
    disk.find_error().unwrap();
    std::fs::write(fixture.cache().join("probe"), "x").expect_err("the disk is read-only");
    fixture.check("read-only");
    fixture.check("read-only, again");
    stop(daemon);
    // Now the cache files cannot even be recreated.
    let _daemon = fixture.start();
    fixture.check("read-only from the start");
}

#[test]
fn power_cut_yields_no_wrong_bytes() {
    if !can_mount() || !has_programs(&["mkfs.ext4", "python3"]) {
        return;
    }
    let fixture = Fixture::new();
    let mut disk = Disk::mount(&fixture.cache(), 64).unwrap();
    let mut daemon = fixture.start();
    let files = super::large_files(&fixture.sandbox.mnt());
    for path in &files[..files.len() / 2] {
        std::fs::read(path).unwrap();
    }
    disk.cut_power().unwrap();
    fixture.check("without power for the disk");
    daemon.signal(Signal::SIGKILL);
    daemon.wait();
    drop(daemon);
    disk.start_again().unwrap();
    let _daemon = fixture.start();
    fixture.check("after the cut");
    fixture.check_warm("warm");
}

#[test]
fn cache_files_are_not_mapped() {
    if !can_mount() {
        return;
    }
    let fixture = Fixture::new();
    let daemon = fixture.start();
    fixture.check("cold");
    let maps = std::fs::read_to_string(format!("/proc/{}/maps", daemon.pid())).unwrap();
    let program = Path::new(env!("CARGO_BIN_EXE_nydusd")).canonicalize().unwrap();
    let unexpected: Vec<&str> = maps
        .lines()
        .filter(|line| line.split_whitespace().nth(5).is_some_and(|path| path.starts_with('/')))
        .filter(|line| !line.ends_with(program.to_str().unwrap()) && !line.contains(".so"))
        // A sealed memfd.
        .filter(|line| !line.contains("/memfd:nydusd-requests"))
        .collect();
    assert_eq!(
        unexpected,
        Vec::<&str>::new(),
        "a file that shrinks would kill the daemon with SIGBUS"
    );
}

/// Damages the cache files at `data` and `map`.
type Damage = fn(data: &Path, map: &Path);

const DAMAGES: [(&str, Damage); 9] = [
    ("a shorter data file", |data, _| open(data).set_len(100_000).unwrap()),
    ("an empty data file", |data, _| open(data).set_len(0).unwrap()),
    ("a longer data file", |data, _| {
        open(data)
            .set_len(std::fs::metadata(data).unwrap().len() + 12_345)
            .unwrap();
    }),
    ("holes", |data, _| {
        for at in 0..8 {
            let hole = FallocateFlags::FALLOC_FL_PUNCH_HOLE | FallocateFlags::FALLOC_FL_KEEP_SIZE;
            fallocate(open(data), hole, at << 20, 8192).unwrap();
        }
    }),
    ("another blob's data", |data, _| {
        let len = usize::try_from(std::fs::metadata(data).unwrap().len()).unwrap();
        std::fs::write(data, vec![0x5a; len]).unwrap();
    }),
    ("flipped bits in the data", |data, _| {
        let file = open(data);
        for at in 0..8 {
            file.write_all_at(b"?", at * 1_000_003).unwrap();
        }
    }),
    ("half a map", |_, map| {
        open(map)
            .set_len(std::fs::metadata(map).unwrap().len() / 2 + 7)
            .unwrap();
    }),
    ("an empty map", |_, map| open(map).set_len(0).unwrap()),
    ("flipped bits in the map", |_, map| {
        let mut bytes = std::fs::read(map).unwrap();
        bytes.iter_mut().step_by(37).for_each(|byte| *byte ^= 4);
        std::fs::write(map, bytes).unwrap();
    }),
];

fn open(path: &Path) -> File {
    File::options().read(true).write(true).open(path).unwrap()
}

#[test]
fn damaged_cache_yields_no_wrong_bytes() {
    if !can_mount() {
        return;
    }
    std::thread::scope(|scope| {
        for some in DAMAGES.chunks(3) {
            scope.spawn(|| some.iter().for_each(|(what, damage)| survives(what, *damage)));
        }
    });
}

fn survives(what: &str, damage: Damage) {
    let fixture = Fixture::new();
    let daemon = fixture.start();
    fixture.check("cold");
    damage(&fixture.data(), &fixture.cache_file(".chunk_map"));
    fixture.check(what);
    damage(&fixture.data(), &fixture.cache_file(".chunk_map"));
    stop(daemon);
    let mut daemon = fixture.start();
    fixture.check(&format!("{what}, then an orderly end"));
    daemon.signal(Signal::SIGKILL);
    daemon.wait();
    drop(daemon);
    damage(&fixture.data(), &fixture.cache_file(".chunk_map"));
    let _daemon = fixture.start();
    fixture.check(&format!("{what}, after a kill"));
}

#[test]
fn clock_jump_fails_no_read() {
    if !can_mount() || !has_programs(&[LIBFAKETIME]) {
        return;
    }
    let fixture = Fixture::new();
    let clock = fixture.sandbox.path("clock");
    std::fs::write(&clock, "+0").unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_nydusd"));
    command
        .env("LD_PRELOAD", LIBFAKETIME)
        .env("FAKETIME_TIMESTAMP_FILE", &clock)
        .env("FAKETIME_NO_CACHE", "1");
    // Setting the clock changes neither the monotonic clock nor file times.
    command
        .env("FAKETIME_DONT_FAKE_MONOTONIC", "1")
        .env("NO_FAKE_STAT", "1");
    let daemon = fixture.start_as(command);
    let files = super::large_files(&fixture.sandbox.mnt());
    for (jump, path) in ["+1d", "-1d", "+0"].into_iter().zip(&files) {
        std::fs::write(&clock, jump).unwrap();
        std::fs::read(path).unwrap();
        fixture.registry.set(Mode::Stall);
        // Time is the subject: nydusd's timers run on the changed clock.
        std::thread::sleep(Duration::from_millis(300));
        fixture.registry.set(Mode::Plain);
        std::fs::read(path).unwrap();
    }
    std::fs::write(&clock, "-1d").unwrap();
    fixture.check("a day ago");
    stop(daemon);
    let log = fixture.sandbox.log();
    let day = "[2026-07-20".len();
    let days = (
        log.lines().next().map(|line| &line[..day]),
        log.lines().last().map(|line| &line[..day]),
    );
    assert_ne!(days.0, days.1, "the clock did not jump");
    let _daemon = fixture.start();
    fixture.check_warm("today");
}
