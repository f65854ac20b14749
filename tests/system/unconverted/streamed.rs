//! Shoal unpacks an ordinary layer while containerd downloads it.

mod faults;
mod trees;

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use nydus_test_support::needs::skip_optional;
use nydus_tests::node::containerd::custom_binaries;

use super::parity::version;
use super::*;

/// A link on which the download of [`Lab::hold_pull`] takes more than a minute, and its first megabytes seconds.
const CRAWL: u64 = 4_000_000;

/// A node with Shoal's differ and without a mirror.
struct Lab {
    node: Node,
    setup: Setup,
    version: (u32, u32),
    site: Site,
}

impl Lab {
    /// Returns one for each containerd in `SHOAL_CONTAINERD`, in turn.
    fn each(purpose: &str) -> impl Iterator<Item = Result<Self>> {
        let binaries = custom_binaries();
        if binaries.is_empty() {
            skip_optional("containerd 1.7 or newer in SHOAL_CONTAINERD");
        }
        binaries
            .into_iter()
            .filter_map(move |binary| Self::new(purpose, binary).transpose())
    }

    fn new(purpose: &str, binary: PathBuf) -> Result<Option<Self>> {
        let Some(site) = Site::new(purpose)? else {
            return Ok(None);
        };
        let version = version(binary.clone())?;
        let setup = Setup {
            differ: true,
            direct: true,
            containerd: Some(binary),
            ..Setup::new(&site.link.host, "")
        };
        let node = Node::start(&site.scratch.path().join("n"), &setup)?;
        Ok(Some(Self {
            node,
            setup,
            version,
            site,
        }))
    }

    /// Returns the command that pulls through the transfer service, or by itself before 2.0.
    fn pull_command(&self, snapshotter: &str, image: &str) -> Command {
        let mut ctr = self.node.containerd.ctr();
        ctr.args(["-n", "k8s.io", "images", "pull", "--plain-http"]);
        ctr.args(["--snapshotter", snapshotter, image]);
        ctr
    }

    fn pull(&self, image: &str) -> Result<()> {
        let pulled = run(&mut self.pull_command("nydus", image));
        pulled.map(drop).with_context(|| self.node.snapshotter.log())
    }

    /// Pushes an image of two layers, and slows the link down. Returns the image and the layers.
    async fn slow_image(&self, name: &str) -> Result<(String, [Layer; 2])> {
        let layer = |first: &str, seed| {
            let rest = file(format!("{first}.rest"), Content::noise(seed, 24 * MIB).bytes());
            Layer::stored(&tar(&[file(first, name), rest]))
        };
        let layers = [layer("lower", 1)?, layer("upper", 2)?];
        let image = self.site.push(name, &layers).await?;
        self.site.link.set_rate(CRAWL);
        Ok((image, layers))
    }

    /// Begins a pull, and returns when the first file of both layers is unpacked, long before their download ends.
    async fn hold_pull(&self, name: &str) -> Result<(Child, String, [Layer; 2])> {
        let (image, layers) = self.slow_image(name).await?;
        let pull = self.pull_command("nydus", &image).stdout(Stdio::null()).spawn()?;
        self.await_first_files()?;
        Ok((pull, image, layers))
    }

    fn await_first_files(&self) -> Result<()> {
        let is_staged = |name| {
            self.staging()
                .iter()
                .any(|folder| folder.join("fs").join(name).exists())
        };
        until(&self.node, || Ok(is_staged("lower") && is_staged("upper")))
    }

    fn staging(&self) -> Vec<PathBuf> {
        let folders = fs::read_dir(self.node.dir.join("snap/index")).into_iter().flatten();
        folders.flatten().map(|folder| folder.path()).collect()
    }

    /// Returns the folders of an image's layers, the lowest first.
    fn folders(&self, snapshotter: &str, layers: &[Layer]) -> Result<Vec<PathBuf>> {
        let diff_ids = layers.iter().map(|layer| format!("sha256:{}", layer.diff_id));
        let chain = |below, own| {
            format!(
                "sha256:{}",
                Algorithm::Sha256.digest(format!("{below} {own}").as_bytes())
            )
        };
        let top = diff_ids.reduce(chain).context("no layers")?;
        let snapshots = |words: &[&str]| {
            let mut ctr = self.node.containerd.ctr();
            run(ctr
                .args(["-n", "k8s.io", "snapshots", "--snapshotter", snapshotter])
                .args(words))
        };
        // A lease would be needed to keep the view, whose mount is all that is wanted.
        let mounts = snapshots(&[
            "view",
            "--mounts",
            &format!("v{}", nydus_tests::process::free_port()?),
            &top,
        ])?;
        let mount = &serde_json::from_str::<serde_json::Value>(&mounts)?[0];
        let mut options = mount["Options"].as_array().context("no options")?.iter();
        let lowers = options.find_map(|option| option.as_str()?.strip_prefix("lowerdir="));
        let folders = lowers.or(mount["Source"].as_str()).context("no source")?;
        Ok(folders.rsplit(':').map(PathBuf::from).collect())
    }

    /// Returns for each layer whether Shoal has unpacked it.
    fn streamed(&self, layers: &[Layer]) -> Result<Vec<bool>> {
        let folders = self.folders("nydus", layers)?;
        Ok(folders
            .iter()
            .map(|folder| folder.with_file_name("streamed").exists())
            .collect())
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn files_are_written_during_the_download_of_each_client() -> Result<()> {
    for lab in Lab::each("streamed") {
        let lab = lab?;
        let (image, layers) = lab.slow_image("cri").await?;
        let cri = lab.node.cri().await?;
        let pull = tokio::spawn(async move { cri.pull(&image).await });
        lab.await_first_files()?;
        lab.site.link.set_rate(0);
        pull.await??;
        ensure!(lab.streamed(&layers)? == [true; 2], "{}", lab.node.snapshotter.log());

        // Before 2.1 the transfer service does not tell a snapshotter which layers it pulls.
        if lab.version >= (2, 1) {
            let (mut pull, image, layers) = lab.hold_pull("transfer").await?;
            lab.site.link.set_rate(0);
            ensure!(pull.wait()?.success());
            ensure!(lab.streamed(&layers)? == [true; 2], "{}", lab.node.snapshotter.log());
            trees::compare(&lab, &image, &layers)?;
        }
        until(&lab.node, || Ok(lab.staging().is_empty()))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "tool: containerd 1.7 or newer in SHOAL_CONTAINERD"]
async fn one_key_leaves_all_layers_to_containerd() -> Result<()> {
    for lab in Lab::each("streamed-off") {
        let mut lab = lab?;
        lab.node
            .add_sections("\n[snapshot]\nunpack_while_downloading = false\n")?;
        let layers = smoke::layers()?;
        let image = lab.site.push("app", &layers).await?;
        lab.pull(&image)?;
        ensure!(!lab.streamed(&layers)?.contains(&true));
        output(&lab.node, &image, smoke::CHECK)?;
    }
    Ok(())
}
