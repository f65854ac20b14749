//! Chunk dictionaries: `--chunk-dict` and `nydusify chunkdict`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_tests::image::converted::Converted;
use nydus_tests::image::rawtar::file;
use nydus_tests::image::{self, smoke, tree};
use nydus_tests::needs::met;
use nydus_tests::process::{bin, run};
use serde_json::json;

use super::{Fixture, NEEDS, opened};

#[tokio::test(flavor = "multi_thread")]
async fn dictionary_blobs_are_reused_and_copied() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("dictionary").await?;
    fixture.convert("base", &[])?;
    let base = fixture.pulled("base").await?;
    let expected = tokio::task::block_in_place(|| fixture.mounted(&base, "base"))?;
    let named = format!("bootstrap:registry:{}/base:nydus", fixture.registry.host);
    fixture.convert("derived", &["--chunk-dict", &named])?;
    let derived = fixture.pulled("derived").await?;
    let found = tokio::task::block_in_place(|| fixture.mounted(&derived, "derived"))?;
    let lines = tree::differences(&found, &expected, |_, _, _| ());
    ensure!(
        lines.is_empty(),
        "the tree differs with a dictionary:\n  {}",
        lines.join("\n  ")
    );
    let known = blob_names(&base)?;
    let used = blob_names(&derived)?;
    ensure!(
        used == known,
        "the same image was stored again: {used:?}, not {known:?}"
    );
    let local = format!("bootstrap:local:{}", base.bootstrap.display());
    let output = fixture
        .convert("elsewhere", &["--chunk-dict", &local])
        .err()
        .context("missing dictionary blobs were accepted")?;
    ensure!(
        format!("{output:#}").contains("of the chunk dictionary is not in"),
        "{output:#}"
    );
    fixture.convert("base", &["--chunk-dict", &local])?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn chain_of_releases_names_a_bounded_number_of_blobs() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    const LAYERS: usize = 20;
    let fixture = Fixture::new("chain").await?;
    let mut earlier: Vec<String> = Vec::new();
    for release in 1..=6 {
        let layer = |part: usize| {
            // The first file of a layer is large, and stays. Each release adds a small one.
            let size = |number| if number == 0 { 40_000 } else { 100 };
            let entry = |number| {
                file(
                    format!("{part}-{number}"),
                    format!("{part} {number}.").repeat(size(number)),
                )
            };
            image::Layer::of(&Vec::from_iter((0..release).map(entry)))
        };
        let layers = (0..LAYERS).map(layer).collect::<Result<Vec<_>>>()?;
        image::push(&fixture.client, "app", &release.to_string(), &layers, json!({})).await?;
        let dictionary = format!("bootstrap:registry:{}/chain:nydus", fixture.registry.host);
        let flags = ["--chunk-dict", &dictionary];
        fixture.convert_from(
            &format!("app:{release}"),
            "chain",
            if release > 1 { &flags } else { &[] },
        )?;

        let blobs = blob_names(&fixture.pulled("chain").await?)?;
        ensure!(
            blobs.len() <= 2 * LAYERS + 32,
            "release {release} has {} blobs",
            blobs.len()
        );
        ensure!(
            earlier.iter().all(|blob| blobs.contains(blob)),
            "a large file was stored again"
        );
        if release == 1 {
            earlier = blobs;
        }
    }
    Ok(())
}

/// Returns the sorted blob IDs of an image.
fn blob_names(image: &Converted) -> Result<Vec<String>> {
    let mut names: Vec<_> = opened(&image.bootstrap)?
        .blobs()
        .iter()
        .map(|blob| blob.id.to_string())
        .collect();
    names.sort();
    Ok(names)
}

#[tokio::test(flavor = "multi_thread")]
async fn generated_dictionary_holds_shared_chunks() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("common").await?;
    let own = |name: &str| image::Layer::of(&[file(name, &name.repeat(9000)[..9000])]);
    for version in ["5", "6"] {
        let mut names = Vec::new();
        for number in 1..=3 {
            let source = format!("app:v{number}");
            let target = format!("app{number}-{version}");
            let layers = [&smoke::layers()?[..], &[own(&format!("own{number}"))?]].concat();
            image::push(
                &fixture.client,
                "app",
                &format!("v{number}"),
                &layers,
                json!({"Cmd": ["/bin/sh"]}),
            )
            .await?;
            fixture.convert_from(&source, &target, &["--fs-version", version])?;
            names.push(blob_names(&fixture.pulled(&target).await?)?);
        }
        let host = &fixture.registry.host;
        let sources = format!("{host}/app1-{version}:nydus,{host}/app2-{version}:nydus");
        let dictionary = format!("dictionary{version}");
        let mut command = Command::new(bin("nydusify")?);
        command.args([
            "chunkdict",
            "generate",
            "--sources",
            &sources,
            "--target",
            &format!("{host}/{dictionary}:nydus"),
        ]);
        run(command.arg("--work-dir").arg(fixture.scratch.path().join("work")))?;
        fixture.check(&dictionary, None)?;
        let made = fixture.pulled(&dictionary).await?;
        let shared: Vec<_> = names[0]
            .iter()
            .filter(|name| names[1].contains(name))
            .cloned()
            .collect();
        ensure!(
            names[0].len() > shared.len() && !shared.is_empty(),
            "the images must share some blobs, but not all"
        );
        ensure!(
            blob_names(&made)? == shared,
            "v{version}: the dictionary has other blobs than the images share"
        );
        // Each file is one chunk, so reading it verifies the digest.
        let files = tokio::task::block_in_place(|| fixture.mounted(&made, &dictionary))?;
        ensure!(
            files.len() > 10,
            "v{version}: the dictionary has {} entries",
            files.len()
        );

        let plain = fixture.pulled(&format!("app3-{version}")).await?;
        let expected = tokio::task::block_in_place(|| fixture.mounted(&plain, "wanted"))?;
        let target = format!("third{version}");
        let named = format!("bootstrap:registry:{host}/{dictionary}:nydus");
        fixture.convert_from("app:v3", &target, &["--fs-version", version, "--chunk-dict", &named])?;
        let third = fixture.pulled(&target).await?;
        ensure!(
            blob_names(&third)? == names[2],
            "v{version}: dictionary chunks were stored again"
        );
        let found = tokio::task::block_in_place(|| fixture.mounted(&third, &target))?;
        let lines = tree::differences(&found, &expected, |_, _, _| ());
        ensure!(
            lines.is_empty(),
            "v{version}: the tree differs with the dictionary:\n  {}",
            lines.join("\n  ")
        );
        let data = third.manifest["layers"].as_array().map_or(0, Vec::len) - 1;
        ensure!(data >= names[2].len(), "v{version}: the manifest names {data} blobs");
    }
    Ok(())
}
