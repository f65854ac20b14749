//! `nydusify check` and `nydusify mount`.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_test_support::wait;
use nydus_tests::image::rawtar::{dir, file, hardlink, symlink};
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::met;
use nydus_tests::process::{Process, bin};
use nydus_tests::scratch::mounts_below;
use serde_json::{Value, json};

use super::{Fixture, NEEDS, fails_with};

#[tokio::test(flavor = "multi_thread")]
async fn check_detects_mismatches() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("check").await?;
    for (name, arguments) in [
        ("six", &[][..]),
        ("five", &["--fs-version", "5"]),
        ("original", &["--oci-ref"]),
    ] {
        fixture.convert(name, arguments)?;
        fixture.check(name, None).with_context(|| name.to_owned())?;
        fixture.check(name, Some("app:1")).with_context(|| name.to_owned())?;
    }
    for left in [
        "source/oci_manifest.json",
        "source/oci_config.json",
        "target/nydus_manifest.json",
        "target/nydus_config.json",
        "target/nydus_bootstrap/image/image.boot",
    ] {
        ensure!(
            fixture.scratch.path().join("output").join(left).is_file(),
            "{left} is not left in the work directory"
        );
    }
    let at = fixture.scratch.path().join("image-fs");
    let mut mount = Command::new(bin("nydusify")?);
    mount
        .args([
            "mount",
            "--target",
            &format!("{}/six:nydus", fixture.registry.host),
            "--mount-path",
        ])
        .arg(&at);
    mount.arg("--work-dir").arg(fixture.scratch.path().join("mount"));
    let mut mounted = Process::start("nydusify", mount, &fixture.scratch.path().join("mount.log"))?;
    mounted.wait_until(|| at.join("data/random").exists())?;
    ensure!(
        std::fs::read(at.join("data/random"))? == smoke::random(),
        "the mounted file differs"
    );
    mounted.stop(wait::PATIENCE)?;
    ensure!(
        mounts_below(&at).is_empty() && !fixture.scratch.path().join("mount").exists(),
        "the mount was not cleaned up"
    );

    // An extra file, another command, a layer without its annotation, and a missing blob.
    let mut layers = smoke::layers()?;
    let more = image::Layer::of(&[file("etc/more", "more")])?;
    let error_of = |result: Result<String>| result.err().map(|error| format!("{error:#}")).unwrap_or_default();
    image::push(
        &fixture.client,
        "app",
        "other",
        &[&layers[..], &[more]].concat(),
        json!({"Cmd": ["/bin/sh"]}),
    )
    .await?;
    let text = error_of(fixture.check("six", Some("app:other")));
    ensure!(text.contains("etc"), "an extra file is not reported: {text}");
    image::push(
        &fixture.client,
        "app",
        "command",
        &layers.split_off(0),
        json!({"Cmd": ["/bin/other"]}),
    )
    .await?;
    let text = error_of(fixture.check("six", Some("app:command")));
    ensure!(
        text.contains("configuration") && text.contains("/bin/other"),
        "a changed command is not reported: {text}"
    );

    let mut manifest: Value = serde_json::from_slice(&fixture.client.manifest("six", "nydus").await?.bytes)?;
    let media_type = manifest["mediaType"].as_str().context("a media type")?.to_owned();
    let whole = manifest.clone();
    manifest["layers"][0]["annotations"] = json!({});
    fixture
        .client
        .put_manifest("six", "nydus", &media_type, serde_json::to_vec(&manifest)?.into())
        .await?;
    let text = error_of(fixture.check("six", None));
    ensure!(
        text.contains("nydus-blob"),
        "a missing annotation is not reported: {text}"
    );
    manifest.clone_from(&whole);
    manifest["layers"][0]["digest"] = manifest["layers"][1]["digest"].clone();
    fixture
        .client
        .put_manifest("six", "nydus", &media_type, serde_json::to_vec(&manifest)?.into())
        .await?;
    let text = error_of(fixture.check("six", None));
    ensure!(
        text.contains("does not name it"),
        "a missing blob is not reported: {text}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_compares_any_two_images() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("compare").await?;
    let big = "0123456789".repeat(1000);
    let lower = image::Layer::of(&[dir("d"), file("d/big", &big), file("d/gone", "gone"), file("d/z", "z")])?;
    let upper = image::Layer::of(&[
        file("d/.wh.gone", ""),
        file("d/new", "new"),
        hardlink("d/other", "d/new"),
    ])?;
    fixture.push("lower:1", std::slice::from_ref(&lower)).await?;
    fixture.push("plain:nydus", &[lower.clone(), upper.clone()]).await?;
    fixture.convert_from("lower:1", "stacked", &["--fs-version", "5"])?;
    fixture.stack("stacked", &upper).await?;
    fixture.convert_from("plain:nydus", "small", &["--fs-chunk-size", "0x1000"])?;
    fixture.convert_from("plain:nydus", "ref", &["--oci-ref"])?;
    let forms = ["plain", "stacked", "small", "ref"];
    for target in forms {
        fixture.check(target, None)?;
        for source in forms {
            fixture.check(target, Some(&format!("{source}:nydus")))?;
        }
        fails_with(fixture.check(target, Some("lower:1")), &["differs", "/d"])?;
    }

    for (entries, words) in [
        (vec![file("d/z", "Z")], ["/d/z", "content"]),
        (vec![file("d/z", "z").mode(0o600)], ["/d/z", "mode"]),
        (vec![file("d/z", "z").owner(7, 0)], ["/d/z", "owner"]),
        (
            vec![file("d/z", "z").pax("SCHILY.xattr.user.a", "b")],
            ["/d/z", "user.a"],
        ),
        (vec![symlink("d/z", "big")], ["/d/z", "type"]),
        (
            vec![file("d/new", "new"), file("d/other", "new")],
            ["/d/new", "link count"],
        ),
        (vec![file("d/.wh.z", "")], ["`/d` has no entry", "z"]),
        (vec![file("d/zz", "")], ["`/d` has the entry", "zz"]),
    ] {
        fixture
            .push(
                "changed:nydus",
                &[lower.clone(), upper.clone(), image::Layer::of(&entries)?],
            )
            .await?;
        fails_with(fixture.check("changed", Some("ref:nydus")), &words)?;
    }

    fixture
        .push(
            "damaged:nydus",
            &[image::Layer {
                diff_id: upper.diff_id,
                ..lower
            }],
        )
        .await?;
    fails_with(fixture.check("damaged", None), &["diff ID mismatch"])
}
