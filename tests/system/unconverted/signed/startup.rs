//! The files that the image's command reads become the prefetch table.

use nydus_rafs::Bootstrap;
use nydus_tests::scratch::only_file;

use super::*;

/// Pulls the first image of a node, and returns the length of its prefetch table.
async fn prefetched(node: &Node, image: &str) -> Result<usize> {
    node.cri().await?.pull(image).await?;
    let path = only_file(&node.dir, |path, _| path.ends_with("fs/image/image.boot"));
    let bytes = std::fs::read(path.with_context(|| node.snapshotter.log())?)?;
    Ok(Bootstrap::open(bytes)?.prefetch()?.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn startup_files_are_prefetched_and_may_be_lost() -> Result<()> {
    let Some(site) = Site::new("signed-startup")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let script = |name, runs| file(name, format!("#!/bin/sh\n{runs}\n")).mode(0o755);
    // Only the contents of both layers lead to the last file.
    let lower = [
        file("data", Content::noise(1, 5 * MIB / 2).bytes()),
        script("second", "/third"),
    ];
    let upper = [script("first", "/second"), script("third", ""), script("unused", "")];
    let layers = [Layer::stored(&tar(&lower))?, Layer::of(&upper)?];
    image::push(&client, "app", "1", &layers, json!({"Cmd": ["/first"]})).await?;
    push_as_zstd(&client, "app", "1").await?;
    let list = format!("sha256:{}", Algorithm::Sha256.digest(b"/first\n/second\n/third\n"));
    let image = |tag| format!("{}/app:{tag}", site.link.host);
    for tag in ["1", "zstd"] {
        key.index(&image(tag))?;
        ensure!(
            blobs(&artifact(&client, "app", tag).await?.1, "startup") == [&list],
            "{tag}"
        );
        ensure!(
            prefetched(&lone(&site, tag, &trusting(&site, &[&key]))?, &image(tag)).await? == 3,
            "{tag}"
        );
    }
    let before = site.link.traffic();
    ensure!(
        key.index(&image("zstd"))?.contains("was indexed already") && (site.link.traffic() - before).bytes < MIB / 8
    );

    delete_blob(&site, "app", &list)?;
    let late = lone(&site, "late", &trusting(&site, &[&key]))?;
    ensure!(prefetched(&late, &image("1")).await? == 0 && late.snapshotter.log().contains("without its list"));
    ensure!(key.index(&image("1"))?.contains("predicted again") && client.has_blob("app", &list).await?);
    Ok(())
}
