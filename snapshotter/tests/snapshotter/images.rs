//! The golden image, served by a real nydusd from a `localfs` backend.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::time::Duration;

use nix::sys::signal::Signal;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::wait;
use tonic::Code;

use crate::fixture::{self, Fixture, code, mounted, none, request, signal};
use crate::golden::{Golden, LAYERS, pull, ready};

#[tokio::test]
async fn container_reads_image_and_writes_upper() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let rafs = fixture.root().join("mnt/3");
    wait::until_async("a pulled image is mounted before a container asks for it", async || {
        fs::read_dir(&rafs).is_ok_and(|mut files| files.next().is_some())
    })
    .await
    .expect("in time");
    assert_eq!(fixture.nydusds().len(), 1);
    let mounts = fixture.prepare("c", &image, none()).await.expect("prepared");
    assert!(
        mounts[0].options.contains(&format!("lowerdir={}", rafs.display())),
        "{mounts:?}"
    );
    let at = mounted(&mounts);
    golden.compare(at.path());
    fs::write(at.path().join("new"), "x").expect("a container may write");
    assert!(!rafs.join("new").exists());
    drop(at);

    let config = fixture.root().join("config/shared/3/config.json");
    assert_eq!(config.metadata().expect("written").permissions().mode() & 0o777, 0o600);
    let text = fs::read_to_string(config).expect("read");
    let config: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(config["device"]["id"], "/3");
    assert_eq!(
        config["device"]["cache"]["config"]["work_dir"],
        fixture.root().join("cache").to_string_lossy().as_ref()
    );

    let view = mounted(&fixture.view("v", &image).await.expect("viewed"));
    golden.compare(view.path());
    fs::write(view.path().join("y"), "").expect_err("a view is read-only");
    drop(view);
    assert_eq!(fixture.nydusds().len(), 1, "one daemon for all");
    assert!(fixture.root().join("logs/shared/nydusd.log").exists());
}

#[tokio::test]
async fn concurrent_containers_share_daemon() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let one = pull(&mut fixture, &golden, "one").await;
    let two = pull(&mut fixture, &golden, "two").await;
    let calls = (0..12).map(|number| {
        let mut client = fixture.client.clone();
        let parent = if number % 2 == 0 { one.clone() } else { two.clone() };
        async move {
            client
                .prepare(request(&format!("c{number}"), &parent))
                .await
                .expect("prepared")
        }
    });
    futures::future::join_all(calls).await;
    assert_eq!(fixture.nydusds().len(), 1);
    for key in ["c0", "c1"] {
        golden.compare(mounted(&fixture.mounts(key).await.expect("mounts")).path());
    }
}

#[tokio::test]
async fn local_layers_stack_on_image() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    for (name, parent) in [("first", image.as_str()), ("second", "first")] {
        let key = format!("{name}-key");
        let at = mounted(&fixture.prepare(&key, parent, none()).await.expect("prepared"));
        fs::write(at.path().join(name), name).expect("written");
        drop(at);
        fixture.commit(name, &key, none()).await.expect("committed");
    }
    for mounts in [
        fixture.prepare("c", "second", none()).await,
        fixture.view("v", "second").await,
        fixture.view("w", "first").await,
    ] {
        let at = mounted(&mounts.expect("given"));
        golden.compare(at.path());
        assert_eq!(fs::read_to_string(at.path().join("first")).expect("read"), "first");
    }
    fixture.kill();
    fixture.start().await;
    let at = mounted(&fixture.mounts("c").await.expect("mounts"));
    assert_eq!(fs::read_to_string(at.path().join("second")).expect("read"), "second");

    // A hard link copies the file up, and the kernel finds the new name's inode number by a file handle.
    let number = |path: &Path| fs::metadata(path).expect("stat").ino();
    let file = at.path().join("m-keep/stay");
    let link = at.path().join("link");
    let before = number(&file);
    fs::hard_link(&file, &link).expect("linked");
    assert_eq!([number(&file), number(&link)], [before; 2]);
}

#[tokio::test]
async fn restart_adopts_running_daemon() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let mounts = fixture.prepare("c", &image, none()).await.expect("prepared");
    let at = mounted(&mounts);
    let before = fixture.nydusds();
    assert_eq!(before.len(), 1);
    for gentle in [true, false] {
        if gentle {
            fixture.stop().await;
        } else {
            fixture.kill();
        }
        golden.compare(at.path());
        fixture.start().await;
        assert_eq!(fixture.nydusds(), before);
        assert_eq!(fixture.mounts("c").await.expect("mounts"), mounts);
        golden.compare(at.path());
    }
    let again = fixture.prepare("d", &image, none()).await.expect("prepared");
    golden.compare(mounted(&again).path());
    assert_eq!(fixture.nydusds(), before);
}

#[tokio::test]
async fn dead_daemon_is_replaced() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let old = mounted(&fixture.prepare("c", &image, none()).await.expect("prepared"));
    for round in 0..3 {
        let before = fixture.nydusds();
        signal(before[0], Signal::SIGKILL);
        let root = fixture.root();
        wait::until_async("the dead mount answers with an error", async || {
            fs::read_dir(old.path()).is_err() || fs::read(old.path().join("deep")).is_err()
        })
        .await
        .expect("in time");
        wait::until_async("a new daemon mounts the image", async || {
            fs::read_dir(root.join("mnt/3")).is_ok_and(|entries| entries.count() > 0) && fixture.nydusds() != before
        })
        .await
        .expect("in time");
        let fresh = mounted(
            &fixture
                .prepare(&format!("d{round}"), &image, none())
                .await
                .expect("prepared"),
        );
        golden.compare(fresh.path());
    }
    assert_eq!(fixture.nydusds().len(), 1);
    drop(old);
    golden.compare(mounted(&fixture.mounts("c").await.expect("mounts")).path());
}

#[tokio::test]
async fn reboot_remounts_image() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let mounts = fixture.prepare("c", &image, none()).await.expect("prepared");
    fixture.kill();
    for pid in fixture.nydusds() {
        signal(pid, Signal::SIGKILL);
    }
    // Simulates a kill between deleting an image's record and its configuration.
    let unused = fixture.root().join("config/shared/63");
    fs::create_dir(&unused).expect("made");
    fs::write(unused.join("config.json"), "{}").expect("written");
    fixture.start().await;
    assert!(!unused.exists() && fixture.root().join("config/shared/3/config.json").exists());
    // The image is remounted without a request.
    let rafs = fixture.root().join("mnt/3");
    wait::until_async("mounting", async || {
        fs::read_dir(&rafs).is_ok_and(|found| found.count() > 0)
    })
    .await
    .expect("in time");
    assert_eq!(fixture.mounts("c").await.expect("mounts"), mounts);
    golden.compare(mounted(&mounts).path());
    assert_eq!(fixture.nydusds().len(), 1);
}

#[tokio::test]
async fn requests_are_served_during_recovery() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    fixture.prepare("c", &image, none()).await.expect("prepared");
    fixture.kill();
    for pid in fixture.nydusds() {
        signal(pid, Signal::SIGKILL);
    }
    // A nydusd that starts only once a file exists.
    let may = fixture.dir.path().join("may-begin");
    let slow = fixture.dir.path().join("slow");
    let starts = fixture.dir.path().join("starts");
    let nydusd = fixture::nydusd().expect("it was there");
    let script = format!(
        "#!/bin/sh\necho >>'{}'\nwhile [ ! -e '{}' ]; do sleep 0.05; done\nexec '{}' \"$@\"\n",
        starts.display(),
        may.display(),
        nydusd.display()
    );
    fs::write(&slow, script).expect("written");
    fs::set_permissions(&slow, fs::Permissions::from_mode(0o755)).expect("made executable");
    fixture.use_nydusd(&slow);
    fixture.start().await;
    fixture
        .prepare("plain", "", none())
        .await
        .expect("an image without nydusd");
    // The answer has come while the first start of nydusd was still waiting for its file.
    wait::until_async("the start of nydusd", async || starts.exists())
        .await
        .expect("in time");
    assert_eq!(fs::read_to_string(&starts).expect("written").lines().count(), 1);
    assert!(
        !fixture.log().contains("cannot restart nydusd"),
        "the request has waited until that start failed"
    );
    fs::write(may, "").expect("written");
    golden.compare(mounted(&fixture.mounts("c").await.expect("mounts")).path());
}

#[tokio::test]
async fn removal_unmounts_and_reclaims_cache() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let other = pull(&mut fixture, &golden, "two").await;
    for (key, parent) in [("c", &image), ("d", &other)] {
        let at = mounted(&fixture.prepare(key, parent, none()).await.expect("prepared"));
        golden.compare(at.path());
    }
    let cached = |fixture: &Fixture| {
        let entries = fs::read_dir(fixture.root().join("cache")).expect("there").flatten();
        entries
            .filter(|entry| {
                LAYERS
                    .iter()
                    .any(|blob| entry.file_name().to_string_lossy().starts_with(blob))
            })
            .count()
    };
    assert!(cached(&fixture) >= 2);
    let usage = fixture.usage("sha256:chain0").await.expect("measured");
    assert!(
        usage.size > 100_000,
        "a data layer uses what is cached of it: {usage:?}"
    );
    for key in ["c", "one/sha256:top"] {
        fixture.remove(key).await.expect("removed");
    }
    // Upstream's nydusd keeps an empty directory there.
    assert!(
        fs::read_dir(fixture.root().join("mnt/3")).map_or(true, |entries| entries.count() == 0),
        "unmounted"
    );
    assert!(!fixture.root().join("config/shared/3").exists());
    assert!(cached(&fixture) >= 2, "the other image uses the same blobs");
    golden.compare(mounted(&fixture.mounts("d").await.expect("mounts")).path());
    // A second nydusd that shares the directory holds this lock.
    let copy = fixture.root().join(format!("cache/{}.blob.data.1", LAYERS[0]));
    let lock = fs::File::create(&copy).expect("created");
    lock.lock().expect("locked");
    for key in ["d", "two/sha256:top", "sha256:chain1", "sha256:chain0"] {
        fixture.remove(key).await.expect("removed");
    }
    fixture.cleanup().await.expect("cleaned up");
    assert!(copy.exists(), "an open blob stays");
    drop(lock);
    wait::until_async("unused blobs are deleted", async || cached(&fixture) == 0)
        .await
        .expect("in time");
    assert_eq!(fixture.directories(), Vec::<String>::new());
    // The image can be pulled again.
    let image = pull(&mut fixture, &golden, "one").await;
    golden.compare(mounted(&fixture.prepare("c", &image, none()).await.expect("prepared")).path());
}

#[tokio::test]
async fn symlinked_root_keeps_daemon_across_restart() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &[]);
    // As long as the roots of distributions, for which socket paths exceed the address limit.
    let name = "d".repeat(89 - fixture.dir.path().as_os_str().len());
    fs::create_dir(fixture.dir.path().join(&name)).expect("made");
    std::os::unix::fs::symlink(name, fixture.root()).expect("linked");
    fixture.start().await;
    let image = pull(&mut fixture, &golden, "one").await;
    let at = mounted(&fixture.prepare("c", &image, none()).await.expect("prepared"));
    let before = fixture.nydusds();
    fixture.kill();
    fixture.start().await;
    assert_eq!(fixture.nydusds(), before, "{}", fixture.log());
    golden.compare(at.path());
}

#[tokio::test]
async fn dedicated_mode_runs_daemon_per_image() {
    let Some((mut fixture, golden)) = ready(&["--daemon-mode", "dedicated"]).await else {
        return;
    };
    let one = pull(&mut fixture, &golden, "one").await;
    let two = pull(&mut fixture, &golden, "two").await;
    for (key, image) in [("c", &one), ("d", &two)] {
        golden.compare(mounted(&fixture.prepare(key, image, none()).await.expect("prepared")).path());
    }
    let both = fixture.nydusds();
    assert_eq!(both.len(), 2);
    fixture.kill();
    fixture.start().await;
    assert_eq!(fixture.nydusds(), both);
    signal(both[0], Signal::SIGKILL);
    wait::until_async("it is replaced", async || {
        fixture.nydusds().len() == 2 && fixture.nydusds() != both
    })
    .await
    .expect("in time");
    for key in ["c", "d"] {
        golden.compare(mounted(&fixture.mounts(key).await.expect("mounts")).path());
    }
    for key in ["c", "one/sha256:top"] {
        fixture.remove(key).await.expect("removed");
    }
    wait::until_async("its daemon ends", async || fixture.nydusds().len() == 1)
        .await
        .expect("in time");
    golden.compare(mounted(&fixture.mounts("d").await.expect("mounts")).path());
}

#[tokio::test]
async fn broken_image_fails_cleanly() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let boot = fixture.root().join("snapshots/3/fs/image/image.boot");
    fs::write(&boot, "rubbish").expect("written");
    let error = fixture
        .prepare("c", &image, none())
        .await
        .expect_err("there is nothing to mount");
    assert!(error.message().contains("image.boot"), "{error}");
    assert_eq!(
        code(fixture.stat("c").await),
        Code::NotFound,
        "a failed call leaves no record"
    );
    fs::copy(golden.image().join("bootstrap"), &boot).expect("copied");
    golden.compare(mounted(&fixture.prepare("c", &image, none()).await.expect("good again")).path());
}

#[tokio::test]
async fn plain_snapshots_work_without_daemon() {
    if !needs::met(&[Need::Root]) {
        return;
    }
    let golden = Golden::unpack();
    let mut fixture = Fixture::new(Path::new("/bin/false"), &golden.template(), &[]).await;
    let image = pull(&mut fixture, &golden, "one").await;
    assert_eq!(code(fixture.prepare("c", &image, none()).await), Code::Unavailable);
    fixture.prepare("p", "", none()).await.expect("prepared");
    fixture.kill();
    fixture.start().await;
    fixture.remove("p").await.expect("removed");
}

#[tokio::test]
#[ignore = "slow: a mount times out after two minutes"]
async fn hung_daemon_times_out_and_is_replaced() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let one = pull(&mut fixture, &golden, "one").await;
    fixture.prepare("c", &one, none()).await.expect("prepared");
    let stuck = fixture.nydusds();
    // The holder would replace nydusd before the call times out.
    let holder = fixture.holders()[0];
    fixture::suspend(holder);
    fixture::suspend(stuck[0]);
    let two = pull(&mut fixture, &golden, "two").await;
    assert_eq!(code(fixture.prepare("d", &two, none()).await), Code::Unavailable);
    fixture
        .prepare("p", "", none())
        .await
        .expect("plain snapshots do not wait for it");
    signal(holder, Signal::SIGCONT);
    fixture.kill();
    // The kernel resumes a stopped process whose parent has exited, and kills it unless it ignores SIGHUP (as under
    // nohup).
    signal(stuck[0], Signal::SIGSTOP);
    fixture.start().await;
    for (key, image) in [("e", &one), ("f", &two)] {
        golden.compare(mounted(&fixture.prepare(key, image, none()).await.expect("prepared")).path());
    }
    assert!(
        !fixture.nydusds().contains(&stuck[0]),
        "a hung daemon is replaced before images are mounted"
    );
}

#[tokio::test]
async fn removal_after_kill_leaves_no_mount() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    for round in 0..3 {
        let image = pull(&mut fixture, &golden, &format!("r{round}")).await;
        let mut client = fixture.client.clone();
        let parent = image.clone();
        let asked = tokio::spawn(async move { client.prepare(request("c", &parent)).await.is_ok() });
        // Time is the subject: each round kills at another moment, and any must be safe.
        tokio::time::sleep(Duration::from_millis(30 * (round + 1))).await;
        fixture.kill();
        let acked = asked.await.expect("the task ends with the server");
        fixture.start().await;
        let known = fixture.stat("c").await.is_ok();
        assert!(known || !acked, "an acknowledged call is recorded");
        if known {
            fixture.remove("c").await.expect("removed");
        }
        fixture.remove(&image).await.expect("removed");
        fixture.cleanup().await.expect("cleaned up");
        let left = fs::read_dir(fixture.root().join("mnt")).expect("there").count();
        assert_eq!(left, 0, "round {round}: an image is still mounted");
    }
}

#[tokio::test]
async fn user_namespace_maps_lazy_image() {
    let Some((mut fixture, golden)) = ready(&[]).await else {
        return;
    };
    let image = pull(&mut fixture, &golden, "one").await;
    let plain = mounted(&fixture.prepare("plain", &image, none()).await.expect("prepared"));
    let users = "0:100000:10,10:300000:65526";
    let groups = "0:200000:65536";
    let map = fixture::labels(&[
        ("containerd.io/snapshot/uidmapping", users),
        ("containerd.io/snapshot/gidmapping", groups),
    ]);
    let mounts = fixture.prepare("mapped", &image, map.clone()).await.expect("prepared");
    let mapped = mounted(&mounts);
    // Unmapped IDs become the overflow ID.
    let outer = |id: u32, first: u32| if id < 65536 { first + id } else { 65534 };
    let user = |id: u32| outer(id, if id < 10 { 100_000 } else { 299_990 });
    let mut looked = 0;
    let mut left = vec![Path::new("").to_path_buf()];
    while let Some(path) = left.pop() {
        let [inner, shown] = [&plain, &mapped].map(|at| at.path().join(&path).symlink_metadata().expect("there"));
        let expected = (user(inner.uid()), outer(inner.gid(), 200_000));
        assert_eq!((shown.uid(), shown.gid()), expected, "{}", path.display());
        looked += 1;
        if inner.is_dir() {
            let entries = fs::read_dir(plain.path().join(&path)).expect("read");
            left.extend(entries.map(|entry| path.join(entry.expect("read").file_name())));
        }
    }
    assert!(looked > 10, "only {looked} entries were compared");

    // Layers on top of the image get the same mapping.
    let at = mounted(&fixture.prepare("more", &image, none()).await.expect("prepared"));
    fs::write(at.path().join("added"), "").expect("written");
    drop(at);
    fixture.commit("topped", "more", none()).await.expect("committed");
    let topped = mounted(&fixture.prepare("t", "topped", map.clone()).await.expect("prepared"));
    let owner = |name: &str| topped.path().join(name).metadata().expect("there").uid();
    assert_eq!([owner("added"), owner("")], [100_000; 2]);
    drop(topped);

    // The mapping is the same after a restart and for another container.
    fixture.kill();
    fixture.start().await;
    assert_eq!(fixture.mounts("mapped").await.expect("mounts"), mounts);
    let other = mounted(&fixture.prepare("other", &image, map).await.expect("prepared"));
    assert_eq!(other.path().metadata().expect("there").uid(), 100_000);
}

#[tokio::test]
async fn state_is_private_in_shared_root() {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    for mode in ["shared", "dedicated"] {
        let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &["--daemon-mode", mode]);
        let root = fixture.root();
        fs::create_dir(&root).expect("made");
        fs::write(root.join("metadata.redb"), "").expect("written");
        for (name, mode) in [("", 0o755), ("metadata.redb", 0o644)] {
            fs::set_permissions(root.join(name), fs::Permissions::from_mode(mode)).expect("set");
        }
        fixture.start().await;
        let image = pull(&mut fixture, &golden, "one").await;
        golden.compare(mounted(&fixture.prepare("c", &image, none()).await.expect("prepared")).path());

        assert_eq!(
            root.metadata().expect("there").mode() & 0o777,
            0o755,
            "the root may be shared"
        );
        for name in ["metadata.redb", "mnt", "snapshots", "config", "logs", "cache"] {
            assert_eq!(
                root.join(name).metadata().expect(name).mode() & 0o077,
                0,
                "{mode}: {name}"
            );
        }
    }
}
