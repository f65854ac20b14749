//! The caches of a node: eviction by use, and `nydusctl cache`.

use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_rafs::Algorithm;
use nydus_test_support::wait;
use nydus_tests::image::{self, Layer, debian, rawtar, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::cri::{Container, Cri};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::{Scratch, only_file};
use serde_json::{Value, json};

const MIB: u64 = 1 << 20;
/// The size of each image's own file.
pub(super) const DATA: u64 = 8 * MIB;

/// A registry with images that share the smoke image's layers. Each adds the file `/own`.
pub(super) struct Images {
    pub(super) registry: Registry,
    pub(super) scratch: Scratch,
}

/// Returns incompressible bytes that differ for each name.
pub(super) fn content(name: &str) -> Vec<u8> {
    let mut state = name.bytes().fold(1_u64, |state, byte| state * 257 + u64::from(byte));
    let mut bytes = Vec::new();
    for _ in 0..DATA / 8 {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        bytes.extend_from_slice(&state.to_le_bytes());
    }
    bytes
}

impl Images {
    pub(super) async fn push(purpose: &str, names: &[&str]) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        let base = smoke::layers()?;
        let pause = debian::pause(&scratch.dir("pause")?)?;
        image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;
        for name in names {
            let own = Layer::stored(&rawtar::tar(&[rawtar::file("own", content(name))]))?;
            let mut config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
            if *name == "lazy" {
                config["Labels"] = json!({"shoal.complete-after": "never"});
            }
            image::push(
                &client,
                &format!("team/{name}"),
                "oci",
                &[&base[..], &[own]].concat(),
                config,
            )
            .await?;
            let [source, target] = ["oci", "1"].map(|tag| format!("{}/team/{name}:{tag}", registry.host));
            run(&mut nydusify(
                "convert",
                &source,
                &target,
                &scratch.path().join("work"),
            )?)?;
        }
        Ok(Self { registry, scratch })
    }

    pub(super) fn setup(&self) -> Setup {
        Setup::new(&self.registry.host, format!("{}/pause:1", self.registry.host))
    }

    pub(super) fn name(&self, name: &str) -> String {
        format!("{}/team/{name}:1", self.registry.host)
    }

    /// Pulls an image, and starts a container that has read all of `/own`.
    async fn start(&self, cri: &Cri, name: &str) -> Result<Container> {
        cri.pull(&self.name(name)).await?;
        let container = cri
            .start(name, &self.name(name), &["/bin/sh", "-c", "sleep 1000"])
            .await?;
        let read = cri
            .exec(&container, &["/bin/sh", "-c", "sha256sum /own"], wait::PATIENCE)
            .await?;
        ensure!(
            read.output
                .starts_with(&Algorithm::Sha256.digest(&content(name)).to_string()),
            "{read:?}"
        );
        Ok(container)
    }

    /// The same, and waits until neither cache has anything left to write: a chunk is written after its reader has it.
    async fn start_cached(&self, node: &Node, cri: &Cri, name: &str) -> Result<Container> {
        let container = self.start(cri, name).await?;
        let listed = raw(node, "ls")?;
        let is_cached = async || {
            // A chunk for which the evictor has not made room within two seconds is written at its next read.
            if uncached_bytes(node)? > 0 {
                let script = "dd if=/own of=/dev/null bs=65536 iflag=direct";
                cri.exec(&container, &["/bin/sh", "-c", script], wait::PATIENCE).await?;
            }
            anyhow::Ok(own_file(node, &listed, name)?.1 >= DATA)
        };
        wait::until_async(&format!("all of {name} in the cache"), is_cached).await?;
        node.settle()?;
        Ok(container)
    }
}

/// Runs `nydusctl cache`, and returns its exit status and all output.
#[expect(clippy::print_stdout, reason = "the test runner shows the session of a failed test")]
fn cache(node: &Node, words: &str) -> Result<(i32, String)> {
    let mut command = Command::new(bin("nydusctl")?);
    command
        .arg("cache")
        .args(words.split(' '))
        .arg("--snapshotter-config")
        .arg(node.dir.join("snapshotter.toml"));
    let output = command.arg("--mirror-config").arg(node.dir.join("p2p.toml")).output()?;
    let text = String::from_utf8([output.stdout, output.stderr].concat())?;
    if !words.contains("--raw") {
        println!("$ nydusctl cache {words}\n{text}");
    }
    Ok((output.status.code().context("nydusctl was killed")?, text))
}

pub(crate) fn expect(node: &Node, words: &str, status: i32, parts: &[&str]) -> Result<()> {
    let (code, text) = cache(node, words)?;
    ensure!(
        code == status && parts.iter().all(|part| text.contains(part)),
        "{words}: status {code}, {text}"
    );
    Ok(())
}

pub(super) fn raw(node: &Node, words: &str) -> Result<Value> {
    let (_, text) = cache(node, &format!("{words} --raw"))?;
    serde_json::from_str(text.lines().next().unwrap_or_default()).with_context(|| format!("{words}: {text}"))
}

/// Returns a number from the row of an image.
fn field(listed: &Value, name: &str, key: &str) -> u64 {
    let mut images = listed["images"].as_array().into_iter().flatten();
    let image = images.find(|image| image["names"].to_string().contains(&format!("/team/{name}")));
    image
        .and_then(|image| image[key].as_u64())
        .unwrap_or_else(|| panic!("no {key} of {name} in {listed}"))
}

/// Removes a container, and waits until containerd has collected its snapshot and nydusd knows it.
pub(super) async fn remove(node: &Node, cri: &Cri, container: Container) -> Result<()> {
    cri.remove(container).await?;
    let lease = run(node.containerd.ctr().args(["leases", "create"]))?;
    run(node.containerd.ctr().args(["leases", "rm", "--sync", lease.trim()]))?;
    wait::until("an image is unused", || {
        anyhow::Ok(
            node.nydusd("/api/v1/cache")?
                .iter()
                .any(|report| report.to_string().contains(r#""containers":0"#)),
        )
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn image_without_containers_is_evicted_first() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let images = Images::push("evict", &["busy", "idle", "new"]).await?;
    for dedicated in [false, true] {
        // Room for two files and a part of the third, and for the shell, of which each daemon has a copy.
        let quota = if dedicated { 26 * MIB } else { 23 * MIB };
        let setup = Setup {
            dedicated,
            cache_quota: Some(quota),
            ..images.setup()
        };
        let node = Node::start(&images.scratch.dir(if dedicated { "d" } else { "s" })?, &setup)?;
        let cri = node.cri().await?;
        // By age alone, `busy` would go first.
        let _busy = images.start_cached(&node, &cri, "busy").await?;
        let idle = images.start_cached(&node, &cri, "idle").await?;
        remove(&node, &cri, idle).await?;
        let before = raw(&node, "ls")?;
        ensure!(field(&before, "idle", "nydusd") >= DATA, "{before}");
        let _new = images.start_cached(&node, &cri, "new").await?;

        let listed = raw(&node, "ls")?;
        let own = |name| -> Result<u64> { Ok(own_file(&node, &listed, name)?.1) };

        wait::until("an image is evicted", || {
            anyhow::Ok(own("idle").unwrap_or(0) < DATA || own("busy")? < DATA)
        })?;
        wait::until("the quota holds", || {
            anyhow::Ok(raw(&node, "ls")?["total"]["nydusd"].as_u64() <= Some(quota))
        })?;
        expect(&node, "ls", 0, &[])?;
        ensure!(own("busy")? >= DATA, "dedicated: {dedicated}");

        expect(&node, "verify", 0, &["0 corrupt"])?;
        expect(&node, "prune --unused", 0, &[])?;
        ensure!(
            own("busy")? >= DATA && own("idle").unwrap_or(0) == 0,
            "dedicated: {dedicated}"
        );
        expect(&node, "prune --to 1MiB", 0, &[])?;
        let total = &raw(&node, "ls")?["total"];
        for cache in ["nydusd", "mirror"] {
            ensure!(
                total[cache].as_u64().is_some_and(|bytes| bytes <= MIB),
                "dedicated: {dedicated}, {total}"
            );
        }
    }
    Ok(())
}

/// Returns the bytes that the node's daemons have fetched and not written.
fn uncached_bytes(node: &Node) -> Result<u64> {
    let reports = node.nydusd("/api/v1/cache")?;
    reports
        .iter()
        .map(|report| report["directories"][0]["uncached_bytes"].as_u64().context("no count"))
        .sum()
}

/// Returns nydusd's file of the largest blob that only this image has, and its allocated bytes.
fn own_file(node: &Node, listed: &Value, name: &str) -> Result<(PathBuf, u64)> {
    let images = listed["images"].as_array().context("no images")?;
    let (own, others): (Vec<_>, Vec<_>) = images
        .iter()
        .partition(|image| image["names"].to_string().contains(&format!("/team/{name}")));
    let blobs = own
        .iter()
        .flat_map(|image| image["blobs"].as_array())
        .flatten()
        .filter_map(Value::as_str);
    let blobs = blobs.filter(|blob| others.iter().all(|image| !image["blobs"].to_string().contains(blob)));
    let files = blobs.map(|blob| node.dir.join(format!("cache/{blob}.blob.data")));
    let file = files
        .filter(|file| file.exists())
        .max_by_key(|file| file.metadata().map_or(0, |it| it.len()))
        .context("it has no cache file")?;
    let allocated = std::os::unix::fs::MetadataExt::blocks(&file.metadata()?) * 512;
    Ok((file, allocated))
}

fn damage(file: &Path) -> Result<()> {
    Ok(std::fs::File::options()
        .write(true)
        .open(file)?
        .write_all_at(b"damage", 3 * MIB + 4096)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn cache_commands_cover_both_caches() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let images = Images::push("cachectl", &["web", "job"]).await?;
    let mut node = Node::start(&images.scratch.dir("n")?, &images.setup())?;
    let cri = node.cri().await?;
    let _web = images.start(&cri, "web").await?;
    let job = images.start(&cri, "job").await?;
    remove(&node, &cri, job).await?;
    node.settle()?;
    run(node.containerd.ctr().args([
        "-n",
        "k8s.io",
        "images",
        "tag",
        &images.name("web"),
        "docker.io/library/site:latest",
    ]))?;

    wait::until("the new name is known", || {
        anyhow::Ok(raw(&node, "ls")?.to_string().contains("library/site"))
    })?;
    expect(
        &node,
        "ls",
        0,
        &[&images.name("web"), "docker.io/library/site:latest", "\nmirror "],
    )?;
    let listed = raw(&node, "ls")?;
    ensure!(
        ["web", "job"].map(|name| field(&listed, name, "containers")) == [1, 0],
        "{listed}"
    );
    for key in ["nydusd", "mirror"] {
        let [web, job] = ["web", "job"].map(|name| field(&listed, name, key));
        ensure!(
            web > DATA && job > DATA && listed["total"][key].as_u64() < Some(web + job),
            "{key}: {listed}"
        );
    }
    ensure!(
        field(&listed, "web", "size") > DATA && field(&listed, "web", "last_read") > 0,
        "{listed}"
    );

    expect(&node, "verify", 0, &["nydusd: ", "mirror: "])?;
    let (file, _) = own_file(&node, &listed, "job")?;
    damage(&file)?;
    let blob = file
        .file_name()
        .and_then(|name| name.to_str()?.get(..64))
        .context("a blob's name")?;
    let mirrored = only_file(&node.dir.join("p2p"), |path, metadata| {
        path.to_string_lossy().contains(blob) && metadata.len() > 4 << 20
    })?;
    damage(&mirrored)?;
    expect(&node, "verify site", 0, &[])?;
    expect(&node, "verify job", 1, &["1 chunk corrupt", "1 piece corrupt"])?;
    expect(&node, "verify", 0, &[])?;

    expect(&node, "prune team/none", 1, &["team/web:1", "team/job:1"])?;
    expect(&node, "prune job", 0, &["kept "])?;
    let pruned = raw(&node, "ls")?;
    for key in ["nydusd", "mirror"] {
        ensure!(
            field(&pruned, "job", key) < DATA && field(&pruned, "web", key) >= field(&listed, "web", key),
            "{pruned}"
        );
    }

    // The unused image goes first, and then the mirror's copy of the other.
    let job = images.start(&cri, "job").await?;
    remove(&node, &cri, job).await?;
    node.settle()?;
    let size = field(&listed, "web", "nydusd") + 4 * MIB;
    ensure!(raw(&node, &format!("prune --to {size}"))?["used"].as_u64() <= Some(size));
    let pruned = raw(&node, "ls")?;
    ensure!(
        field(&pruned, "web", "nydusd") >= field(&listed, "web", "nydusd"),
        "{pruned}"
    );
    ensure!(field(&pruned, "web", "mirror") <= 4 * MIB, "{pruned}");

    node.snapshotter.crash()?;
    expect(
        &node,
        "ls",
        0,
        &["snapshotter", "is not running", "/team/web", "\nmirror "],
    )?;
    expect(&node, "prune --unused", 0, &[])?;
    node.mirror.crash()?;
    expect(&node, "verify web", 1, &["the mirror", "is not running", "0 corrupt"])?;
    let socket = node.nydusd_sockets().remove(0);
    let single = run(Command::new(bin("nydusctl")?)
        .arg("--sock")
        .arg(socket)
        .args(["cache", "ls", "--raw"]))?;
    ensure!(
        field(&serde_json::from_str(&single)?, "web", "nydusd") > DATA,
        "{single}"
    );
    node.restart_snapshotter()
}
