//! Backend outages, and recovery without a restart of the daemon.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd_api::types::DaemonState;

use super::daemon::{HALF_DEADLINE, Sandbox, can_mount};
use super::fixture::{describe, differences, file, manifest};
use super::readers::{ReadMethod, reader};
use super::registry::{backend_of, registry_of, stalled_reads};
use super::{DIR_BUILD_DIFFS, assert_tree, block_on, start_with_registry};

#[test]
fn mount_and_metadata_need_no_registry() {
    if !can_mount() {
        return;
    }
    // With a chunk table in the bootstrap, and with one in the blob, which the first read fetches.
    for (variant, path) in [
        ("v6-none", "sizes/m1"),
        ("v6-zran", "sizes/m1"),
        ("v6-batch", "sizes/m1"),
    ] {
        let registry = registry_of(variant, Mode::Stall);
        let sandbox = Sandbox::new();
        let _daemon = sandbox.start_with(&file(variant, "bootstrap"), &sandbox.config(backend_of(&registry)));
        let mut seen = 0;
        let mut todo = vec![sandbox.mnt()];
        while let Some(dir) = todo.pop() {
            for entry in std::fs::read_dir(dir).unwrap() {
                let entry = entry.unwrap();
                seen += 1;
                if entry.metadata().unwrap().is_dir() {
                    todo.push(entry.path());
                }
            }
        }
        assert!(seen > 100, "{variant}: {seen}");
        assert_eq!(stalled_reads(&registry), 0, "{variant}");
        registry.set(Mode::Plain);
        std::fs::read(sandbox.mnt().join(path)).unwrap();
        assert!(registry.lengths().iter().any(|length| *length > 1), "{variant}");
    }
}

#[test]
fn reads_wait_for_registry_to_start() {
    if !can_mount() {
        return;
    }
    for variant in ["v6-none", "v6-zran"] {
        let mut registry = registry_of(variant, Mode::Plain);
        registry.stop();
        let sandbox = Sandbox::new();
        let _daemon = sandbox.start_with(&file(variant, "bootstrap"), &sandbox.config(backend_of(&registry)));
        assert!(std::fs::metadata(sandbox.mnt().join("sizes/m1")).is_ok());
        let mut waiting = reader(&sandbox.mnt().join("sizes/m1"));
        // Time is the subject: the outage outlasts the first retries.
        std::thread::sleep(Duration::from_millis(1500));
        assert!(
            waiting.try_wait().unwrap().is_none(),
            "{variant}: a cold read did not wait"
        );
        registry.restart().unwrap();
        assert!(waiting.wait().unwrap().success(), "{variant}\n{}", sandbox.log());
    }
}

#[test]
fn long_outage_fails_reads_then_recovers() {
    if !can_mount() {
        return;
    }
    let mut registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut config = sandbox.config(backend_of(&registry));
    config["read_deadline"] = 5.into();
    let daemon = sandbox.start_with(&file("v6-none", "bootstrap"), &config);
    let warm = sandbox.mnt().join("sizes/random300k");
    let bytes = std::fs::read(&warm).unwrap();
    registry.stop();
    let cold = sandbox.mnt().join("sizes/m3_5");
    let began = Instant::now();
    let failed = std::thread::spawn(move || (std::fs::read(cold), Instant::now()));
    let mut warm_reads = 0;
    wait::until("the end of the cold read", || {
        super::disk::drop_pages(&warm);
        assert!(std::fs::read(&warm).unwrap() == bytes);
        warm_reads += u32::from(!failed.is_finished());
        failed.is_finished()
    })
    .unwrap();
    assert!(warm_reads > 0, "warm reads waited for what a cold one waited for");
    let (read, ended) = failed.join().unwrap();
    assert_eq!(read.unwrap_err().raw_os_error(), Some(libc::EIO));
    let took = ended - began;
    assert!(
        took > Duration::from_secs(2) && took < HALF_DEADLINE,
        "the deadline is 5 s instead of 60: {took:?}"
    );
    let log = sandbox.log();
    assert!(
        log.lines()
            .any(|line| line.contains("WARN") && line.contains("library/test")),
        "{log}"
    );
    registry.restart().unwrap();

    assert_tree(&sandbox.mnt());
    assert_eq!(block_on(daemon.client().info()).unwrap().state, DaemonState::Running);
}

#[test]
#[ignore = "quiet: bounds a time"]
fn cold_read_fails_at_deadline() {
    if !can_mount() {
        return;
    }
    let deadline = Duration::from_secs(6);
    let check = |how: ReadMethod, requests: u32, down: bool| {
        let mut registry = registry_of("v6-none", Mode::Stall);
        if down {
            registry.stop();
        }
        let sandbox = Sandbox::new();
        let mut config = sandbox.config(backend_of(&registry));
        config["read_deadline"] = deadline.as_secs().into();
        let _daemon = sandbox.start_with(&file("v6-none", "bootstrap"), &config);
        let began = Instant::now();
        let status = how.read(&sandbox.mnt().join("sizes/m3_5")).wait().unwrap();
        let took = began.elapsed();
        assert!(!status.success(), "{how:?}: the read succeeded without a registry");
        let whole = deadline / 2 * requests;
        // No request starts in the last 100 ms. The default deadline would be 60 s.
        let within = whole - Duration::from_millis(100) * requests..HALF_DEADLINE;
        assert!(
            within.contains(&took),
            "{how:?}, down: {down}: {took:?} instead of {whole:?}\n{}",
            sandbox.log()
        );
    };
    std::thread::scope(|scope| {
        for down in [false, true] {
            // One FUSE request gets half the deadline. A direct read is one request; a failed read-ahead is retried
            // once.
            for (how, requests) in [(ReadMethod::Direct, 1), (ReadMethod::Read, 2)] {
                scope.spawn(move || check(how, requests, down));
            }
        }
    });
}

#[test]
fn flapping_registry_fails_no_read() {
    if !can_mount() {
        return;
    }
    let mut registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let _daemon = start_with_registry(&sandbox, &registry);
    let mnt = sandbox.mnt();
    let reading =
        std::thread::spawn(move || differences(&describe(&mnt), &manifest("manifest-base.jsonl"), DIR_BUILD_DIFFS));
    // The pauses are the rhythm of the fault; any other must do as well.
    for _ in 0..6 {
        registry.stop();
        std::thread::sleep(Duration::from_millis(150));
        registry.restart().unwrap();
        std::thread::sleep(Duration::from_millis(150));
    }
    assert_eq!(reading.join().unwrap(), Vec::<String>::new(), "{}", sandbox.log());
    // A name that does not exist is still ENOENT.
    let error = std::fs::read(sandbox.mnt().join("no such file")).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::NotFound);
}
