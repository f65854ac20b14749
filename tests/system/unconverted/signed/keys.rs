//! The removal of a key ends the trust in what only that key has signed.

use nix::sys::signal::{Signal, kill};
use nydus_test_support::process::suspend;

use super::*;

pub(super) const CHECKING: &str = "checking a skipped layer against its diff ID";

/// Restarts the snapshotter with `new` in place of the key `old`.
pub(super) fn replace_key(node: &mut Node, old: &Key, new: &Key) -> Result<()> {
    let config = node.dir.join("snapshotter.toml");
    let text = std::fs::read_to_string(&config)?.replace(&*old.public.to_string_lossy(), &new.public.to_string_lossy());
    std::fs::write(&config, text)?;
    node.containerd.process.crash()?;
    node.snapshotter.crash()?;
    node.restart_snapshotter()?;
    node.containerd.restart()
}

/// Returns the files of this name in all snapshots.
fn in_snapshots(node: &Node, name: &str) -> Result<Vec<std::path::PathBuf>> {
    let snapshots = std::fs::read_dir(node.dir.join("snap/snapshots"))?.collect::<Result<Vec<_>, _>>()?;
    Ok(snapshots
        .iter()
        .map(|snapshot| snapshot.path().join(name))
        .filter(|path| path.exists())
        .collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn layer_of_removed_key_is_checked_unless_it_is_signed_again() -> Result<()> {
    let Some(site) = Site::new("signed-removed")? else {
        return Ok(());
    };
    let [old, new] = [key(&site, "old")?, key(&site, "new")?];
    let layers = [smoke::layers()?, vec![noise("data", 1, 3 * MIB)?]].concat();
    let dropped = site.push("dropped", &layers).await?;
    let base = site.push("base", &layers[..2]).await?;
    site.push("zstd", &[noise("other", 2, 3 * MIB)?, shell()?]).await?;
    push_as_zstd(&client(&site)?, "zstd", "1").await?;
    let zstd = format!("{}/zstd:zstd", site.link.host);
    let renewed = site.push("renewed", &[noise("third", 3, MIB)?, shell()?]).await?;
    let mut node = lone(&site, "n", &trusting(&site, &[&old]))?;
    for image in [&dropped, &zstd, &renewed] {
        old.index(image)?;
        node.cri().await?.pull(image).await?;
    }
    node.cri().await?.pull(&base).await?;
    new.index(&renewed)?;
    replace_key(&mut node, &old, &new)?;

    // Each is checked once, also an image that ends in the middle of the signed one.
    for (image, checks) in [(&renewed, 0), (&dropped, 1), (&dropped, 1), (&base, 2), (&zstd, 3)] {
        ensure!(output(&node, image, "echo runs")? == "runs\n");
        let log = node.snapshotter.log();
        ensure!(log.matches(CHECKING).count() == checks, "{image}: {log}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn false_files_of_removed_key_serve_no_new_container() -> Result<()> {
    let Some(site) = Site::new("signed-stolen")? else {
        return Ok(());
    };
    let [stolen, new] = [key(&site, "stolen")?, key(&site, "new")?];
    let mut node = lone(&site, "n", &trusting(&site, &[&stolen]))?;
    let mut images = Vec::new();
    for (repository, text) in [("app", "right"), ("forged", "wrong")] {
        let image = site
            .push(repository, &[Layer::of(&[file("name", text)])?, shell()?])
            .await?;
        stolen.index(&image)?;
        node.cri().await?.pull(&image).await?;
        images.push(image);
    }

    // An earlier release has recorded no keys. Its layers rest on those that the node has at the upgrade.
    let recorded = in_snapshots(&node, "signed-by")?;
    recorded.iter().try_for_each(std::fs::remove_file)?;
    std::fs::remove_file(node.dir.join("snap/version"))?;
    replace_key(&mut node, &stolen, &stolen)?;
    node.settle()?;
    ensure!(in_snapshots(&node, "signed-by")?.len() == recorded.len());
    ensure!(output(&node, &images[0], "echo runs")? == "runs\n" && !node.snapshotter.log().contains(CHECKING));

    // A thief's index would have made such a bootstrap. No container may start after the swap, because nydusd
    // refuses to load an idle image again if its bootstrap has changed.
    let [one, other] = &in_snapshots(&node, "fs/image/image.boot")?[..] else {
        anyhow::bail!("two images")
    };
    let swapped = [std::fs::read(other)?, std::fs::read(one)?];
    for (path, bytes) in [one, other].into_iter().zip(swapped) {
        std::fs::remove_file(path)?;
        std::fs::write(path, bytes)?;
    }
    replace_key(&mut node, &stolen, &new)?;
    let refusal = format!(
        "{:#}",
        output(&node, &images[0], "true")
            .err()
            .context("it runs on false files")?
    );
    ensure!(refusal.contains("does not match its diff ID (`/name`"), "{refusal}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: the registry is stopped for 20 s"]
async fn check_waits_for_slow_registry() -> Result<()> {
    let Some(site) = Site::new("signed-slow")? else {
        return Ok(());
    };
    let [old, new] = [key(&site, "old")?, key(&site, "new")?];
    let image = site.push("app", &[noise("data", 1, 3 * MIB)?, shell()?]).await?;
    old.index(&image)?;
    let mut node = lone(&site, "n", &trusting(&site, &[&old]))?;
    node.cri().await?.pull(&image).await?;
    replace_key(&mut node, &old, &new)?;

    let registry = site.registry.process.pid();
    suspend(registry)?;
    let resume = std::thread::spawn(move || {
        // Time is the subject: the search for a new signature and the first round of lookups both time out.
        std::thread::sleep(std::time::Duration::from_secs(20));
        kill(registry, Signal::SIGCONT)
    });
    let said = output(&node, &image, "echo runs");
    resume.join().expect("no panic")?;
    ensure!(said? == "runs\n" && node.snapshotter.log().contains(CHECKING));
    Ok(())
}
