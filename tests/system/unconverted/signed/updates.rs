//! Repositories that share a base, which is then rebuilt with the same files, or which the node has only unpacked.

use super::*;

const BASE: u64 = 12 * MIB;

/// Returns how many lists say that a blob is a donor for some repository.
fn donors(node: &Node, layer: &Layer) -> Result<usize> {
    let prefix = format!("{}.donor.", digest(layer));
    let names = std::fs::read_dir(node.dir.join("cache"))?
        .flatten()
        .map(|entry| entry.file_name());
    Ok(names
        .filter(|name| {
            name.to_string_lossy()
                .strip_prefix(&prefix)
                .is_some_and(|scope| scope.len() == 64)
        })
        .count())
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_base_is_a_donor_for_each_repository_that_has_it() -> Result<()> {
    let Some(site) = Site::new("signed-donors")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let content = Content::noise(1, BASE);
    let base = |name: &str| Layer::stored(&tar(&[file("data", content.bytes()), empty(name)]));
    let old = base("old")?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    // Returns what the registry has sent for it.
    let deploy = async |repository: &str, layers: &[Layer], is_deleted: bool| {
        let image = site.push(repository, &[&[shell()?], layers].concat()).await?;
        key.index(&image)?;
        let before = site.link.traffic();
        node.cri().await?.pull(&image).await?;
        if is_deleted {
            delete_blob(&site, repository, &format!("sha256:{}", digest(&layers[0])))?;
        }
        ensure!(read(&node, &start(&node, &image)?)? == content.bytes());
        anyhow::Ok((site.link.traffic() - before).bytes)
    };
    ensure!(deploy("first", std::slice::from_ref(&old), false).await? > BASE);
    // This repository only names the base.
    deploy("lacking", &[old.clone(), noise("own", 2, 10)?], true).await?;

    // A large layer of its own gives an image a mount of its own, and a small one is unpacked onto that of the first.
    let own = [("large", noise("own", 3, 9 * MIB)?), ("small", noise("own", 4, 10)?)];
    for (count, (repository, own)) in (2..).zip(own) {
        deploy(repository, &[old.clone(), own.clone()], false).await?;
        until(&node, || Ok(donors(&node, &old)? == count))?;
        let mut sent = deploy(repository, &[base(repository)?, own.clone()], false).await?;
        sent = sent.saturating_sub(own.gzip.len() as u64);
        ensure!(sent < BASE / 3, "{repository}: {sent}");
    }
    ensure!(deploy("lacking", &[base("lacking")?], false).await? > BASE);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn discarded_base_is_not_downloaded_again() -> Result<()> {
    let Some(site) = Site::new("signed-discarded")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let content = Content::noise(1, BASE);
    let base = [shell()?, Layer::stored(&tar(&[file("data", content.bytes())]))?];
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    node.cri().await?.pull(&site.push("old", &base).await?).await?;
    run(node
        .containerd
        .ctr()
        .args(["content", "rm", &format!("sha256:{}", digest(&base[1]))]))?;
    // containerd would delete the file only at its next collection.
    let blob = node
        .containerd
        .dir
        .join("root/io.containerd.content.v1.content/blobs/sha256")
        .join(digest(&base[1]));
    std::fs::remove_file(&blob).or_else(|error| if blob.exists() { Err(error) } else { Ok(()) })?;

    let update = site
        .push("new", &[&base[..], &[noise("own", 2, 9 * MIB)?]].concat())
        .await?;
    key.index(&update)?;
    node.cri().await?.pull(&update).await?;
    ensure!(node.snapshotter.log().contains(LAZY), "{}", node.snapshotter.log());
    let before = site.link.traffic();
    ensure!(read(&node, &start(&node, &update)?)? == content.bytes());
    node.settle()?;
    ensure!((site.link.traffic() - before).bytes < MIB);
    Ok(())
}
