//! Roots that earlier releases have written, as `tests/fixtures/README.md` describes them.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::process::Command;

use nydus_test_support::{needs, saved, wait};

use crate::fixture::{self, Fixture, mounted, none};
use crate::golden::{Golden, LAYERS};

#[tokio::test]
async fn saved_roots_open_whole() {
    assert_roots_open_whole(async |_| {}).await;
}

#[tokio::test]
async fn killed_migration_loses_nothing() {
    if Command::new("strace").arg("-V").output().is_err() {
        return needs::skip("strace");
    }
    assert_roots_open_whole(kill_until_migrated).await;
}

/// Kills the snapshotter at its first write or sync, then at the second, and so on.
async fn kill_until_migrated(fixture: &Fixture) {
    let is_migrated = || fixture.root().join("version").exists();
    let mut kills = 0;
    while !is_migrated() {
        kills += 1;
        let inject = format!("inject=pwrite64,fdatasync,fsync:signal=KILL:when={kills}");
        let mut traced = fixture
            .command(&["strace", "-D", "-f", "-o/dev/null", "-e", &inject])
            .spawn()
            .expect("started");
        let has_ended = async || is_migrated() || traced.try_wait().expect("a child").is_some();
        wait::until_async("the kill", has_ended).await.expect("in time");
        traced.kill().expect("killed");
        assert_eq!(traced.wait().expect("ended").signal(), Some(9), "{}", fixture.log());
    }
    assert!(kills > 2);
}

async fn assert_roots_open_whole(before_start: impl AsyncFn(&Fixture)) {
    let Some(nydusd) = fixture::nydusd() else { return };
    let golden = Golden::unpack();
    // Only the saved cache has the image's data.
    for blob in LAYERS.map(|blob| golden.blobs().join(blob)) {
        let length = blob.metadata().expect("a blob").len();
        fs::write(blob, vec![0; length as usize]).expect("written");
    }

    for release in saved::RELEASES {
        let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &[]);
        saved::unpack(release, "snapshotter", &fixture.root());
        before_start(&fixture).await;
        for start in ["migrates", "is migrated"] {
            fixture.start().await;
            let container = mounted(&fixture.mounts("lazy").await.expect("mounted"));
            golden.compare(container.path());
            assert_eq!(fs::read(container.path().join("own")).expect("kept"), b"lazy");

            let plain = mounted(&fixture.prepare(start, "layer", none()).await.expect("prepared"));
            assert_eq!(fs::read(plain.path().join("file")).expect("kept"), b"plain");
            assert_eq!(fixture.stat("layer").await.expect("known").labels["kept"], "yes");
            assert!(fixture.root().join("version").exists(), "{release}: {}", fixture.log());
            drop((container, plain));
            fixture.stop().await;
        }
    }
}
