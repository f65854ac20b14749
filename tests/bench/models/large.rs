//! A large model goes from the hub to a first node and on to a second, as a volume and by `hf download`. Fails unless
//! rate and memory in the last tenth of each transfer are those of the first.
//!
//! docs/dev/benches.md has the variables and the limits.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::mirror::{Config, Mirror};
use nydus_test_support::sources::clients::{self, User};
use nydus_test_support::sources::content::Content;
use nydus_tests::cluster::network::NETNS;
use nydus_tests::needs::met;
use nydus_tests::node::stack::Stack;
use nydus_tests::process::run as run_command;
use nydus_tests::scratch::Scratch;
use serde_json::json;

use super::tenths::{self, Tenths};
use super::{Lab, MIRROR, nydusctl};
use crate::variables::env_amount;
use nydus_tests::node::template;

const MAX_EGRESS: f64 = 1.05;
/// A quota has room for this many times what it must hold.
const HEADROOM: f64 = 1.25;

#[derive(Debug, Clone, Copy)]
enum Pass {
    Volume,
    Download,
}

struct Soak {
    lab: Lab,
    /// Of each cache of the second node.
    quota: u64,
}

pub(crate) fn run() -> Result<()> {
    ensure!(
        met(NETNS) && clients::installed(),
        "`large_model` needs root and `make clients`"
    );
    let model_size = env_amount("MODEL_MB", 20_000)? * 1_000_000;
    let file_size = env_amount("FILE_MB", 5000)? * 1_000_000;
    ensure!(
        model_size > 0 && model_size.is_multiple_of(file_size),
        "`MODEL_MB` must be a multiple of `FILE_MB`"
    );
    let quota = with_headroom(file_size);
    let needed = model_size + 2 * quota;
    let disk = nix::sys::statvfs::statvfs("/tmp")?;
    ensure!(
        disk.blocks_available() * disk.fragment_size() > needed,
        "/tmp needs {} MB of free space",
        needed / 1_000_000
    );
    let soak = Soak {
        lab: Lab::new(model_size, model_size / file_size)?,
        quota,
    };
    println!(
        "\n## A model of {} MB in {} files: first and last tenth\n",
        model_size / 1_000_000,
        soak.lab.files.len()
    );
    println!("{}", tenths::HEADER);
    let held = [soak.pass(Pass::Volume)?, soak.pass(Pass::Download)?];
    ensure!(!held.contains(&false), "the large model has missed a limit");
    Ok(())
}

impl Soak {
    /// Runs on two new nodes, and returns whether all limits hold.
    fn pass(&self, pass: Pass) -> Result<bool> {
        let scratch = Scratch::new("large-model")?;
        let first_dir = scratch.dir("first")?;
        let second_dir = scratch.dir("second")?;
        let sent_before = self.lab.hub.sent();
        let mut image = String::new();

        let first = self.mirror(0, &first_dir, with_headroom(self.lab.size))?;
        let from_hub = Tenths::record(&first, &[("mirror", first.pid())], || match pass {
            Pass::Volume => {
                image = run_command(nydusctl(&first_dir, &["image", "hf://org/model"])?.arg("--mirror-dir=p2p"))?;
                Ok(())
            }
            Pass::Download => self.download(0),
        })?;
        println!("| {pass:?}, first node | {from_hub} |");

        let second = self.mirror(1, &second_dir, self.quota)?;
        let from_peer = match pass {
            Pass::Volume => self
                .lab
                .net
                .inside(1, || self.volume(image.trim(), &second_dir, &second, &first)),
            Pass::Download => Tenths::record(&second, &[("mirror", second.pid()), ("peer", first.pid())], || {
                self.download(1)
            }),
        }?;
        println!("| {pass:?}, second node | {from_peer} |");

        let egress = (self.lab.hub.sent() - sent_before) as f64 / self.lab.size as f64;
        let is_shared = egress <= MAX_EGRESS;
        println!(
            "| {pass:?}, egress of {egress:.2}x | | | {} |",
            tenths::verdict(is_shared)
        );
        Ok(from_hub.is_steady() && from_peer.is_steady() && is_shared)
    }

    fn mirror(&self, node: usize, dir: &Path, quota: u64) -> Result<Mirror> {
        self.lab
            .mirror(node, dir, Config::default_ports().set("quota", mebibytes(quota)))
    }

    /// Keeps one file at a time.
    fn download(&self, node: usize) -> Result<()> {
        let endpoint = format!("http://{MIRROR}/hf/hub");
        self.lab.net.inside(node, || {
            self.lab.files.iter().try_for_each(|(name, content)| {
                let user = User::new()?;
                user.run(
                    &["current/bin/hf", "download", "org/model", name, "--local-dir", "."],
                    &[("HF_ENDPOINT", &endpoint)],
                )?;
                compare(&user.home.path().join(name), content)
            })
        })
    }

    fn volume(&self, image: &str, dir: &Path, mirror: &Mirror, peer: &Mirror) -> Result<Tenths> {
        let mut template = template::shipped(Some(mirror))?;
        template["device"]["cache"]["config"]["quota"] = json!(mebibytes(self.quota));
        let stack = Stack::configured(&dir.join("stack"), MIRROR, &template, "")?;
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async { stack.cri().await?.pull(image).await })?;
        let volume = dir.join("volume");
        fs::create_dir(&volume)?;
        stack.mount_volume(&stack.only_chain_id()?, "volume", &volume)?;
        let nydusd = stack.processes("nydusd").pop().context("no nydusd serves the volume")?;
        let daemons = [("mirror", mirror.pid()), ("peer", peer.pid()), ("nydusd", nydusd)];
        let read = || {
            self.lab
                .files
                .iter()
                .try_for_each(|(name, content)| compare(&volume.join(name), content))
        };
        let tenths = Tenths::record(mirror, &daemons, read);
        nix::mount::umount(&volume)?;
        tenths
    }
}

fn with_headroom(bytes: u64) -> u64 {
    (bytes as f64 * HEADROOM) as u64
}

fn mebibytes(bytes: u64) -> String {
    format!("{}MiB", bytes >> 20)
}

fn compare(path: &Path, content: &Content) -> Result<()> {
    let mut file = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    ensure!(
        file.metadata()?.len() == content.size,
        "{} has a wrong size",
        path.display()
    );
    let mut buffer = Vec::new();
    for part in content.parts(0..content.size) {
        buffer.resize(part.len(), 0);
        file.read_exact(&mut buffer)
            .with_context(|| format!("reading {}", path.display()))?;
        ensure!(buffer == part, "{} has wrong bytes", path.display());
    }
    Ok(())
}
