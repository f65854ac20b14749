//! A file that images share belongs to none of them: what happens to one image changes nothing for another's containers.

mod neighbors;
mod removals;

use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::registry::MockRegistry;
use nydus_test_support::wait;
use nydus_tests::image::converted::fetch;
use nydus_tests::image::rawtar::{dir, file, symlink, tar};
use nydus_tests::image::signed::Key;
use nydus_tests::image::versions::Version;
use nydus_tests::image::{self, Layer, smoke};
use nydus_tests::node::containerd::custom_binaries;
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// How an image becomes lazy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Converted,
    Signed,
}

/// A registry for lazy images whose first layer has a shell.
pub(super) struct Site {
    pub(super) registry: Registry,
    /// The label `shoal.complete-after` of the next images. At first it is `never`, so a test decides what is fetched.
    complete_after: &'static str,
    key: Key,
    pub(super) scratch: Scratch,
}

impl Site {
    pub(super) fn new(purpose: &str) -> Result<Self> {
        let scratch = Scratch::new(purpose)?;
        Ok(Self {
            registry: Registry::start(&scratch.dir("registry")?)?,
            complete_after: "never",
            key: Key::generate(&scratch.dir("key")?)?,
            scratch,
        })
    }

    /// Publishes an image with `tars` above the shell, and returns its name.
    pub(super) async fn publish(
        &self,
        format: Format,
        repository: &str,
        tag: &str,
        tars: &[Vec<u8>],
    ) -> Result<String> {
        let host = &self.registry.host;
        let shell = tar(&[
            dir("bin"),
            file("bin/busybox", smoke::busybox()?).mode(0o755),
            symlink("bin/sleep", "busybox"),
        ]);
        let mut layers = vec![Layer::seekable(&shell)?];
        for tar in tars {
            layers.push(Layer::stored(tar)?);
        }
        let config = json!({"Env": ["PATH=/bin"], "Labels": {"shoal.complete-after": self.complete_after}});

        let name = format!("{host}/{repository}:{tag}");
        let client = image::client(host)?;
        match format {
            Format::Converted => {
                image::push(&client, repository, "oci", &layers, config).await?;
                let source = format!("{host}/{repository}:oci");
                run(&mut nydusify("convert", &source, &name, &self.scratch.dir("work")?)?)?;
            }
            Format::Signed => {
                image::push(&client, repository, tag, &layers, config).await?;
                self.key.index(&name)?;
            }
        }
        Ok(name)
    }

    /// Returns the setup of a node whose nydusd has no source but the registry.
    /// Copies the converted image of a repository to the mock.
    pub(super) async fn copy_image(&self, repository: &str, mock: &MockRegistry) -> Result<()> {
        let client = image::client(&self.registry.host)?;
        let manifest = client.manifest(repository, "1").await?;
        let text = std::str::from_utf8(&manifest.bytes)?;
        let parsed: serde_json::Value = serde_json::from_str(text)?;
        let layers = parsed["layers"].as_array().context("a manifest has layers")?;
        for descriptor in layers.iter().chain([&parsed["config"]]) {
            let (_, bytes) = fetch(&client, repository, descriptor).await?;
            mock.blob(repository, &bytes);
        }
        mock.manifest(repository, "1", text);
        Ok(())
    }

    pub(super) fn setup(&self) -> Setup {
        Setup {
            containerd: custom_binaries().pop(),
            index_keys: vec![self.key.public.clone()],
            direct: true,
            // Its containers have no pods, and so need no pause image.
            ..Setup::new(&self.registry.host, "unused.invalid/pause:1")
        }
    }
}

/// Without this, a test would pass whatever nydusd does with shared files.
fn ensure_shared(node: &Node) -> Result<()> {
    let log = node.nydusd_log();
    ensure!(
        log.contains("files shared with other images"),
        "the images share no files: {log}"
    );
    Ok(())
}

/// Removes the first image that leaves a node, and waits until nothing of it is left to clean up.
async fn remove_image(node: &Node, image: &str) -> Result<()> {
    node.cri().await?.remove_image(image).await?;
    // containerd may have removed the last container's snapshot only from its own records.
    let ctr = |words: &[&str]| run(node.containerd.ctr().args(["-n", "k8s.io", "leases"]).args(words));
    let lease = ctr(&["create"])?;
    ctr(&["rm", "--sync", lease.trim()])?;
    wait::until("the unmount", || node.snapshotter.log().contains("image unmounted"))?;
    node.settle()
}

/// Reads and compares these files of a version.
fn check_files(version: &Version, root: &Path, mut files: Range<usize>) -> Result<()> {
    files.try_for_each(|file| version.check_file(root, file))
}
