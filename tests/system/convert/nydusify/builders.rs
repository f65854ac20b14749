//! Images from BuildKit, `nerdctl build` and `docker save`.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_tests::image::Layer;
use nydus_tests::image::rawtar::file;
use nydus_tests::needs::{CONTAINERD, met, program, skip_optional};
use nydus_tests::node::containerd::{Containerd, Options};
use nydus_tests::node::nerdctl::Nerdctl;
use nydus_tests::process::{Process, nydusify, run};
use serde_json::{Value, json};

use super::{Fixture, NEEDS, fails_with, logged};

/// The damage that the real builders do, without them.
#[tokio::test(flavor = "multi_thread")]
async fn damage_of_builders_is_explained_or_repaired() -> Result<()> {
    if !met(NEEDS) {
        return Ok(());
    }
    let fixture = Fixture::new("damaged").await?;
    let layers = [Layer::of(&[file("a", "a")])?, Layer::of(&[file("b", "b")])?];
    fixture.push("lower:1", &layers[..1]).await?;
    fixture.push("plain:1", &layers).await?;
    let edit = async |repository: &str, change: &dyn Fn(&mut Value)| {
        let mut manifest = fixture.document(repository, "nydus").await?;
        manifest["layers"]
            .as_array_mut()
            .context("layers")?
            .iter_mut()
            .for_each(change);
        let kind = manifest["mediaType"].as_str().context("a media type")?;
        anyhow::Ok(
            fixture
                .client
                .put_manifest(repository, "nydus", kind, manifest.to_string().into())
                .await
                .map(drop)?,
        )
    };
    for (name, top, original) in [("bare", None, "lower:1"), ("linked", layers.last(), "plain:1")] {
        fixture.convert_from("lower:1", name, &[])?;
        if let Some(layer) = top {
            fixture.stack(name, layer).await?;
        }
        edit(name, &|layer| layer["annotations"] = json!({})).await?;
        fails_with(fixture.check(name, None), &["BuildKit", "`nydusify convert` repairs"])?;
        fixture.convert_from(&format!("{name}:nydus"), "repaired", &[])?;
        fixture.check("repaired", Some(original))?;
    }

    let saved = fixture.scratch.dir("saved")?;
    let work = fixture.scratch.path().join("work");
    let image = format!("{}/repaired:nydus", fixture.registry.host);
    let archive = format!("file://{}", saved.display());
    run(&mut nydusify("copy", &image, &archive, &work)?)?;
    let lowest = fixture.document("repaired", "nydus").await?["layers"][0]["digest"].take();
    fs::remove_file(
        saved
            .join("blobs")
            .join(lowest.as_str().context("a digest")?.replace(':', "/")),
    )?;
    let elsewhere = format!("{}/loaded:1", fixture.registry.host);
    fails_with(
        run(&mut nydusify("copy", &archive, &elsewhere, &work)?),
        &["`docker save` omits"],
    )?;

    edit("repaired", &|layer| {
        if layer["digest"] == lowest {
            (layer["mediaType"], layer["annotations"]) =
                ("application/vnd.oci.image.layer.v1.tar+gzip".into(), json!({}));
        }
    })
    .await?;
    fails_with(
        fixture.convert_from("repaired:nydus", "mixed", &[]),
        &["force-compression=true"],
    )
}

/// Runs the commands of the manual's section on builders.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: BuildKit"]
async fn builders_work_as_the_manual_says() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let (Some(buildkitd), Some(_)) = (program("buildkitd"), program("buildctl")) else {
        skip_optional("BuildKit");
        return Ok(());
    };
    let fixture = Fixture::new("builders").await?;
    fixture.convert("app", &[])?;
    let host = &fixture.registry.host;
    let scratch = fixture.scratch.path();
    let address = format!("unix://{}/buildkit.sock", scratch.display());
    let context = fixture.scratch.dir("context")?;
    let verifies_diff_ids = !run(Command::new(&buildkitd).arg("--version"))?.contains(" v0.32.");
    let mut daemon = Command::new(buildkitd);
    daemon.args(["--addr", &address, "--containerd-worker=false", "--oci-worker-net=host"]);
    daemon
        .arg("--root")
        .arg(scratch.join("buildkit"))
        .arg("--otel-socket-path")
        .arg(scratch.join("otel.sock"));
    daemon
        .env("NYDUS_BUILDER", nydus_tests::process::bin("nydus-image")?)
        .env("NYDUS_WORKDIR", fixture.scratch.dir("tmp")?);
    let mut daemon = Process::start("buildkitd", daemon, &scratch.join("buildkitd.log"))?;
    daemon.wait_until(|| run(Command::new("buildctl").args(["--addr", &address, "debug", "workers"])).is_ok())?;

    let containerd = Containerd::start(&fixture.scratch.dir("ctd")?, &Options::plain(host))?;
    let nerdctl = Nerdctl::find(&containerd).map(|nerdctl| nerdctl.command("overlayfs", &[]));
    let path = format!(
        "{}:{}",
        nydus_tests::process::programs()?.display(),
        std::env::var("PATH")?
    );
    let sh = |repository: &str, dockerfile: &str, script: &str| {
        fs::write(context.join("Dockerfile"), format!("FROM {host}/{dockerfile}\n"))?;
        let mut shell = Command::new("bash");
        shell.args([
            "-ec",
            &format!("nerdctl() {{ command nerdctl \"${{OPTIONS[@]}}\" \"$@\"; }}; OPTIONS=(\"$@\")\n{script}"),
            "bash",
        ]);
        shell
            .args(nerdctl.iter().flat_map(Command::get_args))
            .env("CONTAINERD_ADDRESS", &containerd.socket);
        logged(
            shell
                .current_dir(&context)
                .env("PATH", &path)
                .env("BUILDKIT_HOST", &address)
                .env("APP", format!("{host}/{repository}")),
        )
    };
    let manual = include_str!("../../../../docs/guides/convert.md");
    let section = manual
        .split("\n## ")
        .find(|section| section.starts_with("Builders"))
        .context("no such section")?;
    let blocks = section
        .split("```console\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    let blocks: Vec<String> = blocks.map(|block| block.replace("$ ", "")).collect();
    let [with_nerdctl, with_archive, with_exporter] = &blocks[..] else {
        anyhow::bail!("unknown blocks: {blocks:?}")
    };

    let dockerfile = "app:1\nRUN echo built > /built";
    sh("archive", dockerfile, with_archive)?;
    match nerdctl {
        Some(_) => drop((
            sh("nerdctl", dockerfile, with_nerdctl)?,
            fixture.nydusify("check", "nerdctl:1", "archive:1-nydus", &[])?,
        )),
        None => skip_optional("nerdctl"),
    }
    let build = "buildctl build --frontend dockerfile.v0 --local context=. --local dockerfile=. --output type=image,name=$APP:nydus,push=true";
    match sh("run", "app:nydus\nRUN true", build) {
        // With the build tag, 0.32 unpacks the blobs.
        Ok(_) if !verifies_diff_ids => skip_optional("a BuildKit that verifies diff IDs, as 0.33.1 does"),
        refused => fails_with(refused, &["failed to compute cache key"])?,
    }
    sh("linked", "app:nydus\nCOPY --link Dockerfile /built", build)?;
    match sh("exported", dockerfile, with_exporter) {
        Err(error) if error.to_string().contains("unsupported compression type nydus") => {
            fails_with(fixture.check("linked", None), &["`nydusify convert` repairs"])?;
            skip_optional("BuildKit with the build tag nydus");
        }
        exported => drop((
            exported?,
            fixture.nydusify("check", "archive:1-nydus", "exported:1-nydus", &[])?,
        )),
    }
    fixture.convert_from("linked:nydus", "repaired", &[])?;
    let files = fixture.mounted(&fixture.pulled("repaired").await?, "repaired")?;
    ensure!(
        ["built", "data/text"]
            .iter()
            .all(|name| files.contains_key(std::path::Path::new(name))),
        "files are missing"
    );
    Ok(())
}
