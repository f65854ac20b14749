//! `nydusify index`, and `copy --referrers`.

use nydus_tests::process::nydusify;

use super::*;

#[tokio::test(flavor = "multi_thread")]
async fn repetition_reads_no_layer_and_mends_what_was_changed() -> Result<()> {
    let Some(site) = Site::new("signed-again")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let image = site
        .push("app", &[noise("a", 1, MIB)?, noise("b", 2, MIB)?])
        .await?
        .replace("app:1", "app:zstd");
    push_as_zstd(&client, "app", "1").await?;
    let log = key.index(&image)?;
    let tag = log
        .rsplit_once("tag=\"")
        .and_then(|(_, rest)| rest.split('"').next())
        .context("the tag is logged")?;
    let (digest, first) = artifact(&client, "app", "zstd").await?;
    let before = site.link.traffic();
    ensure!(key.index(&image)?.contains("was indexed already") && (site.link.traffic() - before).bytes < MIB / 8);

    let config = first["config"]["digest"].as_str().context("a digest")?;
    delete_blob(&site, "app", config)?;
    key.index(&image)?;
    ensure!(client.has_blob("app", config).await?);

    let mut forged = first.clone();
    ["digest", "size"]
        .iter()
        .for_each(|field| forged["layers"][0][field] = first["layers"][2][field].clone());
    client
        .put_manifest("app", tag, MANIFEST, forged.to_string().into())
        .await?;
    let lost = blobs(&first, "chunks")[1];
    delete_blob(&site, "app", lost)?;
    site.registry.collect_untagged()?;
    ensure!(key.index(&image)?.matches("indexed and recompressed").count() == 2);
    ensure!(client.manifest("app", tag).await?.digest == digest && client.has_blob("app", lost).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn chunks_that_the_registry_has_damaged_are_not_signed() -> Result<()> {
    let Some(site) = Site::new("signed-rotten")? else {
        return Ok(());
    };
    let client = client(&site)?;
    let image = site
        .push("app", &[noise("a", 1, MIB)?])
        .await?
        .replace("app:1", "app:zstd");
    push_as_zstd(&client, "app", "1").await?;
    key(&site, "old")?.index(&image)?;
    let before = artifact(&client, "app", "zstd").await?;
    damage_chunks(&site, &before.1)?;
    let error = key(&site, "new")?
        .index(&image)
        .err()
        .context("it has signed them")?
        .to_string();
    ensure!(
        error.contains("digest mismatch") && error.contains(blobs(&before.1, "chunks")[0]),
        "{error}"
    );
    ensure!(artifact(&client, "app", "zstd").await? == before);

    ensure!(
        error.contains("delete the artifacts that have it, run the registry's garbage collection"),
        "{error}"
    );
    let url = format!("http://{}/v2/app/manifests/{}", site.registry.host, before.0);
    run(std::process::Command::new("curl").args(["-fsS", "-X", "DELETE", &url]))?;
    site.registry.collect_untagged()?;
    ensure!(key(&site, "third")?.index(&image)?.contains("is indexed and verified"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_platform_and_key_has_an_artifact_which_a_copy_takes_along() -> Result<()> {
    let Some(site) = Site::new("signed-copy")? else {
        return Ok(());
    };
    let client = client(&site)?;
    let mut entries = Vec::new();
    for architecture in ["amd64", "arm64"] {
        image::push(
            &client,
            "app",
            architecture,
            &[Layer::of(&[file(architecture, "")])?],
            json!({}),
        )
        .await?;
        let manifest = client.manifest("app", architecture).await?;
        let platform = json!({"os": "linux", "architecture": architecture});
        entries.push(json!({"mediaType": MANIFEST, "digest": manifest.digest, "size": manifest.bytes.len(), "platform": platform}));
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": entries}).to_string();
    let signature = client
        .put_manifest("app", "1", INDEX, index.into())
        .await?
        .replace(':', "-")
        + ".sig";
    image::push(
        &client,
        "app",
        &signature,
        &[Layer::of(&[file("ours", "")])?],
        json!({}),
    )
    .await?;
    let source = format!("{}/app:1", site.registry.host);
    for name in ["old", "new"] {
        ensure!(
            key(&site, name)?
                .index(&source)?
                .matches("is indexed and verified")
                .count()
                == 2
        );
    }

    let other = Registry::start(&site.scratch.dir("other")?)?;
    let theirs = image::client(&other.host)?;
    image::push(
        &theirs,
        "all",
        &signature,
        &[Layer::of(&[file("theirs", "")])?],
        json!({}),
    )
    .await?;
    for (repository, flag, expected) in [
        ("all", "--all-platforms", [2, 2]),
        ("one", "--platform=linux/arm64", [0, 2]),
    ] {
        let target = format!("{}/{repository}:1", other.host);
        for _ in 0..2 {
            run(nydusify("copy", &source, &target, &site.scratch.dir("work")?)?.args(["--referrers", flag]))?;
        }
        for (entry, expected) in entries.iter().zip(expected) {
            let listed = theirs
                .referrers(repository, entry["digest"].as_str().context("a digest")?, None)
                .await?;
            ensure!(listed.len() == expected, "{repository}: {listed:?}");
        }
    }
    let signatures: Value = serde_json::from_slice(&theirs.manifest("all", &signature).await?.bytes)?;
    ensure!(blobs(&signatures, "").len() == 2 && theirs.has_manifest("one", &signature).await?.is_none());
    other.collect_untagged()?;
    image::signed::pull(&theirs, "one", "1", &site.scratch.dir("pulled")?)
        .await
        .map(drop)
}
