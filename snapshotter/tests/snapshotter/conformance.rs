//! The behavior that containerd's snapshotter test suite expects, over the real socket.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use crate::fixture::{self, Fixture, code, labels, mounted, none, request};
use containerd_snapshots::api::snapshots::v1::Kind;
use containerd_snapshots::api::types::Mount;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::wait;
use tonic::Code;

const TARGET: &str = "containerd.io/snapshot.ref";
const DATA: &str = "containerd.io/snapshot/nydus-blob";

/// Commits a layer with the files `name` and `top`, which both contain the name.
async fn layer(fixture: &mut Fixture, name: &str, parent: &str) {
    let key = format!("{name}-key");
    let mounts = fixture.prepare(&key, parent, none()).await.expect("prepared");
    let at = mounted(&mounts);
    fs::write(at.path().join(name), name).expect("written");
    fs::write(at.path().join("top"), name).expect("written");
    drop(at);
    fixture.commit(name, &key, none()).await.expect("committed");
}

#[tokio::test]
async fn layers_stack_and_writes_stay_private() {
    if !needs::met(&[Need::Root]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    for (name, parent) in [("one", ""), ("two", "one"), ("three", "two")] {
        layer(&mut fixture, name, parent).await;
    }
    let mounts = fixture.prepare("container", "three", none()).await.expect("prepared");
    assert_eq!(
        fixture.mounts("container").await.expect("mounts"),
        mounts,
        "Mounts repeats Prepare"
    );
    let at = mounted(&mounts);
    for name in ["one", "two", "three"] {
        assert_eq!(fs::read_to_string(at.path().join(name)).expect("read"), name);
    }
    assert_eq!(fs::read_to_string(at.path().join("top")).expect("read"), "three");
    fs::write(at.path().join("one"), "changed").expect("written");
    drop(at);
    let view = mounted(&fixture.view("look", "three").await.expect("viewed"));
    assert_eq!(fs::read_to_string(view.path().join("one")).expect("read"), "one");
    fs::write(view.path().join("x"), "").expect_err("a view is read-only");
    drop(view);
    let single = mounted(&fixture.view("look-at-one", "one").await.expect("viewed"));
    assert!(!single.path().join("two").exists());
    fs::write(single.path().join("x"), "").expect_err("a view is read-only");
}

#[tokio::test]
async fn view_without_parent_is_empty() {
    let mut fixture = Fixture::plain().await;
    let mounts = fixture.view("empty", "").await.expect("viewed");
    assert_eq!(
        (mounts[0].r#type.as_str(), mounts[0].options.as_slice()),
        ("bind", &["ro".to_owned(), "rbind".to_owned()][..])
    );
    assert_eq!(fs::read_dir(&mounts[0].source).expect("there").count(), 0);
    let info = fixture.stat("empty").await.expect("known");
    assert_eq!(info.kind(), Kind::View);
}

#[tokio::test]
async fn invalid_calls_return_expected_codes() {
    let mut fixture = Fixture::plain().await;
    fixture.prepare("base-key", "", none()).await.expect("prepared");
    fixture.commit("base", "base-key", none()).await.expect("committed");
    fixture.prepare("active", "base", none()).await.expect("prepared");
    fixture.view("view", "base").await.expect("viewed");

    assert_eq!(
        code(fixture.prepare("active", "base", none()).await),
        Code::AlreadyExists
    );
    assert_eq!(code(fixture.prepare("base", "", none()).await), Code::AlreadyExists);
    assert_eq!(code(fixture.view("active", "base").await), Code::AlreadyExists);
    assert_eq!(code(fixture.prepare("x", "missing", none()).await), Code::NotFound);
    assert_eq!(code(fixture.view("x", "missing").await), Code::NotFound);
    assert_eq!(
        code(fixture.prepare("x", "active", none()).await),
        Code::InvalidArgument
    );
    assert_eq!(code(fixture.view("x", "view").await), Code::InvalidArgument);
    assert_eq!(code(fixture.mounts("missing").await), Code::NotFound);
    assert_eq!(code(fixture.mounts("base").await), Code::FailedPrecondition);
    assert_eq!(
        code(fixture.commit("base", "active", none()).await),
        Code::AlreadyExists
    );
    assert_eq!(code(fixture.commit("new", "missing", none()).await), Code::NotFound);
    assert_eq!(
        code(fixture.commit("new", "view", none()).await),
        Code::FailedPrecondition
    );
    assert_eq!(
        code(fixture.commit("new", "base", none()).await),
        Code::FailedPrecondition
    );
    assert_eq!(code(fixture.stat("missing").await), Code::NotFound);
    assert_eq!(code(fixture.usage("missing").await), Code::NotFound);
    assert_eq!(code(fixture.remove("missing").await), Code::NotFound);
    assert_eq!(code(fixture.remove("base").await), Code::FailedPrecondition);
    assert_eq!(code(fixture.list(&["kind=="]).await), Code::InvalidArgument);
    let half = labels(&[("containerd.io/snapshot/uidmapping", "0:1:2")]);
    assert_eq!(code(fixture.prepare("x", "base", half).await), Code::InvalidArgument);

    for key in ["active", "view", "base"] {
        fixture.remove(key).await.expect("leaf first");
    }
    assert_eq!(fixture.list(&[]).await.expect("listed"), []);
    fixture.cleanup().await.expect("cleaned up");
    assert_eq!(fixture.directories(), Vec::<String>::new(), "nothing is left on disk");
}

#[tokio::test]
async fn stat_returns_all_fields() {
    let mut fixture = Fixture::plain().await;
    let before = SystemTime::now();
    fixture.prepare("k", "", labels(&[("a", "1")])).await.expect("prepared");
    let active = fixture.stat("k").await.expect("known");
    assert_eq!(
        (active.name.as_str(), active.parent.as_str(), active.kind()),
        ("k", "", Kind::Active)
    );
    assert_eq!(active.labels, labels(&[("a", "1")]));
    assert_eq!(active.created_at, active.updated_at);
    let created = SystemTime::try_from(active.created_at.expect("set")).expect("after 1970");
    assert!(created >= before && created <= SystemTime::now());

    fixture
        .commit("n", "k", labels(&[("b", "2")]))
        .await
        .expect("committed");
    assert_eq!(code(fixture.stat("k").await), Code::NotFound);
    let committed = fixture.stat("n").await.expect("known");
    assert_eq!(committed.kind(), Kind::Committed);
    assert_eq!(
        committed.labels,
        labels(&[("b", "2")]),
        "labels are replaced, not merged"
    );

    fixture.view("v", "n").await.expect("viewed");
    let view = fixture.stat("v").await.expect("known");
    assert_eq!((view.parent.as_str(), view.kind()), ("n", Kind::View));
}

#[tokio::test]
async fn update_honors_field_mask() {
    let mut fixture = Fixture::plain().await;
    fixture
        .prepare("k", "", labels(&[("a", "1"), ("b", "2")]))
        .await
        .expect("prepared");
    let first = fixture.stat("k").await.expect("known");
    let with = |pairs: &[(&str, &str)]| {
        let mut info = first.clone();
        info.labels = labels(pairs);
        info
    };
    let one = fixture
        .update(with(&[("a", "9"), ("c", "3")]), &["labels.a"])
        .await
        .expect("updated");
    assert_eq!(one.labels, labels(&[("a", "9"), ("b", "2")]));
    assert_eq!(one.created_at, first.created_at);
    let old = first.updated_at.clone().expect("set");
    let new = one.updated_at.clone().expect("set");
    assert!(
        (new.seconds, new.nanos) > (old.seconds, old.nanos),
        "the time of a change moves"
    );
    let gone = fixture.update(with(&[]), &["labels.a"]).await.expect("updated");
    assert_eq!(gone.labels, labels(&[("b", "2")]), "an absent value removes a label");
    let whole = fixture.update(with(&[("x", "1")]), &["labels"]).await.expect("updated");
    assert_eq!(whole.labels, labels(&[("x", "1")]));
    let all = fixture.update(with(&[("y", "1")]), &[]).await.expect("updated");
    assert_eq!(all.labels, labels(&[("y", "1")]));
    let dotted = fixture
        .update(
            with(&[("containerd.io/snapshot/x.y", "1")]),
            &["labels.containerd.io/snapshot/x.y"],
        )
        .await;
    assert_eq!(
        dotted.expect("updated").labels,
        labels(&[("y", "1"), ("containerd.io/snapshot/x.y", "1")])
    );
    assert_eq!(fixture.stat("k").await.expect("known").labels.len(), 2);
    for field in ["parent", "kind", "name", "created_at"] {
        assert_eq!(
            code(fixture.update(with(&[]), &[field]).await),
            Code::InvalidArgument,
            "{field}"
        );
    }
    let mut missing = first.clone();
    missing.name = "missing".into();
    assert_eq!(code(fixture.update(missing, &["labels"]).await), Code::NotFound);
}

#[tokio::test]
async fn list_spans_several_messages() {
    let mut fixture = Fixture::plain().await;
    for number in 0..130 {
        fixture
            .prepare(&format!("k{number}"), "", labels(&[("n", &number.to_string())]))
            .await
            .expect("prepared");
    }
    assert_eq!(fixture.list(&[]).await.expect("listed").len(), 130);
    assert_eq!(
        fixture.list(&["labels.n==7", "name==k9"]).await.expect("listed").len(),
        2
    );
    assert_eq!(fixture.list(&["kind==committed"]).await.expect("listed").len(), 0);
}

#[tokio::test]
async fn usage_counts_inodes_once_and_survives_commit() {
    let mut fixture = Fixture::plain().await;
    let mounts = fixture.prepare("k", "", none()).await.expect("prepared");
    let upper = Path::new(&mounts[0].source);
    let empty = fixture.usage("k").await.expect("measured");
    assert_eq!(empty.inodes, 1);
    fs::write(upper.join("a"), vec![1; 200_000]).expect("written");
    fs::hard_link(upper.join("a"), upper.join("b")).expect("linked");
    let active = fixture.usage("k").await.expect("measured");
    assert_eq!(active.inodes, 2);
    assert!((200_000..400_000).contains(&(active.size - empty.size)));
    fixture.commit("n", "k", none()).await.expect("committed");
    assert_eq!(fixture.usage("n").await.expect("measured"), active);
}

#[tokio::test]
async fn snapshot_root_inherits_owner() {
    if !needs::met(&[Need::Root]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    let mounts = fixture.prepare("k", "", none()).await.expect("prepared");
    std::os::unix::fs::chown(&mounts[0].source, Some(1234), Some(5678)).expect("chowned");
    fixture.commit("n", "k", none()).await.expect("committed");
    let at = mounted(&fixture.prepare("c", "n", none()).await.expect("prepared"));
    let found = at.path().metadata().expect("there");
    assert_eq!((found.uid(), found.gid(), found.mode() & 0o7777), (1234, 5678, 0o755));
}

#[tokio::test]
async fn data_layer_skips_download() {
    let mut fixture = Fixture::plain().await;
    let layer_labels = |target: &str| {
        labels(&[
            (TARGET, target),
            (DATA, "true"),
            ("containerd.io/snapshot/cri.image-ref", "r/i:1"),
        ])
    };
    // Two namespaces pull the same image: the second finds the layers of the first.
    for namespace in ["one", "two"] {
        let mut parent = String::new();
        for target in ["sha256:a", "sha256:b"] {
            assert_eq!(
                code(
                    fixture
                        .prepare(&format!("{namespace}/extract-{target}"), &parent, layer_labels(target))
                        .await
                ),
                Code::AlreadyExists
            );
            // containerd's next call, with its exact filter.
            let filter = format!(r#"labels."{TARGET}"=={target},parent=="{parent}""#);
            let found = fixture.list(&[&filter]).await.expect("listed");
            assert_eq!(found.len(), 1, "{found:?}");
            assert_eq!(
                (
                    found[0].kind(),
                    found[0].labels[TARGET].as_str(),
                    found[0].parent.as_str()
                ),
                (Kind::Committed, target, parent.as_str())
            );
            parent = found[0].name.clone();
            assert_eq!(fixture.stat(&parent).await.expect("known").name, parent);
        }
    }
    assert_eq!(
        fixture.list(&[]).await.expect("listed").len(),
        2,
        "no extract record is left behind"
    );
    assert_eq!(fixture.directories().len(), 2);
    assert_eq!(code(fixture.view("v", "sha256:b").await), Code::Unknown);
    fixture.remove("sha256:b").await.expect("removed");
    fixture.remove("sha256:a").await.expect("removed");
}

#[tokio::test]
async fn data_layer_survives_name_collision() {
    let mut fixture = Fixture::plain().await;
    fixture.prepare("k", "", none()).await.expect("prepared");
    fixture.commit("below", "k", none()).await.expect("committed");
    let layer_labels = || labels(&[(TARGET, "sha256:a"), (DATA, "true")]);
    assert_eq!(
        code(fixture.prepare("one", "", layer_labels()).await),
        Code::AlreadyExists
    );
    for key in ["two", "three"] {
        assert_eq!(
            code(fixture.prepare(key, "below", layer_labels()).await),
            Code::AlreadyExists
        );
    }
    let filter = format!(r#"labels."{TARGET}"==sha256:a,parent=="below""#);
    assert_eq!(fixture.list(&[&filter]).await.expect("listed").len(), 1);
}

#[tokio::test]
async fn skipped_download_removes_leftover_record() {
    let mut fixture = Fixture::plain().await;
    fixture.prepare("extract", "", none()).await.expect("prepared");
    assert_eq!(
        code(
            fixture
                .prepare("extract", "", labels(&[(TARGET, "sha256:a"), (DATA, "true")]))
                .await
        ),
        Code::AlreadyExists
    );
    let names: Vec<String> = fixture
        .list(&[])
        .await
        .expect("listed")
        .into_iter()
        .map(|info| info.name)
        .collect();
    assert_eq!(names, ["sha256:a"]);
    assert_eq!(fixture.directories().len(), 1);
}

#[tokio::test]
async fn snapshots_survive_kill() {
    let mut fixture = Fixture::plain().await;
    let first = fixture.prepare("k", "", labels(&[("a", "1")])).await.expect("prepared");
    fs::write(Path::new(&first[0].source).join("f"), "x").expect("written");
    fixture.commit("n", "k", none()).await.expect("committed");
    let mounts = fixture.prepare("c", "n", none()).await.expect("prepared");
    // Leftovers of a kill between creating a directory and recording it.
    for leftover in ["77", "3", "rm-5"] {
        fs::create_dir_all(fixture.root().join("snapshots").join(leftover).join("fs/deep")).expect("made");
    }
    fixture.kill();
    fixture.start().await;
    // Requests are served during the cleanup.
    assert_eq!(fixture.mounts("c").await.expect("mounts"), mounts);
    wait::until_async("the cleanup", async || fixture.directories() == ["1", "2"])
        .await
        .expect("in time");
    fixture.prepare("d", "n", none()).await.expect("prepared");
    assert_eq!(fixture.directories(), ["1", "2", "3"]);
    // A failed call leaves the same kind of directory.
    fs::create_dir_all(fixture.root().join("snapshots/4/fs/deep")).expect("made");
    let fresh = fixture.prepare("e", "", none()).await.expect("prepared");
    assert_eq!(fs::read_dir(&fresh[0].source).expect("there").count(), 0);
    fixture.remove("e").await.expect("removed");
    fixture.stop().await;
    fixture.start().await;
    assert_eq!(fixture.list(&[]).await.expect("listed").len(), 3);
}

#[tokio::test]
async fn volatile_snapshot_can_be_remounted() {
    if !needs::met(&[Need::Root]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    layer(&mut fixture, "one", "").await;
    let volatile = labels(&[("containerd.io/snapshot/overlay.volatile", "")]);
    let mounts = fixture.prepare("c", "one", volatile).await.expect("prepared");
    assert!(mounts[0].options.contains(&"volatile".to_owned()));
    let at = mounted(&mounts);
    // overlayfs creates `work` inside the work directory.
    let mark = fixture.root().join("snapshots/2/work").join("work/incompat/volatile");
    assert!(mark.exists());
    fixture.mounts("c").await.expect("mounts");
    assert!(mark.exists(), "the marker of an active mount stays");
    drop(at);
    drop(mounted(&fixture.mounts("c").await.expect("mounts")));
}

#[tokio::test]
async fn upstream_root_is_rejected() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("metadata.db"), "bolt").expect("written");
    fs::write(dir.path().join("t.json"), fixture::localfs_template(Path::new("/x"))).expect("written");
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_containerd-nydus-grpc"))
        .args(["--log-to-stdout", "--nydusd", "/bin/true", "--root"])
        .arg(dir.path())
        .arg("--address")
        .arg(dir.path().join("s.sock"))
        .arg("--nydusd-config")
        .arg(dir.path().join("t.json"))
        .output()
        .expect("run");
    assert!(!output.status.success());
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("metadata.db") && text.contains("--root"), "{text}");
}

#[tokio::test]
async fn random_kills_keep_state_consistent() {
    let mut fixture = Fixture::plain().await;
    fixture.prepare("base-key", "", none()).await.expect("prepared");
    fixture.commit("base", "base-key", none()).await.expect("committed");
    for round in 0..8_u64 {
        let mut client = fixture.client.clone();
        let busy = tokio::spawn(async move {
            use containerd_snapshots::api::snapshots::v1::{CommitSnapshotRequest, RemoveSnapshotRequest};
            for number in 0.. {
                let snapshotter = String::new;
                let key = format!("{round}-{number}");
                if client.prepare(request(&key, "base")).await.is_err() {
                    return;
                }
                let name = format!("{key}-done");
                let commit = CommitSnapshotRequest {
                    snapshotter: snapshotter(),
                    name: name.clone(),
                    key,
                    labels: none(),
                };
                if client.commit(commit).await.is_err() {
                    return;
                }
                if number % 2 == 0
                    && client
                        .remove(RemoveSnapshotRequest {
                            snapshotter: snapshotter(),
                            key: name,
                        })
                        .await
                        .is_err()
                {
                    return;
                }
            }
        });
        // Time is the subject: each round kills at another moment, and any must be safe.
        tokio::time::sleep(Duration::from_millis(20 + 17 * round)).await;
        fixture.kill();
        busy.await.expect("the task ends with the server");
        fixture.start().await;
        fixture.cleanup().await.expect("cleaned up");
        let listed = fixture.list(&[]).await.expect("listed");
        assert_eq!(
            fixture.directories().len(),
            listed.len(),
            "one directory for each record"
        );
        for info in listed.iter().filter(|info| info.kind() == Kind::Active) {
            let mounts = fixture.mounts(&info.name).await.expect("mounts");
            let upper = mounts[0]
                .options
                .iter()
                .find_map(|option| option.strip_prefix("upperdir="))
                .expect("an overlay");
            assert!(Path::new(upper).is_dir());
        }
    }
    for info in fixture.list(&["name!=base"]).await.expect("listed") {
        fixture.remove(&info.name).await.expect("removed");
    }
    fixture.remove("base").await.expect("removed");
    fixture.cleanup().await.expect("cleaned up");
    assert_eq!(fixture.directories(), Vec::<String>::new());
}

#[tokio::test]
async fn user_namespace_maps_plain_image() {
    if !needs::met(&[Need::Root]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    for (name, parent) in [("one", ""), ("two", "one")] {
        let key = format!("{name}-key");
        let at = mounted(&fixture.prepare(&key, parent, none()).await.expect("prepared"));
        fs::write(at.path().join(name), name).expect("written");
        std::os::unix::fs::chown(at.path().join(name), Some(7), Some(1000)).expect("chowned");
        drop(at);
        fixture.commit(name, &key, none()).await.expect("committed");
    }
    // The lower layer becomes an adopted one.
    let layer = fixture.root().join("snapshots/1/fs");
    let adopted = fixture.dir.path().join("overlayfs/fs");
    fs::create_dir(adopted.parent().expect("a parent")).expect("made");
    fs::rename(&layer, &adopted)
        .and_then(|()| std::os::unix::fs::symlink(&adopted, &layer))
        .expect("linked");
    let map = labels(&[
        ("containerd.io/snapshot/uidmapping", "0:100000:1000"),
        ("containerd.io/snapshot/gidmapping", "0:200000:1000,1000:5:1"),
    ]);
    let own = fixture.root().join("ids");
    let shown = || fs::read_dir(&own).map_or(0, Iterator::count);
    let mounts = fixture.prepare("c", "two", map.clone()).await.expect("prepared");
    let check = |mounts: &[Mount]| {
        let at = mounted(mounts);
        let owners = ["", "one", "two"].map(|name| at.path().join(name).metadata().expect("there"));
        assert_eq!(
            owners.map(|of| (of.uid(), of.gid())),
            [(100_000, 200_000), (100_007, 5), (100_007, 5)]
        );
        fs::write(at.path().join("one"), "changed").expect("written");
        assert_eq!(at.path().join("one").metadata().expect("there").uid(), 100_007);
    };
    check(&mounts);
    // Add a second snapshot, then simulate a reboot, which unmounts everything.
    fixture.prepare("other", "one", map).await.expect("prepared");
    assert_eq!(shown(), 2);
    fixture.kill();
    for entry in fs::read_dir(&own).expect("there") {
        let place = entry.expect("read").path();
        nix::mount::umount2(&place, nix::mount::MntFlags::MNT_DETACH).expect("mounted");
        assert_eq!(fs::read_dir(place).expect("there").count(), 0);
    }
    fixture.start().await;
    assert_eq!(fixture.mounts("c").await.expect("mounts"), mounts);
    check(&mounts);
    for (key, left) in [("c", 1), ("other", 0)] {
        fixture.remove(key).await.expect("removed");
        assert_eq!(shown(), left);
    }
    let layer = mounted(&fixture.view("v", "two").await.expect("viewed"));
    assert_eq!(
        fs::read_to_string(layer.path().join("one")).expect("read"),
        "one",
        "the image is as it was"
    );
    drop(layer);
    for key in ["v", "two", "one"] {
        fixture.remove(key).await.expect("removed");
    }
    fixture.cleanup().await.expect("cleaned up");
    assert!(adopted.join("one").exists(), "an adopted layer belongs to overlayfs");
}
