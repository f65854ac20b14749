//! Persistence, eviction and full disks.

use std::os::unix::fs::FileExt;

use nydus_test_support::disk::Disk;
use nydus_test_support::needs::{Need, met};

use super::*;

fn data_files(dir: &Path) -> Vec<std::path::PathBuf> {
    let all = std::fs::read_dir(dir.join("blobs"))
        .unwrap()
        .map(|entry| entry.unwrap().path());
    all.filter(|path| path.extension().is_some_and(|extension| extension == "data"))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn restart_keeps_good_pieces_and_refetches_bad() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let content = random_bytes(4 * MIB + 9, 20);
    let path = origin.blob("a", &content);
    let node = Node::start(dir.path(), &origin, "").await;
    assert!(node.whole(&path).await == content);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    node.stop().await;
    let [data] = &data_files(dir.path())[..] else {
        panic!("one file per blob")
    };

    for (round, damage) in ["nothing", "a flipped byte", "a torn map", "a stray file"]
        .into_iter()
        .enumerate()
    {
        let before = origin.sent();
        let lost = match round {
            0 => 0,
            1 => {
                let file = std::fs::OpenOptions::new().write(true).open(data).unwrap();
                file.write_all_at(&[!content[MIB + 5]], MIB as u64 + 5).unwrap();
                MIB
            }
            2 => {
                let map = data.with_extension("pieces");
                let length = map.metadata().unwrap().len();
                std::fs::OpenOptions::new()
                    .write(true)
                    .open(map)
                    .unwrap()
                    .set_len(length - 1)
                    .unwrap();
                content.len()
            }
            _ => {
                std::fs::write(dir.path().join("blobs/stray"), "x").unwrap();
                0
            }
        };
        let node = Node::start(dir.path(), &origin, "").await;
        assert!(node.whole(&path).await == content, "after {damage}");
        assert_eq!(origin.sent() - before, lost, "after {damage}");
        if lost > 0 {
            assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
        }
        node.stop().await;
    }
    assert!(!dir.path().join("blobs/stray").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn data_dir_has_one_owner() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    let error = Mirror::open(config(dir.path(), &[&origin], ""))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains("in use by another nydus-p2p"), "{error}");
    node.stop().await;
    Node::start(dir.path(), &origin, "").await.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn quota_evicts_least_recently_read_pieces() {
    let dir = tempfile::tempdir().unwrap();
    let origin = MockRegistry::start();
    // The newcomers have one piece each: pieces that are written together may evict one more than they need.
    let sizes = [6, 6, 6, 1, 1, 1, 1, 1, 1];
    let contents: Vec<Vec<u8>> = (30..)
        .zip(sizes)
        .map(|(seed, size)| random_bytes(size * MIB, seed))
        .collect();
    let paths: Vec<String> = contents.iter().map(|content| origin.blob("a", content)).collect();
    let node = Node::start(dir.path(), &origin, "quota = \"20MiB\"").await;
    let cache = async |number: usize| {
        assert!(node.whole(&paths[number]).await == contents[number]);
        // A reader gets its bytes before the last of them are stored.
        assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, number as u64 + 1);
    };
    for number in 0..3 {
        cache(number).await;
    }
    assert!(node.whole(&paths[0]).await == contents[0]);
    let before = origin.sent();
    for number in 3..sizes.len() {
        cache(number).await;
    }
    assert!(node.metric("nydus_p2p_disk_allocated_bytes").await <= 20 << 20);
    assert!(node.whole(&paths[0]).await == contents[0]);
    assert_eq!(origin.sent() - before, 6 << 20, "the one that was read again stayed");
    assert!(node.whole(&paths[1]).await == contents[1]);
    assert_eq!(origin.sent() - before, 11 << 20, "the oldest one kept only one piece");
    // Each of the five that came back was stored, although each had to evict.
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_still_serves() {
    let dir = tempfile::tempdir().unwrap();
    let Some(_mounted) = Tmpfs::mount(dir.path(), "size=4m,nr_inodes=64") else {
        return;
    };
    let origin = MockRegistry::start();
    let node = Node::start(dir.path(), &origin, "").await;
    for seed in [50, 51] {
        let content = random_bytes(9 * MIB + 1, seed);
        let path = origin.blob("a", &content);
        assert!(node.whole(&path).await == content);
        let (status, _, part) = node.part(&path, "bytes=8388600-8388700").await;
        assert_eq!((status, &part[..]), (206, &content[8_388_600..=8_388_700]));
    }
    assert!(node.metric("nydus_p2p_disk_usage_bytes").await <= 4 << 20);
    let health = node
        .client
        .get(format!("http://{}/healthy", node.health))
        .send()
        .await
        .unwrap();
    assert_eq!(health.status(), 200, "a full disk is met");

    // Without free inodes, unused blobs are evicted too. A restart ends the writes that still use them.
    node.stop().await;
    let node = Node::start(dir.path(), &origin, "").await;
    let fill = |number: usize| std::fs::File::create(dir.path().join(format!("filler{number}")));
    assert!((0..64).any(|number| fill(number).is_err()));
    let evicted = node.metric("nydus_p2p_evictions_total").await;
    let content = random_bytes(3 * MIB, 52);
    let path = origin.blob("a", &content);
    // One piece makes the room: of several that fail together, those that find nothing left to evict are not stored.
    assert!(node.part(&path, &format!("bytes=0-{}", MIB - 1)).await.2 == content[..MIB]);
    wait::until_async("an eviction", async || {
        node.metric("nydus_p2p_evictions_total").await > evicted
    })
    .await
    .unwrap();
    assert!(node.whole(&path).await == content);
    assert_eq!(node.total("nydus_p2p_finished_blobs_total").await, 1);
    let before = origin.sent();
    assert!(node.whole(&path).await == content);
    assert_eq!(origin.sent(), before, "all of it was kept");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn containerd_keeps_the_room_for_its_layer() {
    if !met(&[Need::Root, Need::Program("mkfs.ext4")]) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let _disk = Disk::mount(dir.path(), 100).unwrap();
    let origin = MockRegistry::start();
    let [earlier, layer] = [1, 2].map(|seed| random_bytes(25 * MIB, seed));
    let node = Node::start(&dir.path().join("data"), &origin, "").await;
    assert!(node.whole(&origin.blob("a", &earlier)).await == earlier);
    let free = || nix::sys::statvfs::statvfs(dir.path()).map(|disk| disk.blocks_available() * disk.fragment_size());
    let before = free().unwrap();

    let path = format!("{}?ns={}", origin.blob("a", &layer), origin.host);
    assert!(send(node.get(&path).header("User-Agent", "containerd/v2.1.0")).await.2 == layer);
    assert!(free().unwrap() > before + 20 * MIB as u64);
    node.stop().await;
}
