//! The commands of `nydusify`, against a registry with the smoke image.

mod artifacts;
mod check;
mod chunk_dict;
mod formats;
mod index;
mod optimize;
mod transfer;

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use nydus_backend::registry::Client;
use nydus_rafs::Bootstrap;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::tree::{self, Table};
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::Need;
use nydus_tests::node::fuse::Mounted;
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

const NEEDS: &[Need] = &[Need::Root, Need::Fuse, Need::Program("docker-registry"), Need::Program("busybox")];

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
        Ok(Self { scratch, registry, client })
    }

    /// Converts `app:1` to `target:nydus`.
    fn convert(&self, target: &str, arguments: &[&str]) -> Result<String> {
        self.convert_from("app:1", target, arguments)
    }

    fn convert_from(&self, source: &str, target: &str, arguments: &[&str]) -> Result<String> {
        let host = &self.registry.host;
        let (source, target) = (format!("{host}/{source}"), format!("{host}/{target}:nydus"));
        run(nydusify("convert", &source, &target, &self.scratch.path().join("work"))?.args(arguments))
    }

    async fn pulled(&self, target: &str) -> Result<Converted> {
        Converted::pull(&self.client, target, "nydus", &self.scratch.dir(target)?).await
    }

    fn mounted(&self, image: &Converted, target: &str) -> Result<Table> {
        let fuse = Mounted::localfs(&image.bootstrap, &image.blobs, &self.scratch.dir(&format!("{target}-mount"))?)?;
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

fn opened(path: &Path) -> Result<Bootstrap<Vec<u8>>> {
    Ok(Bootstrap::open(std::fs::read(path)?)?)
}
