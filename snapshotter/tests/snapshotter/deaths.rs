//! Containers outlive nydusd, its holder and the snapshotter.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use nydusd::failover::HolderClient;

use super::bed::{self, Bed, labels, mounted, signal};
use super::golden::{Golden, pull};

/// Waits for a nydusd process that is not in `old`.
async fn until_another(bed: &Bed, old: &[i32]) {
    while bed.nydusds().iter().all(|pid| old.contains(pid)) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn a_container_keeps_its_files_when_nydusd_the_snapshotter_or_both_are_killed() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::new(&nydusd, &golden.template(), &[]).await;
    let image = pull(&mut bed, &golden, "one").await;
    let container = mounted(&bed.prepare("c", &image, labels(&[])).await.expect("prepared"));
    for (nydusd, snapshotter) in [(true, false), (true, true), (false, true), (true, true)] {
        let old = bed.nydusds();
        assert_eq!(old.len(), 1);
        if snapshotter {
            bed.kill();
        }
        if nydusd {
            signal(old[0], Signal::SIGKILL);
            until_another(&bed, &old).await;
        }
        // Reads need only nydusd.
        golden.compare(container.path());
        if snapshotter {
            bed.start().await;
        }
        golden.compare(mounted(&bed.mounts("c").await.expect("mounts")).path());
    }
    let log = bed.log();
    assert!(!log.contains("must be restarted") && !log.contains("detaching stale mount"), "{log}");
    assert_eq!(bed.nydusds().len(), 1);
}

#[tokio::test]
async fn a_nydusd_that_lives_is_not_replaced_because_its_holder_died_after_the_last_nydusd() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::new(&nydusd, &golden.template(), &[]).await;
    let image = pull(&mut bed, &golden, "one").await;
    let container = mounted(&bed.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let (old, snapshotter) = (bed.nydusds(), bed.pid());
    signal(snapshotter, Signal::SIGSTOP);
    signal(old[0], Signal::SIGKILL);
    let holder = HolderClient::of(&bed.root().join("socket/shared/api.sock"));
    while !holder.status().is_ok_and(|status| status.serving && status.pid != Some(old[0])) {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The snapshotter resumes before the new nydusd can start another holder.
    let new = bed.nydusds();
    signal(new[0], Signal::SIGSTOP);
    bed.holders().into_iter().for_each(|holder| signal(holder, Signal::SIGKILL));
    signal(snapshotter, Signal::SIGCONT);
    let resume = async {
        tokio::time::sleep(Duration::from_millis(700)).await;
        signal(new[0], Signal::SIGCONT);
    };
    let (another, ()) = tokio::join!(bed.prepare("another", &image, labels(&[])), resume);
    golden.compare(mounted(&another.expect("prepared")).path());
    golden.compare(container.path());
    assert_eq!(bed.nydusds(), new, "{}", bed.log());
}

#[tokio::test]
async fn a_nydusd_that_dies_while_it_is_being_adopted_has_a_successor() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::new(&nydusd, &golden.template(), &[]).await;
    let image = pull(&mut bed, &golden, "one").await;
    let container = mounted(&bed.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let old = bed.nydusds();
    bed.kill();
    // nydusd receives the request and dies before it responds.
    signal(old[0], Signal::SIGSTOP);
    bed.start().await;
    tokio::time::sleep(Duration::from_millis(300)).await;
    signal(old[0], Signal::SIGKILL);
    golden.compare(mounted(&bed.mounts("c").await.expect("mounts")).path());
    golden.compare(container.path());
    let log = bed.log();
    assert!(!log.contains("must be restarted") && !log.contains("detaching stale mount"), "{log}");
}

#[tokio::test]
async fn a_nydusd_of_a_release_without_holders_serves_until_its_last_image_goes() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let programs = tempfile::tempdir().expect("a directory");
    let program = |name: &str, text: &str| {
        let path = programs.path().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{text}\nexec {} \"$@\"\n", nydusd.display())).expect("written");
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("ours");
        path
    };
    let old = program("old", "unset NYDUSD_FAILOVER");
    let later = format!(
        "[ $1 != --version ] || {{ {} --version | sed 's/Build Time:.*/Build Time: later/'; exit; }}",
        nydusd.display()
    );
    let new = program("new", &later);
    let mut bed = Bed::new(&old, &golden.template(), &[]).await;
    let image = pull(&mut bed, &golden, "one").await;
    let container = mounted(&bed.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let running = bed.nydusds();
    bed.stop().await;
    bed.use_nydusd(&new);
    bed.start().await;
    golden.compare(mounted(&bed.mounts("c").await.expect("mounts")).path());
    while !bed.log().contains("upgrade postponed") {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    assert_eq!((bed.nydusds(), bed.holders()), (running, Vec::new()));
    drop(container);
    bed.remove("c").await.expect("removed");
    bed.remove(&image).await.expect("removed");
    while !bed.nydusds().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let image = pull(&mut bed, &golden, "two").await;
    golden.compare(mounted(&bed.prepare("c", &image, labels(&[])).await.expect("prepared")).path());
    assert_eq!((bed.nydusds().len(), bed.holders().len()), (1, 1), "{}", bed.log());
}

#[tokio::test]
async fn containers_that_cannot_be_saved_are_named_and_new_ones_work() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::new(&nydusd, &golden.template(), &[]).await;
    let image = pull(&mut bed, &golden, "one").await;
    let _lost = mounted(&bed.prepare("some-container", &image, labels(&[])).await.expect("prepared"));
    let (old, holders) = (bed.nydusds(), bed.holders());
    assert_eq!((old.len(), holders.len()), (1, 1));
    // From nydusd's point of view, both die at once.
    signal(old[0], Signal::SIGSTOP);
    signal(holders[0], Signal::SIGKILL);
    signal(old[0], Signal::SIGKILL);
    until_another(&bed, &old).await;
    golden.compare(mounted(&bed.prepare("another", &image, labels(&[])).await.expect("prepared")).path());
    let log = bed.log();
    let named = log.lines().find(|line| line.contains("must be restarted")).expect("a line names them");
    assert!(named.contains("some-container"), "{named}");
}

#[tokio::test]
async fn a_socket_of_the_service_manager_is_used_and_stays() {
    let (program, path) = ("systemd-socket-activate", std::env::var_os("PATH").unwrap_or_default());
    if !std::env::split_paths(&path).any(|dir| dir.join(program).exists()) {
        assert!(std::env::var_os("CI").is_none(), "this test needs {program}, and in CI nothing may be skipped");
        println!("skipped: there is no {program}");
        return;
    }
    let mut bed = Bed::plain().await;
    bed.stop().await;
    let socket = bed.dir.path().join("s.sock");
    assert!(!socket.exists());
    let log = std::fs::File::options().append(true).open(bed.dir.path().join("log")).expect("opened");
    let mut command = Command::new(program);
    command.arg("--listen").arg(&socket).arg(env!("CARGO_BIN_EXE_containerd-nydus-grpc"));
    command.arg("--root").arg(bed.root()).arg("--address").arg(&socket).arg("--nydusd").arg(Path::new("/bin/true"));
    command.arg("--nydusd-config").arg(bed.dir.path().join("template.json")).arg("--log-to-stdout");
    let mut child =
        command.stdin(Stdio::null()).stdout(log.try_clone().expect("cloned")).stderr(log).spawn().expect("run");
    let begun = Instant::now();
    // The socket file exists shortly before it accepts connections.
    while !bed.log().contains("Listening on") {
        assert!(begun.elapsed() < Duration::from_secs(60), "{program} does not listen");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The first call activates the snapshotter.
    bed.reconnect();
    assert_eq!(bed.list(&[]).await.expect("answered").len(), 0);
    signal(Pid::from_raw(child.id().cast_signed()).as_raw(), Signal::SIGTERM);
    assert!(child.wait().expect("it is ours").success(), "{}", bed.log());
    assert!(socket.exists(), "it is the service manager's");
}

#[tokio::test]
async fn without_a_recover_policy_nydusd_has_no_holder_and_is_restarted_on_demand() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::unstarted(&nydusd, &golden.template(), &[]);
    bed.configure("[daemon]\nrecover_policy = \"none\"");
    bed.start().await;
    let image = pull(&mut bed, &golden, "one").await;
    bed.prepare("c", &image, labels(&[])).await.expect("prepared");
    assert!(bed.holders().is_empty());
    signal(bed.nydusds()[0], Signal::SIGKILL);
    until_logged(&bed, "restarts only on demand").await;
    assert!(bed.nydusds().is_empty());
    golden.compare(mounted(&bed.prepare("d", &image, labels(&[])).await.expect("prepared")).path());
}

#[tokio::test]
async fn nydusd_is_upgraded_under_a_container_by_a_restart_and_by_the_system_api() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::unstarted(&nydusd, &golden.template(), &[]);
    let (socket, newer) = (bed.dir.path().join("system.sock"), bed.dir.path().join("newer"));
    another_build(&nydusd, &newer);
    bed.configure(&format!("[system]\nenable = true\naddress = \"{}\"", socket.display()));
    bed.start().await;
    let image = pull(&mut bed, &golden, "one").await;
    let container = mounted(&bed.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let holder = HolderClient::of(&bed.root().join("socket/shared/api.sock"));
    let serving = || holder.status().expect("the holder answers").pid;

    let first = serving();
    bed.stop().await;
    bed.use_nydusd(&newer);
    bed.start().await;
    until_logged(&bed, "nydusd upgraded under running containers").await;
    let second = serving();
    assert_ne!(second, first);

    let upgrade = |program: &Path| upgrade(&socket, program);
    let answer = upgrade(&nydusd);
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert_ne!(serving(), second);
    assert!(!bed.log().contains("failover completed"), "an upgrade is not a crash: {}", bed.log());

    // This program passes the compatibility check and then fails.
    std::fs::write(&newer, format!("#!/bin/sh\nexec {} $1 $2\n", nydusd.display())).expect("written");
    let answer = upgrade(&newer);
    assert!(answer.starts_with("HTTP/1.1 500") && answer.contains("rolled back"), "{answer}");
    golden.compare(container.path());
}

#[tokio::test]
async fn an_upgrade_reaches_a_nydusd_that_has_just_died_or_cannot_start() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::unstarted(&nydusd, &golden.template(), &[]);
    let [socket, old, new] = ["system.sock", "old", "new"].map(|name| bed.dir.path().join(name));
    [&old, &new].iter().for_each(|program| another_build(&nydusd, program));
    bed.use_nydusd(&old);
    bed.configure(&format!("[system]\nenable = true\naddress = \"{}\"", socket.display()));
    bed.start().await;
    let image = pull(&mut bed, &golden, "one").await;
    let container = mounted(&bed.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let holder = HolderClient::of(&bed.root().join("socket/shared/api.sock"));
    let serving = || holder.status().expect("the holder answers").pid.expect("a nydusd serves");
    for (broken, program) in [(Some(&old), &new), (None, &nydusd)] {
        if let Some(broken) = broken {
            std::fs::set_permissions(broken, std::os::unix::fs::PermissionsExt::from_mode(0o644)).expect("ours");
        }
        signal(serving(), Signal::SIGKILL);
        let answer = upgrade(&socket, program);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert_eq!(std::fs::read_link(format!("/proc/{}/exe", serving())).ok(), program.canonicalize().ok());
    }
    assert!(upgrade(&socket, &old).starts_with("HTTP/1.1 500"));
    golden.compare(container.path());
}

#[tokio::test]
async fn nydusd_ends_with_the_snapshotter_only_without_images() {
    let Some(nydusd) = bed::nydusd() else { return };
    let Some(golden) = Golden::unpack() else { return };
    let mut bed = Bed::new(&nydusd, &golden.template(), &[]).await;
    let image = pull(&mut bed, &golden, "one").await;
    bed.view("v", &image).await.expect("mounted");
    bed.stop().await;
    assert_eq!(bed.nydusds().len(), 1);
    bed.start().await;
    for key in ["v", &image] {
        bed.remove(key).await.expect("removed");
    }
    until_logged(&bed, "image unmounted").await;
    bed.stop().await;
    assert!(bed.nydusds().is_empty(), "{}", bed.log());
}

/// Copies nydusd and appends a byte, which gives a different build with the same version.
fn another_build(nydusd: &Path, copy: &Path) {
    // Not in this process: a child of another test could inherit the open file, which prevents its execution.
    let copied = Command::new("sh").args(["-c", r#"cp "$0" "$1" && echo >> "$1""#]).arg(nydusd).arg(copy).status();
    assert!(copied.expect("sh runs").success());
}

fn upgrade(socket: &Path, program: &Path) -> String {
    let body = serde_json::json!({"nydusd_path": program}).to_string();
    let head = "PUT /api/v1/daemons/upgrade HTTP/1.1\r\nHost: localhost\r\nConnection: close";
    let mut connection = std::os::unix::net::UnixStream::connect(socket).expect("connected");
    write!(connection, "{head}\r\nContent-Length: {}\r\n\r\n{body}", body.len()).expect("sent");
    let mut answer = String::new();
    connection.read_to_string(&mut answer).expect("answered");
    answer
}

async fn until_logged(bed: &Bed, text: &str) {
    let begun = Instant::now();
    while !bed.log().contains(text) {
        assert!(begun.elapsed() < Duration::from_secs(120), "`{text}` is not logged");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
