//! A release on a node that runs the version before, and on a [new one](new_node): from the pull to the answer, beside a
//! tuned containerd, with the origin of [`inference`](crate::inference).

pub(crate) mod new_node;

use std::path::Path;
use std::process::Command;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nydus_test_support::sources::content::Content;
use nydus_test_support::wait;
use nydus_tests::image::signed::Key;
use nydus_tests::image::{self, Layer, rawtar};
use nydus_tests::node::containerd::{Containerd, Options, container_output, custom_binaries};
use nydus_tests::node::{Node, Setup, SwarmSettings};
use nydus_tests::process::run as output;
use nydus_tests::scratch::Scratch;
use serde_json::json;

use crate::cloud::paced::{PacedServer, Storage};
use crate::fixture::Fixture;
use crate::series::Series;
use crate::updates::python::{COMMAND, FLASKS, REPRODUCIBLE, packages};
use crate::updates::settled;
use crate::variables::env_amount;

const OLD: &str = "old";
/// For so long the old version has run at least.
const RUNNING: Duration = Duration::from_secs(11);
/// What each release changes.
const RELEASES: [&str; 2] = ["top", "packages"];
/// Two more versions, between which each file of bytecode changes.
const STAMPED: [&str; 2] = ["old-timestamps", "timestamps"];
const FORMS: [Form; 4] = [Form::Tuned, Form::Converted, Form::Signed, Form::Unindexed];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// containerd alone.
    Tuned,
    Converted,
    Signed,
    /// Only the old version has a signed index.
    Unindexed,
}

impl Form {
    fn tag(self, version: &str) -> String {
        match self {
            Self::Converted => format!("{version}-nydus"),
            Self::Unindexed if !version.starts_with(OLD) => format!("{version}-unindexed"),
            _ => version.to_owned(),
        }
    }
}

#[derive(Default)]
struct Figures {
    seconds: Series,
    /// The bytes that both starts have read through FUSE, as a multiple of the first one's.
    page_cache: Series,
    /// The MB that the release has added.
    disk: Series,
}

struct Bench {
    origin: PacedServer,
    key: Key,
}

pub(crate) async fn run(fixture: &Fixture) -> Result<()> {
    let bench = Bench::new(fixture).await?;

    println!("\n## A release on a node that runs the version before\n");
    println!("| changed | form | seconds | of tuned | page cache of both, of one | disk added, MB |");
    println!("| --- | --- | ---: | ---: | ---: | ---: |");
    for release in RELEASES {
        let mut all = FORMS.map(|_| Figures::default());
        for _ in 0..fixture.rounds {
            for (form, figures) in FORMS.into_iter().zip(&mut all) {
                ensure!(!fixture.interrupted.load(Ordering::Relaxed), "interrupted");
                let scratch = Scratch::new("release-node")?;
                bench
                    .measure(form, release, scratch.path(), figures)
                    .with_context(|| format!("{release}, {form:?}"))?;
            }
        }
        for (
            form,
            Figures {
                seconds,
                page_cache,
                disk,
            },
        ) in FORMS.iter().zip(&all)
        {
            let ratio = seconds.ratio(&all[0].seconds);
            let page_cache = match form {
                Form::Tuned => String::new(),
                _ => format!("{:.2}", page_cache.median()),
            };
            println!(
                "| {release} | {form:?} | {seconds} | {ratio:.2} | {page_cache} | {:.0} |",
                disk.median()
            );
        }
    }
    Ok(())
}

/// Pushes each version in all forms.
async fn push_versions(fixture: &Fixture, key: &Key) -> Result<()> {
    let top = |seed| Layer::of(&[rawtar::file("assets", Content::noise(seed, 2 << 20).bytes())]);
    let old_packages = packages(fixture, FLASKS[0], REPRODUCIBLE)?;
    let own_layers = [
        (OLD, [old_packages.clone(), top(1)?]),
        (RELEASES[0], [old_packages, top(2)?]),
        (RELEASES[1], [packages(fixture, FLASKS[1], REPRODUCIBLE)?, top(3)?]),
        (STAMPED[0], [packages(fixture, FLASKS[0], "timestamp")?, top(4)?]),
        (STAMPED[1], [packages(fixture, FLASKS[1], "timestamp")?, top(5)?]),
    ];
    let client = image::client(&fixture.registry.host)?;
    for (version, own) in own_layers {
        let layers = [&fixture.layers[..], &own].concat();
        let mut config = json!({"Cmd": COMMAND});
        if version.starts_with(OLD) {
            // The old version is complete, as it is after some minutes with the shipped setting.
            config["Labels"]["shoal.complete-after"] = json!("3");
        }
        // This label gives the copy a digest for which there is no index.
        let mut unindexed = config.clone();
        unindexed["Labels"]["copy"] = json!("1");
        image::push(&client, "image", &Form::Unindexed.tag(version), &layers, unindexed).await?;
        image::push(&client, "image", version, &layers, config).await?;
        let image = format!("{}/image:{version}", fixture.registry.host);
        fixture.convert(&image, &Form::Converted.tag(version), &[])?;
        key.index(&image)?;
    }
    Ok(())
}

impl Bench {
    async fn new(fixture: &Fixture) -> Result<Self> {
        ensure!(!fixture.layers.is_empty(), "`release` cannot rebuild `IMAGE`");
        ensure!(
            !custom_binaries().is_empty(),
            "set `SHOAL_CONTAINERD` to containerd 2.2 or newer, which pulls in parallel"
        );
        let key = Key::generate(&fixture.dir("key")?)?;
        push_versions(fixture, &key).await?;
        let storage = Storage::Registry(fixture.dir("registry")?.join("data/docker/registry/v2"));
        let first_byte = Duration::from_millis(env_amount("FIRST_BYTE_MS", 60)?);
        let origin = PacedServer::start(storage, first_byte, env_amount("MBPS", 80)? as f64 * 1e6)?;
        Ok(Self { origin, key })
    }

    fn image(&self, form: Form, version: &str) -> String {
        format!("{}/image:{}", self.origin.address, form.tag(version))
    }

    fn tuned(&self, dir: &Path) -> Result<Containerd> {
        let host = self.origin.address.to_string();
        let options = Options {
            binary: custom_binaries().pop(),
            is_tuned: true,
            ..Options::plain(&host)
        };
        Containerd::start(dir, &options)
    }

    fn setup(&self, member: SwarmSettings) -> Setup {
        Setup {
            containerd: custom_binaries().pop(),
            index_keys: vec![self.key.public.clone()],
            member: Some(member),
            shares_content: true,
            log_level: "info",
            ..Setup::new(self.origin.address.to_string(), "")
        }
    }

    /// Returns a node that runs the `old` version, and the bytes that its start has read through FUSE.
    fn running(&self, old: &str, member: SwarmSettings, dir: &Path) -> Result<(Node, u64)> {
        let node = Node::start(&dir.join("node"), &self.setup(member))?;
        deploy(&node.containerd, "nydus", old)?;
        let read = node.fuse_bytes()?;
        keep_running(&node.containerd, old)?;
        std::thread::sleep(RUNNING);
        wait::until("the old version's completion", || {
            node.nydusd_log().contains("image complete")
        })?;
        node.settle()?;
        Ok((node, read))
    }

    fn measure(&self, form: Form, release: &str, dir: &Path, figures: &mut Figures) -> Result<()> {
        let [old, new] = [OLD, release].map(|version| self.image(form, version));
        if form == Form::Tuned {
            let containerd = self.tuned(dir)?;
            deploy(&containerd, "overlayfs", &old)?;
            return self.release(&containerd, "overlayfs", &new, dir, figures);
        }

        let (node, first) = self.running(&old, SwarmSettings::new(dir, &[])?, dir)?;
        let before = node.fuse_bytes()?;
        self.release(&node.containerd, "nydus", &new, dir, figures)?;
        figures
            .page_cache
            .push(1.0 + (node.fuse_bytes()? - before) as f64 / first as f64);
        Ok(())
    }

    fn release(
        &self,
        containerd: &Containerd,
        snapshotter: &str,
        new: &str,
        dir: &Path,
        figures: &mut Figures,
    ) -> Result<()> {
        let settle = || settled(|| Ok(self.origin.counts().bytes));
        self.origin.load(new)?;
        settle()?;
        let before = disk_megabytes(dir)?;
        let begin = Instant::now();
        deploy(containerd, snapshotter, new)?;
        figures.seconds.push(begin.elapsed().as_secs_f64());
        settle()?;
        figures.disk.push(disk_megabytes(dir)? - before);
        Ok(())
    }
}

/// Pulls an image and runs its command.
fn deploy(containerd: &Containerd, snapshotter: &str, image: &str) -> Result<()> {
    let mut pull = containerd.ctr();
    pull.args(["images", "pull", "--snapshotter", snapshotter, "--hosts-dir"])
        .arg(containerd.dir.join("certs.d"));
    output(pull.arg(image))?;
    start(containerd, snapshotter, image)
}

fn start(containerd: &Containerd, snapshotter: &str, image: &str) -> Result<()> {
    let name = format!("release-{}", std::process::id());
    container_output(
        containerd.ctr(),
        &["--net-host", "--snapshotter", snapshotter, image, &name],
    )
    .map(drop)
}

fn keep_running(containerd: &Containerd, image: &str) -> Result<()> {
    let mut run = containerd.ctr();
    run.args([
        "run",
        "--detach",
        "--null-io",
        "--net-host",
        "--snapshotter",
        "nydus",
        image,
    ]);
    output(run.arg(format!("old-{}", std::process::id())).args(["sleep", "900"])).map(drop)
}

fn disk_megabytes(dir: &Path) -> Result<f64> {
    nix::unistd::sync();
    let listing = output(
        Command::new("du")
            .args(["--summarize", "--one-file-system", "--block-size=1"])
            .arg(dir),
    )?;
    let bytes = listing.split('\t').next().context("du has printed nothing")?;
    Ok(bytes.parse::<f64>()? / 1e6)
}
