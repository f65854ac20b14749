//! Indexes in another repository than their images.

use nydus_tests::process::nydusify;
use nydus_tests::registry::basic_auth::{BasicAuthProxy, USER};

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn index_repository_serves_only_the_layers_that_a_pull_is_granted() -> Result<()> {
    let Some(site) = Site::new("apart")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let layers = [shell()?, noise("data", 1, 9 * MIB)?];
    site.push("app", &layers).await?;
    push_as_zstd(&client, "app", "1").await?;
    // The indexes are in a registry of their own, which wants a password.
    let own = Registry::start(&site.scratch.dir("own")?)?;
    let guard = BasicAuthProxy::start(&own.host, Some("old")).await?;
    let auth = site.scratch.path().join("auth.json");
    let set_password = |password| {
        std::fs::write(
            &auth,
            json!({"auths": {&guard.host: {"username": USER, "password": password}}}).to_string(),
        )
    };

    for tag in ["1", "zstd"] {
        let image = format!("{}/app:{tag}", site.link.host);
        let flags = [
            "--if-missing",
            "--allow-public",
            "--to",
            &format!("{}/indexes", own.host),
        ];
        ensure!(key.index_with(&image, &flags)?.contains("is indexed and verified"));
        ensure!(key.index_with(&image, &flags)?.contains("was indexed already"));
        ensure!(client.tags("app").await?.len() == 2);

        set_password("old")?;
        guard.set_valid("old", true);
        let setup = Setup {
            image_section: format!(
                "index_repository = '{}/indexes'\nindex_repository_auth = {auth:?}",
                guard.host
            ),
            direct: tag == "zstd",
            ..trusting(&site, &[&key])
        };
        let node = lone(&site, tag, &setup)?;

        // The same manifest, in a repository that lacks a layer.
        let copy = image.replace("/app:", "/thief:");
        run(&mut nydusify("copy", &image, &copy, &site.scratch.path().join("work"))?)?;
        let manifest: Value = serde_json::from_slice(&client.manifest("thief", tag).await?.bytes)?;
        delete_blob(
            &site,
            "thief",
            manifest["layers"][1]["digest"].as_str().context("a layer")?,
        )?;
        let thief = lone(&site, &format!("thief-{tag}"), &setup)?;
        ensure!(thief.cri().await?.pull(&copy).await.is_err() && !thief.snapshotter.log().contains(LAZY));

        node.cri().await?.pull(&image).await?;
        ensure!(node.snapshotter.log().contains(LAZY), "{}", node.snapshotter.log());
        let report = doctor(&node, Some(&image))?;
        ensure!(
            report.contains("loads lazily (by its signed layer indexes)"),
            "{report}"
        );
        let data = start(&node, &image)?;
        guard.set_valid("old", false);
        guard.set_valid("new", true);
        set_password("new")?;
        ensure!(read(&node, &data)? == Content::noise(1, 9 * MIB).bytes());
        ensure!(!node.nydusd_log().contains("equivalent layer"), "{}", node.nydusd_log());

        // An image of that registry does not get the account.
        let neighbor = format!("{}/neighbor:{tag}", own.host);
        run(&mut nydusify(
            "convert",
            &image,
            &neighbor,
            &site.scratch.path().join("work"),
        )?)?;
        let report = doctor(&node, Some(&neighbor.replace(&own.host, &guard.host)));
        let report = report.unwrap_or_else(|error| format!("{error:#}"));
        ensure!(report.contains("401"), "{report}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: pulls wait for a repository that hangs"]
async fn pull_is_an_ordinary_one_if_the_index_repository_is_slow() -> Result<()> {
    let Some(site) = Site::new("apart-slow")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let link = ThrottlingProxy::open(&site.registry.host, LinkSpeed::default())?;
    let setup = Setup {
        image_section: format!("index_repository = '{}/indexes'", link.host),
        ..trusting(&site, &[&key])
    };
    let node = lone(&site, "n", &setup)?;
    // The index trickles, then its manifest does, then the repository is down, and then it is well.
    for (number, bits_per_second) in (1..).zip([80_000, 800, 0, 0]) {
        let name = format!("app{number}");
        let layer = noise("data", number, 9 * MIB)?;
        // Names that do not compress make a large index.
        let names = Content::noise(number, 100_000).bytes();
        let files = Vec::from_iter(names.chunks(40).map(|name| file(hex::encode(name), "")));
        let image = site.push(&name, &[layer.clone(), Layer::stored(&tar(&files))?]).await?;
        let indexes = format!("{}/indexes", site.registry.host);
        key.index_with(&image, &["--allow-public", "--to", &indexes])?;
        link.unblock();
        link.set_rate(bits_per_second);
        if number == 3 {
            link.block();
        }
        node.cri().await?.pull(&image).await?;
        let log = node.snapshotter.log();
        let given_up = log.matches("it has kept the pull waiting for 3s").count() as u64;
        ensure!(given_up == number.min(2), "{number}: {log}");
        // The timeouts do not count against the image's own registry.
        ensure!(has(&node, &layer)? == (number < 4), "{number}: {log}");
    }
    Ok(())
}
