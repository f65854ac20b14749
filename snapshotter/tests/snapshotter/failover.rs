//! Containers outlive nydusd, its holder and the snapshotter.

use std::io::{Read as _, Write as _};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use nix::sys::signal::Signal;
use nix::unistd::Pid;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::wait;
use nydusd_api::holder::HolderClient;

use super::fixture::{self, Fixture, labels, mounted, signal};
use super::golden::{Golden, pull, ready};

/// Waits for a nydusd process that is not in `old`.
async fn wait_for_new_nydusd(fixture: &Fixture, old: &[i32]) {
    wait::until_async("a new nydusd", async || {
        fixture.nydusds().iter().any(|pid| !old.contains(pid))
    })
    .await
    .expect("in time");
}

#[tokio::test]
async fn container_survives_kills() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    for (nydusd, snapshotter) in [(true, false), (true, true), (false, true), (true, true)] {
        let old = fixture.nydusds();
        assert_eq!(old.len(), 1);
        if snapshotter {
            fixture.kill();
        }
        if nydusd {
            signal(old[0], Signal::SIGKILL);
            wait_for_new_nydusd(&fixture, &old).await;
        }
        // Reads need only nydusd.
        golden.compare(container.path());
        if snapshotter {
            fixture.start().await;
        }
        golden.compare(mounted(&fixture.mounts("c").await.expect("mounts")).path());
    }
    let log = fixture.log();
    assert!(
        !log.contains("must be restarted") && !log.contains("detaching stale mount"),
        "{log}"
    );
    assert_eq!(fixture.nydusds().len(), 1);
}

#[tokio::test]
async fn live_successor_survives_holder_death() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let old = fixture.nydusds();
    let snapshotter = fixture.pid();
    fixture::suspend(snapshotter);
    signal(old[0], Signal::SIGKILL);
    let holder = HolderClient::of(&fixture.root().join("socket/shared/api.sock"));
    let has_successor = || {
        holder
            .status()
            .is_ok_and(|status| status.serving && status.pid != Some(old[0]))
    };
    wait::until_async("a successor", async || has_successor())
        .await
        .expect("in time");
    // The snapshotter resumes before the new nydusd can start another holder.
    let new = fixture.nydusds();
    fixture::suspend(new[0]);
    fixture
        .holders()
        .into_iter()
        .for_each(|holder| signal(holder, Signal::SIGKILL));
    signal(snapshotter, Signal::SIGCONT);
    let resume = async {
        // Time is the subject: nydusd is silent for longer than the supervisor's interval.
        tokio::time::sleep(Duration::from_millis(700)).await;
        signal(new[0], Signal::SIGCONT);
    };
    let (another, ()) = tokio::join!(fixture.prepare("another", &image, labels(&[])), resume);
    golden.compare(mounted(&another.expect("prepared")).path());
    golden.compare(container.path());
    assert_eq!(fixture.nydusds(), new, "{}", fixture.log());
}

#[tokio::test]
async fn death_during_adoption_fails_over() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let old = fixture.nydusds();
    fixture.kill();
    // nydusd receives the request and dies before it responds.
    fixture::suspend(old[0]);
    fixture.start().await;
    let socket = fixture.root().join("socket/shared/api.sock");
    wait::until_async("the snapshotter's call", async || has_pending_connection(&socket))
        .await
        .expect("in time");
    signal(old[0], Signal::SIGKILL);
    golden.compare(mounted(&fixture.mounts("c").await.expect("mounts")).path());
    golden.compare(container.path());
    let log = fixture.log();
    assert!(
        !log.contains("must be restarted") && !log.contains("detaching stale mount"),
        "{log}"
    );
}

#[tokio::test]
async fn holderless_nydusd_serves_until_unused() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let programs = tempfile::tempdir().expect("a directory");
    let program = |name: &str, text: &str| {
        let path = programs.path().join(name);
        std::fs::write(&path, format!("#!/bin/sh\n{text}\nexec {} \"$@\"\n", nydusd.display())).expect("written");
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o755)).expect("set");
        path
    };
    let old = program("old", "unset NYDUSD_FAILOVER");
    let later = format!(
        "[ $1 != --version ] || {{ {} --version | sed 's/Build Time:.*/Build Time: later/'; exit; }}",
        nydusd.display()
    );
    let new = program("new", &later);
    let mut fixture = Fixture::new(&old, &golden.template(), &[]).await;
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let running = fixture.nydusds();
    fixture.stop().await;
    fixture.use_nydusd(&new);
    fixture.start().await;
    golden.compare(mounted(&fixture.mounts("c").await.expect("mounts")).path());
    fixture.wait_for_log("upgrade postponed").await;
    assert_eq!((fixture.nydusds(), fixture.holders()), (running, Vec::new()));
    drop(container);
    fixture.remove("c").await.expect("removed");
    fixture.remove(&image).await.expect("removed");
    wait::until_async("the end of nydusd", async || fixture.nydusds().is_empty())
        .await
        .expect("in time");
    let image = pull(&mut fixture, &golden, "two").await;
    golden.compare(mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared")).path());
    assert_eq!(
        (fixture.nydusds().len(), fixture.holders().len()),
        (1, 1),
        "{}",
        fixture.log()
    );
}

#[tokio::test]
async fn lost_containers_are_logged() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let _lost = mounted(
        &fixture
            .prepare("some-container", &image, labels(&[]))
            .await
            .expect("prepared"),
    );
    let old = fixture.nydusds();
    let holders = fixture.holders();
    assert_eq!((old.len(), holders.len()), (1, 1));
    // From nydusd's point of view, both die at once.
    fixture::suspend(old[0]);
    signal(holders[0], Signal::SIGKILL);
    signal(old[0], Signal::SIGKILL);
    wait_for_new_nydusd(&fixture, &old).await;
    golden.compare(mounted(&fixture.prepare("another", &image, labels(&[])).await.expect("prepared")).path());
    let log = fixture.log();
    let named = log
        .lines()
        .find(|line| line.contains("must be restarted"))
        .expect("a line names them");
    assert!(named.contains("some-container"), "{named}");
}

#[tokio::test]
async fn activated_socket_is_used_and_kept() {
    let program = "systemd-socket-activate";
    if !needs::met(&[Need::Program(program)]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    fixture.stop().await;
    let socket = fixture.dir.path().join("s.sock");
    assert!(!socket.exists());
    let log = std::fs::File::options()
        .append(true)
        .open(fixture.dir.path().join("log"))
        .expect("opened");
    let mut command = Command::new(program);
    command
        .arg("--listen")
        .arg(&socket)
        .arg(env!("CARGO_BIN_EXE_containerd-nydus-grpc"));
    command
        .arg("--root")
        .arg(fixture.root())
        .arg("--address")
        .arg(&socket)
        .arg("--nydusd")
        .arg(Path::new("/bin/true"));
    command
        .arg("--nydusd-config")
        .arg(fixture.dir.path().join("template.json"))
        .arg("--log-to-stdout");
    command.arg("--config").arg(fixture.config());
    let mut child = command
        .stdin(Stdio::null())
        .stdout(log.try_clone().expect("cloned"))
        .stderr(log)
        .spawn()
        .expect("run");
    // The socket file exists shortly before it accepts connections.
    fixture.wait_for_log("Listening on").await;
    // The first call activates the snapshotter.
    fixture.reconnect();
    assert_eq!(fixture.list(&[]).await.expect("answered").len(), 0);
    signal(Pid::from_raw(child.id().cast_signed()).as_raw(), Signal::SIGTERM);
    assert!(child.wait().expect("a child process").success(), "{}", fixture.log());
    assert!(socket.exists(), "it is the service manager's");
}

#[tokio::test]
async fn policy_none_restarts_on_demand() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &[]);
    fixture.configure("[daemon]\nrecover_policy = \"none\"");
    fixture.start().await;
    let image = pull(&mut fixture, &golden, "one").await;
    fixture.prepare("c", &image, labels(&[])).await.expect("prepared");
    assert!(fixture.holders().is_empty());
    signal(fixture.nydusds()[0], Signal::SIGKILL);
    fixture.wait_for_log("restarts only on demand").await;
    assert!(fixture.nydusds().is_empty());
    golden.compare(mounted(&fixture.prepare("d", &image, labels(&[])).await.expect("prepared")).path());
}

#[tokio::test]
async fn restart_and_api_upgrade_nydusd() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &[]);
    let socket = fixture.dir.path().join("system.sock");
    let newer = fixture.dir.path().join("newer");
    another_build(&nydusd, &newer);
    fixture.configure(&format!("[system]\nenable = true\naddress = \"{}\"", socket.display()));
    fixture.start().await;
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let holder = HolderClient::of(&fixture.root().join("socket/shared/api.sock"));
    let serving = || holder.status().expect("the holder answers").pid;

    let first = serving();
    fixture.stop().await;
    fixture.use_nydusd(&newer);
    fixture.start().await;
    fixture.wait_for_log("nydusd upgraded under running containers").await;
    let second = serving();
    assert_ne!(second, first);

    let upgrade = |program: &Path| upgrade(&socket, program);
    let answer = upgrade(&nydusd);
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert_ne!(serving(), second);
    assert!(
        !fixture.log().contains("failover completed"),
        "an upgrade is not a crash: {}",
        fixture.log()
    );

    // This program passes the compatibility check and then fails.
    std::fs::write(&newer, format!("#!/bin/sh\nexec {} $1 $2\n", nydusd.display())).expect("written");
    let answer = upgrade(&newer);
    assert!(
        answer.starts_with("HTTP/1.1 500") && answer.contains("rolled back"),
        "{answer}"
    );
    golden.compare(container.path());
}

#[tokio::test]
async fn upgrade_replaces_dead_or_broken_nydusd() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &[]);
    let [socket, old, new] = ["system.sock", "old", "new"].map(|name| fixture.dir.path().join(name));
    [&old, &new].iter().for_each(|program| another_build(&nydusd, program));
    fixture.use_nydusd(&old);
    fixture.configure(&format!("[system]\nenable = true\naddress = \"{}\"", socket.display()));
    fixture.start().await;
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, labels(&[])).await.expect("prepared"));
    let holder = HolderClient::of(&fixture.root().join("socket/shared/api.sock"));
    let serving = || {
        holder
            .status()
            .expect("the holder answers")
            .pid
            .expect("a nydusd serves")
    };
    for (broken, program) in [(Some(&old), &new), (None, &nydusd)] {
        if let Some(broken) = broken {
            std::fs::set_permissions(broken, std::os::unix::fs::PermissionsExt::from_mode(0o644)).expect("set");
        }
        signal(serving(), Signal::SIGKILL);
        let answer = upgrade(&socket, program);
        assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
        assert_eq!(
            std::fs::read_link(format!("/proc/{}/exe", serving())).ok(),
            program.canonicalize().ok()
        );
    }
    assert!(upgrade(&socket, &old).starts_with("HTTP/1.1 500"));
    golden.compare(container.path());
}

#[tokio::test]
async fn shutdown_stops_only_unused_nydusd() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    fixture.view("v", &image).await.expect("mounted");
    fixture.stop().await;
    assert_eq!(fixture.nydusds().len(), 1);
    fixture.start().await;
    for key in ["v", &image] {
        fixture.remove(key).await.expect("removed");
    }
    fixture.settle().await;
    fixture.stop().await;
    assert!(fixture.nydusds().is_empty(), "{}", fixture.log());
}

/// Copies nydusd and appends a byte, which gives a different build with the same version.
fn another_build(nydusd: &Path, copy: &Path) {
    // Not in this process: a child of another test could inherit the open file, which prevents its execution.
    let copied = Command::new("sh")
        .args(["-c", r#"cp "$0" "$1" && echo >> "$1""#])
        .arg(nydusd)
        .arg(copy)
        .status();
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

/// Returns whether a connection to `socket` waits to be accepted.
fn has_pending_connection(socket: &Path) -> bool {
    const STATE_COLUMN: usize = 5;
    const CONNECTING: &str = "02";
    let table = std::fs::read("/proc/net/unix").expect("read");
    let table = String::from_utf8_lossy(&table);
    let mut rows = table
        .lines()
        .filter(|row| row.contains(socket.to_str().expect("UTF-8")));
    rows.any(|row| row.split_whitespace().nth(STATE_COLUMN) == Some(CONNECTING))
}
