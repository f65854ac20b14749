//! Disk faults below the root: acknowledged calls stay durable, errors name their cause, and service resumes when the
//! disk recovers.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::fixture::{self, Fixture, labels, localfs_template, mounted};
use crate::golden::{Golden, unpack_as};
use containerd_snapshots::api::snapshots::v1::{Info, Kind};
use nydus_test_support::disk::Disk;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::wait;
use tonic::{Code, Status};

/// Debian's path of libfaketime.
const FAKETIME: &str = "faketime/libfaketimeMT.so.1";

/// Starts a snapshotter whose root is a separate disk.
async fn fixture_on_disk() -> Option<(Fixture, Disk)> {
    if !needs::met(&[Need::Root, Need::Program("mkfs.ext4")]) {
        return None;
    }
    let mut fixture = Fixture::unstarted(
        Path::new("/bin/true"),
        &localfs_template(Path::new("/nonexistent")),
        &[],
    );
    let disk = Disk::mount(&fixture.root(), 16).expect("mounted");
    fixture.start().await;
    Some((fixture, disk))
}

/// Commits a layer with one file, as containerd does.
async fn layer(fixture: &mut Fixture, name: &str) -> Result<(), Status> {
    let key = format!("{name}-key");
    let mounts = fixture.prepare(&key, "", labels(&[])).await?;
    fs::write(Path::new(&mounts[0].source).join("file"), name).ok();
    fixture.commit(name, &key, labels(&[])).await
}

/// Checks that every acknowledged snapshot exists, and that every record has its directory.
async fn check(fixture: &mut Fixture, acked: &BTreeSet<String>) {
    let listed = fixture.list(&[]).await.expect("listed");
    let names: BTreeSet<String> = listed.iter().map(|info| info.name.clone()).collect();
    let missing: Vec<_> = acked.difference(&names).collect();
    assert!(
        missing.is_empty(),
        "{missing:?} were acknowledged and are missing:\n{}",
        fixture.log()
    );
    for info in listed {
        let key = format!("look-{}", info.name);
        if info.kind() == Kind::Committed {
            // Layer files are not synced. If they were lost, the error must name the fix.
            match fixture.view(&key, &info.name).await {
                Ok(mounts) => drop(mounted(&mounts)),
                Err(status) => {
                    assert!(status.message().contains("pull it again"), "{status:?}");
                    continue;
                }
            }
            fixture.remove(&key).await.expect("removed");
        }
    }
}

fn assert_names_cause(status: &Status, reason: &str) {
    let text = status.message();
    assert!(text.contains(reason), "{status:?}");
    assert!(
        text.contains("metadata.redb") || text.contains("/snapshots"),
        "what failed is not named: {status:?}"
    );
}

#[tokio::test]
async fn full_disk_recovers_without_restart() {
    let Some((mut fixture, _disk)) = fixture_on_disk().await else {
        return;
    };
    let mut acked = BTreeSet::new();
    layer(&mut fixture, "before").await.expect("there is room");
    acked.insert("before".to_owned());
    let filler = fixture.root().join("filler");
    let mut file = fs::File::create(&filler).expect("made");
    while std::io::Write::write_all(&mut file, &[7; 4096]).is_ok() {}
    drop(file);
    let refused = loop {
        let name = format!("full-{}", acked.len());
        match layer(&mut fixture, &name).await {
            Ok(()) => acked.insert(name),
            Err(status) => break status,
        };
        assert!(acked.len() < 3000, "the disk is never full");
    };
    assert_names_cause(&refused, "No space left");
    assert_eq!(refused.code(), Code::Unknown);
    fs::remove_file(&filler).expect("removed");
    layer(&mut fixture, "after").await.expect("there is room again");
    acked.insert("after".to_owned());
    check(&mut fixture, &acked).await;
    fixture.kill();
    fixture.start().await;
    check(&mut fixture, &acked).await;
}

#[tokio::test]
async fn read_only_disk_is_reported_and_recovers() {
    let Some((mut fixture, mut disk)) = fixture_on_disk().await else {
        return;
    };
    let mut acked = BTreeSet::new();
    for number in 0..5 {
        layer(&mut fixture, &format!("layer-{number}")).await.expect("made");
        acked.insert(format!("layer-{number}"));
    }
    disk.find_error().expect("injected");
    let refused = layer(&mut fixture, "late").await.expect_err("nothing can be written");
    assert_names_cause(&refused, "Read-only file system");
    fixture.kill();
    disk.start_again().expect("mounted");
    fixture.start().await;
    check(&mut fixture, &acked).await;
    layer(&mut fixture, "late").await.expect("made");
}

/// Makes system calls of a process fail or stall until dropped.
pub(crate) struct FaultInjection(Child);

impl FaultInjection {
    pub(crate) fn attach(pid: i32, calls: &str, fault: &str) -> Self {
        let inject = format!("inject={calls}:{fault}");
        let mut strace = Command::new("strace");
        strace.args([
            "-f",
            "-q",
            "-p",
            &pid.to_string(),
            "-e",
            &format!("trace={calls}"),
            "-e",
            &inject,
            "-o",
            "/dev/null",
        ]);
        let child = strace
            .stdin(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("strace starts");
        // strace attaches to one thread after another.
        let untraced = |task: fs::DirEntry| {
            fs::read_to_string(task.path().join("status")).is_ok_and(|text| text.contains("TracerPid:\t0"))
        };
        let tasks = || fs::read_dir(format!("/proc/{pid}/task")).expect("it runs").flatten();
        wait::until("strace to attach", || !tasks().any(untraced)).expect("in time");
        Self(child)
    }
}

impl Drop for FaultInjection {
    fn drop(&mut self) {
        fixture::signal(
            i32::try_from(self.0.id()).expect("small"),
            nix::sys::signal::Signal::SIGINT,
        );
        let _ = self.0.wait();
    }
}

#[tokio::test]
async fn slow_disk_delays_commit_not_remove() {
    if !needs::met(&[Need::Root, Need::Program("strace")]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    layer(&mut fixture, "old").await.expect("made");
    fixture.prepare("slow", "", labels(&[])).await.expect("prepared");
    {
        let _slow = FaultInjection::attach(fixture.pid(), "fdatasync,fsync", "delay_enter=6000000:when=1");
        fixture
            .commit("late", "slow", labels(&[]))
            .await
            .expect("it takes as long as the disk");
    }
    {
        let _slow = FaultInjection::attach(fixture.pid(), "unlinkat", "delay_enter=20000000");
        fixture.remove("old").await.expect("removed");
        fixture.prepare("new", "", labels(&[])).await.expect("prepared");
        assert!(
            fixture.directories().iter().any(|name| name.starts_with("rm-")),
            "{:?}",
            fixture.directories()
        );
    }
    fixture.cleanup().await.expect("cleaned up");
    assert_eq!(fixture.directories().len(), 2, "its space is free");
}

#[tokio::test]
async fn io_errors_keep_acked_snapshots() {
    if !needs::met(&[Need::Root, Need::Program("strace")]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    let mut acked = BTreeSet::new();
    // For each kind of call that the database makes, first some fail and then all.
    for (round, (calls, when)) in [
        ("fdatasync,fsync", "2+2"),
        ("fdatasync,fsync", "1+"),
        ("pwrite64", "3+3"),
        ("pwrite64", "1+"),
    ]
    .into_iter()
    .enumerate()
    {
        let mut failed = 0;
        {
            let _injected = FaultInjection::attach(fixture.pid(), calls, &format!("error=EIO:when={when}"));
            for number in 0..12 {
                let name = format!("{round}-{number}");
                match layer(&mut fixture, &name).await {
                    Ok(()) => {
                        acked.insert(name);
                    }
                    Err(status) => {
                        failed += 1;
                        assert!(
                            matches!(status.code(), Code::Unknown | Code::NotFound | Code::AlreadyExists),
                            "{status:?}"
                        );
                    }
                }
            }
        }
        assert!(failed > 0, "no {calls} failed");
        let name = format!("{round}-after");
        layer(&mut fixture, &name)
            .await
            .expect("the disk has recovered, without a restart");
        acked.insert(name);
        check(&mut fixture, &acked).await;
        assert!(!fixture.log().contains("panicked"), "{}", fixture.log());
    }
    fixture.kill();
    fixture.start().await;
    check(&mut fixture, &acked).await;
}

#[tokio::test]
async fn power_cut_keeps_acked_snapshots() {
    let Some((mut fixture, mut disk)) = fixture_on_disk().await else {
        return;
    };
    let mut acked = BTreeSet::new();
    for round in 0..4 {
        for number in 0..3 + round {
            let name = format!("{round}-{number}");
            layer(&mut fixture, &name).await.expect("made");
            acked.insert(name);
        }
        fixture
            .prepare(&format!("{round}-active"), "", labels(&[]))
            .await
            .expect("prepared");
        acked.insert(format!("{round}-active"));
        disk.cut_power().expect("injected");
        layer(&mut fixture, "lost").await.expect_err("there is no disk");
        fixture.kill();
        disk.start_again().expect("mounted");
        fixture.start().await;
        check(&mut fixture, &acked).await;
        let active = fixture.mounts(&format!("{round}-active")).await.expect("mounts");
        let at = mounted(&active);
        fs::write(at.path().join("new"), "x").expect("a container may write");
    }
}

#[tokio::test]
async fn power_cut_keeps_bootstrap_and_its_neighbours() {
    if !needs::met(&[Need::Program("mkfs.ext4")]) {
        return;
    }
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    // Nothing is mounted ahead then, which would keep the disk busy.
    let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &["--daemon-mode", "dedicated"]);
    let mut disk = Disk::mount(&fixture.root(), 32).expect("mounted");
    fixture.start().await;
    let (key, boot) = unpack_as(&mut fixture, &golden, "one", &[]).await;
    let table = fixture.root().join("snapshots/3/fs/image/table");
    fs::write(&table, "chunks").expect("written");
    fixture.commit("image", &key, boot).await.expect("committed");
    fixture.settle().await;

    disk.cut_power().expect("injected");
    fixture.kill();
    disk.start_again().expect("mounted");
    fixture.start().await;
    assert_eq!(fs::read_to_string(table).expect("read"), "chunks");
    let mounts = fixture.prepare("c", "image", labels(&[])).await.expect("prepared");
    golden.compare(mounted(&mounts).path());
}

#[tokio::test]
async fn clock_jump_changes_only_timestamps() {
    let library = ["/usr/lib/x86_64-linux-gnu", "/usr/lib/aarch64-linux-gnu"].map(|dir| Path::new(dir).join(FAKETIME));
    let Some(library) = library.into_iter().find(|path| path.exists()) else {
        needs::skip(FAKETIME);
        return;
    };
    if !needs::met(&[Need::Root]) {
        return;
    }
    let mut fixture = Fixture::unstarted(
        Path::new("/bin/true"),
        &localfs_template(Path::new("/nonexistent")),
        &[],
    );
    let clock = fixture.dir.path().join("clock");
    fs::write(&clock, "+0").expect("written");
    fixture.environment = [
        ("LD_PRELOAD", library.to_str().expect("text")),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().expect("text")),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .to_vec();
    fixture.start().await;
    let mut acked = BTreeSet::new();
    let mut latest_created = 0;
    for (number, jump) in ["+0", "+1d", "-1d", "+0"].into_iter().enumerate() {
        fs::write(&clock, jump).expect("written");
        let name = format!("layer-{number}");
        layer(&mut fixture, &name).await.expect("made");
        acked.insert(name.clone());
        let before = fixture.stat(&name).await.expect("known");
        latest_created = latest_created.max(before.created_at.as_ref().map_or(0, |time| time.seconds));
        fs::write(&clock, "-2d").expect("written");
        let after = fixture.update(before.clone(), &["labels"]).await.expect("updated");
        let moment = |info: &Info| info.updated_at.as_ref().map(|time| (time.seconds, time.nanos));
        assert!(moment(&after) > moment(&before), "the time of a change went back");
        check(&mut fixture, &acked).await;
    }
    let now = std::time::UNIX_EPOCH.elapsed().expect("after 1970").as_secs();
    assert!(
        u64::try_from(latest_created).expect("positive") > now + 80_000,
        "the clock of the program did not jump"
    );
}

#[tokio::test]
async fn sync_remove_waits_for_deletion() {
    if !needs::met(&[Need::Root, Need::Program("strace")]) {
        return;
    }
    let mut fixture = Fixture::unstarted(
        Path::new("/bin/true"),
        &localfs_template(Path::new("/nonexistent")),
        &[],
    );
    fixture.configure("[snapshot]\nsync_remove = true");
    fixture.start().await;
    layer(&mut fixture, "old").await.expect("made");
    // A background removal would still be running.
    let _slow = FaultInjection::attach(fixture.pid(), "unlinkat", "delay_enter=200000");
    fixture.remove("old").await.expect("removed");
    assert_eq!(fixture.directories(), Vec::<String>::new());
}
