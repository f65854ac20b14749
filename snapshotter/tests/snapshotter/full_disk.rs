//! Removals on a disk that another program keeps full.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use nydus_test_support::disk::Disk;
use nydus_test_support::needs::{self, Need};
use nydus_test_support::wait;
use tonic::Code;

use crate::disk_faults::FaultInjection;
use crate::fixture::{self, Fixture, code, labels, mounted, none};
use crate::golden::{Golden, LAYERS, pull};

/// Takes every block and inode that becomes free, until dropped.
struct Filler {
    directory: PathBuf,
    stop: Arc<AtomicBool>,
    rounds: Arc<AtomicU64>,
    thread: Option<JoinHandle<()>>,
}

impl Filler {
    fn start(root: &Path) -> Self {
        let directory = root.join("filler");
        let stop = Arc::<AtomicBool>::default();
        let rounds = Arc::<AtomicU64>::default();
        fs::create_dir(&directory).expect("made");
        let mut file = File::create(directory.join("blocks")).expect("made");
        let at = directory.clone();
        let stopped = stop.clone();
        let round = rounds.clone();
        let thread = std::thread::spawn(move || {
            let mut files = 0;
            while !stopped.load(Ordering::Relaxed) {
                while File::create(at.join(files.to_string())).is_ok() {
                    files += 1;
                }
                for step in [1 << 16, 1024] {
                    while file.write_all(&vec![7; step]).is_ok() {}
                }
                // Releases blocks that were reserved but not needed.
                file.sync_all().ok();
                round.fetch_add(1, Ordering::Relaxed);
                // The pace of the fault, which leaves the CPU to the snapshotter.
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        Self {
            directory,
            stop,
            rounds,
            thread: Some(thread),
        }
    }

    async fn wait_until_full(&self) {
        let wanted = self.rounds.load(Ordering::Relaxed) + 3;
        wait::until_async("the disk fills", async || self.rounds.load(Ordering::Relaxed) >= wanted)
            .await
            .expect("in time");
    }
}

impl Drop for Filler {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.thread.take().map(JoinHandle::join);
        fs::remove_dir_all(&self.directory).ok();
    }
}

#[tokio::test]
async fn removals_succeed_while_disk_stays_full() {
    let Some(nydusd) = fixture::nydusd().filter(|_| needs::met(&[Need::Program("mkfs.ext4")])) else {
        return;
    };
    let golden = Golden::unpack();
    let mut fixture = Fixture::unstarted(&nydusd, &golden.template(), &[]);
    let root = fixture.root();
    let _disk = Disk::mount(&root, 32).expect("mounted");
    fixture.start().await;
    // The database grows and shrinks differently with each number.
    for (containers, restart) in [(1, false), (9, false), (70, true)] {
        let image = pull(&mut fixture, &golden, "one").await;
        let keys: Vec<String> = (0..containers).map(|number| format!("c{number}")).collect();
        for key in &keys {
            let at = mounted(
                &fixture
                    .prepare(key, &image, labels(&[("l", &"x".repeat(3000))]))
                    .await
                    .expect("prepared"),
            );
            fs::write(at.path().join("new"), [1; 10_000]).expect("written");
        }
        golden.compare(mounted(&fixture.mounts("c0").await.expect("mounts")).path());
        let filler = Filler::start(&root);
        filler.wait_until_full().await;

        if restart {
            // Other calls must not use up the space that removals need.
            let mut info = fixture.stat("c0").await.expect("known");
            let refused = loop {
                info.labels.insert(info.labels.len().to_string(), "y".repeat(100_000));
                assert!(info.labels.len() < 40, "the disk is not full");
                if let Err(status) = fixture.update(info.clone(), &["labels"]).await {
                    break status;
                }
            };
            assert!(refused.message().contains("No space left"), "{refused}");
            fixture.kill();
            fs::remove_file(root.join("socket/own.sock")).expect("removed");
            filler.wait_until_full().await;
            fixture.start().await;
        }

        for key in keys
            .iter()
            .rev()
            .map(String::as_str)
            .chain([&image, "sha256:chain1", "sha256:chain0"])
        {
            fixture.remove(key).await.expect("removed");
        }
        fixture.cleanup().await.expect("cleaned up");
        assert_eq!(fixture.directories(), Vec::<String>::new());
        wait::until_async("the blobs are deleted", async || {
            let mut names = fs::read_dir(root.join("cache"))
                .expect("there")
                .flatten()
                .map(|file| file.file_name());
            !names.any(|name| LAYERS.iter().any(|blob| name.to_string_lossy().starts_with(blob)))
        })
        .await
        .expect("in time");
        drop(filler);
        wait::until_async("the socket is back", async || root.join("socket/own.sock").exists())
            .await
            .expect("in time");
    }
}

#[tokio::test]
async fn removal_needs_no_rename() {
    if !needs::met(&[Need::Root, Need::Program("strace")]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    fixture.prepare("c", "", none()).await.expect("prepared");
    let _full = FaultInjection::attach(fixture.pid(), "/^rename", "error=ENOSPC");
    fixture.remove("c").await.expect("removed");
    wait::until_async("it is deleted", async || fixture.directories().is_empty())
        .await
        .expect("in time");
    // As after a kill between the record's removal and that of the files.
    fs::create_dir_all(fixture.root().join("snapshots/1/fs")).expect("made");
    fixture.cleanup().await.expect("cleaned up");
    assert_eq!(fixture.directories(), Vec::<String>::new());
}

#[tokio::test]
async fn removals_succeed_when_no_write_does() {
    if !needs::met(&[Need::Root, Need::Program("strace")]) {
        return;
    }
    let mut fixture = Fixture::plain().await;
    for killed in [true, false] {
        fixture.prepare("key", "", none()).await.expect("prepared");
        fixture.commit("layer", "key", none()).await.expect("committed");
        fixture.usage("layer").await.expect("measured");
        fixture.prepare("c", "layer", none()).await.expect("prepared");
        // A copy-on-write file system needs new blocks for every write.
        let full = FaultInjection::attach(fixture.pid(), "pwrite64", "error=ENOSPC");
        assert_eq!(code(fixture.remove("layer").await), Code::FailedPrecondition);
        fixture.remove("c").await.expect("removed");
        assert_eq!(code(fixture.prepare("new", "", none()).await), Code::Unknown);
        fixture.remove("layer").await.expect("removed");
        fixture.cleanup().await.expect("cleaned up");
        assert_eq!(fixture.directories(), Vec::<String>::new());
        drop(full);
        if !killed {
            fixture.cleanup().await.expect("cleaned up");
        }
        fixture.kill();
        fixture.start().await;
        // containerd's next collection removes the records that came back.
        assert_eq!(
            fixture.list(&[]).await.expect("listed").len(),
            if killed { 2 } else { 0 }
        );
        for key in ["c", "layer"].into_iter().filter(|_| killed) {
            fixture.remove(key).await.expect("removed");
        }
    }
}
