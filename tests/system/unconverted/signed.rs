//! A publisher signs the indexes of plain layers.

mod ahead;
mod apart;
mod bases;
mod forgeries;
mod fresh;
mod indexer;
mod keys;
mod large;
mod outcomes;
mod passwords;
mod privacy;
mod profile;
mod programs32;
mod publishing;
mod registries;
mod releases;
mod startup;
mod updates;
mod whole;

use std::os::unix::fs::FileExt as _;

use nydus_registry::registry::Client;
use nydus_tests::image::signed::{Key, artifact, push_as_zstd};
use serde_json::Value;

use super::equivalents::{delete_blob, read, shell, start};
use super::index::{PROVED, is_on_erofs, pull_lazily};
use super::*;
use crate::runtime::doctor::doctor;

const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";

fn client(site: &Site) -> Result<Client> {
    image::client(&site.registry.host)
}

fn key(site: &Site, name: &str) -> Result<Key> {
    Key::generate(&site.scratch.dir(name)?)
}

/// Returns the setup of a node whose nydusd reads the registry itself.
fn trusting(site: &Site, keys: &[&Key]) -> Setup {
    let index_keys = keys.iter().map(|key| key.public.clone()).collect();
    Setup {
        index_keys,
        direct: true,
        shares_content: false,
        ..site.setup(&[])
    }
}

fn lone(site: &Site, name: &str, setup: &Setup) -> Result<Node> {
    Node::start(&site.scratch.path().join(name), setup)
}

/// Returns a path in the registry's storage.
fn storage(site: &Site, below: &str) -> std::path::PathBuf {
    site.scratch.path().join("registry/data/docker/registry/v2").join(below)
}

fn stored_blob(site: &Site, digest: &str) -> std::path::PathBuf {
    let hex = digest.trim_start_matches("sha256:");
    storage(site, &format!("blobs/sha256/{hex:.2}/{hex}/data"))
}

/// Returns the digests of an artifact's blobs whose media type has `kind`.
fn blobs<'a>(artifact: &'a Value, kind: &str) -> Vec<&'a str> {
    let layers = artifact["layers"].as_array().into_iter().flatten();
    layers
        .filter(|it| it["mediaType"].to_string().contains(kind))
        .filter_map(|it| it["digest"].as_str())
        .collect()
}

fn damage_chunks(site: &Site, artifact: &Value) -> Result<()> {
    for blob in blobs(artifact, "chunks") {
        std::fs::File::options()
            .write(true)
            .open(stored_blob(site, blob))?
            .write_all_at(b"damage", 5000)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn first_node_is_lazy_with_gzip_and_zstd_and_needs_no_proof() -> Result<()> {
    let Some(site) = Site::new("signed")? else {
        return Ok(());
    };
    let [old, new] = [key(&site, "old")?, key(&site, "new")?];
    let client = client(&site)?;
    // The last has one long gzip block.
    let long = Layer::of(&[file("long", Content::noise(2, 10 * MIB).bytes())])?;
    let layers = [smoke::layers()?, vec![noise("large", 1, 9 * MIB)?, long]].concat();
    site.push("app", &layers).await?;
    push_as_zstd(&client, "app", "1").await?;
    for (tag, recompressed) in [("1", 1), ("zstd", layers.len())] {
        let image = format!("{}/app:{tag}", site.link.host);
        let before = client.manifest("app", tag).await?.digest;
        let log = new.index(&image)?;
        ensure!(
            log.contains("is indexed and verified") && log.contains("of recompressed chunks"),
            "{log}"
        );
        ensure!(client.manifest("app", tag).await?.digest == before);
        ensure!(blobs(&artifact(&client, "app", tag).await?.1, "chunks").len() == recompressed);

        let node = lone(
            &site,
            tag,
            &Setup {
                complete_after: 1,
                erofs: true,
                ..trusting(&site, &[&old, &new])
            },
        )?;
        let before = site.link.traffic();
        node.cri().await?.pull(&image).await?;
        let pulled = site.link.traffic() - before;
        ensure!(
            pulled.bytes < 2 * MIB && node.snapshotter.log().contains(LAZY),
            "{pulled:?}: {}",
            node.snapshotter.log()
        );
        let report = doctor(&node, Some(&image))?;
        ensure!(
            report.contains("loads lazily (by its signed layer indexes)"),
            "{report}"
        );
        ensure!(output(&node, &image, smoke::CHECK)?.ends_with("checked\n"));
        ensure!(read(&node, &start(&node, &image)?.replace("/data", "/long"))? == Content::noise(2, 10 * MIB).bytes());
        if met(&[Need::ErofsFiles]) {
            until(&node, || output(&node, &image, "true").and_then(|_| is_on_erofs(&node)))?;
        }
        let log = node.snapshotter.log();
        ensure!(
            !log.contains(PROVED) && !log.contains("checking a skipped layer"),
            "{log}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_outlast_garbage_collection_and_the_artifact() -> Result<()> {
    let Some(site) = Site::new("signed-gc")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let layers = [shell()?, noise("data", 1, 3 * MIB)?, noise("more", 2, 3 * MIB)?];
    let image = site.push("app", &layers).await?.replace("app:1", "app:zstd");
    push_as_zstd(&client, "app", "1").await?;
    key.index(&image)?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    node.cri().await?.pull(&image).await?;
    let data = start(&node, &image)?;
    site.registry.collect_untagged()?;
    ensure!(
        read(&node, &data)? == Content::noise(1, 3 * MIB).bytes() && !node.nydusd_log().contains("equivalent layer")
    );

    let (_, artifact) = artifact(&client, "app", "zstd").await?;
    blobs(&artifact, "shoal")
        .iter()
        .try_for_each(|blob| delete_blob(&site, "app", blob))?;
    ensure!(read(&node, &data.replace("/data", "/more"))? == Content::noise(2, 3 * MIB).bytes());
    ensure!(node.nydusd_log().contains("equivalent layer"), "{}", node.nydusd_log());
    // Its bootstrap is merged from the indexes that the node has kept.
    let base = site.push("base", &layers[..2]).await?;
    node.cri().await?.pull(&base).await?;
    ensure!(output(&node, &base, "test ! -e /more && wc -c </data")?.trim() == (3 * MIB).to_string());

    let late = lone(&site, "late", &trusting(&site, &[&key]))?;
    late.cri().await?.pull(&image).await?;
    ensure!(output(&late, &image, "echo runs")? == "runs\n" && !late.snapshotter.log().contains(LAZY));
    ensure!(
        late.snapshotter.log().contains("`nydusify index` restores"),
        "{}",
        late.snapshotter.log()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn next_version_costs_only_its_changes() -> Result<()> {
    let Some(site) = Site::new("signed-next")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let data = Content::noise(1, 12 * MIB).bytes();
    for (version, most) in [("old", 20 * MIB), ("new", 3 * MIB)] {
        let layers = [
            shell()?,
            Layer::stored(&tar(&[file(version, version), file("data", data.clone())]))?,
        ];
        let image = site.push("app", &layers).await?;
        key.index(&image)?;
        let before = site.link.traffic();
        pull_lazily(&node, &image, &layers[1]).await?;
        ensure!(read(&node, &start(&node, &image)?)? == data);
        node.settle()?;
        ensure!(
            (site.link.traffic() - before).bytes < most,
            "{version}: {:?}",
            site.link.traffic() - before
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn preheat_brings_the_recompressed_chunks() -> Result<()> {
    let Some(site) = Site::new("signed-preheat")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let image = site
        .push("app", &[shell()?, noise("data", 1, 3 * MIB)?])
        .await?
        .replace("app:1", "app:zstd");
    push_as_zstd(&client(&site)?, "app", "1").await?;
    key.index(&image)?;
    let node = lone(
        &site,
        "n",
        &Setup {
            direct: false,
            ..trusting(&site, &[&key])
        },
    )?;
    let mut preheat = std::process::Command::new(nydus_tests::process::bin("nydusctl")?);
    run(preheat
        .args(["preheat", &image, "--mirror-dir"])
        .arg(node.dir.join("p2p")))?;
    let before = site.link.traffic();
    node.cri().await?.pull(&image).await?;
    ensure!(read(&node, &start(&node, &image)?)? == Content::noise(1, 3 * MIB).bytes());
    ensure!(
        node.snapshotter.log().contains(LAZY) && (site.link.traffic() - before).bytes < MIB / 8,
        "{:?}",
        site.link.traffic() - before
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_without_the_artifact_outlasts_the_indexed_repository() -> Result<()> {
    let Some(site) = Site::new("signed-promoted")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    let image = |repository| format!("{}/{repository}:zstd", site.link.host);
    for repository in ["stage", "prod"] {
        site.push(repository, &[shell()?, noise("data", 1, 3 * MIB)?]).await?;
        push_as_zstd(&client(&site)?, repository, "1").await?;
        key.index(&image("stage"))?;
        node.cri().await?.pull(&image(repository)).await?;
    }
    std::fs::remove_dir_all(storage(&site, "repositories/stage"))?;
    ensure!(read(&node, &start(&node, &image("prod"))?)? == Content::noise(1, 3 * MIB).bytes());
    ensure!(node.nydusd_log().contains("equivalent layer"), "{}", node.nydusd_log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unlisted_artifact_with_damaged_chunks_gives_the_right_files() -> Result<()> {
    let Some(site) = Site::new("signed-damaged")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let image = site
        .push("app", &[shell()?, noise("data", 1, 3 * MIB)?])
        .await?
        .replace("app:1", "app:zstd");
    push_as_zstd(&client, "app", "1").await?;
    key.index(&image)?;
    damage_chunks(&site, &artifact(&client, "app", "zstd").await?.1)?;
    let list = client.manifest("app", "zstd").await?.digest.replace(':', "-");
    std::fs::remove_dir_all(storage(&site, &format!("repositories/app/_manifests/tags/{list}")))?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    node.cri().await?.pull(&image).await?;
    ensure!(read(&node, &start(&node, &image)?)? == Content::noise(1, 3 * MIB).bytes());
    ensure!(node.nydusd_log().contains("equivalent layer"), "{}", node.nydusd_log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_layer_is_not_downloaded_for_each_failing_read() -> Result<()> {
    let Some(site) = Site::new("signed-broken")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let files = [("a", 1), ("b", 2), ("data", 3), ("more", 4)]
        .map(|(name, seed)| file(name, Content::noise(seed, MIB).bytes()));
    let image = site
        .push("app", &[shell()?, Layer::stored(&tar(&files))?])
        .await?
        .replace("app:1", "app:zstd");
    push_as_zstd(&client, "app", "1").await?;
    key.index(&image)?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    node.cri().await?.pull(&image).await?;
    let (_, artifact) = artifact(&client, "app", "zstd").await?;
    blobs(&artifact, "chunks")
        .iter()
        .try_for_each(|blob| delete_blob(&site, "app", blob))?;
    let manifest: Value = serde_json::from_slice(&client.manifest("app", "zstd").await?.bytes)?;
    let layer = blobs(&manifest, "")[1].trim_start_matches("sha256:");
    let stored = std::fs::File::options().write(true).open(stored_blob(&site, layer))?;
    stored.write_all_at(&vec![0xff; MIB as usize / 2], 2 * MIB)?;

    let more = start(&node, &image)?.replace("/data", "/more");
    for _ in 0..5 {
        ensure!(read(&node, &more).is_err(), "{}", node.nydusd_log());
    }
    // The first pass finds the chunks before the damage, and the second finds that no more will come.
    let log = node.nydusd_log();
    let passes = log
        .lines()
        .filter(|line| line.contains("reading an equivalent layer") && line.contains(layer));
    ensure!((1..=2).contains(&passes.count()), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_that_the_registry_cannot_send_give_the_right_files() -> Result<()> {
    let Some(site) = Site::new("signed-short")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let layers = [shell()?, noise("data", 1, 3 * MIB)?, noise("more", 2, 4 * MIB)?];
    let image = site.push("app", &layers).await?.replace("app:1", "app:zstd");
    push_as_zstd(&client, "app", "1").await?;
    key.index(&image)?;
    let mut running = Vec::new();
    for direct in [true, false] {
        let node = lone(
            &site,
            &direct.to_string(),
            &Setup {
                direct,
                ..trusting(&site, &[&key])
            },
        )?;
        node.cri().await?.pull(&image).await?;
        running.push((start(&node, &image)?, node));
    }
    for blob in blobs(&artifact(&client, "app", "zstd").await?.1, "chunks") {
        let path = stored_blob(&site, blob);
        match path.metadata()?.len().div_ceil(MIB) {
            3 => std::fs::File::options().write(true).open(path)?.set_len(3 * MIB / 2)?,
            // The registry answers 500 for a file that it cannot open.
            4 => std::fs::remove_file(&path).and_then(|()| std::os::unix::fs::symlink(&path, &path))?,
            _ => {}
        }
    }
    for (data, node) in running {
        ensure!(read(&node, &data)? == Content::noise(1, 3 * MIB).bytes());
        ensure!(read(&node, &data.replace("/data", "/more"))? == Content::noise(2, 4 * MIB).bytes());
        ensure!(
            node.nydusd_log().matches("reading an equivalent layer").count() >= 2,
            "{}",
            node.nydusd_log()
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn small_files_of_a_gzip_layer_are_downloaded_once() -> Result<()> {
    const FILES: u64 = 200;
    const SIZE: u64 = 60_000;
    let Some(site) = Site::new("signed-once")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let files = Vec::from_iter((0..FILES).map(|at| file(format!("data{at}"), Content::noise(at, SIZE).bytes())));
    let layers = [shell()?, Layer::stored(&tar(&files))?];
    let image = site.push("app", &layers).await?;
    key.index(&image)?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    pull_lazily(&node, &image, &layers[1]).await?;
    let data = start(&node, &image)?;
    let before = site.link.traffic();
    for at in (0..FILES).map(|at| at * 37 % FILES) {
        ensure!(read(&node, &format!("{data}{at}"))? == Content::noise(at, SIZE).bytes());
    }
    node.settle()?;
    let sent = (site.link.traffic() - before).bytes;
    ensure!(sent < FILES * SIZE * 3 / 2, "{sent} bytes");
    Ok(())
}
