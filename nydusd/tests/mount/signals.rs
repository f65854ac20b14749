//! Signals to blocked readers: only a fatal one ends the read.

use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd_api::holder::HolderClient;

use super::daemon::{HALF_DEADLINE, Sandbox, can_mount, has_programs};
use super::failover::{end, kill_and_wait, mount, start_with_holder};
use super::fixture::file;
use super::registry::{backend_of, registry_of, stalled_reads};
use super::start_with_registry;

/// Reads one cold page by a fault, by a fault with read-ahead or by `O_DIRECT`, with a signal every millisecond. Exits
/// with the `errno` of a failed read.
const TIMED: &str = "import ctypes, mmap, os, signal, sys\n\
     file, room = os.open(sys.argv[2], os.O_RDONLY | os.O_DIRECT), mmap.mmap(-1, 4096)\n\
     pages, libc = mmap.mmap(file, 0, prot=mmap.PROT_READ), ctypes.CDLL(None, use_errno=True)\n\
     if sys.argv[1] == 'fault': pages.madvise(mmap.MADV_RANDOM)\n\
     signal.signal(signal.SIGALRM, lambda *_: None); signal.setitimer(signal.ITIMER_REAL, 0.001, 0.001)\n\
     if sys.argv[1] != 'direct': pages[0]\n\
     elif libc.read(file, ctypes.byref(ctypes.c_char.from_buffer(room)), 4096) < 0: os._exit(ctypes.get_errno())\n\
     os._exit(0)";

fn timed(way: &str, path: &Path) -> Child {
    Command::new("python3")
        .args(["-c", TIMED, way])
        .arg(path)
        .spawn()
        .unwrap()
}

/// Starts such a reader, and waits until it is blocked with a signal pending.
fn signalled(way: &str, path: &Path) -> Child {
    let reader = timed(way, path);
    wait::until("a signalled read", || {
        let status = std::fs::read_to_string(format!("/proc/{}/status", reader.id())).unwrap();
        let stack = std::fs::read_to_string(format!("/proc/{}/stack", reader.id())).unwrap_or_default();
        status.contains("ShdPnd:\t0000000000002000")
            && stack.contains(if way == "ahead" { "filemap_fault" } else { "fuse" })
    })
    .unwrap();
    reader
}

fn ends_by(mut reader: Child, signal: Signal) {
    let began = std::time::Instant::now();
    kill(Pid::from_raw(reader.id().cast_signed()), signal).unwrap();
    assert_eq!(reader.wait().unwrap().signal(), Some(signal as i32));
    assert!(began.elapsed() < HALF_DEADLINE / 2, "{signal} waited for the source");
}

#[test]
fn only_fatal_signal_ends_read() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Stall);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    mount(&first, "/1", &sandbox.config(backend_of(&registry)));
    let start = |way, name: &str| signalled(way, &sandbox.mnt().join("1").join(name));
    let survivors = [start("fault", "sizes/m1"), start("direct", "sizes/m1")];
    ends_by(start("fault", "sizes/m3_5"), Signal::SIGKILL);
    ends_by(start("direct", "sizes/m3_5"), Signal::SIGTERM);
    // With another signal pending, the kernel does not wake a thread that waits for a page.
    ends_by(start("ahead", "sizes/m3_5"), Signal::SIGTERM);
    let inherited = start("fault", "sizes/m1plus1");
    kill_and_wait(&holder);
    ends_by(inherited, Signal::SIGKILL);
    registry.set(Mode::Plain);
    for mut reader in survivors {
        assert_eq!(reader.wait().unwrap().code(), Some(0));
    }
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn fetch_outlives_its_reader() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Stall);
    let sandbox = Sandbox::new();
    let daemon = start_with_registry(&sandbox, &registry);
    let reader = signalled("direct", &sandbox.mnt().join("sizes/m1"));
    wait::until("a stalled request", || stalled_reads(&registry) > 0).unwrap();
    ends_by(reader, Signal::SIGKILL);
    registry.set(Mode::Plain);
    wait::until("the end of the fetch", || {
        super::block_on(daemon.client().inflight()).unwrap().is_empty()
    })
    .unwrap();
    registry.set(Mode::Stall);
    assert_eq!(
        timed("direct", &sandbox.mnt().join("sizes/m1")).wait().unwrap().code(),
        Some(0)
    );
}

#[test]
fn reader_outside_pid_namespace_is_killable() {
    if !can_mount() || !has_programs(&["python3", "unshare"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Stall);
    let sandbox = Sandbox::new();
    let mut command = Command::new("unshare");
    command.args(["--pid", "--kill-child", env!("CARGO_BIN_EXE_nydusd")]);
    let _daemon = sandbox.start_as(
        command,
        &file("v6-none", "bootstrap"),
        &sandbox.config(backend_of(&registry)),
    );
    let mut survivor = signalled("fault", &sandbox.mnt().join("sizes/m1"));
    ends_by(signalled("fault", &sandbox.mnt().join("sizes/m3_5")), Signal::SIGKILL);
    registry.set(Mode::Plain);
    assert_eq!(survivor.wait().unwrap().code(), Some(0));
}

#[test]
fn reader_with_timer_fails_at_deadline() {
    if !can_mount() || !has_programs(&["python3"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Stall);
    let sandbox = Sandbox::new();
    let mut config = sandbox.config(backend_of(&registry));
    config["read_deadline"] = 5.into();
    let _daemon = sandbox.start_with(&file("v6-none", "bootstrap"), &config);
    let mut fault = timed("fault", &sandbox.mnt().join("sizes/m1"));
    assert_eq!(
        timed("direct", &sandbox.mnt().join("sizes/m3_5"))
            .wait()
            .unwrap()
            .code(),
        Some(libc::EIO)
    );
    wait::until("the end of the fault", || fault.try_wait().unwrap().is_some()).unwrap();
    assert_eq!(fault.wait().unwrap().signal(), Some(libc::SIGBUS));
}
