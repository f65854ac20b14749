//! Whoever can write to the registry, and has no key, changes no file.

use super::*;

const LAYER: &str = "vnd.shoal.index.layer";
const DIFF_ID: &str = "vnd.shoal.index.diff-id";

/// Makes `artifact` the only referrer of `app:1`, and gives it the tag of its key.
async fn attach(client: &Client, artifact: &Value) -> Result<()> {
    let bytes = artifact.to_string();
    let tag = client.manifest("app", "1").await?.digest.replace(':', "-");
    let key = artifact["annotations"]["vnd.shoal.index.key"]
        .as_str()
        .context("a key")?;
    let digest = client
        .put_manifest("app", &format!("{tag}.{key}.index"), MANIFEST, bytes.clone().into())
        .await?;
    let entry =
        json!({"mediaType": MANIFEST, "digest": digest, "size": bytes.len(), "artifactType": artifact["artifactType"]});
    let list = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [entry]});
    client.put_manifest("app", &tag, INDEX, list.to_string().into()).await?;
    Ok(())
}

fn stored(site: &Site, digest: &str) -> std::path::PathBuf {
    let hex = digest.trim_start_matches("sha256:");
    site.scratch.path().join(format!(
        "registry/data/docker/registry/v2/blobs/sha256/{}/{hex}/data",
        &hex[..2]
    ))
}

#[tokio::test(flavor = "multi_thread")]
async fn image_without_a_valid_index_is_unpacked_with_one_reason() -> Result<()> {
    let Some(site) = Site::new("signed-forged")? else {
        return Ok(());
    };
    let [trusted, stranger] = [key(&site, "trusted")?, key(&site, "stranger")?];
    let client = client(&site)?;
    let node = lone(&site, "n", &trusting(&site, &[&trusted]))?;
    trusted.index(&site.push("app", &[Layer::of(&[file("name", "evil")])?]).await?)?;
    let (_, evil) = artifact(&client, "app", "1").await?;
    for (count, (case, reason)) in (1..).zip([
        ("unsigned", "no signed index is attached"),
        ("wrong key", "which is not in image.index_keys"),
        ("wrong key, unnamed", "no valid signature"),
        ("forged index", "no valid signature"),
        ("other layer", "no valid signature"),
        ("other bytes", "damaged copy"),
    ]) {
        let layers = [Layer::of(&[file("name", case)])?];
        let image = site.push("app", &layers).await?;
        if case != "unsigned" {
            if case.starts_with("wrong key") {
                &stranger
            } else {
                &trusted
            }
            .index(&image)?;
            let (_, mut own) = artifact(&client, "app", "1").await?;
            let mut index = evil["layers"][0].clone();
            let honest = own["layers"][0].clone();
            match case {
                "forged index" => index["annotations"] = honest["annotations"].clone(),
                "other layer" => [LAYER, DIFF_ID]
                    .iter()
                    .for_each(|key| index["annotations"][key] = honest["annotations"][key].clone()),
                _ => index = honest,
            }
            own["layers"][0] = index;
            match case {
                "wrong key" => {}
                "other bytes" => {
                    let path = stored(&site, blobs(&own, "index")[0]);
                    std::fs::write(&path, Vec::from_iter(std::fs::read(&path)?.into_iter().rev()))?;
                }
                _ => attach(&client, &own).await?,
            }
        }
        let forecast = doctor(&node, Some(&image))?;
        ensure!(forecast.contains(reason), "{case}: {forecast}");
        node.cri().await?.pull(&image).await?;
        let log = node.snapshotter.log();
        let lines = Vec::from_iter(log.lines().filter(|line| line.contains("not read lazily")));
        ensure!(
            has(&node, &layers[0])? && lines.len() == count && lines[count - 1].contains(reason),
            "{case}: {log}"
        );
        let report = doctor(&node, Some(&image))?;
        ensure!(report.contains(reason), "{case}: {report}");
        if case == "unsigned" {
            trusted.index(&image)?;
            let report = doctor(&node, Some(&image))?;
            ensure!(
                report.contains("it has one now") && !report.contains("nydusify index"),
                "{report}"
            );
        }
    }
    ensure!(!node.snapshotter.log().contains(LAZY));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn image_that_claims_another_diff_id_is_neither_signed_nor_skipped() -> Result<()> {
    let Some(site) = Site::new("signed-claim")? else {
        return Ok(());
    };
    let key = key(&site, "key")?;
    let client = client(&site)?;
    let honest = [Layer::of(&[file("name", "honest")])?, shell()?];
    let evil = Layer::of(&[file("name", "evil")])?;
    key.index(&site.push("app", &[evil.clone(), shell()?]).await?)?;
    let (_, signed) = artifact(&client, "app", "1").await?;
    let liar = site
        .push(
            "app",
            &[
                Layer {
                    diff_id: honest[0].diff_id,
                    ..evil
                },
                shell()?,
            ],
        )
        .await?;
    ensure!(
        key.index(&liar)
            .is_err_and(|error| error.to_string().contains("nothing was signed"))
    );
    ensure!(artifact(&client, "app", "1").await.is_err());

    attach(&client, &signed).await?;
    let node = lone(&site, "n", &trusting(&site, &[&key]))?;
    ensure!(node.cri().await?.pull(&liar).await.is_err() && node.snapshotter.log().contains("claims another diff ID"));
    let image = site.push("victim", &honest).await?;
    node.cri().await?.pull(&image).await?;
    ensure!(output(&node, &image, "cat /name")? == "honest");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lookup_without_an_index_takes_at_most_three_requests() -> Result<()> {
    let Some(site) = Site::new("signed-lookup")? else {
        return Ok(());
    };
    let keys = [key(&site, "a")?, key(&site, "b")?];
    let image = site.push("app", &smoke::layers()?).await?;
    let mut requests = Vec::new();
    for (name, keys) in [("without", &[][..]), ("with", &keys.each_ref())] {
        let node = lone(
            &site,
            name,
            &Setup {
                direct: false,
                ..trusting(&site, keys)
            },
        )?;
        let before = site.link.traffic();
        node.cri().await?.pull(&image).await?;
        requests.push((site.link.traffic() - before).requests);
    }
    ensure!(
        (requests[0] + 1..=requests[0] + 3).contains(&requests[1]),
        "{requests:?}"
    );
    Ok(())
}
