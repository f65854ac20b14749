//! Configurations that people bring from upstream: a bucket as the backend, the fscache driver, and the mount helper.

use std::fs;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use nydus_test_support::stores::bucket::Bucket;
use nydus_test_support::stores::seaweed::Seaweed;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, Layer, estargz, rawtar, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

/// A registry with the Nydus images `app:0`, `app:1` and so on. Each has its number in the file `/number`.
struct Fixture {
    registry: Registry,
    scratch: Scratch,
}

impl Fixture {
    async fn new(purpose: &str, images: u32) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        let shell = smoke::tars()?.swap_remove(0);
        for number in 0..images {
            let own = rawtar::tar(&[rawtar::file("number", number.to_string())]);
            let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
            image::push(
                &client,
                "app",
                "oci",
                &[Layer::stored(&shell)?, Layer::stored(&own)?],
                config,
            )
            .await?;
            let [source, target] =
                ["oci".to_owned(), number.to_string()].map(|tag| format!("{}/app:{tag}", registry.host));
            run(&mut nydusify(
                "convert",
                &source,
                &target,
                &scratch.path().join("work"),
            )?)?;
        }
        Ok(Self { registry, scratch })
    }

    fn stack(&self, template: &Value, lines: &str) -> Result<Stack> {
        Stack::configured(&self.scratch.dir("n")?, &self.registry.host, template, lines)
    }

    /// Pulls and runs an image; returns its name.
    async fn run(&self, stack: &Stack, number: u32) -> Result<String> {
        let name = format!("{}/app:{number}", self.registry.host);
        stack.cri().await?.pull(&name).await?;
        let output = stack.output(
            &name,
            &format!("stores-{}", self.registry.host.replace(':', "-")),
            &["cat", "/number"],
        );
        ensure!(output.with_context(|| stack.log())? == number.to_string());
        Ok(name)
    }
}

pub(super) fn template(kind: &str, table: Value) -> Value {
    json!({"device": {"backend": {"type": kind, "config": table}, "cache": {"type": "blobcache", "config": {"keep_free": "0%"}}}})
}

#[tokio::test]
async fn images_run_from_a_bucket_or_else_from_their_registry() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("bucket", 2).await?;
    let bucket = Bucket::start("s3")?;
    let client = image::client(&fixture.registry.host)?;
    let Converted { bootstrap, blobs, .. } =
        Converted::pull(&client, "app", "0", &fixture.scratch.dir("parts")?).await?;
    let mut size = 0;
    for blob in fs::read_dir(blobs)? {
        let blob = blob?;
        bucket.put(&blob.file_name().to_string_lossy(), fs::read(blob.path())?);
        size += blob.metadata()?.len();
    }
    // As upstream's converter makes it for a store: the bootstrap is the only layer, and the repository has no other.
    let mut layer = Layer::of(&[rawtar::file("image/image.boot", fs::read(bootstrap)?)])?;
    layer
        .annotations
        .insert("containerd.io/snapshot/nydus-bootstrap".into(), "true".into());
    image::push(&client, "bare", "0", &[layer], json!({"Env": ["PATH=/bin"]})).await?;

    let lines = "[remote]\nskip_ssl_verify = true\n[experimental]\nenable_stargz = true";
    let stack = fixture.stack(&template("s3", bucket.config()), lines)?;
    let name = format!("{}/bare:0", fixture.registry.host);
    stack.cri().await?.pull(&name).await?;
    ensure!(
        stack
            .output(&name, "stores-bare", &["cat", "/number"])
            .with_context(|| stack.log())?
            == "0"
    );
    let sent = bucket.server.state().sent;
    ensure!(
        sent > 0 && sent <= size + 16,
        "the bucket has sent {sent} bytes of {size}"
    );
    fixture.run(&stack, 1).await?;
    // An eStargz layer is not in the bucket either, and is unpacked.
    let tars = [
        smoke::tars()?.swap_remove(0),
        rawtar::tar(&[rawtar::file("number", "2")]),
    ];
    let layers = tars
        .iter()
        .map(|tar| estargz::layer(tar, 1 << 20))
        .collect::<Result<Vec<_>>>()?;
    image::push(&client, "app", "2", &layers, json!({"Env": ["PATH=/bin"]})).await?;
    fixture.run(&stack, 2).await?;
    ensure!(!stack.log().contains("hidden"), "{}", stack.log());
    Ok(())
}

#[tokio::test]
#[ignore = "tool: SeaweedFS"]
async fn image_is_converted_into_a_real_server_and_runs_from_it() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let Some(server) = Seaweed::start()? else { return Ok(()) };
    let fixture = Fixture::new("seaweed", 1).await?;
    // A repository of its own, which has none of the blobs.
    let [source, target] = ["app:oci", "stored:1"].map(|name| format!("{}/{name}", fixture.registry.host));
    let convert = |table: Value| {
        let mut command = nydusify("convert", &source, &target, &fixture.scratch.path().join("work"))?;
        run(command.args(["--backend-type=s3", &format!("--backend-config={table}")]))
    };
    let error = convert(server.session(true)?)
        .err()
        .context("an expired token was accepted")?;
    ensure!(format!("{error:#}").contains("session_token`"), "{error:#}");
    convert(server.config())?;
    let stack = fixture.stack(&template("s3", server.session(false)?), "")?;
    stack.cri().await?.pull(&target).await?;
    ensure!(
        stack
            .output(&target, "stores-real", &["cat", "/number"])
            .with_context(|| stack.log())?
            == "0"
    );
    Ok(())
}

#[tokio::test]
async fn fscache_configuration_runs_with_one_warning() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let fixture = Fixture::new("fscache", 1).await?;
    let template = json!({"type": "bootstrap", "config": {
        "backend_type": "registry", "backend_config": {"scheme": "http"},
        "cache_type": "fscache", "cache_config": {"keep_free": "0%"},
        "prefetch_config": {"enable": true, "threads_count": 8, "merging_size": 1_048_576},
    }});
    let stack = fixture.stack(
        &template,
        "daemon_mode = \"dedicated\"\n[daemon]\nfs_driver = \"fscache\"",
    )?;
    fixture.run(&stack, 0).await?;
    let log = stack.log();
    // The limit of open files depends on the machine.
    let warnings: Vec<_> = log
        .lines()
        .filter(|line| line.contains("WARN") && !line.contains("nofile"))
        .collect();
    ensure!(
        matches!(warnings[..], [only] if only.contains("fscache")),
        "{warnings:?}"
    );
    ensure!(
        stack.dir.join("snap/logs/shared/nydusd.log").exists(),
        "the daemon is not shared"
    );
    Ok(())
}

#[tokio::test]
async fn helper_mounts_lazy_images() -> Result<()> {
    if !met(CONTAINERD) || !met(&[Need::Program("mount.fuse3")]) {
        return Ok(());
    }
    let fixture = Fixture::new("helper", 1).await?;
    let helper = bin("nydus-overlayfs")?;
    let lines = format!("[snapshot]\nenable_nydus_overlayfs = true\nnydus_overlayfs_path = {helper:?}");
    let table = json!({"scheme": "http", "host": fixture.registry.host, "registry_token": "hidden"});
    let stack = fixture.stack(&template("registry", table), &lines)?;
    let name = fixture.run(&stack, 0).await?;

    let container = format!("stores-helper-{}", std::process::id());
    run(stack
        .ctr()
        .args(["containers", "create", "--snapshotter", "nydus", &name, &container]))?;
    let mount = run(stack
        .ctr()
        .args(["snapshots", "--snapshotter", "nydus", "mounts", "/mnt", &container]))?;
    ensure!(
        mount.starts_with(&format!("mount -t fuse.{} overlay", helper.display())),
        "{mount}"
    );
    let encoded = mount.split_once("extraoption=").context("no extraoption")?.1.trim();
    let extra: Value = serde_json::from_slice(&base64::engine::general_purpose::STANDARD.decode(encoded)?)?;
    let text = |key: &str| extra[key].as_str().unwrap_or_default();
    let config: Value = serde_json::from_str(text("config"))?;
    ensure!(
        config["backend"]["registry"]["repo"] == "app" && !text("config").contains("hidden"),
        "{config}"
    );
    ensure!(
        text("fs_version") == "v6" && fs::metadata(text("source"))?.is_file(),
        "{extra}"
    );
    ensure!(
        mount.contains(&format!("upperdir={}/fs", text("snapshotdir"))),
        "{extra}"
    );
    Ok(())
}
