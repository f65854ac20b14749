//! Failover and upgrades through the holder, unnoticed by readers.

use std::io::{Read, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use fuse_backend_rs::abi::fuse_abi::Opcode;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::process::suspend;
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd_api::holder::{HolderClient, ON, VARIABLE};
use nydusd_api::types::DaemonState;
use nydusd_api::{Client, MountRequest};

use super::daemon::{Daemon, Sandbox, can_mount, has_programs};
use super::fixture::{describe, differences, file, manifest};
use super::readers::reader;
use super::registry::{backend_of, registry_of};
use super::{DIR_BUILD_DIFFS, assert_tree, block_on};

pub(crate) fn start_with_holder<'a>(sandbox: &'a Sandbox, more: &[&str]) -> Daemon<'a> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_nydusd"));
    command.env(VARIABLE, ON);
    let daemon = sandbox.spawn_as(command, more);
    sandbox.wait_for_api();
    daemon
}

/// Starts a daemon with a holder, and with `v6-none` on its command line.
fn start_single(sandbox: &Sandbox) -> Daemon<'_> {
    let bootstrap = file("v6-none", "bootstrap");
    let config = sandbox.path("config.json");
    std::fs::write(&config, sandbox.localfs(&file("v6-none", "blobs")).to_string()).unwrap();
    start_with_holder(
        sandbox,
        &[
            "--bootstrap",
            bootstrap.to_str().unwrap(),
            "--config",
            config.to_str().unwrap(),
        ],
    )
}

/// Mounts the image `v6-none`.
pub(crate) fn mount(daemon: &Daemon<'_>, mountpoint: &str, config: &serde_json::Value) {
    let request = MountRequest::rafs(file("v6-none", "bootstrap").to_str().unwrap(), config.to_string());
    block_on(daemon.client().mount(mountpoint, &request)).unwrap();
}

/// Kills the current nydusd, and waits for its successor.
pub(crate) fn kill_and_wait(holder: &HolderClient) -> i32 {
    let pid = holder.status().unwrap().pid.unwrap();
    kill(Pid::from_raw(pid), Signal::SIGKILL).unwrap();
    wait::until("the next nydusd", || {
        holder.status().is_ok_and(|next| next.serving && next.pid != Some(pid))
    })
    .unwrap();
    pid
}

/// Stops a successor, which is not a child of the test.
pub(crate) fn end(sandbox: &Sandbox, holder: &HolderClient) {
    let pid = holder.status().unwrap().pid.unwrap();
    kill(Pid::from_raw(pid), Signal::SIGTERM).unwrap();
    wait::until("the end of nydusd and its holder", || {
        holder.status().is_err() && !sandbox.path("api.sock").exists()
    })
    .unwrap();
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(
        !mounts.contains(sandbox.mnt().to_str().unwrap()),
        "the mount is left:\n{mounts}"
    );
}

#[test]
fn readers_survive_daemon_kills() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let config = sandbox.config(backend_of(&registry));
    ["/1", "/deep/er"].iter().for_each(|name| mount(&first, name, &config));
    let ended = AtomicBool::new(false);
    let rounds = AtomicUsize::new(0);
    let expected = manifest("manifest-base.jsonl");
    std::thread::scope(|scope| {
        for name in ["1", "deep/er", "1"] {
            let at = sandbox.mnt().join(name);
            let ended = &ended;
            let rounds = &rounds;
            let expected = &expected;
            let sandbox = &sandbox;
            scope.spawn(move || {
                while !ended.load(Ordering::Relaxed) {
                    // Forces new FUSE requests.
                    sandbox.drop_kernel_caches();
                    assert_eq!(
                        differences(&describe(&at), expected, DIR_BUILD_DIFFS),
                        Vec::<String>::new()
                    );
                    rounds.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        for _ in 0..12 {
            let before = rounds.load(Ordering::Relaxed);
            kill_and_wait(&holder);
            if before < 3 {
                wait::until("a reader to finish", || rounds.load(Ordering::Relaxed) > before).unwrap();
            }
        }
        ended.store(true, Ordering::Relaxed);
    });
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn successor_answers_pending_reads() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let config = sandbox.config(backend_of(&registry)).to_string();
    let request = MountRequest::rafs(file("v6-none", "bootstrap").to_str().unwrap(), config);
    block_on(first.client().mount("/1", &request)).unwrap();
    registry.set(Mode::Stall);
    let files = ["sizes/m3_5", "sizes/m1plus1", "hard/big1"];
    let waiting: Vec<_> = files
        .iter()
        .map(|path| reader(&sandbox.mnt().join("1").join(path)))
        .collect();
    wait::until("reads that wait", || {
        block_on(first.client().inflight()).unwrap().len() >= files.len()
    })
    .unwrap();
    kill_and_wait(&holder);
    kill_and_wait(&holder);
    registry.set(Mode::Plain);
    for (mut reader, path) in waiting.into_iter().zip(files) {
        assert!(reader.wait().unwrap().success(), "{path}");
    }
    // The successor accepts mounts and unmounts.
    block_on(first.client().mount("/2", &request)).unwrap();
    block_on(first.client().umount("/1")).unwrap();
    kill_and_wait(&holder);
    assert!(sandbox.mnt().join("2/sizes/m1").exists() && !sandbox.mnt().join("1").exists());
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn kill_during_unmount_fails_over() {
    if !can_mount() || !has_programs(&["strace"]) {
        return;
    }
    let sandbox = Sandbox::new();
    let mut command = sandbox.slow_replies();
    command.env(VARIABLE, ON);
    let mut first = sandbox.spawn_as(command, &[]);
    sandbox.wait_for_api();
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let config = sandbox.localfs(&file("v6-none", "blobs"));
    ["/1", "/2"].iter().for_each(|name| mount(&first, name, &config));
    assert!(sandbox.mnt().join("2").is_dir());
    let mut lookup = Command::new("test")
        .arg("-d")
        .arg(sandbox.mnt().join("1"))
        .spawn()
        .unwrap();
    wait::until("the reply to the lookup", || {
        block_on(first.client().inflight())
            .unwrap()
            .iter()
            .any(|request| request.opcode == Opcode::Lookup as u32)
            || lookup.try_wait().unwrap().is_some()
    })
    .unwrap();
    let notifications = sandbox.calls("write");
    let client = first.client();
    let unmounting = std::thread::spawn(move || drop(block_on(client.umount("/2"))));
    wait::until("the unmount's notification", || sandbox.calls("write") > notifications).unwrap();
    kill_and_wait(&holder);
    assert!(lookup.wait().unwrap().success() && !sandbox.mnt().join("2").exists());
    unmounting.join().unwrap();
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn dead_holder_is_replaced() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_single(&sandbox);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let process = || {
        let own = first.pid().to_string();
        let all = std::fs::read_dir("/proc").unwrap().flatten();
        let mut stats = all.filter_map(|entry| std::fs::read_to_string(entry.path().join("stat")).ok());
        let stat = stats.find(|stat| {
            stat.contains("(nydus-holder)") && stat.rsplit(") ").next().unwrap().split(' ').nth(1) == Some(&own)
        });
        stat.and_then(|stat| stat.split(' ').next()?.parse::<i32>().ok())
    };
    for _ in 0..3 {
        let old = process().unwrap();
        kill(Pid::from_raw(old), Signal::SIGKILL).unwrap();
        wait::until("another holder", || {
            process().is_some_and(|new| new != old) && holder.status().is_ok()
        })
        .unwrap();
    }
    kill_and_wait(&holder);
    assert_eq!(std::fs::read(sandbox.mnt().join("sizes/m1")).unwrap().len(), 1 << 20);
    first.wait();
    end(&sandbox, &holder);
}

/// Upstream's supervisor: it stores the state of one nydusd and passes it to the next.
struct Supervisor<'a> {
    sandbox: &'a Sandbox,
    state: Vec<u8>,
}

impl Supervisor<'_> {
    fn socket(&self) -> std::path::PathBuf {
        self.sandbox.path("supervisor.sock")
    }

    fn listen(&self) -> UnixListener {
        let _ = std::fs::remove_file(self.socket());
        UnixListener::bind(self.socket()).unwrap()
    }

    /// Starts a nydusd with the API socket `api`.
    fn start(&self, api: &str, more: &[&str]) -> (Child, Client) {
        let mut command = Command::new(env!("CARGO_BIN_EXE_nydusd"));
        command.args(["fuse", "--id", "one", "--supervisor"]).arg(self.socket());
        command
            .arg("--mountpoint")
            .arg(self.sandbox.mnt())
            .arg("--apisock")
            .arg(self.sandbox.path(api));
        command
            .arg("--log-file")
            .arg(self.sandbox.path("nydusd.log"))
            .args(more)
            .stdin(Stdio::null());
        let child = command.spawn().unwrap();
        let client = Client::new(self.sandbox.path(api));
        wait::until("an answer", || block_on(client.info()).is_ok()).unwrap();
        (child, client)
    }

    /// Stores a daemon's state.
    fn fetch(&mut self, of: &Client) {
        let listener = self.listen();
        block_on(of.send_fd()).unwrap();
        self.state.clear();
        listener.accept().unwrap().0.read_to_end(&mut self.state).unwrap();
    }

    /// Passes the state to a new daemon.
    fn give(&self, to: &Client) {
        let listener = self.listen();
        std::thread::scope(|scope| {
            scope.spawn(|| listener.accept().unwrap().0.write_all(&self.state).unwrap());
            block_on(to.take_over()).unwrap();
        });
        assert_eq!(block_on(to.info()).unwrap().state, DaemonState::Ready);
    }
}

#[test]
fn upstream_supervisor_drives_takeover() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut supervisor = Supervisor {
        sandbox: &sandbox,
        state: Vec::new(),
    };
    let (mut old, mut client) = supervisor.start("api.sock", &[]);
    let config = sandbox.config(backend_of(&registry)).to_string();
    let request = MountRequest::rafs(file("v6-none", "bootstrap").to_str().unwrap(), config);
    block_on(client.mount("/1", &request)).unwrap();
    supervisor.fetch(&client);
    registry.set(Mode::Stall);
    let mut waiting = reader(&sandbox.mnt().join("1/sizes/m3_5"));
    wait::until("a read that waits", || !block_on(client.inflight()).unwrap().is_empty()).unwrap();

    // The old daemon is killed, exits after the takeover call, or exits before it.
    for (number, way) in ["dies", "is replaced", "ends first"].into_iter().enumerate() {
        if way == "dies" {
            old.kill().unwrap();
            old.wait().unwrap();
            // Upstream's snapshotter stats the mount before it starts a successor.
            assert!(std::fs::symlink_metadata(sandbox.mnt()).unwrap().is_dir());
        }
        let (new, next) = supervisor.start(&format!("api{}.sock", number + 1), &["--upgrade"]);
        assert_eq!(block_on(next.info()).unwrap().state, DaemonState::Init);
        if way == "is replaced" {
            supervisor.give(&next);
        }
        if way != "dies" {
            block_on(client.exit()).unwrap();
            old.wait().unwrap();
        }
        if way != "is replaced" {
            supervisor.give(&next);
        }
        // A supervisor may ask for the state before the start.
        let given = supervisor.state.clone();
        supervisor.fetch(&next);
        assert_eq!(supervisor.state, given, "{way}");
        block_on(next.start()).unwrap();
        assert_eq!(block_on(next.info()).unwrap().state, DaemonState::Running, "{way}");
        assert!(
            block_on(next.info())
                .unwrap()
                .backend_collection
                .unwrap()
                .contains_key("/1"),
            "{way}"
        );
        (old, client) = (new, next);
        supervisor.fetch(&client);
    }
    registry.set(Mode::Plain);
    assert!(waiting.wait().unwrap().success());
    assert_tree(&sandbox.mnt().join("1"));
    kill(Pid::from_raw(old.id().cast_signed()), Signal::SIGTERM).unwrap();
    old.wait().unwrap();
    let mounts = std::fs::read_to_string("/proc/mounts").unwrap();
    assert!(
        !mounts.contains(sandbox.mnt().to_str().unwrap()),
        "the mount is left:\n{mounts}"
    );
}

#[test]
fn upgrade_succeeds_or_rolls_back() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_single(&sandbox);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let before = holder.status().unwrap();
    for other in ["/bin/true", "/nonexistent"] {
        let error = holder.replace(Path::new(other)).unwrap_err();
        assert!(error.to_string().contains(other), "{error}");
        assert_eq!(holder.status().unwrap(), before);
    }
    // A program that passes the probe and then fails is rolled back.
    let broken = sandbox.path("liar");
    let layout = nydusd::failover::layout();
    std::fs::write(
        &broken,
        format!("#!/bin/sh\n[ \"$1\" != --failover-layout ] || echo {layout}\nexit $((${{#1}} < 10))\n"),
    )
    .unwrap();
    std::fs::set_permissions(&broken, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    for program in [&broken, Path::new(env!("CARGO_BIN_EXE_nydusd"))] {
        let old = holder.status().unwrap().pid;
        holder.replace(program).unwrap();
        wait::until("another nydusd", || {
            holder.status().is_ok_and(|next| next.serving && next.pid != old)
        })
        .unwrap();
        assert_eq!(std::fs::read(sandbox.mnt().join("sizes/m1")).unwrap().len(), 1 << 20);
    }
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn daemon_that_stops_while_its_holder_is_paused_gets_no_successor() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_single(&sandbox);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    // The successor cannot open this log, and so does not begin, until the log has a reader.
    let log = sandbox.path("nydusd.log");
    std::fs::remove_file(&log).unwrap();
    nix::unistd::mkfifo(&log, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let killed = first.pid();
    kill(killed, Signal::SIGKILL).unwrap();
    let successor = wait::until("the successor", || {
        holder.status().unwrap().pid.filter(|&pid| pid != killed.as_raw())
    })
    .unwrap();
    let status = |field: &str| {
        let lines = std::fs::read_to_string(format!("/proc/{successor}/status")).unwrap();
        let value = lines.lines().find_map(|line| line.strip_prefix(field)).unwrap();
        value.trim().to_owned()
    };
    let holder_pid = Pid::from_raw(status("PPid:").parse().unwrap());

    // The holder then finds two messages and the exit at once.
    assert!(!holder.status().unwrap().serving);
    suspend(holder_pid).unwrap();
    let _reader = std::fs::File::open(&log).unwrap();
    std::fs::remove_file(&log).unwrap();
    sandbox.wait_for_api();
    kill(Pid::from_raw(successor), Signal::SIGTERM).unwrap();
    wait::until("the end of the successor", || {
        status("State:").starts_with('Z') && status("Threads:") == "1"
    })
    .unwrap();
    kill(holder_pid, Signal::SIGCONT).unwrap();

    holder.status().expect_err("the holder has ended");
    first.wait();
}

#[test]
#[ignore = "slow: no successor can start for 70 s"]
fn last_successor_may_start_slowly() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_single(&sandbox);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    // A successor cannot open this log, and so does not begin, until the log has a reader.
    let log = sandbox.path("nydusd.log");
    std::fs::remove_file(&log).unwrap();
    nix::unistd::mkfifo(&log, nix::sys::stat::Mode::S_IRWXU).unwrap();
    kill(first.pid(), Signal::SIGKILL).unwrap();

    // Time is the subject: the holder starts no further successor after 60 s.
    std::thread::sleep(std::time::Duration::from_secs(70));
    holder.status().expect("the holder still waits");
    let _reader = std::fs::File::open(&log).unwrap();
    std::fs::remove_file(&log).unwrap();
    assert_eq!(std::fs::read(sandbox.mnt().join("sizes/m1")).unwrap().len(), 1 << 20);
    sandbox.wait_for_api();
    first.wait();
    end(&sandbox, &holder);
}

#[test]
#[ignore = "slow: each open of the bootstrap takes 7 s"]
fn slow_mount_is_answered_when_it_ends() {
    if !can_mount() || !has_programs(&["strace"]) {
        return;
    }
    let sandbox = Sandbox::new();
    let bootstrap = file("v6-none", "bootstrap");
    let mut command = Command::new("strace");
    command.args("-D -f -qqq -o /dev/null -e trace=openat -e inject=openat:delay_enter=7s -P".split(' '));
    command.arg(&bootstrap).arg(env!("CARGO_BIN_EXE_nydusd"));
    let daemon = sandbox.spawn_as(command, &[]);
    sandbox.wait_for_api();

    // The second request stands for a retry, which waits for the first.
    let config = sandbox.localfs(&file("v6-none", "blobs")).to_string();
    let request = MountRequest::rafs(bootstrap.to_str().unwrap(), config);
    let client = daemon.client().with_timeout(wait::PATIENCE);
    let outcomes = block_on(futures::future::join(
        client.mount("/1", &request),
        client.mount("/1", &request),
    ));
    match outcomes {
        (Ok(()), Err(error)) | (Err(error), Ok(())) => assert!(error.already_mounted(), "{error}"),
        other => panic!("{other:?}"),
    }
}

#[test]
fn lost_image_fails_until_remounted() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let config = sandbox.localfs(&file("v6-none", "blobs")).to_string();
    let good = file("v6-none", "bootstrap");
    let copy = sandbox.path("bootstrap");
    std::fs::copy(&good, &copy).unwrap();
    let request = |bootstrap: &Path| MountRequest::rafs(bootstrap.to_str().unwrap(), config.clone());
    block_on(first.client().mount("/1", &request(&copy))).unwrap();
    block_on(first.client().mount("/2", &request(&good))).unwrap();
    std::fs::remove_file(&copy).unwrap();
    kill_and_wait(&holder);
    let read = |name: &str| std::fs::read(sandbox.mnt().join(name).join("sizes/m1"));
    assert_eq!(read("1").unwrap_err().raw_os_error(), Some(libc::EIO));
    assert_eq!(read("2").unwrap().len(), 1 << 20);
    block_on(first.client().mount("/1", &request(&good))).unwrap();
    assert_eq!(read("1").unwrap().len(), 1 << 20);
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn hung_daemon_is_replaced() {
    if !can_mount() {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let mut config = sandbox.config(backend_of(&registry));
    config["read_deadline"] = 5.into();
    mount(&first, "/1", &config);
    registry.set(Mode::Stall);
    let mut waiting = reader(&sandbox.mnt().join("1/sizes/m1"));
    wait::until("a read that waits", || {
        !block_on(first.client().inflight()).unwrap().is_empty()
    })
    .unwrap();
    suspend(first.pid()).unwrap();
    registry.set(Mode::Plain);
    assert!(waiting.wait().unwrap().success());
    assert_ne!(holder.status().unwrap().pid, Some(first.pid().as_raw()));
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn stopped_idle_daemon_is_replaced() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_single(&sandbox);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    suspend(first.pid()).unwrap();
    assert_eq!(std::fs::read(sandbox.mnt().join("sizes/m1")).unwrap().len(), 1 << 20);
    assert_ne!(holder.status().unwrap().pid, Some(first.pid().as_raw()));
    first.wait();
    end(&sandbox, &holder);
}
