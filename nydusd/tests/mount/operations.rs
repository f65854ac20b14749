//! Operator actions: SIGTERM, removed files, and a loose umask.

use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydusd::failover::HolderClient;

use super::daemon::{Place, can_mount, has, wait_for};
use super::failover::{end, held, kill_and_wait, mount};
use super::fixture::file;
use super::identity::Overlay;
use super::origin::{Mood, Origin};
use super::{block_on, large_files};

fn holder_pid(place: &Place) -> Pid {
    let socket = std::os::unix::net::UnixStream::connect(place.path("api.sock.holder")).unwrap();
    Pid::from_raw(nix::sys::socket::getsockopt(&socket, nix::sys::socket::sockopt::PeerCredentials).unwrap().pid())
}

#[test]
fn sigterm_is_a_pause_while_an_overlay_uses_an_image() {
    if !can_mount() {
        return;
    }
    let place = Place::new();
    let (mut first, holder) = (held(&place, &[]), HolderClient::of(&place.path("api.sock")));
    mount(&first, "/1", &place.localfs(&file("v6-none", "blobs")));
    let overlay = Overlay::on(&place, &place.mnt().join("1"), "on");
    for (name, both) in [("sizes/m1", false), ("sizes/m3_5", true), ("sizes/m1plus1", true)] {
        let pid = holder.status().unwrap().pid.unwrap();
        let victims = [Some(Pid::from_raw(pid)), both.then(|| holder_pid(&place))];
        victims.into_iter().flatten().for_each(|victim| kill(victim, Signal::SIGTERM).unwrap());
        wait_for("the next nydusd", || holder.status().is_ok_and(|next| next.serving && next.pid != Some(pid)));
        std::fs::read(overlay.0.join(name)).unwrap();
    }
    drop(overlay);
    first.wait();
    end(&place, &holder);
}

#[test]
fn a_successor_needs_neither_log_nor_sockets_nor_cache_nor_ca_file() {
    if !can_mount() || !has(&["openssl"]) {
        return;
    }
    let (origin, place) = (Origin::serve(file("v6-none", "blobs"), Mood::Serve), Place::new());
    let (mut first, holder) = (held(&place, &[]), HolderClient::of(&place.path("api.sock")));
    let mut openssl = Command::new("openssl");
    openssl.args("req -x509 -newkey ed25519 -nodes -keyout ca.key -out ca.pem -subj /CN=ca".split(' '));
    assert!(openssl.current_dir(place.path("")).output().unwrap().status.success());
    let mut backend = origin.backend();
    backend["config"]["ca_cert_files"] = serde_json::json!([place.path("ca.pem")]);
    mount(&first, "/1", &place.config(backend));

    for name in ["ca.pem", "api.sock.holder"] {
        std::fs::remove_file(place.path(name)).unwrap();
    }
    wait_for("the holder's socket", || holder.status().is_ok());
    // Entries of the wrong type, so that the daemon cannot recreate them.
    std::fs::remove_file(place.path("nydusd.log")).unwrap();
    std::fs::create_dir(place.path("nydusd.log")).unwrap();
    std::fs::remove_dir_all(place.path("cache")).unwrap();
    std::fs::write(place.path("cache"), "").unwrap();
    holder.upgrade(Path::new(env!("CARGO_BIN_EXE_nydusd"))).unwrap();
    std::fs::read(place.mnt().join("1/sizes/m1")).unwrap();

    std::fs::remove_dir(place.path("nydusd.log")).unwrap();
    kill_and_wait(&holder);
    std::fs::read(place.mnt().join("1/sizes/m1plus1")).unwrap();
    assert!(place.log().contains("using its saved copy") && place.log().contains("without a cache"), "{}", place.log());
    std::fs::remove_file(place.path("nydusd.log")).unwrap();
    std::fs::remove_file(place.path("cache")).unwrap();
    wait_for("the cache, and a new log that says so", || place.log().contains("image reopened"));
    assert!(std::fs::read_dir(place.path("cache")).unwrap().next().is_some());
    first.wait();
    end(&place, &holder);
}

#[test]
fn an_image_that_two_successors_cannot_open_is_tried_again_or_unmounted() {
    if !can_mount() {
        return;
    }
    let place = Place::new();
    let (mut first, holder) = (held(&place, &[]), HolderClient::of(&place.path("api.sock")));
    let (config, copy) = (place.localfs(&file("v6-none", "blobs")).to_string(), place.path("bootstrap"));
    std::fs::copy(file("v6-none", "bootstrap"), &copy).unwrap();
    let request = nydusd::api::MountRequest::rafs(copy.to_str().unwrap(), config);
    ["/1", "/2"].iter().for_each(|name| block_on(first.client().mount(name, &request)).unwrap());
    std::fs::remove_file(&copy).unwrap();
    kill_and_wait(&holder);
    kill_and_wait(&holder);
    block_on(first.client().umount("/2")).unwrap();
    std::fs::copy(file("v6-none", "bootstrap"), &copy).unwrap();
    wait_for("the image", || std::fs::read(place.mnt().join("1/sizes/m1")).is_ok());
    assert!(!place.mnt().join("2").exists());
    first.wait();
    end(&place, &holder);
}

#[test]
fn state_is_private_under_any_umask_and_no_text_begins_a_log_line() {
    if !can_mount() {
        return;
    }
    let place = Place::new();
    let mode = |path: &Path| path.metadata().unwrap().permissions().mode() & 0o777;
    std::fs::remove_dir(place.path("cache")).unwrap();
    let logs = ["nydusd.log", "nydusd.log.1"].map(|name| place.path(name));
    for log in &logs {
        File::create(log).unwrap().set_permissions(std::fs::Permissions::from_mode(0o644)).unwrap();
    }
    let mut config = place.localfs(&file("v6-zstd", "blobs"));
    config["key\nforged"] = true.into();
    let mut command = Command::new("sh");
    command.args(["-c", "umask 0; exec \"$0\" \"$@\"", env!("CARGO_BIN_EXE_nydusd")]);
    let _daemon = place.start_as(command, &file("v6-zstd", "bootstrap"), &config);
    std::fs::read(&large_files(&place.mnt())[0]).unwrap();

    let cached = place.path("cache").read_dir().unwrap().map(|entry| entry.unwrap().path());
    // A table's temporary file may be renamed meanwhile.
    let cached = cached.filter(|path| !path.to_string_lossy().contains(".table."));
    for path in cached.chain(logs).chain([place.path("cache"), place.path("api.sock")]) {
        assert_eq!(mode(&path) & 0o077, 0, "{}", path.display());
    }
    assert!(place.log().contains(r"key\nforged"), "{}", place.log());
}
