//! `nydusctl cache ls`, `pin`, `unpin` and `rm`, and what stays in the caches without a pin.

use nydus_tests::needs::met;

use super::*;

/// Returns the bytes in the mirror's cache of the item whose URL has `word`.
fn cached(node: &Member, word: &str) -> Result<u64> {
    let listed = node.json(&["cache", "ls"])?;
    let mut items = listed["items"].as_array().context("items")?.iter();
    Ok(items
        .find(|item| item["url"].to_string().contains(word))
        .and_then(|item| item["mirror"].as_u64())
        .unwrap_or(0))
}

#[test]
fn pinned_data_stays_until_unpinned() -> Result<()> {
    let mut site = Site::new("pin")?;
    let files = model(1, 8 * MIB);
    let commit = site.hub.push("o/kept", &files);
    site.hub.push("o/large", &model(2, 6 * MIB));
    (0..6).for_each(|number| {
        site.files
            .put(&format!("/public/f{number}"), &Content::noise(10 + number, 8 * MIB));
    });
    let [mut node] = site.cluster(["quota = \"24MiB\""])?;
    let fill = |node: &Member, numbers: std::ops::Range<u64>| {
        numbers
            .map(|number| node.get(&format!("/files/data/f{number}"), &[]))
            .try_for_each(|answer| answer.map(drop))
    };
    node.run(&["cache", "pin", "hf://o/kept"])?;
    node.refuses(&["cache", "pin", "hf://o/large"], "half of the mirror's quota")?;
    node.restart()?;
    fill(&node, 0..3)?;
    let listed = node.run(&["cache", "ls"])?;
    let row = listed
        .lines()
        .find(|row| row.starts_with(&format!("hf://o/kept@{commit}")))
        .context(listed.clone())?;
    ensure!(
        row.ends_with("pinned") && listed.contains(&format!("{}/public/f2", site.files.server.url())),
        "{listed}"
    );
    node.refuses(&["cache", "prune", "kept"], "not everything could be freed")?;
    site.set(Some(Fault::Down));
    node.run(&["get", "hf://o/kept"])?;
    ensure_tree(&node.dir.join("kept"), &files)?;
    site.set(None);

    node.run(&["cache", "rm", "f2"])?;
    ensure!(cached(&node, "/f2")? == 0);
    node.run(&["cache", "unpin", "hf://o/kept"])?;
    node.refuses(&["cache", "unpin", "kept"], "is not pinned")?;
    fill(&node, 3..6)?;
    node.until(|node| cached(node, "kept").is_ok_and(|bytes| bytes < 8 * MIB))?;

    node.run(&["cache", "pin", "hf://o/large"])?;
    node.run(&["cache", "pin", "large", "--ttl", "3s"])?;
    node.until(|node| {
        node.run(&["cache", "ls"])
            .is_ok_and(|listed| !listed.contains("pinned"))
    })?;
    node.run(&["cache", "pin", "hf://o/kept"])?;
    node.run(&["cache", "rm", "o/kept"])?;
    ensure!(cached(&node, "kept")? == 0);
    Ok(())
}

#[test]
fn model_outlasts_its_mount_and_is_listed_with_it() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut site = Site::new("remount")?;
    let files = model(3, 33 * MIB);
    let commit = site.hub.push("o/m", &files);
    let [mut node] = site.cluster([""])?;
    node.run(&["preheat", "hf://o/m"])?;
    node.run(&["mount", "hf://o/m", "here"])?;
    ensure_tree(&node.dir.join("here"), &files)?;
    let listed = node.json(&["cache", "ls"])?;
    ensure!(listed["items"][0]["nydusd"].as_u64() > Some(32 * MIB), "{listed}");

    // The mirror offloads once a blob has been quiet for 20 s. No event tells that it has not.
    node.until(|node| {
        let last_read = node
            .json(&["cache", "ls"])
            .ok()
            .and_then(|listed| listed["items"][0]["last_read"].as_u64());
        last_read.is_some_and(|time| time + 23 < std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs())
    })?;

    node.run(&["umount", "here"])?;
    node.restart()?;
    site.set(Some(Fault::Down));
    node.run(&["mount", &format!("hf://o/m@{commit}"), "again"])?;
    ensure_tree(&node.dir.join("again"), &files)
}

#[test]
fn mount_completes_again_after_a_full_disk() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut site = Site::new("recomplete")?;
    site.hub.push("o/m", &model(5, 16 * MIB));
    let [node] = site.cluster([""])?;
    let disk = node.dir.join("mounts");
    std::fs::create_dir(&disk)?;
    run(Command::new("mount")
        .args(["-t", "tmpfs", "-o", "size=128m,mode=700", "disk"])
        .arg(&disk))?;
    let template = r#"{"device": {"backend": {"type": "registry", "config": {}}}, "complete_after": 0}"#;
    std::fs::write(node.dir.join("template.json"), template)?;
    node.run(&["mount", "hf://o/m", "here", "--config", "template.json"])?;
    let is_complete = |wanted: bool| {
        node.until(|node| {
            node.json(&["cache", "ls"])
                .is_ok_and(|listed| listed["images"][0]["complete"] == wanted)
        })
    };
    is_complete(true)?;
    run(Command::new("fallocate").args(["-l", "111m"]).arg(disk.join("other")))?;
    is_complete(false)?;
    std::fs::remove_file(disk.join("other"))?;
    is_complete(true)
}

#[test]
fn room_beside_pins_is_known_beforehand() -> Result<()> {
    let mut site = Site::new("beside")?;
    site.hub.push("o/pinned", &model(1, 9 * MIB));
    site.hub.push("o/m", &model(2, 14 * MIB));
    let [node] = site.cluster(["quota = '20MiB'"])?;
    node.run(&["cache", "pin", "hf://o/pinned"])?;
    node.run(&["preheat", "hf://o/pinned"])?;
    node.refuses(&["preheat", "hf://o/m"], "pins and uploads leave")?;
    ensure!(site.hub.sent() < 10 * MIB, "{}", site.hub.sent());
    let said = node.warnings(&["image", "hf://o/m"])?;
    ensure!(said.contains("beside its pins"), "{said}");
    Ok(())
}

#[test]
fn preheat_outlasts_one_wrong_byte() -> Result<()> {
    let mut site = Site::new("wrong-once")?;
    site.hub.push("o/m", &model(1, 6 * MIB));
    let [node] = site.cluster([""])?;
    site.hub.cdn.state().fault = Some(Fault::Wrong(3 * MIB));
    node.run(&["preheat", "hf://o/m"])?;
    ensure!(node.mirror.log().contains("digest mismatch"), "{}", node.mirror.log());
    Ok(())
}
