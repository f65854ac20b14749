//! Blobs in object stores, against the mocks of S3 and OSS.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nydus_test_support::stores::bucket::Bucket;
use nydus_test_support::wait;
use nydus_tests::image::Layer;
use nydus_tests::image::rawtar::{dir, file};
use nydus_tests::needs::met;
use nydus_tests::process::{Process, bin, run};
use serde_json::{Value, json};

use super::{Fixture, NEEDS, fails_with, logged};

/// Returns the flags `--PREFIX-type` and `--PREFIX-config`.
fn flags(prefix: &str, kind: &str, config: &Value) -> [String; 2] {
    [format!("--{prefix}-type={kind}"), format!("--{prefix}-config={config}")]
}

fn with<'a>(flags: &'a [String], more: &[&'a str]) -> Vec<&'a str> {
    flags.iter().map(String::as_str).chain(more.iter().copied()).collect()
}

async fn small_image(purpose: &str) -> Result<Fixture> {
    let fixture = Fixture::new(purpose).await?;
    let lower = Layer::of(&[dir("d"), file("d/a", "a".repeat(5000)), file("d/gone", "gone")])?;
    fixture
        .push(
            "small:1",
            &[lower, Layer::of(&[file("d/.wh.gone", ""), file("d/b", "b")])?],
        )
        .await?;
    Ok(fixture)
}

#[tokio::test(flavor = "multi_thread")]
async fn images_go_into_stores_and_back() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = small_image("stores").await?;
    let s3 = Bucket::start("s3")?;
    let oss = Bucket::start("oss")?;
    let local = json!({"dir": fixture.scratch.dir("local")?});
    let list = fixture.scratch.path().join("list");
    fs::write(&list, "/d/b\n")?;
    for (kind, config, more) in [
        ("s3", s3.config(), &[][..]),
        ("oss", oss.config(), &["--oci-ref"]),
        ("localfs", local, &["--fs-version=5"]),
    ] {
        let [to, from, of] = ["backend", "source-backend", "target-backend"].map(|prefix| flags(prefix, kind, &config));
        let image = format!("{kind}:nydus");
        fixture.nydusify("convert", "small:1", &image, &with(&to, more))?;
        let manifest = fixture.document(kind, "nydus").await?;
        ensure!(
            manifest["layers"].as_array().map(Vec::len) == Some(1),
            "more than the bootstrap is listed: {manifest}"
        );
        fixture.nydusify("check", "small:1", &image, &with(&of, &[]))?;
        fails_with(fixture.check(kind, None), &["--target-backend-type"])?;
        ensure!(
            fixture.nydusify("copy", &image, "bare:1", &[])?.contains("left out"),
            "the blobs are not named"
        );

        fixture.nydusify("copy", &image, &format!("{kind}-copy:nydus"), &with(&from, &[]))?;
        fixture.check(&format!("{kind}-copy"), Some("small:1"))?;
        fixture.nydusify("convert", &image, "back:nydus", &with(&from, &["--reverse"]))?;
        fixture.nydusify("check", &image, "back:nydus", &with(&from, &[]))?;
        fixture.nydusify(
            "optimize",
            &image,
            "fast:1",
            &with(&from, &[&format!("--prefetch-files={}", list.display())]),
        )?;
        fixture.nydusify("check", "small:1", "fast:1", &with(&of, &[]))?;

        let mut generate = Command::new(bin("nydusify")?);
        let [sources, dictionary] = [&image, "words:1"].map(|name| format!("{}/{name}", fixture.registry.host));
        generate
            .args(["chunkdict", "generate", "--sources", &sources, "--target", &dictionary])
            .args(&to);
        run(generate.arg("--work-dir").arg(fixture.scratch.path().join("work")))?;
        if kind == "s3" {
            let dictionary = format!("--chunk-dict=bootstrap:registry:{dictionary}");
            fixture.nydusify("convert", "small:1", "shared:1", &with(&to, &[&dictionary]))?;
        }

        let at = fixture.scratch.path().join(format!("{kind}-fs"));
        let mut mount = Command::new(bin("nydusify")?);
        mount
            .args(["mount", "--target", &sources])
            .args(&to)
            .arg("--mount-path")
            .arg(&at);
        mount.arg("--work-dir").arg(fixture.scratch.path().join("mount"));
        let mut mounted = Process::start("nydusify", mount, &fixture.scratch.path().join("mount.log"))?;
        mounted.wait_until(|| at.join("d/b").exists())?;
        ensure!(fs::read(at.join("d/b"))? == b"b", "{kind}: the mounted file differs");
        // A lost terminal is a stop like any other. Under nohup it would be none.
        kill(mounted.pid(), Signal::SIGHUP)?;
        mounted.stop(wait::PATIENCE)?;
        ensure!(
            !fixture.scratch.path().join("mount").exists(),
            "{kind}: the mount was not cleaned up"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_object_fails_until_pushed_by_force() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = small_image("force").await?;
    let s3 = Bucket::start("s3")?;
    let to = flags("backend", "s3", &s3.config());
    let convert = |source, target, more: &[&str]| fixture.nydusify("convert", source, target, &with(&to, more));
    // A Nydus image moves from the registry into the store.
    fixture.convert_from("small:1", "listed", &[])?;
    convert("listed:nydus", "moved:1", &[])?;
    let log = convert("small:1", "first:1", &["--build-cache-tag=cache"])?;
    ensure!(
        log.matches("was there").count() == 2,
        "the blobs were uploaded again: {log}"
    );
    let log = convert("small:1", "first:2", &["--build-cache-tag=cache"])?;
    ensure!(log.matches(" cached layer=").count() == 2, "{log}");

    let key = s3.state().objects.keys().next().context("the bucket is empty")?.clone();
    let mut bytes = s3.get(&key).context("an object")?;
    bytes[0] ^= 1;
    s3.put(&key, bytes);
    fails_with(
        convert("small:1", "second:1", &[]),
        &["nothing was tagged", "--backend-force-push"],
    )?;
    convert("small:1", "second:1", &["--backend-force-push"])?;

    let mut wrong = s3.config();
    wrong["access_key_secret"] = "wrong".into();
    let refused = fixture.nydusify(
        "convert",
        "small:1",
        "third:1",
        &with(&flags("backend", "s3", &wrong), &[]),
    );
    fails_with(refused, &["403"])?;
    ensure!(
        fixture.client.has_manifest("third", "1").await?.is_none(),
        "a failed conversion left a tag"
    );
    Ok(())
}

#[test]
fn directories_are_built_pushed_and_unpacked() -> Result<()> {
    let scratch = nydus_tests::scratch::Scratch::new("build")?;
    let oss = Bucket::start("oss")?;
    let at = |name: &str| scratch.path().join(name);
    let run_in = |program: &str, line: &str, flags: &[String]| {
        logged(
            Command::new(bin(program)?)
                .current_dir(scratch.path())
                .args(line.split(' '))
                .args(flags),
        )
    };
    for (path, text) in [
        ("one/kept", "kept"),
        ("one/gone", "gone"),
        ("two/.wh.gone", ""),
        ("two/new", "new"),
        ("three/last", "last"),
    ] {
        fs::create_dir_all(at(path).parent().context("a parent")?)?;
        fs::write(at(path), text)?;
    }
    let log = run_in("nydusify", "build --source-dir one --name local", &[])?;
    ensure!(log.contains("image verified"), "{log}");
    for name in ["local.meta", "local.blob", "output.json"] {
        ensure!(at(".nydus-build-output").join(name).is_file(), "{name} is missing");
    }
    // Each of these replaces the blob of an earlier build.
    for (line, bootstrap, text) in [
        (
            "two --name local --parent-bootstrap .nydus-build-output/local.meta",
            "local.meta",
            "keptnew",
        ),
        ("three --name v1.0", "v1.0", ""),
        ("one --name v1.1", "v1.0", "last"),
        (
            "one --name v1.1 --chunk-dict bootstrap=.nydus-build-output/v1.1",
            "v1.1",
            "gonekept",
        ),
    ] {
        run_in("nydusify", &format!("build --source-dir {line}"), &[])?;
        if !text.is_empty() {
            let unpack =
                format!("unpack -B .nydus-build-output/{bootstrap} --blob-dir .nydus-build-output --output all.tar");
            run_in("nydus-image", &unpack, &[])?;
            ensure!(
                run(Command::new("tar").arg("-xOf").arg(at("all.tar")))? == text,
                "{line}"
            );
        }
    }
    fails_with(
        run_in("nydusify", "build --source-dir . --name x", &[]),
        &["inside the source directory"],
    )?;
    fails_with(
        run_in("nydusify", "build --source-dir one --name x --backend-push", &[]),
        &["--backend-config"],
    )?;

    let mut config = oss.config();
    let mut blobs = oss.config();
    (config["meta_prefix"], config["blob_prefix"], blobs["object_prefix"]) =
        ("meta/".into(), "data/".into(), "data/".into());
    let push = ["--backend-push".to_owned(), format!("--backend-config={config}")];
    let read = flags("backend", "oss", &blobs);
    let contents = |bootstrap: &str| {
        run_in("nydus-image", &format!("unpack -B {bootstrap} --output all.tar"), &read)?;
        run(Command::new("tar").arg("-xOf").arg(at("all.tar")))
    };
    fs::write(at("limits"), r#"{"LayersToCompact": "2", "min_used_ratio": 1}"#)?;
    let log = run_in("nydusify", "pack --target-dir one -o first --meta app", &push)?;
    ensure!(!log.contains("WARN"), "{log}");
    config["prefix"] = "typo/".into();
    let typo = [format!("--backend-config={config}")];
    for (flag, warning) in [
        ("--backend-push", "unknown key"),
        ("-o unpushed", "without --backend-push"),
    ] {
        let log = run_in("nydusify", &format!("pack --source-dir one --name typo {flag}"), &typo)?;
        ensure!(log.contains(warning), "{log}");
    }
    run_in(
        "nydusify",
        "pack --source-dir two -o second --name app --parent-bootstrap first/app.meta",
        &push,
    )?;
    let line = "pack --source-dir three -o third --name app --parent-bootstrap second/app.meta";
    run_in(
        "nydusify",
        &format!("{line} --compact --compact-config-file limits"),
        &push,
    )?;
    let report: Value = serde_json::from_slice(&fs::read(at("third/output.json"))?)?;
    ensure!(
        report["blobs"].as_array().map(Vec::len) == Some(2),
        "the parent's blobs were not joined: {report}"
    );
    fs::write(
        at("pushed"),
        oss.get("meta/app").context("the bootstrap was not pushed")?,
    )?;
    ensure!(contents("pushed")? == "keptlastnew");

    fs::write(at("three/last"), "created")?;
    run_in("nydus-image", "create -B created -D first three", &read)?;
    ensure!(contents("created")? == "created");
    Ok(())
}
