//! `nydusify convert --build-cache`.

use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use nydus_tests::image::rawtar::{dir, file};
use nydus_tests::image::{Layer, smoke};
use nydus_tests::needs::{Need, met};
use nydus_tests::process::run;

use super::{Fixture, NEEDS, fails_with, opened};

impl Fixture {
    /// Converts with the cache `cache:1`, and returns the number of cached layers.
    fn cached(&self, source: &str, target: &str, arguments: &[&str]) -> Result<usize> {
        let cache = format!("--build-cache={}/cache:1", self.registry.host);
        let log = self.nydusify("convert", source, target, &[arguments, &[&cache]].concat())?;
        ensure!(log.contains("pushed image verified"), "{log}");
        Ok(log.matches(" cached layer=").count())
    }

    /// Deletes the lowest layer of `repository:tag` from its repository.
    async fn delete_lowest(&self, repository: &str, tag: &str) -> Result<()> {
        let manifest = self.document(repository, tag).await?;
        let digest = manifest["layers"][0]["digest"].as_str().context("a digest")?;
        let url = format!("http://{}/v2/{repository}/blobs/{digest}", self.registry.host);
        run(Command::new("curl").args(["-fsSX", "DELETE", &url])).map(drop)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_layers_give_the_same_image() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("cache").await?;
    // The prediction of startup files reads the script, which is in a cached layer.
    let script = [
        dir("bin"),
        file("bin/sh", "#!/bin/shell\n").mode(0o755),
        file("bin/shell", "text").mode(0o755),
    ];
    let noise = smoke::random();
    let lower = [
        dir("d").pax("SCHILY.xattr.user.a", "b"),
        file("d/noise", &noise[..700_000]),
        file("d/gone", "gone"),
    ];
    let lower = [
        Layer::of(&script)?,
        Layer::of(&lower)?,
        Layer::of(&[file("d/.wh.gone", "")])?,
    ];
    // A bootstrap cannot say that this directory inherits attributes, so the layer is never cached.
    let late = Layer::of(&[file("d/first", "first"), dir("d")])?;
    for tag in ["1", "2"] {
        let top = [late.clone(), Layer::of(&[file("version", tag)])?];
        fixture
            .push(&format!("source:{tag}"), &[&lower[..], &top].concat())
            .await?;
    }
    fixture.push("words:1", &lower[1..2]).await?;
    fixture.convert_from("words:1", "words", &[])?;
    let dictionary = format!("--chunk-dict=bootstrap:registry:{}/words:nydus", fixture.registry.host);
    let formats: [(&str, &[&str]); 5] = [
        ("six", &[]),
        ("five", &["--fs-version", "5"]),
        ("batch", &["--batch-size", "0x40000"]),
        ("ref", &["--oci-ref"]),
        ("dictionary", &[&dictionary]),
    ];
    for (name, arguments) in formats {
        ensure!(
            fixture.cached("source:1", &format!("{name}:1"), arguments)? == 0,
            "{name} used another format's blobs"
        );
        let cached = fixture.cached("source:2", &format!("{name}-cached:nydus"), arguments)?;
        ensure!(cached == 3, "{name}: {cached} layers were cached");
        fixture.convert_from("source:2", name, arguments)?;
        let found = fixture.document(&format!("{name}-cached"), "nydus").await?;
        ensure!(
            found == fixture.document(name, "nydus").await?,
            "{name}: the cache has changed the image"
        );
    }
    let predicted = opened(&fixture.pulled("six-cached").await?.bootstrap)?.prefetch()?;
    ensure!(predicted.len() == 2, "the prefetch table has {predicted:?}");
    fixture.check("ref-cached", Some("source:2")).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_replaces_reads_and_tolerates_damage() -> Result<()> {
    if !met(NEEDS) || !met(&[Need::Program("curl")]) {
        return Ok(());
    }
    let fixture = Fixture::new("damage").await?;
    let layers = [Layer::of(&[file("a", "a")])?, Layer::of(&[file("b", "b")])?];
    fixture.push("source:1", &layers).await?;
    ensure!(fixture.cached("source:1", "first:1", &[])? == 0);
    fixture.delete_lowest("cache", "1").await?;
    ensure!(
        fixture.cached("source:1", "second:1", &[])? == 1,
        "a blob that is gone counts as cached"
    );
    fixture.delete_lowest("source", "1").await?;
    ensure!(
        fixture.cached("source:1", "third:1", &[])? == 2,
        "the cache was not repaired"
    );

    fixture.push("source:1", &layers).await?;
    ensure!(
        fixture.cached(
            "source:1",
            "first:1",
            &["--build-cache-version=2", "--build-cache-max-records=1"]
        )? == 0
    );
    ensure!(
        fixture.document("cache", "1").await?["layers"].as_array().map(Vec::len) == Some(1),
        "the limit is ignored"
    );
    fails_with(
        fixture.nydusify("convert", "source:1", "app:2", &["--build-cache-tag=1"]),
        &["not a build cache"],
    )?;
    fails_with(
        fixture.nydusify("convert", "source:1", "app:2", &["--build-cache-tag=2"]),
        &["other than the target's"],
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: measures time"]
#[expect(clippy::print_stdout, reason = "the measurement")]
async fn second_conversion_takes_a_quarter() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("quarter").await?;
    let mut layers = smoke::layers()?;
    let noise = smoke::random();
    for number in 0..3_u8 {
        // 60 MB in 500 files, which compress to a half.
        let body = |at: usize| {
            noise[at * 1000..][..120_000]
                .iter()
                .map(|byte| b'a' + number + byte % 16)
                .collect::<Vec<_>>()
        };
        layers.push(Layer::of(
            &(0..500)
                .map(|at| file(format!("{number}/{at}"), body(at)))
                .collect::<Vec<_>>(),
        )?);
    }
    let mut times = Vec::new();
    for tag in ["1", "2"] {
        let top = Layer::of(&[file("version", tag), file("application", &noise[..1 << 20])])?;
        fixture
            .push(&format!("source:{tag}"), &[&layers[..], &[top]].concat())
            .await?;
        let start = Instant::now();
        fixture.cached(&format!("source:{tag}"), &format!("target:{tag}"), &[])?;
        times.push(start.elapsed().as_secs_f64());
    }
    println!(
        "first {:.2} s, second {:.2} s, ratio {:.3}",
        times[0],
        times[1],
        times[1] / times[0]
    );
    ensure!(times[1] <= times[0] / 4.0, "the conversions took {times:?} s");
    Ok(())
}
