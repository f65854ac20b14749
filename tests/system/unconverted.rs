//! Plain images: shared from containerd's content store, lazy by a signed index or the cluster's, and lazy by a Nydus
//! image beside them.

mod detect;
mod equivalents;
mod index;
mod parity;
mod providers;
mod pulls;
mod sharing;
mod signed;
mod streamed;
mod unshared;

use anyhow::{Context, Result, ensure};
use nydus_rafs::Algorithm;
use nydus_test_support::sources::content::Content;
use nydus_test_support::wait;
use nydus_tests::image::rawtar::{empty, file, tar};
use nydus_tests::image::{self, Layer, debian, smoke};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::containerd::container_output;
use nydus_tests::node::{Node, Setup, SwarmSettings};
use nydus_tests::process::run;
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

const MIB: u64 = 1 << 20;
const LAZY: &str = "layers of a plain image are read lazily";

/// A registry, and the nodes that pull from it.
struct Site {
    link: ThrottlingProxy,
    registry: Registry,
    seeds: Vec<String>,
    scratch: Scratch,
}

impl Site {
    /// None if the machine lacks a requirement.
    fn new(purpose: &str) -> Result<Option<Self>> {
        if !met(CONTAINERD) || !met(&[Need::Program("curl"), Need::Program("openssl")]) {
            return Ok(None);
        }
        let scratch = Scratch::new(purpose)?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let link = ThrottlingProxy::open(&registry.host, LinkSpeed::default())?;
        Ok(Some(Self {
            link,
            registry,
            seeds: Vec::new(),
            scratch,
        }))
    }

    async fn push(&self, repository: &str, layers: &[Layer]) -> Result<String> {
        let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
        image::push(&image::client(&self.registry.host)?, repository, "1", layers, config).await?;
        Ok(format!("{}/{repository}:1", self.link.host))
    }

    /// Returns the setup of a node with these keys of `[experimental]`.
    fn setup(&self, keys: &[&'static str]) -> Setup {
        Setup {
            shares_content: true,
            idle_indexing: false,
            experimental: keys.to_vec(),
            ..Setup::new(&self.link.host, "")
        }
    }

    fn join(&mut self, setup: &Setup) -> Result<Node> {
        let member = SwarmSettings::new(self.scratch.path(), &self.seeds)?;
        self.seeds.push(member.listen.clone());
        let dir = self.scratch.path().join(format!("n{}", self.seeds.len()));
        Node::start(
            &dir,
            &Setup {
                member: Some(member),
                ..setup.clone()
            },
        )
    }

    fn cluster<const N: usize>(&mut self, setups: [&Setup; N]) -> Result<[Node; N]> {
        let nodes: Vec<Node> = setups
            .into_iter()
            .map(|setup| self.join(setup))
            .collect::<Result<_>>()?;
        nodes.iter().try_for_each(|node| node.mirror.wait_for_members(N))?;
        nodes.try_into().ok().context("one node for each setup")
    }
}

/// A layer with one file that does not compress.
fn noise(name: &str, seed: u64, size: u64) -> Result<Layer> {
    Layer::stored(&tar(&[file(name, Content::noise(seed, size).bytes())]))
}

fn digest(layer: &Layer) -> String {
    Algorithm::Sha256.digest(&layer.gzip).to_string()
}

/// Whether containerd has downloaded a layer.
fn has(node: &Node, layer: &Layer) -> Result<bool> {
    Ok(run(node.containerd.ctr().args(["-n", "k8s.io", "content", "ls", "-q"]))?.contains(&digest(layer)))
}

/// Leaves a script running in a new container.
fn detach(node: &Node, image: &str, script: &str) -> Result<String> {
    let name = format!("c{}", nydus_tests::process::free_port()?);
    let mut ctr = node.containerd.ctr();
    ctr.args([
        "-n",
        "k8s.io",
        "run",
        "--detach",
        "--snapshotter",
        "nydus",
        "--cgroup",
        "",
    ]);
    ctr.args([image, &name, "/bin/sh", "-c", script]);
    run(&mut ctr).with_context(|| node.snapshotter.log())
}

/// Runs a script in a new container.
fn output(node: &Node, image: &str, script: &str) -> Result<String> {
    let name = format!("c{}", nydus_tests::process::free_port()?);
    let mut ctr = node.containerd.ctr();
    ctr.args(["-n", "k8s.io"]);
    container_output(
        ctr,
        &[
            "--snapshotter",
            "nydus",
            "--cgroup",
            "",
            image,
            &name,
            "/bin/sh",
            "-c",
            script,
        ],
    )
    .with_context(|| node.snapshotter.log())
}

/// Waits until the snapshotter has logged `text` this often.
fn await_log(node: &Node, text: &str, count: usize) -> Result<()> {
    until(node, || Ok(node.snapshotter.log().matches(text).count() >= count))
        .with_context(|| format!("waiting for {text:?}"))
}

#[track_caller]
fn until(node: &Node, reached: impl FnMut() -> Result<bool>) -> Result<()> {
    let what = format!("the condition at {}", std::panic::Location::caller());
    wait::until(&what, reached).with_context(|| format!("{}\n{}", node.snapshotter.log(), node.mirror.log()))
}

/// Calls the mirror's control socket.
fn control(node: &Node, path: &str, words: &[&str]) -> Result<String> {
    let mut curl = std::process::Command::new("curl");
    curl.args(["-sS", "--fail-with-body", "--unix-socket"])
        .arg(node.dir.join("p2p/control.sock"));
    run(curl.arg(format!("http://m{path}")).args(words))
}
