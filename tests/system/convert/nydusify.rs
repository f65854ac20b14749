//! The commands of `nydusify`, against a registry with the smoke image.

mod artifacts;
mod builders;
mod cache;
mod check;
mod chunk_dict;
mod commit;
mod formats;
mod index;
mod optimize;
mod reverse;
mod stores;
mod transfer;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use nydus_rafs::Bootstrap;
use nydus_registry::registry::{BlobRequest, Client};
use nydus_test_support::registry::descriptor;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::Need;
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

const NEEDS: &[Need] = &[
    Need::Root,
    Need::Fuse,
    Need::Program("docker-registry"),
    Need::Program("busybox"),
];

struct Fixture {
    registry: Registry,
    client: Client,
    scratch: Scratch,
}

impl Fixture {
    async fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        image::push(&client, "app", "1", &smoke::layers()?, json!({"Cmd": ["/bin/sh"]})).await?;
        Ok(Self {
            scratch,
            registry,
            client,
        })
    }

    /// Pushes an image as `repository:tag`.
    async fn push(&self, name: &str, layers: &[image::Layer]) -> Result<()> {
        let (repository, tag) = name.split_once(':').context("a tag")?;
        image::push(&self.client, repository, tag, layers, json!({"Cmd": ["/bin/sh"]}))
            .await
            .map(drop)
    }

    /// Puts a plain layer on top of `repository:nydus`, as a builder does.
    async fn stack(&self, repository: &str, layer: &image::Layer) -> Result<()> {
        let put = async |kind: &str, bytes: Vec<u8>| {
            let blob = descriptor(kind, &bytes);
            self.client
                .push_blob(repository, blob["digest"].as_str().context("a digest")?, bytes.into())
                .await?;
            anyhow::Ok(blob)
        };
        let mut manifest = self.document(repository, "nydus").await?;
        let mut config = self.config(repository, &manifest).await?;
        config["rootfs"]["diff_ids"]
            .as_array_mut()
            .context("IDs")?
            .push(format!("sha256:{}", layer.diff_id).into());
        config["history"]
            .as_array_mut()
            .context("a history")?
            .push(json!({"created_by": "on top"}));
        manifest["config"] = put("application/vnd.oci.image.config.v1+json", config.to_string().into()).await?;
        let layer = put("application/vnd.oci.image.layer.v1.tar+gzip", layer.gzip.clone()).await?;
        manifest["layers"].as_array_mut().context("layers")?.push(layer);
        let kind = manifest["mediaType"].as_str().context("a media type")?;
        self.client
            .put_manifest(repository, "nydus", kind, manifest.to_string().into())
            .await?;
        Ok(())
    }

    async fn config(&self, repository: &str, manifest: &Value) -> Result<Value> {
        let digest = manifest["config"]["digest"].as_str().context("a digest")?;
        let blob = self.client.blob(repository, digest, &BlobRequest::default()).await?;
        Ok(serde_json::from_slice(&blob.read(1 << 20).await?)?)
    }

    async fn document(&self, repo: &str, target: &str) -> Result<Value> {
        Ok(serde_json::from_slice(
            &self.client.manifest(repo, target).await?.bytes,
        )?)
    }

    /// Converts `app:1` to `target:nydus`.
    fn convert(&self, target: &str, arguments: &[&str]) -> Result<String> {
        self.convert_from("app:1", target, arguments)
    }

    fn convert_from(&self, source: &str, target: &str, arguments: &[&str]) -> Result<String> {
        let host = &self.registry.host;
        let source = format!("{host}/{source}");
        let target = format!("{host}/{target}:nydus");
        run(nydusify("convert", &source, &target, &self.scratch.path().join("work"))?.args(arguments))
    }

    /// Runs a command from `source` to `target`, both in the registry, and returns its log.
    fn nydusify(&self, verb: &str, source: &str, target: &str, arguments: &[&str]) -> Result<String> {
        let [source, target] = [source, target].map(|name| format!("{}/{name}", self.registry.host));
        logged(nydusify(verb, &source, &target, &self.scratch.path().join("work"))?.args(arguments))
    }

    async fn pulled(&self, target: &str) -> Result<Converted> {
        Converted::pull(&self.client, target, "nydus", &self.scratch.dir(target)?).await
    }

    fn mounted(&self, image: &Converted, target: &str) -> Result<Table> {
        let fuse = Mounted::localfs(
            &image.bootstrap,
            &image.blobs,
            &self.scratch.dir(&format!("{target}-mount"))?,
        )?;
        tree::read(&fuse.path).context("reading the mount")
    }

    fn check(&self, target: &str, source: Option<&str>) -> Result<String> {
        let host = &self.registry.host;
        let mut command = Command::new(bin("nydusify")?);
        command.args(["check", "--target", &format!("{host}/{target}:nydus")]);
        if let Some(source) = source {
            command.args(["--source", &format!("{host}/{source}")]);
        }
        run(command.arg("--work-dir").arg(self.scratch.path().join("output")))
    }
}

/// Runs a command that must succeed, and returns its standard error.
fn logged(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let log = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.success(),
        "{command:?} ended with {}:\n{log}",
        output.status
    );
    Ok(log)
}

/// Fails unless `result` is an error that has all `words`.
fn fails_with(result: Result<String>, words: &[&str]) -> Result<()> {
    let error = format!(
        "{:#}",
        result
            .err()
            .with_context(|| format!("succeeded instead of saying {words:?}"))?
    );
    // The first line is the command.
    let (_, printed) = error.split_once('\n').unwrap_or_default();
    ensure!(
        words.iter().all(|word| printed.contains(word)),
        "{words:?} are not in: {error}"
    );
    Ok(())
}

fn opened(path: &Path) -> Result<Bootstrap<Vec<u8>>> {
    Ok(Bootstrap::open(std::fs::read(path)?)?)
}
