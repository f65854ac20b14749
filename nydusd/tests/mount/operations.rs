//! Operator actions: SIGTERM, removed files, and a loose umask.

use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::registry::Mode;
use nydus_test_support::wait;
use nydusd_api::holder::HolderClient;

use super::daemon::{Sandbox, can_mount, has_programs};
use super::failover::{end, kill_and_wait, mount, start_with_holder};
use super::fixture::file;
use super::identity::Overlay;
use super::registry::{backend_of, registry_of};
use super::{block_on, large_files};

fn holder_pid(sandbox: &Sandbox) -> Pid {
    let socket = std::os::unix::net::UnixStream::connect(sandbox.path("api.sock.holder")).unwrap();
    Pid::from_raw(
        nix::sys::socket::getsockopt(&socket, nix::sys::socket::sockopt::PeerCredentials)
            .unwrap()
            .pid(),
    )
}

#[test]
fn sigterm_fails_over_while_image_is_used() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    mount(&first, "/1", &sandbox.localfs(&file("v6-none", "blobs")));
    let overlay = Overlay::on(&sandbox, &sandbox.mnt().join("1"), "on");
    for (name, both) in [("sizes/m1", false), ("sizes/m3_5", true), ("sizes/m1plus1", true)] {
        let pid = holder.status().unwrap().pid.unwrap();
        let victims = [Some(Pid::from_raw(pid)), both.then(|| holder_pid(&sandbox))];
        victims
            .into_iter()
            .flatten()
            .for_each(|victim| kill(victim, Signal::SIGTERM).unwrap());
        wait::until("the next nydusd", || {
            holder.status().is_ok_and(|next| next.serving && next.pid != Some(pid))
        })
        .unwrap();
        std::fs::read(overlay.0.join(name)).unwrap();
    }
    drop(overlay);
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn successor_survives_removed_files() {
    if !can_mount() || !has_programs(&["openssl"]) {
        return;
    }
    let registry = registry_of("v6-none", Mode::Plain);
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey ed25519 -nodes -keyout ca.key -out ca.pem -subj /CN=ca".split(' '));
    assert!(openssl.current_dir(sandbox.path("")).output().unwrap().status.success());
    let mut backend = backend_of(&registry);
    backend["config"]["ca_cert_files"] = serde_json::json!([sandbox.path("ca.pem")]);
    mount(&first, "/1", &sandbox.config(backend));

    for name in ["ca.pem", "api.sock.holder"] {
        std::fs::remove_file(sandbox.path(name)).unwrap();
    }
    wait::until("the holder's socket", || holder.status().is_ok()).unwrap();
    // Entries of the wrong type, so that the daemon cannot recreate them.
    std::fs::remove_file(sandbox.path("nydusd.log")).unwrap();
    std::fs::create_dir(sandbox.path("nydusd.log")).unwrap();
    std::fs::remove_dir_all(sandbox.path("cache")).unwrap();
    std::fs::write(sandbox.path("cache"), "").unwrap();
    holder.upgrade(Path::new(env!("CARGO_BIN_EXE_nydusd"))).unwrap();
    std::fs::read(sandbox.mnt().join("1/sizes/m1")).unwrap();

    std::fs::remove_dir(sandbox.path("nydusd.log")).unwrap();
    kill_and_wait(&holder);
    std::fs::read(sandbox.mnt().join("1/sizes/m1plus1")).unwrap();
    assert!(
        sandbox.log().contains("using its saved copy") && sandbox.log().contains("without a cache"),
        "{}",
        sandbox.log()
    );
    std::fs::remove_file(sandbox.path("nydusd.log")).unwrap();
    std::fs::remove_file(sandbox.path("cache")).unwrap();
    sandbox.settle();
    assert!(sandbox.log().contains("image reopened"));
    std::fs::read(sandbox.mnt().join("1/sizes/m3_5")).unwrap();
    assert!(std::fs::read_dir(sandbox.path("cache")).unwrap().next().is_some());
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn lost_image_is_retried_or_unmounted() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mut first = start_with_holder(&sandbox, &[]);
    let holder = HolderClient::of(&sandbox.path("api.sock"));
    let config = sandbox.localfs(&file("v6-none", "blobs")).to_string();
    let copy = sandbox.path("bootstrap");
    std::fs::copy(file("v6-none", "bootstrap"), &copy).unwrap();
    let request = nydusd_api::MountRequest::rafs(copy.to_str().unwrap(), config);
    ["/1", "/2"]
        .iter()
        .for_each(|name| block_on(first.client().mount(name, &request)).unwrap());
    std::fs::remove_file(&copy).unwrap();
    kill_and_wait(&holder);
    kill_and_wait(&holder);
    block_on(first.client().umount("/2")).unwrap();
    std::fs::copy(file("v6-none", "bootstrap"), &copy).unwrap();
    wait::until("the image", || std::fs::read(sandbox.mnt().join("1/sizes/m1")).is_ok()).unwrap();
    assert!(!sandbox.mnt().join("2").exists());
    first.wait();
    end(&sandbox, &holder);
}

#[test]
fn files_are_private_and_log_is_escaped() {
    if !can_mount() {
        return;
    }
    let sandbox = Sandbox::new();
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    std::fs::remove_dir(sandbox.path("cache")).unwrap();
    let logs = ["nydusd.log", "nydusd.log.1"].map(|name| sandbox.path(name));
    for log in &logs {
        File::create(log)
            .unwrap()
            .set_permissions(std::fs::Permissions::from_mode(0o644))
            .unwrap();
    }
    let mut config = sandbox.localfs(&file("v6-zstd", "blobs"));
    config["key\nforged"] = true.into();
    let mut command = Command::new("sh");
    command.args(["-c", "umask 0; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_nydusd")]);
    let _daemon = sandbox.start_as(command, &file("v6-zstd", "bootstrap"), &config);
    std::fs::read(&large_files(&sandbox.mnt())[0]).unwrap();

    let cached = sandbox
        .path("cache")
        .read_dir()
        .unwrap()
        .map(|entry| entry.unwrap().path());
    // A table's temporary file may be renamed meanwhile.
    let cached = cached.filter(|path| !path.to_string_lossy().contains(".table."));
    for path in cached
        .chain(logs)
        .chain([sandbox.path("cache"), sandbox.path("api.sock")])
    {
        assert_eq!(mode(&path) & 0o077, 0, "{}", path.display());
    }
    assert!(sandbox.log().contains(r"key\nforged"), "{}", sandbox.log());
}
