//! Donors that go away, are damaged, or leave no room.

use std::os::unix::fs::FileExt as _;

use nydusd_api::cache::{CacheChange, Prune, Verify};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn unread_version_outlives_its_donor_and_becomes_one() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let mut update = Update::new(20, FILE, [V6; 2])?;
    let mut third = Version(update.old.0[..4].to_vec());
    third.0.reverse();
    let built = third.build(V6, &update.scratch.dir("third")?)?;
    let mut node = update.node("node")?;
    node.template["fs_prefetch"] = json!({"enable": false});
    update.run_old(&node).await?;
    let root = update.mount_new(&node).await?;
    // It is offered after the copy.
    wait_for_donor(&node, &update.built[1], 1)?;
    node.settle()?;
    ensure!(
        node.reused("new").await? == update.unchanged() && update.sent() < FILE,
        "{} bytes",
        update.sent()
    );

    cache_files(&node, &update.built[0], "")
        .iter()
        .try_for_each(std::fs::remove_file)?;
    update.registry.stop();
    node.kill().await?;
    third.check(&node.mount("third", &built.bootstrap, APP).await?)?;
    update.new.check_file(&root, 19)
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_of_an_earlier_release_becomes_a_donor() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(4, FILE, [V6; 2])?;
    let node = update.node("node")?;
    update.run_old(&node).await?;
    node.kill().await?;
    cache_files(&node, &update.built[0], "donor")
        .iter()
        .try_for_each(std::fs::remove_file)?;
    node.mount("again", &update.built[0].bootstrap, APP).await?;
    wait_for_donor(&node, &update.built[0], 1)?;
    update.mount_new(&node).await?;
    wait_for_reuse(&node, "new", update.unchanged()).await
}

#[tokio::test(flavor = "multi_thread")]
async fn faults_after_the_scan_change_no_byte() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(200, FILE, [V6; 2])?;
    for fault in ["corrupt", "unverified", "truncate", "prune", "delete", "kill"] {
        let mut node = update.node(fault)?;
        node.template["device"]["cache"]["skip_verification"] = json!(fault == "unverified");
        node.template["fs_prefetch"] = json!({"enable": false});
        update.run_old(&node).await?;
        let donor = std::fs::File::options()
            .write(true)
            .open(&cache_files(&node, &update.built[0], "blob.data")[0])?;
        let root = update.mount_new(&node).await?;
        update.new.check_file(&root, 0)?;
        // The kill waits for the copy in the background.
        wait_for_reuse(&node, "new", if fault == "kill" { 20 * FILE } else { FILE }).await?;
        match fault {
            "corrupt" | "unverified" => (0..100).try_for_each(|at| donor.write_all_at(b"damage", at * 2 * FILE))?,
            "truncate" => donor.set_len(77 * FILE)?,
            "prune" => {
                let prune = Prune {
                    blobs: Some(vec![update.built[0].id()]),
                    ..Prune::default()
                };
                ensure!(node.client.prune_cache(&prune).await?.freed > 0);
            }
            "delete" => std::fs::rename(node.dir.join("cache"), node.dir.join("gone"))
                .and_then(|()| std::fs::remove_dir_all(node.dir.join("gone")))?,
            _ => node.kill().await?,
        }
        update.new.check(&root).context(fault)?;
        let verified = node
            .client
            .verify_cache(&Verify {
                blobs: Some(vec![update.built[1].id()]),
            })
            .await?;
        ensure!(verified.values().all(|file| file.corrupt == 0), "{fault}: {verified:?}");
        ensure!(node.process.log().contains("NOT verified") == (fault == "unverified"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_evicts_nothing_that_is_in_use() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(200, FILE, [V6; 2])?;
    let mut node = update.node("node")?;
    node.template["device"]["cache"]["config"]["quota"] = json!("32MiB");
    node.template["fs_prefetch"] = json!({"enable": false});
    update.run_old(&node).await?;
    let root = update.mount_new(&node).await?;
    node.settle()?;
    ensure!(node.process.log().contains("no room to copy"), "{}", node.process.log());
    let report = node.client.cache().await?;
    ensure!(
        report.reused_bytes > 0 && report.directories[0].evicted_bytes == 0,
        "{report:?}"
    );
    update.new.check(&root)
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_move_where_only_one_version_fits() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(200, FILE, [V6; 2])?;
    for case in ["unmounted", "read-at-once", "no-containers"] {
        let mut node = update.node(case)?;
        node.template["device"]["cache"]["config"]["quota"] = json!("28MiB");
        node.template["fs_prefetch"] = json!({"enable": false});
        update.run_old(&node).await?;
        let root = update.mount_new(&node).await?;
        if case == "no-containers" {
            let containers = ["/old", "/new"].map(|mountpoint| (mountpoint.to_owned(), 0)).into();
            node.client
                .change_cache(&CacheChange {
                    containers,
                    ..CacheChange::default()
                })
                .await?;
        } else {
            node.client.umount("/old").await?;
        }
        if case != "read-at-once" {
            wait_for_reuse(&node, "new", update.unchanged()).await.context(case)?;
        }
        update.new.check(&root)?;
        node.settle()?;
        ensure!(
            node.client.cache().await?.directories[0].evicted_bytes > 50 * FILE,
            "{case}"
        );
        ensure!(update.sent() < 3 * FILE, "{case}: {} bytes", update.sent());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_outlasts_a_prune_of_the_old_version() -> Result<()> {
    if !met(MOUNTS) {
        return Ok(());
    }
    let update = Update::new(200, FILE, [V6; 2])?;
    let mut node = update.node("node")?;
    node.template["fs_prefetch"] = json!({"enable": false});
    update.run_old(&node).await?;
    node.client.umount("/old").await?;
    let donor = cache_files(&node, &update.built[0], "blob.data").remove(0);
    let descriptors = format!("/proc/{}/fd", node.serving_pid()?);
    let is_open = || {
        let mut all = std::fs::read_dir(&descriptors).into_iter().flatten().flatten();
        all.any(|entry| entry.path().read_link().is_ok_and(|path| path == donor))
    };
    wait::until("the end of the old version", || !is_open())?;
    // That is before the copy begins.
    node.template["complete_after"] = json!(1);
    let root = update.mount_new(&node).await?;
    wait::until_async("the copy", async || {
        anyhow::Ok(is_open() || node.reused("new").await? > 0)
    })
    .await?;
    node.client
        .prune_cache(&Prune {
            unused: true,
            ..Prune::default()
        })
        .await?;
    ensure!(cache_files(&node, &update.built[0], "").is_empty());
    wait_for_reuse(&node, "new", update.unchanged()).await?;
    update.new.check(&root)
}
