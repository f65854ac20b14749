//! Models on disks that are 82 % full, with the default limits.

use nydus_tests::needs::met;

use super::*;
use crate::aged_disk::{AgedDisk, with_kubelet};

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("mkfs.ext4")];

/// Starts a member on a disk of 1 GiB, whose kubelet has the default thresholds.
fn join(site: &mut Site) -> Result<(Member, AgedDisk)> {
    join_with_threshold(site, 15)
}

fn join_with_threshold(site: &mut Site, percent: u8) -> Result<(Member, AgedDisk)> {
    site.environment = with_kubelet(site.scratch.path(), percent)?;
    let disk = AgedDisk::mount(&site.scratch.dir(&format!("n{}", site.seeds.len()))?, 1024)?;
    let mut member = site.join("")?;
    member.mirror.edit("\"0%\"", "\"20%\"")?;
    member.restart()?;
    Ok((member, disk))
}

#[test]
#[ignore = "quiet: bounds the egress of a cluster"]
fn model_in_use_leaves_its_hub_once_and_takes_the_disk_once() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let mut site = Site::new("busy-model")?;
    let files = model(1, 50 * MIB);
    site.hub.push("o/m", &files);
    let nodes = [join(&mut site)?, join(&mut site)?];
    for (node, disk) in &nodes {
        node.await_members(2)?;
        let said = node.warnings(&["mount", "hf://o/m", "here"])?;
        ensure!(said.contains("set `keep_free` to") && !said.contains("quota"), "{said}");
        ensure_tree(&node.dir.join("here"), &files)?;
        node.mirror
            .until("one copy is left", || disk.free().map(|free| free > 12.5))?;
    }
    ensure!(
        site.hub.sent() <= 55 * MIB,
        "the hub has sent {} bytes",
        site.hub.sent()
    );
    Ok(())
}

#[test]
fn preheat_stays_or_names_a_limit_that_would_do() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let mut site = Site::new("busy-preheat")?;
    site.hub.push("o/fits", &model(1, 21 * MIB));
    site.hub.push("o/large", &model(2, 32 * MIB));
    let (mut node, disk) = join(&mut site)?;
    node.run(&["preheat", "hf://o/fits"])?;
    node.run(&["image", "hf://o/fits"])?;
    ensure!(
        site.hub.sent() < 22 * MIB && disk.free()? > 15.0,
        "{} {}",
        site.hub.sent(),
        disk.free()?
    );

    node.refuses(&["preheat", "hf://o/large"], "set `keep_free` to 14%")?;
    node.refuses(&["cache", "pin", "hf://o/large"], "set `keep_free` to 14%")?;
    node.mirror.edit("\"20%\"", "\"14%\"")?;
    node.restart()?;
    node.run(&["preheat", "hf://o/large"]).map(drop)
}

/// Starts a nydusd whose cache has 15 MiB that nothing uses.
fn add_idle_data(site: &Site, node: &Member) -> Result<()> {
    site.hub.push("o/small", &model(1, 1000));
    node.run(&["mount", "hf://o/small", "here"])?;
    let state = node
        .entries("mounts")
        .into_iter()
        .find(|name| name.starts_with("mount-"))
        .context("a mount")?;
    let cache = node.dir.join("mounts").join(state).join("cache");
    for number in 0..15 {
        std::fs::write(cache.join(format!("{number:064}.blob.data")), vec![1; MIB as usize])?;
    }
    // This request makes nydusd measure its directory, and so find these blobs without an image.
    let socket = cache.with_file_name("api.sock");
    let mut report = Command::new("curl");
    run(report
        .args(["-fsS", "-XPUT", "-d{}", "http://nydusd/api/v1/cache", "--unix-socket"])
        .arg(socket))?;
    Ok(())
}

#[test]
#[ignore = "quiet: the mirror gives nydusd a few seconds"]
fn idle_data_of_nydusd_gives_way_to_a_preheat() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let mut site = Site::new("busy-idle")?;
    site.hub.push("o/fits", &model(2, 18 * MIB));
    let (node, disk) = join(&mut site)?;
    add_idle_data(&site, &node)?;
    ensure!(disk.free()? < 17.0);
    // It spares data for its first three seconds.
    std::thread::sleep(std::time::Duration::from_secs(3));

    node.run(&["preheat", "hf://o/fits"])?;
    ensure!(disk.free()? > 15.0);
    Ok(())
}

#[test]
fn caches_end_the_pressure_together_that_neither_can_end_alone() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let mut site = Site::new("busy-account")?;
    site.hub.push("o/read", &model(2, 15 * MIB));
    let (node, disk) = join_with_threshold(&mut site, 10)?;
    disk.leave_free(30.0)?;
    add_idle_data(&site, &node)?;
    node.run(&["preheat", "hf://o/read"])?;
    node.mirror.settle()?;

    // Each cache has 1.5 %, which is less than its working minimum.
    disk.leave_free(8.0)?;
    node.mirror
        .until("the pressure has ended", || disk.free().map(|free| free >= 10.0))
}

#[test]
fn mirror_without_capabilities_reads_its_kubelets_process() -> Result<()> {
    if !met(&[Need::Root, Need::Program("unshare"), Need::Program("setpriv")]) {
        return Ok(());
    }
    let mut site = Site::new("busy-kubelet")?;
    let mut node = site.join("")?;
    node.mirror.edit("\"0%\"", "\"20%\"")?;
    let kubelet = node.dir.join("kubelet");
    let settings = node.dir.join("kubelet.yaml");
    std::os::unix::fs::symlink("/bin/sh", &kubelet)?;
    std::fs::write(&settings, "evictionHard: {nodefs.available: 1Gi}")?;
    let script = r#""$0" -c 'sleep 999; :' - --root-dir="${0%/*}" --config="$0.yaml" &
        exec setpriv --bounding-set=-all --inh-caps=-all "$@""#;
    let mut command = Command::new("unshare");
    command.args(["-pf", "--mount-proc", "--kill-child", "sh", "-c", script]);
    command.arg(&kubelet).arg(bin("nydus-p2p")?);
    node.mirror.run(command)?;

    let lists = |node: &Member, text: &str| {
        let listed = || node.run(&["cache", "ls"]).map(|listed| listed.contains(text));
        node.mirror.until(text, listed)
    };
    lists(&node, "below 1.0 GiB")?;
    // Only a higher threshold counts before kubelet has restarted.
    std::fs::write(&settings, "evictionHard: {nodefs.available: 3Gi}")?;
    lists(&node, "below 3.0 GiB")?;
    lists(&node, &format!("set by {}", settings.display()))
}
