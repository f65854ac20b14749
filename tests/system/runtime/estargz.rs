//! eStargz images are read lazily if their TOC is valid, and unpacked otherwise.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_convert::tar::Archive;
use nydus_rafs::Algorithm;
use nydus_registry::registry::Client;
use nydus_tests::image::estargz::{TOC_DIGEST, layer, layer_with};
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::{self, Layer, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::run;
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// The chunk size; the largest file has four chunks.
const CHUNK_SIZE: usize = 1 << 20;
/// The snapshotter's log message for a layer that it does not serve lazily.
const UNPACKED: &str = "an eStargz layer is unpacked instead of read lazily";

struct Fixture {
    stack: Stack,
    throttle: ThrottlingProxy,
    client: Client,
    _registry: Registry,
    scratch: Scratch,
}

impl Fixture {
    async fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        let throttle = ThrottlingProxy::open(&registry.host, LinkSpeed::default())?;
        let stack = Stack::start(&scratch.dir("stack")?, &throttle.host, "nydus", None)?;
        Ok(Self {
            stack,
            throttle,
            client,
            _registry: registry,
            scratch,
        })
    }

    async fn push(&self, repository: &str, layers: &[Layer]) -> Result<String> {
        let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
        image::push(&self.client, repository, "1", layers, config).await?;
        Ok(format!("{}/{repository}:1", self.throttle.host))
    }

    /// Mounts a snapshot of the top layer and reads the whole tree.
    fn read(&self, layers: &[Layer], snapshotter: &str) -> Result<Table> {
        let at = self.scratch.dir(snapshotter)?;
        let target = at.to_string_lossy();
        let mut prepare = self.stack.ctr();
        prepare.args([
            "snapshots",
            "--snapshotter",
            snapshotter,
            "prepare",
            "--target",
            &target,
            "look",
        ]);
        let mount = run(prepare.arg(chain_id(layers)))?;
        let words: Vec<&str> = mount.split_whitespace().collect();
        run(Command::new(words.first().context("a command")?).args(&words[1..]))?;
        // Run garbage collection now instead of during the read: a view has no lease, and would appear empty
        // afterwards.
        run(self.stack.ctr().args(["content", "prune", "references"]))?;
        let found = tree::read_overlay(&at);
        // Lazy unmount: a process that another test is forking may hold a copy of an open descriptor.
        run(Command::new("umount").arg("--lazy").arg(&at))?;
        found.with_context(|| format!("reading the image on {snapshotter}, mounted by {mount}"))
    }

    /// Runs the check of the smoke image.
    fn check(&self, image: &str, container: &str) -> Result<()> {
        let output = self.stack.output(image, container, &["/bin/sh", "-c", smoke::CHECK])?;
        ensure!(output.ends_with("checked\n"), "{output}\n{}", self.stack.log());
        Ok(())
    }
}

/// Returns the chain ID of the top layer.
pub(super) fn chain_id(layers: &[Layer]) -> String {
    let ids = layers.iter().map(|layer| format!("sha256:{}", layer.diff_id));
    let joined = ids.reduce(|below, id| {
        format!(
            "sha256:{}",
            Algorithm::Sha256.digest(format!("{below} {id}").as_bytes())
        )
    });
    joined.unwrap_or_default()
}

/// Returns the tars of the smoke image without its non-UTF-8 name, which JSON cannot represent.
pub(super) fn tars() -> Result<Vec<Vec<u8>>> {
    smoke::tars()?.into_iter().map(without_non_utf8_name).collect()
}

/// Removes the entry whose name is not UTF-8.
fn without_non_utf8_name(mut tar: Vec<u8>) -> Result<Vec<u8>> {
    let mut archive = Archive::new(&tar[..]);
    let mut lost = None;
    while let Some(entry) = archive.next_entry()? {
        if std::str::from_utf8(&entry.path).is_err() {
            lost = Some(
                usize::try_from(entry.at)?..usize::try_from(archive.position() + entry.size)?.next_multiple_of(512),
            );
        }
    }
    drop(lost.map(|lost| tar.drain(lost)));
    Ok(tar)
}

#[tokio::test(flavor = "multi_thread")]
async fn lazy_image_matches_unpacked() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("estargz").await?;
    let layers = tars()?
        .iter()
        .map(|tar| layer(tar, CHUNK_SIZE))
        .collect::<Result<Vec<_>>>()?;
    let image = fixture.push("lib/stargz", &layers).await?;
    let size: u64 = layers.iter().map(|layer| layer.gzip.len() as u64).sum();

    let cri = fixture.stack.cri().await?;
    let before = fixture.throttle.traffic();
    cri.pull(&image).await?;
    let pulled = (fixture.throttle.traffic() - before).bytes;
    // The pull reads the tails of three layers; some layers are smaller than that request.
    ensure!(
        pulled < size / 4,
        "a pull took {pulled} of {size} bytes\n{}",
        fixture.stack.log()
    );
    ensure!(
        !fixture.stack.log().contains(UNPACKED),
        "a layer was unpacked:\n{}",
        fixture.stack.log()
    );
    fixture.check(&image, "check")?;

    // Each layer has a bootstrap, but there is one image.
    let mut ls = Command::new(nydus_tests::process::bin("nydusctl")?);
    let listed = run(ls
        .args(["cache", "ls", "--no-mirror", "--root"])
        .arg(fixture.stack.dir.join("snap")))?;
    ensure!(
        listed.matches(&image).count() == 1 && !listed.contains("no image"),
        "{listed}"
    );

    let lazy = fixture.read(&layers, "nydus")?;
    run(fixture
        .stack
        .ctr()
        .args(["images", "pull", "--plain-http", "--snapshotter", "overlayfs", &image]))?;
    let mut unpacked = fixture.read(&layers, "overlayfs")?;
    // The TOC is not part of the image's tree.
    unpacked.remove(Path::new("stargz.index.json"));
    let lines = tree::differences(&lazy, &unpacked, |_, got, want| {
        // containerd gives implied directories the time of unpacking.
        if want.kind == 'd' && want.mtime.0 > 1_750_000_000 {
            got.mtime = want.mtime;
        }
    });
    let same = lines.is_empty() && lazy.len() > 230;
    ensure!(
        same,
        "{} entries, differing from the unpacked image:\n{}\n{}",
        lazy.len(),
        lines.join("\n"),
        fixture.stack.log()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unusable_layers_are_unpacked_and_logged() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("notstargz").await?;
    let cri = fixture.stack.cri().await?;
    let plain = smoke::tars()?;
    let good = tars()?;
    let all = |chunk_size| {
        good.iter()
            .map(|tar| layer(tar, chunk_size))
            .collect::<Result<Vec<_>>>()
    };
    let mut wrong_digest = all(CHUNK_SIZE)?;
    wrong_digest[0]
        .annotations
        .insert(TOC_DIGEST.to_owned(), format!("sha256:{}", "0".repeat(64)));
    let mut gzip = good.iter().map(|tar| Layer::new(tar)).collect::<Result<Vec<_>>>()?;
    gzip[0].annotations.clone_from(&all(CHUNK_SIZE)?[0].annotations);
    let mut lost_name = all(CHUNK_SIZE)?;
    lost_name[1] = layer(&plain[1], CHUNK_SIZE)?;
    let mut uneven = all(CHUNK_SIZE)?;
    uneven[1] = layer(&good[1], 1_000_000)?;
    let mut hostile = all(CHUNK_SIZE)?;
    hostile[1] = layer_with(&good[1], CHUNK_SIZE, |entries| {
        for entry in entries.iter_mut().filter(|entry| entry["type"] == "chunk") {
            entry["chunkOffset"] = json!(u64::MAX);
        }
    })?;
    let mut unnamed = all(CHUNK_SIZE)?;
    unnamed.iter_mut().for_each(|layer| layer.annotations.clear());
    let table: [(&str, &[Layer], Option<&str>); 6] = [
        (
            "digest",
            &wrong_digest,
            Some("does not match the digest in the manifest"),
        ),
        ("footer", &gzip, Some("no eStargz footer")),
        ("name", &lost_name, Some("not UTF-8")),
        ("uneven", &uneven, Some("1000000 bytes")),
        ("hostile", &hostile, Some("has a chunk at byte 18446744073709551615")),
        ("unnamed", &unnamed, None),
    ];
    for (name, layers, why) in table {
        let image = fixture.push(&format!("lib/{name}"), layers).await?;
        let before = fixture.stack.log().matches(UNPACKED).count();
        cri.pull(&image).await?;
        fixture.check(&image, name)?;
        let log = fixture.stack.log();
        let lines: Vec<&str> = log
            .lines()
            .filter(|line| line.contains(UNPACKED))
            .skip(before)
            .collect();
        let logged = why.is_none_or(|why| lines.first().is_some_and(|line| line.contains(why)));
        ensure!(
            lines.len() == usize::from(why.is_some()) && logged,
            "{name}: {lines:#?}"
        );
        fixture.stack.remove_everything()?;
    }
    Ok(())
}
