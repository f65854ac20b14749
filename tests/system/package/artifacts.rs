//! Packs the programs of this build, or those in the directory `SHOAL_PROGRAMS`.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_rafs::Algorithm;
use nydus_tests::image;
use nydus_tests::needs::{Need, met};
use nydus_tests::node::machine::Machine;
use nydus_tests::once;
use nydus_tests::process::{run, shipped};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use tempfile::TempDir;

use super::page::Page;

pub(super) const PROGRAMS: [&str; 8] = [
    "containerd-nydus-grpc",
    "nydus-image",
    "nydus-overlayfs",
    "nydus-p2p",
    "nydusctl",
    "nydusd",
    "nydusify",
    "shoal-node",
];

/// The start of the commit that the nydusd of [`Release::Next`] reports.
pub(super) const NEXT_COMMIT: &str = "feedfacefeedface";

#[derive(Debug, Clone, Copy)]
pub(super) enum Format {
    Deb,
    Tarball,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Current = 1,
    /// The same code with a higher package revision and another commit.
    Next = 2,
}

/// Makes this package the only one in each node's `/srv`.
pub(super) fn deliver(format: Format, release: Release, nodes: &[Machine]) -> Result<()> {
    once::files(
        &format!("{format:?}-{release:?}"),
        |output| pack(format, release, output),
        |output| nodes.iter().try_for_each(|node| replace_package(output, node)),
    )
}

fn pack(format: Format, release: Release, output: &Path) -> Result<()> {
    let programs = stripped_programs()?;
    if release == Release::Next {
        change_commit(&programs.path().join("nydusd"))?;
    }
    let revision = format!("--deb-revision={}", release as u8);
    let (script, flags) = match format {
        Format::Deb => ("deb.sh", vec!["--fast", "--compress-type=gz", &revision]),
        Format::Tarball => ("tarball.sh", vec![]),
    };
    run(packaging_script(script).args([programs.path(), output]).args(flags)).map(drop)
}

fn replace_package(output: &Path, node: &Machine) -> Result<()> {
    node.sh("rm -rf shoal_*.deb shoal-*-linux-*")?;
    for file in std::fs::read_dir(output)? {
        let file = file?;
        std::fs::copy(file.path(), node.path("/srv").join(file.file_name()))?;
    }
    Ok(())
}

fn stripped_programs() -> Result<TempDir> {
    let programs = tempfile::tempdir()?;
    for name in PROGRAMS {
        run(Command::new("strip")
            .arg(shipped(name)?)
            .arg("-o")
            .arg(programs.path().join(name)))?;
    }
    Ok(programs)
}

fn packaging_script(name: &str) -> Command {
    Command::new(
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join("../systemd/package")
            .join(name),
    )
}

fn change_commit(nydusd: &Path) -> Result<()> {
    let version = run(Command::new(nydusd).arg("--version"))?;
    let commit = version
        .lines()
        .find_map(|line| line.strip_prefix("Git Commit:"))
        .unwrap_or_default()
        .trim();
    ensure!(
        commit.len() >= NEXT_COMMIT.len(),
        "nydusd was not built in a Git checkout: {version}"
    );
    let replace = format!("s/{}/{NEXT_COMMIT}/g", &commit[..NEXT_COMMIT.len()]);
    run(Command::new("sed")
        .env("LC_ALL", "C")
        .args(["-i", &replace])
        .arg(nydusd))
    .map(drop)
}

#[tokio::test]
#[ignore = "slow: builds every kind of package"]
async fn release_folder_has_all_that_is_published() -> Result<()> {
    if !met(&[Need::Program("docker-registry")]) {
        return Ok(());
    }
    let programs = stripped_programs()?;
    let output = tempfile::tempdir()?;
    let mut script = packaging_script("release.sh");
    let printed = run(script
        .args([programs.path(), output.path()])
        .args(["--fast", "--compress-type=gz"]))?;
    let version = env!("CARGO_PKG_VERSION");
    let folder = output.path().join(format!("shoal-{version}"));
    ensure!(
        Path::new(printed.trim()) == folder.canonicalize()? && output.path().read_dir()?.count() == 1,
        "{printed}"
    );

    let page = Page::read("start/release.md")?;
    let scratch = Scratch::new("release")?;
    let registry = Registry::start(scratch.path())?;
    let sh = |script: &str| {
        let script = script.replace("registry.example.com", &registry.host);
        run(Command::new("sh").args(["-ec", &script]).current_dir(&folder))
    };
    let files = folder.read_dir()?.count();
    let checked = sh(page.block("Check and unpack it", 0)?)?;
    let endings = [".deb", ".tar.gz", ".tar", ".tgz", "CHANGELOG.md", "README.md"];
    ensure!(
        endings.iter().all(|ending| checked.contains(&format!("{ending}: OK"))),
        "{checked}"
    );
    ensure!(files == endings.len() + 1, "a file has no checksum: {checked}");
    sh("cd shoal/share/doc/shoal; test -s docs/README.md; test -s CHANGELOG.md")?;
    sh(page.block("For Kubernetes", 0)?)?;
    page.ensure_used_except(&[])?;
    image::client(&registry.host)?.manifest("shoal", "1").await?;
    let index = sh("tar -xOf shoal-*-image-*.tar index.json")?;
    ensure!(
        index.contains(&format!(r#""io.containerd.image.name":"localhost/shoal:{version}""#)),
        "{index}"
    );

    let chart = folder.join(format!("shoal-{version}.tgz"));
    let rendered = run(Command::new("helm")
        .arg("template")
        .arg(chart)
        .arg("--set=image=registry.example.com/shoal:1"))?;
    ensure!(rendered.contains("registry.example.com/shoal:1"), "{rendered}");
    publishes(&folder, &registry).await
}

async fn publishes(folder: &Path, registry: &Registry) -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let publish = |target: &str| {
        let mut make = Command::new("make");
        make.arg("-C").arg(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
        run(make.arg("publish").env("FOLDER", folder).env("REGISTRY", target))
    };
    let target = format!("{}/team", registry.host);
    publish(&target)?;

    let manifest = image::client(&registry.host)?.manifest("team/shoal", version).await?;
    let pinned = format!(
        "{target}/shoal:{version}@sha256:{}",
        Algorithm::Sha256.digest(&manifest.bytes)
    );
    let chart = format!("oci://{target}/charts/shoal");
    let rendered = run(Command::new("helm").args(["template", &chart, "--plain-http"]))?;
    let images: BTreeSet<&str> = rendered
        .lines()
        .filter_map(|line| line.trim().strip_prefix("image: "))
        .collect();
    ensure!(images == BTreeSet::from([format!("{pinned:?}").as_str()]), "{images:?}");

    let client = image::client(&registry.host)?;
    let first = client.manifest("team/charts/shoal", version).await?;
    publish(&target)?;
    ensure!(
        client.manifest("team/charts/shoal", version).await?.bytes == first.bytes,
        "the chart was replaced"
    );

    for wrong in ["", "team", "https://registry.example.com", "registry.example.com/Team"] {
        let error = publish(wrong)
            .err()
            .with_context(|| format!("REGISTRY={wrong} was accepted"))?;
        ensure!(format!("{error:#}").contains("write a host and a path"), "{error:#}");
    }
    std::fs::write(folder.join("CHANGELOG.md"), "changed")?;
    let error = publish(&target).err().context("a changed folder was published")?;
    ensure!(
        format!("{error:#}").contains("does not match its checksums"),
        "{error:#}"
    );
    Ok(())
}
