//! Images with containerd's maximum of layers, whose paths exceed the one page of options that `mount(2)` reads.
//!
//! `SHOAL_CONTAINERD` selects another containerd.

use anyhow::{Context, Result, ensure};
use nydus_registry::registry::Client;
use nydus_tests::image::{self, Layer, rawtar, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

/// The maximum with containerd's overlayfs snapshotter.
const MAX_LAYERS: usize = 127;

/// A layer with one file, `/many/NUMBER`.
fn small_layer(number: usize) -> Result<Layer> {
    Layer::of(&[rawtar::file(format!("many/{number}"), format!("{number}\n"))])
}

/// Appends ordinary layers to an image, like a build that uses it as its base.
async fn append_layers(client: &Client, repository: &str, tag: &str, layers: &[Layer]) -> Result<()> {
    let manifest = client.manifest(repository, tag).await?;
    let mut manifest: Value = serde_json::from_slice(&manifest.bytes)?;
    let digest = manifest["config"]["digest"]
        .as_str()
        .context("a manifest has a config")?
        .to_owned();
    let size = manifest["config"]["size"].as_u64().context("a config has a size")?;
    let mut config: Value = serde_json::from_slice(&client.blob_range(repository, &digest, 0..size).await?)?;
    for layer in layers {
        let digest = format!("sha256:{}", nydus_rafs::Algorithm::Sha256.digest(&layer.gzip));
        client.push_blob(repository, &digest, layer.gzip.clone().into()).await?;
        let all = manifest["layers"].as_array_mut().context("a manifest has layers")?;
        all.push(json!({
            "mediaType": "application/vnd.oci.image.layer.v1.tar+gzip", "digest": digest, "size": layer.gzip.len(),
        }));
        let ids = config["rootfs"]["diff_ids"]
            .as_array_mut()
            .context("a config has diff ids")?;
        ids.push(json!(format!("sha256:{}", layer.diff_id)));
    }
    config
        .as_object_mut()
        .context("a config is an object")?
        .remove("history");
    let config = serde_json::to_vec(&config)?;
    let digest = format!("sha256:{}", nydus_rafs::Algorithm::Sha256.digest(&config));
    client.push_blob(repository, &digest, config.clone().into()).await?;
    manifest["config"]["digest"] = json!(digest);
    manifest["config"]["size"] = json!(config.len());
    let kind = manifest["mediaType"]
        .as_str()
        .unwrap_or("application/vnd.oci.image.manifest.v1+json")
        .to_owned();
    client
        .put_manifest(repository, "topped", &kind, serde_json::to_vec(&manifest)?.into())
        .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn images_with_127_layers_run() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("layers")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
    let base = smoke::layers()?;
    image::push(&client, "base", "oci", &base, config.clone()).await?;
    let mut plain = base.clone();
    for number in base.len()..MAX_LAYERS {
        plain.push(small_layer(number)?);
    }
    image::push(&client, "many", "oci", &plain, config).await?;
    let named = |name: &str| format!("{}/{name}", registry.host);
    run(&mut nydusify(
        "convert",
        &named("base:oci"),
        &named("base:nydus"),
        &scratch.path().join("work"),
    )?)?;
    // The converted base has one more layer, the bootstrap.
    let on_top = &plain[base.len() + 1..];
    append_layers(&client, "base", "nydus", on_top).await?;

    // With a realistically deep root, the paths would fill the page three times.
    let deep = scratch.path().join("var/lib/containerd");
    let binary = nydus_tests::node::containerd::custom_binaries().pop();
    let stack = Stack::start(&deep, &registry.host, "nydus", binary)?;
    let cri = stack.cri().await?;
    for (image, many) in [
        (named("many:oci"), plain.len() - base.len()),
        (named("base:topped"), on_top.len()),
    ] {
        cri.pull(&image)
            .await
            .with_context(|| format!("pulling {image}\n{}", stack.log()))?;
        let script = format!("{} && ls /many | wc -l && cat /many/* | wc -l", smoke::CHECK);
        let name = format!("many-{many}-{}", std::process::id());
        let output = stack
            .output(&image, &name, &["/bin/sh", "-c", &script])
            .with_context(|| stack.log())?;
        ensure!(
            output.ends_with(&format!("checked\n{many}\n{many}\n")),
            "{image}: {output:?}"
        );
    }
    Ok(())
}
