//! Images that complete themselves, and their containers on EROFS.

use std::os::unix::fs::FileExt as _;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nydus_rafs::Algorithm;
use nydus_test_support::process::{free_port, suspend};
use nydus_test_support::wait;
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::cache::data_files;
use nydus_tests::node::cri::{Container, Cri};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::run;
use nydus_tests::scratch::mounts_below;

use super::cache::{DATA, Images, content, expect, raw, remove};
use super::doctor::doctor;
use crate::aged_disk::{AgedDisk, with_kubelet};

const SLEEP: &[&str] = &["/bin/sh", "-c", "sleep 1000"];

fn is_complete(node: &Node, name: &str) -> Result<bool> {
    let listed = raw(node, "ls")?;
    let mut images = listed["images"].as_array().into_iter().flatten();
    let image = images.find(|image| image["names"].to_string().contains(&format!("/team/{name}")));
    // It is null until the image is mounted.
    Ok(image.with_context(|| format!("{name} in {listed}"))?["complete"] == true)
}

/// Returns the number of containers whose lower directory is an EROFS mount.
fn on_erofs(node: &Node) -> Result<usize> {
    let lower = format!("lowerdir={}/snap/erofs/", node.dir.display());
    Ok(std::fs::read_to_string("/proc/self/mountinfo")?.matches(&lower).count())
}

/// Starts containers until one is on EROFS: those that come during the checks are not.
pub(super) async fn start_on_erofs(node: &Node, cri: &Cri, name: &str, image: &str) -> Result<Container> {
    let before = on_erofs(node)?;
    let mut attempt = 0;
    let start = async || {
        attempt += 1;
        let container = cri.start(&format!("{name}-{attempt}"), image, SLEEP).await?;
        if on_erofs(node)? > before {
            return anyhow::Ok(Some(container));
        }
        cri.remove(container).await?;
        Ok(None)
    };
    wait::until_async("a container on EROFS", start)
        .await
        .with_context(|| node.snapshotter.log())
}

/// Reads `/own` past the page cache.
async fn expect_content(cri: &Cri, container: &Container, name: &str) -> Result<()> {
    let script = "dd if=/own bs=65536 iflag=direct 2>/dev/null | sha256sum";
    let read = cri.exec(container, &["/bin/sh", "-c", script], wait::PATIENCE).await?;
    ensure!(
        read.output
            .starts_with(&Algorithm::Sha256.digest(&content(name)).to_string()),
        "{read:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn images_that_fit_complete_with_or_without_containers() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let images = Images::push("complete", &["lazy", "web", "late"]).await?;
    // The shared layers and two images' own files do not fit.
    let setup = Setup {
        complete_after: 1,
        cache_quota: Some(2 * DATA + DATA / 2),
        ..images.setup()
    };
    let node = Node::start(&images.scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    cri.pull(&images.name("lazy")).await?;
    let _labelled = cri.start("lazy", &images.name("lazy"), SLEEP).await?;
    cri.pull(&images.name("web")).await?;
    wait::until("web is complete", || is_complete(&node, "web"))?;
    expect(&node, "ls", 0, &["COMPLETE", " yes ", " no "])?;
    let web = cri.start("web", &images.name("web"), SLEEP).await?;

    cri.pull(&images.name("late")).await?;
    wait::until("late has no free room", || {
        node.nydusd_log().contains("stays lazy for now")
    })?;
    let _late = cri.start("late", &images.name("late"), SLEEP).await?;
    wait::until("late does not fit", || {
        let log = node.nydusd_log();
        log.lines()
            .any(|line| line.contains("cannot complete") && line.contains("do not fit into the cache"))
    })?;
    for (name, expected) in [("lazy", false), ("web", true), ("late", false)] {
        ensure!(is_complete(&node, name)? == expected, "{name}:\n{}", node.nydusd_log());
    }
    ensure!(
        node.nydusd_log().matches("cannot complete").count() == 1,
        "{}",
        node.nydusd_log()
    );
    ensure!(node.nydusd("/api/v1/cache")?[0]["directories"][0]["evicted_bytes"] == 0);

    drop(images.registry);
    let mut node = node;
    node.mirror.crash()?;
    expect_content(&cri, &web, "web").await
}

/// Ends the snapshotter, nydusd and its holder, and starts them without anything that they had in memory.
fn reboot(node: &mut Node) -> Result<()> {
    node.snapshotter.crash()?;
    let daemons = [node.holder_pids(), node.nydusd_pids()].concat();
    daemons.iter().try_for_each(|pid| suspend(*pid))?;
    daemons.iter().try_for_each(|pid| kill(*pid, Signal::SIGKILL))?;
    wait::until("nydusd has ended", || node.nydusd_pids().is_empty())?;
    nix::mount::umount2(&node.dir.join("snap/mnt"), nix::mount::MntFlags::MNT_DETACH)?;
    node.restart_snapshotter()?;
    node.wait_for_reconnection()?;
    node.settle()
}

#[tokio::test(flavor = "multi_thread")]
async fn image_of_short_jobs_completes_once_across_reboots() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let images = Images::push("jobs", &["job", "next"]).await?;
    let setup = Setup {
        complete_after: 5,
        ..images.setup()
    };
    let mut node = Node::start(&images.scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    let job = images.name("job");
    cri.pull(&job).await?;
    reboot(&mut node)?;
    let mut runs = 0;
    wait::until_async("job is complete", async || {
        runs += 1;
        cri.run(&format!("job-{runs}"), &job, &["/bin/sh", "-c", "true"])
            .await?;
        is_complete(&node, "job")
    })
    .await?;
    let last = cri.start("last", &job, SLEEP).await?;
    remove(&node, &cri, last).await?;
    wait::until("the snapshotter knows it", || {
        let snapshots = std::fs::read_dir(node.dir.join("snap/snapshots"))?;
        anyhow::Ok(snapshots.flatten().any(|entry| entry.path().join("completed").exists()))
    })?;

    expect(&node, "prune --unused", 0, &["freed"])?;
    reboot(&mut node)?;
    cri.pull(&images.name("next")).await?;
    wait::until("next is complete", || is_complete(&node, "next"))?;
    ensure!(!is_complete(&node, "job")?, "it started over");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_copy_of_an_idle_image_outlasts_a_full_disk_a_prune_and_a_reboot() -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("mkfs.ext4"), Need::Program("curl")]) {
        return Ok(());
    }
    let images = Images::push("only-copy", &["deleted", "other"]).await?;
    let dir = images.scratch.dir("node")?;
    let disk = AgedDisk::mount(&dir, 730)?;
    let setup = Setup {
        complete_after: 0,
        environment: with_kubelet(images.scratch.path(), 15)?,
        ..images.setup()
    };
    let mut node = Node::start(&dir, &setup)?;
    use_shipped_limits(&mut node)?;
    disk.leave_free(30.0)?;
    let cri = node.cri().await?;
    // By its age, the deleted image would go first.
    for name in ["deleted", "other"] {
        cri.pull(&images.name(name)).await?;
        wait::until("the image is complete", || is_complete(&node, name))?;
    }
    let repository = images
        .scratch
        .path()
        .join("registry/data/docker/registry/v2/repositories/team/deleted");
    std::fs::remove_dir_all(repository)?;

    disk.leave_free(0.5)?;
    wait::until("the other image has given way", || {
        is_complete(&node, "other").map(|is| !is)
    })?;
    reboot(&mut node)?;
    expect(&node, "prune --unused", 1, &["could not fetch it again"])?;

    disk.leave_free(30.0)?;
    node.mirror.crash()?;
    let container = cri.start("deleted", &images.name("deleted"), SLEEP).await?;
    expect_content(&cri, &container, "deleted").await?;

    // kubelet gets the space by removing the image.
    cri.remove(container).await?;
    let before = disk.free()?;
    cri.remove_image(&images.name("deleted")).await?;
    wait::until("its space is free", || anyhow::Ok(disk.free()? > before + 1.0))
}

#[tokio::test(flavor = "multi_thread")]
async fn image_completes_two_points_above_the_nodes_own_threshold() -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("mkfs.ext4")]) {
        return Ok(());
    }
    let images = Images::push("managed", &["web"]).await?;
    let dir = images.scratch.dir("node")?;
    let disk = AgedDisk::mount(&dir, 2000)?;
    let setup = Setup {
        complete_after: 1,
        environment: with_kubelet(images.scratch.path(), 10)?,
        ..images.setup()
    };
    let mut node = Node::start(&dir, &setup)?;
    use_shipped_limits(&mut node)?;
    disk.leave_free(12.0)?;
    let cri = node.cri().await?;
    cri.pull(&images.name("web")).await?;
    let web = cri.start("web", &images.name("web"), SLEEP).await?;
    wait::until("web is complete", || is_complete(&node, "web"))?;
    node.settle()?;
    ensure!(disk.free()? > 10.0, "{} % are free", disk.free()?);
    expect(
        &node,
        "ls",
        0,
        &["For nydusd and mirror, kubelet evicts pods below", "(10%) free"],
    )?;

    drop(images.registry);
    node.mirror.crash()?;
    expect_content(&cri, &web, "web").await
}

/// Gives both caches the `keep_free` of the chart and the packages.
pub(crate) fn use_shipped_limits(node: &mut Node) -> Result<()> {
    node.mirror.edit("\"0%\"", "\"20%\"")?;
    node.mirror.restart()?;
    let template = node.dir.join("nydusd-config.json");
    std::fs::write(
        &template,
        std::fs::read_to_string(&template)?.replace("\"0%\"", "\"20%\""),
    )?;
    node.snapshotter.crash()?;
    node.restart_snapshotter()?;
    node.wait_for_reconnection()
}

#[tokio::test(flavor = "multi_thread")]
async fn image_on_a_busy_disk_waits_for_kubelet_completes_and_stays() -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("mkfs.ext4"), Need::Program("curl")]) {
        return Ok(());
    }
    let images = Images::push("busy", &["old", "web", "late"]).await?;
    let dir = images.scratch.dir("node")?;
    // An image's own file takes 1.1 %.
    let disk = AgedDisk::mount(&dir, 730)?;
    let metrics = format!("127.0.0.1:{}", free_port()?);
    let mut node = Node::start(
        &dir,
        &Setup {
            complete_after: 1,
            metrics: Some(metrics.clone()),
            environment: with_kubelet(images.scratch.path(), 15)?,
            ..images.setup()
        },
    )?;
    use_shipped_limits(&mut node)?;
    let cri = node.cri().await?;
    let start = async |name: &str| {
        cri.pull(&images.name(name)).await?;
        cri.start(name, &images.name(name), SLEEP).await
    };
    let is_blocked = || {
        let text = run(Command::new("curl").args(["-fsS", &format!("http://{metrics}/v1/metrics")]))?;
        anyhow::Ok(
            text.lines()
                .any(|line| line.starts_with("nydusd_image_cannot_complete") && line.ends_with(" 1")),
        )
    };

    // Both caches together take 4 % for this image. The mirror must not evict yet, or it has too little for the next.
    disk.leave_free(21.0)?;
    let old = start("old").await?;
    wait::until("old is complete", || is_complete(&node, "old"))?;
    node.settle()?;
    ensure!(disk.free()? > 16.25, "{} % are free", disk.free()?);
    disk.leave_free(15.7)?;
    let web = start("web").await?;
    wait::until("the mirror's copies have made room for web", || {
        is_complete(&node, "web")
    })?;
    ensure!(is_complete(&node, "old")?, "it is in use");
    // The mirror may have freed more than the image needed.
    node.settle()?;
    disk.leave_free(15.7)?;
    cri.remove(old).await?;
    wait::until("the idle image has given way", || {
        is_complete(&node, "old").map(|is| !is)
    })?;

    expect(&node, "prune --unused", 0, &[])?;
    std::fs::remove_dir_all(dir.join("p2p/blobs"))?;
    node.mirror.wait_for_metric("nydus_p2p_disk_usage_bytes", 0)?;
    disk.leave_free(16.1)?;
    let late = start("late").await?;
    wait::until("late waits for kubelet", is_blocked)?;
    node.settle()?;
    ensure!((15.0..16.0).contains(&disk.free()?), "{} % are free", disk.free()?);
    let report = doctor(&node, None)?;
    ensure!(
        report.contains("late:1 cannot complete") && report.contains("set `keep_free` to 1"),
        "{report}"
    );
    disk.leave_free(20.0)?;
    wait::until("late is complete", || is_complete(&node, "late"))?;
    ensure!(!is_blocked()?);

    disk.leave_free(5.0)?;
    // A new container makes nydusd look at the disk.
    let _second = cri.start("second", &images.name("web"), SLEEP).await?;
    node.settle()?;
    drop(images.registry);
    node.mirror.crash()?;
    expect_content(&cri, &web, "web").await?;
    expect_content(&cri, &late, "late").await
}

#[tokio::test(flavor = "multi_thread")]
async fn image_above_half_the_cache_stays_on_fuse_and_completes_once() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let images = Images::push("once", &["web", "late"]).await?;
    let setup = Setup {
        complete_after: 0,
        erofs: true,
        cache_quota: Some(2 * DATA + DATA / 2),
        ..images.setup()
    };
    let node = Node::start(&images.scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    let web = images.name("web");
    cri.pull(&web).await?;
    let _first = cri.start("first", &web, SLEEP).await?;
    wait::until("web is complete", || node.nydusd_log().contains("image complete"))?;
    let mut others = Vec::new();
    while others.len() < 2 || !node.snapshotter.log().contains("more than half of the cache") {
        ensure!(others.len() < 50 && on_erofs(&node)? == 0, "{}", node.snapshotter.log());
        others.push(cri.start(&format!("other-{}", others.len()), &web, SLEEP).await?);
    }
    ensure!(
        node.snapshotter.log().matches("no EROFS mount").count() == 1,
        "{}",
        node.snapshotter.log()
    );

    expect(&node, "prune --to 0", 0, &["freed"])?;
    cri.pull(&images.name("late")).await?;
    let _late = cri.start("late", &images.name("late"), SLEEP).await?;
    wait::until("late is complete", || is_complete(&node, "late"))?;
    ensure!(!is_complete(&node, "web")?, "it started over");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn erofs_containers_need_no_nydusd_and_keep_their_files() -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::ErofsFiles]) {
        return Ok(());
    }
    let images = Images::push("erofs", &["web"]).await?;
    let setup = Setup {
        erofs: true,
        ..images.setup()
    };
    let mut node = Node::start(&images.scratch.dir("node")?, &setup)?;
    let cri = node.cri().await?;
    let image = images.name("web");
    cri.pull(&image).await?;
    let first = cri.start("first", &image, SLEEP).await?;
    ensure!(on_erofs(&node)? == 0, "it is incomplete");
    // A changed template applies to mounted images.
    let template = node.dir.join("nydusd-config.json");
    let mut changed: serde_json::Value = serde_json::from_slice(&std::fs::read(&template)?)?;
    changed["complete_after"] = 0.into();
    std::fs::write(template, changed.to_string())?;
    node.snapshotter.crash()?;
    node.restart_snapshotter()?;
    wait::until("web is complete", || is_complete(&node, "web"))?;
    node.wait_for_reconnection()?;
    let second = start_on_erofs(&node, &cri, "second", &image).await?;

    expect(&node, "prune --to 0", 1, &["an EROFS mount reads it"])?;
    expect_content(&cri, &second, "web").await?;

    // The sandbox is a plain image, which needs no nydusd either.
    let frozen = [node.holder_pids(), node.nydusd_pids()].concat();
    frozen.iter().try_for_each(|pid| suspend(*pid))?;
    let third = cri.start("third", &image, SLEEP).await?;
    let read = expect_content(&cri, &third, "web").await;
    frozen.iter().rev().try_for_each(|pid| kill(*pid, Signal::SIGCONT))?;
    read?;

    let largest = data_files(&node.dir.join("cache"))
        .into_iter()
        .max_by_key(|file| file.metadata().map_or(0, |it| it.len()));
    // With a source, nydusd might have repaired the file before the next container asks.
    let sources = [node.mirror.pid(), images.registry.process.pid()];
    sources.iter().try_for_each(|pid| suspend(*pid))?;
    std::fs::File::options()
        .write(true)
        .open(largest.context("no cache file")?)?
        .write_all_at(b"corrupt", 5)?;
    let fourth = cri.start("fourth", &image, SLEEP).await;
    sources.iter().try_for_each(|pid| kill(*pid, Signal::SIGCONT))?;
    let fourth = fourth?;
    ensure!(on_erofs(&node)? == 2, "a new container got the corrupt file");
    for container in [&fourth, &first] {
        expect_content(&cri, container, "web").await?;
    }
    let fifth = start_on_erofs(&node, &cri, "fifth", &image).await?;
    if std::env::var_os("SHOAL_ALL").is_some() {
        // The mount of the corrupt file lingers for a minute.
        node.snapshotter
            .wait_until(|| mounts_below(&node.dir.join("snap/erofs")).len() < 2)?;
    }
    expect_content(&cri, &fifth, "web").await?;

    for container in [first, second, third, fourth, fifth] {
        cri.remove(container).await?;
    }
    cri.remove_image(&image).await?;
    wait::until("mounts and loop devices are gone", || {
        let devices = run(Command::new("losetup").args(["--list", "--output", "BACK-FILE"]))?;
        anyhow::Ok(
            mounts_below(&node.dir.join("snap/erofs")).is_empty() && !devices.contains(&*node.dir.to_string_lossy()),
        )
    })
}
