//! A slow nydusd delays a container, and neither fails it nor is replaced. Time is the subject of all these tests.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use nix::sys::signal::Signal;

use super::fixture::{self, Fixture, mounted, none, signal};
use super::golden::{Golden, pull, ready};

const DELAY: Duration = Duration::from_secs(25);

/// Stops nydusd and its holder, which would replace it. The returned future resumes them after [`DELAY`].
fn starve(fixture: &Fixture) -> impl Future<Output = ()> + use<> {
    let processes = [fixture.nydusds(), fixture.holders()].concat();
    processes.iter().copied().for_each(fixture::suspend);
    async move {
        tokio::time::sleep(DELAY).await;
        for pid in processes {
            signal(pid, Signal::SIGCONT);
        }
    }
}

#[tokio::test]
#[ignore = "slow: nydusd is stopped for 25 s"]
async fn container_waits_for_slow_mount() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let one = pull(&mut fixture, &golden, "one").await;
    fixture.prepare("c", &one, none()).await.expect("prepared");
    let resume = starve(&fixture);
    let two = pull(&mut fixture, &golden, "two").await;
    let (prepared, ()) = tokio::join!(fixture.prepare("d", &two, none()), resume);
    golden.compare(mounted(&prepared.expect("prepared")).path());
}

#[tokio::test]
#[ignore = "slow: nydusd takes 25 s to start"]
async fn container_waits_for_slow_start() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let programs = tempfile::tempdir().expect("a directory");
    let slow = programs.path().join("slow");
    let script = format!(
        "#!/bin/sh\nsleep {}\nexec {} \"$@\"\n",
        DELAY.as_secs(),
        nydusd.display()
    );
    std::fs::write(&slow, script).expect("written");
    std::fs::set_permissions(&slow, std::fs::Permissions::from_mode(0o755)).expect("set");
    let mut fixture = Fixture::new(&slow, &golden.template(), &[]).await;
    let image = pull(&mut fixture, &golden, "one").await;
    golden.compare(mounted(&fixture.prepare("c", &image, none()).await.expect("prepared")).path());
}

#[tokio::test]
#[ignore = "slow: nydusd is stopped for 25 s"]
async fn slow_daemon_is_adopted() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, none()).await.expect("prepared"));
    let running = fixture.nydusds();
    fixture.kill();
    let resume = starve(&fixture);
    fixture.start().await;
    let (mounts, ()) = tokio::join!(fixture.mounts("c"), resume);
    golden.compare(mounted(&mounts.expect("mounts")).path());
    golden.compare(container.path());
    assert_eq!(fixture.nydusds(), running, "{}", fixture.log());
}

#[tokio::test]
#[ignore = "slow: the holder is stopped for 40 s"]
async fn slow_holder_keeps_containers() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let container = mounted(&fixture.prepare("c", &image, none()).await.expect("prepared"));

    // The first holder is nydusd's child, and the kernel would send it SIGHUP if nydusd died while it is stopped.
    let first = fixture.nydusds()[0];
    signal(first, Signal::SIGKILL);
    golden.compare(mounted(&fixture.mounts("c").await.expect("mounts")).path());
    let holder = fixture.holders()[0];
    fixture::suspend(holder);
    signal(fixture.nydusds()[0], Signal::SIGKILL);
    tokio::time::sleep(Duration::from_secs(40)).await;
    signal(holder, Signal::SIGCONT);

    golden.compare(container.path());
    assert!(!fixture.log().contains("must be restarted"), "{}", fixture.log());
}
