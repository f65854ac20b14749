//! Killed readers and daemons: nothing hangs, and no corrupt state remains.

use std::os::unix::process::ExitStatusExt;
use std::process::Child;
use std::time::{Duration, Instant};

use nix::mount::{MntFlags, umount2};
use nix::sys::signal::Signal;
use nydus_test_support::registry::{MockRegistry, Mode};
use nydus_test_support::wait;
use nydusd_api::MountRequest;

use super::daemon::{HALF_DEADLINE, Sandbox, can_mount, has_programs};
use super::fixture::file;
use super::readers::{ReadMethod, reader};
use super::registry::{backend_of, registry_of, stalled_reads};
use super::{assert_tree, block_on, start_with_registry};

/// Starts a reader of each kind on its own cold file, and waits until all block.
fn blocked(sandbox: &Sandbox, registry: &MockRegistry) -> Vec<(ReadMethod, Child)> {
    registry.set(Mode::Stall);
    let files = [
        "sizes/m3_5",
        "sizes/m1plus1",
        "modes/suid",
        "sizes/random300k",
        "hard/big1",
    ];
    let readers: Vec<(ReadMethod, Child)> = ReadMethod::ALL
        .into_iter()
        .zip(files)
        .map(|(how, path)| (how, how.read(&sandbox.mnt().join(path))))
        .collect();
    for (how, reader) in &readers {
        // The kernel stack shows whether a reader waits for a page.
        let proc_file = |name| std::fs::read_to_string(format!("/proc/{}/{name}", reader.id())).unwrap_or_default();
        wait::until(&format!("{how:?} to wait"), || {
            let stack = proc_file("stack");
            let waits = stack.contains("folio") || stack.contains("fuse");
            // The mmap reader may also block earlier, in `open`.
            waits && (*how != ReadMethod::Map || proc_file("maps").contains(sandbox.mnt().to_str().unwrap()))
        })
        .unwrap();
    }
    readers
}

#[test]
fn blocked_readers_are_killable() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let _daemon = start_with_registry(&sandbox, &registry);
    for (how, mut reader) in blocked(&sandbox, &registry) {
        let began = Instant::now();
        reader.kill().unwrap();
        let status = reader.wait().unwrap();
        assert!(began.elapsed() < HALF_DEADLINE, "{how:?}: {:?}", began.elapsed());
        assert_eq!(status.signal(), Some(libc::SIGKILL), "{how:?} did not wait");
    }
    // The killed readers leave no chunks claimed.
    registry.set(Mode::Plain);
    assert_tree(&sandbox.mnt());
}

#[test]
fn daemon_kill_fails_readers_promptly() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut daemon = start_with_registry(&sandbox, &registry);
    let readers = blocked(&sandbox, &registry);
    daemon.signal(Signal::SIGKILL);
    daemon.wait();
    let began = Instant::now();
    for (how, mut reader) in readers {
        let status = reader.wait().unwrap();
        assert!(began.elapsed() < HALF_DEADLINE, "{how:?}: {:?}", began.elapsed());
        match how {
            ReadMethod::Map => assert_eq!(status.signal(), Some(libc::SIGBUS), "{status}"),
            _ => assert!(!status.success(), "{how:?} had nothing to read from"),
        }
    }
    for how in ReadMethod::ALL {
        let began = Instant::now();
        assert!(
            !how.read(&sandbox.mnt().join("sizes/m1")).wait().unwrap().success(),
            "{how:?}"
        );
        assert!(began.elapsed() < HALF_DEADLINE, "{how:?}: {:?}", began.elapsed());
    }
    umount2(&sandbox.mnt(), MntFlags::empty()).unwrap();
}

#[test]
fn daemon_kill_leaves_no_bad_state() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut config = sandbox.config(backend_of(&registry));
    config["fs_prefetch"] = serde_json::json!({"enable": true});
    std::fs::write(sandbox.path("config.json"), config.to_string()).unwrap();
    let bootstrap = file("v6-none", "bootstrap");
    let config = sandbox.path("config.json");
    let arguments = [
        "--bootstrap",
        bootstrap.to_str().unwrap(),
        "--config",
        config.to_str().unwrap(),
    ];
    // The kills range from before the mount to after prefetch; every third daemon is already shutting down.
    for round in 0..18u64 {
        let mut daemon = sandbox.spawn(&arguments);
        let mut readers = Vec::new();
        // Time is the subject: any moment must be safe, so none has to be met.
        let dies_after = Duration::from_millis(7 + 23 * round);
        let began = Instant::now();
        let mut mounted = false;
        while began.elapsed() < dies_after {
            if !mounted && sandbox.path("api.sock").exists() && sandbox.mnt().join("sizes").exists() {
                mounted = true;
                let files = ["sizes/m3_5", "sparse/mixed", "sizes/m1", "hard/big1"];
                readers = files.iter().map(|path| reader(&sandbox.mnt().join(path))).collect();
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        if round % 3 == 2 {
            daemon.signal(Signal::SIGTERM);
            std::thread::sleep(Duration::from_millis(round));
        }
        daemon.signal(Signal::SIGKILL);
        daemon.wait();
        let began = Instant::now();
        for mut reader in readers {
            reader.wait().unwrap();
        }
        assert!(began.elapsed() < HALF_DEADLINE, "round {round}: {:?}", began.elapsed());
        // The next daemon detaches the stale mount.
    }
    let mut daemon = sandbox.start(&arguments);
    assert_tree(&sandbox.mnt());
    daemon.signal(Signal::SIGTERM);
    assert_eq!(daemon.wait().code(), Some(0));
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(
        !mounts.contains(sandbox.mnt().to_str().unwrap()),
        "a dead mount is left:\n{mounts}"
    );
}

#[test]
fn kill_during_own_stat_exits() {
    if !can_mount() || !has_programs(&["strace"]) {
        return;
    }
    let sandbox = Sandbox::new();
    let mut daemon = sandbox.spawn_as(sandbox.slow_replies(), &[]);
    wait::until("the replies to INIT and GETATTR", || sandbox.calls("writev") >= 2).unwrap();
    daemon.signal(Signal::SIGKILL);
    assert_eq!(daemon.wait().signal(), Some(libc::SIGKILL));
}

#[test]
fn unmount_succeeds_with_pending_reads() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Stall);
    let sandbox = Sandbox::new();
    let daemon = sandbox.start(&[]);
    let config = sandbox.config(backend_of(&registry)).to_string();
    let request = MountRequest::rafs(file("v6-none", "bootstrap").to_str().unwrap(), config);
    let began = Instant::now();
    block_on(daemon.client().mount("/1", &request)).unwrap();
    assert!(began.elapsed() < HALF_DEADLINE, "mount: {:?}", began.elapsed());
    let mut waiting = reader(&sandbox.mnt().join("1/sizes/m3_5"));
    wait::until("a stalled request", || stalled_reads(&registry) > 0).unwrap();
    let began = Instant::now();
    block_on(daemon.client().umount("/1")).unwrap();
    assert!(began.elapsed() < HALF_DEADLINE, "unmount: {:?}", began.elapsed());
    assert!(!sandbox.mnt().join("1").exists());
    // Mount again while the old reader still waits, then kill that reader.
    block_on(daemon.client().mount("/1", &request)).unwrap();
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    registry.set(Mode::Plain);
    assert_eq!(std::fs::read(sandbox.mnt().join("1/sizes/m1")).unwrap().len(), 1 << 20);
}
