//! The fixture of the benchmarks: a registry with the image in both formats, behind a throttled link.

use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nydus_registry::registry::BlobRequest;
use nydus_tests::image::converted::Converted;
use nydus_tests::image::{self, debian};
use nydus_tests::node::Setup;
use nydus_tests::node::containerd::Containerd;
use nydus_tests::node::fuse::Mounted;
use nydus_tests::node::runner::{Runner, run_visibly};
use nydus_tests::process::{bin, nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

/// The link between the nodes and the registry.
pub(crate) const LINK: LinkSpeed = LinkSpeed {
    bits_per_second: 200_000_000,
    round_trip: Duration::from_millis(20),
};

/// A command that is timed until it exits.
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) command: Vec<String>,
}

pub(crate) struct Fixture {
    pub(crate) registry: Registry,
    /// Applies [`LINK`].
    pub(crate) throttle: ThrottlingProxy,
    pub(crate) rounds: usize,
    pub(crate) workloads: Vec<Workload>,
    /// Of the image, unless it is `IMAGE`.
    pub(crate) layers: Vec<image::Layer>,
    pub(crate) interrupted: Arc<AtomicBool>,
    /// The unconverted image, as `host:port/name:tag`.
    source: String,
    scratch: Scratch,
}

/// Returns the number of rounds per measurement.
pub(crate) fn rounds() -> Result<usize> {
    let rounds = match std::env::var("ROUNDS") {
        Ok(text) => text
            .parse()
            .with_context(|| format!("`ROUNDS` is `{text}`, not a number"))?,
        Err(_) => 5,
    };
    ensure!((1..=100).contains(&rounds), "`ROUNDS` is {rounds}; use 1 to 100");
    Ok(rounds)
}

impl Fixture {
    pub(crate) async fn new(interrupted: Arc<AtomicBool>) -> Result<Self> {
        let rounds = rounds()?;
        let scratch = Scratch::new("bench")?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let client = image::client(&registry.host)?;
        let pause = debian::pause(&scratch.dir("pause")?)?;
        image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;
        let shell = |variable: &str, default: &str| {
            let script = std::env::var(variable).unwrap_or_else(|_| default.to_owned());
            vec!["/bin/sh".to_owned(), "-c".to_owned(), script]
        };
        let source = format!("{}/image:source", registry.host);
        let mut layers = Vec::new();
        let workloads = match std::env::var("IMAGE") {
            Ok(image) => {
                let copy = nydusify("copy", &image, &source, &scratch.dir("copy")?)?;
                run_visibly(copy, &interrupted)?;
                let mut workloads = vec![
                    Workload {
                        name: "SHORT",
                        command: shell("SHORT", "true"),
                    },
                    Workload {
                        name: "LONG",
                        command: shell("LONG", "cat /usr/bin/* | wc -c"),
                    },
                ];
                workloads.retain(|workload| !workload.command[2].is_empty());
                workloads
            }
            Err(_) => {
                println!(
                    "==> making an image of Debian packages: a minimal system, python3 with numpy, an application"
                );
                layers = debian::python(&scratch.dir("image")?)?;
                image::push(
                    &client,
                    "image",
                    "source",
                    &layers,
                    json!({"Cmd": ["python3", "/app/main.py"]}),
                )
                .await?;
                let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
                vec![
                    Workload {
                        name: "python3 -V",
                        command: words(&["python3", "-V"]),
                    },
                    Workload {
                        name: "import numpy",
                        command: words(&["python3", "/app/main.py"]),
                    },
                ]
            }
        };
        let throttle = ThrottlingProxy::open(&registry.host, LINK)?;
        let fixture = Self {
            registry,
            throttle,
            rounds,
            workloads,
            layers,
            interrupted,
            source,
            scratch,
        };
        println!("==> nydusify convert");
        fixture.convert(&fixture.source, "nydus", &[])?;
        Ok(fixture)
    }

    pub(crate) fn convert(&self, source: &str, tag: &str, flags: &[&str]) -> Result<()> {
        let mut convert = Command::new(bin("nydusify")?);
        convert.args([
            "convert",
            "--source",
            source,
            "--target",
            &format!("{}/image:{tag}", self.registry.host),
        ]);
        convert
            .args(flags)
            .arg("--work-dir")
            .arg(self.scratch.path().join("work"));
        run_visibly(convert, &self.interrupted)
    }

    /// Converts the image without a prefetch table.
    pub(crate) fn convert_bare(&self) -> Result<()> {
        self.convert(&self.source, "bare", &["--prefetch-dir", "/no/such/directory"])
    }

    /// Builds the image's next tag: the same files in one layer with other times, like a rebuild on another day.
    pub(crate) async fn rebuild(&self) -> Result<()> {
        println!("==> rebuilding the image");
        let client = image::client(&self.registry.host)?;
        let dir = self.dir("next")?;
        let now = Converted::pull(&client, "image", "nydus", &dir).await?;
        let mounted = Mounted::localfs(&now.bootstrap, &now.blobs, &dir)?;
        let tar = dir.join("rootfs.tar");
        let mut pack = Command::new("tar");
        pack.args(["--create", "--numeric-owner", "--mtime=2026-01-01", "--file"])
            .arg(&tar);
        run(pack.arg("--directory").arg(&mounted.path).arg("."))?;
        drop(mounted);
        let config = now.manifest["config"]["digest"]
            .as_str()
            .context("an image has a configuration")?;
        let size = client.blob_size("image", config).await?;
        let config = client
            .blob("image", config, &BlobRequest::default())
            .await?
            .read(size)
            .await?;
        let config: serde_json::Value = serde_json::from_slice(&config)?;
        let layer = image::Layer::new(&std::fs::read(&tar)?)?;
        image::push(&client, "image", "next-source", &[layer], config["config"].clone()).await?;
        std::fs::remove_file(tar)?;
        self.convert(&format!("{}/image:next-source", self.registry.host), "next", &[])
    }

    /// Prints the hardware, the kernel and the load.
    pub(crate) fn print_machine(&self) -> Result<()> {
        let cpu = std::fs::read_to_string("/proc/cpuinfo")?;
        let model = cpu
            .lines()
            .find_map(|line| line.strip_prefix("model name"))
            .unwrap_or("unknown");
        let kernel = std::fs::read_to_string("/proc/sys/kernel/osrelease")?;
        let load = std::fs::read_to_string("/proc/loadavg")?;
        let cores = std::thread::available_parallelism()?;
        let load: Vec<&str> = load.split(' ').take(1).collect();
        println!(
            "\n{} rounds, medians (min-max); {cores} cores of {}, Linux {}, load {}",
            self.rounds,
            model.trim_start_matches(['\t', ':', ' ']),
            kernel.trim(),
            load.concat()
        );
        Ok(())
    }

    /// Returns the image's name behind the link.
    pub(crate) fn throttled_name(&self, variant: Variant) -> String {
        match variant {
            Variant::Source => self.source.replace(&self.registry.host, &self.throttle.host),
            Variant::Nydus => format!("{}/image:nydus", self.throttle.host),
            Variant::Bare => format!("{}/image:bare", self.throttle.host),
            Variant::Next => format!("{}/image:next", self.throttle.host),
        }
    }

    /// Returns the image's name without the link.
    pub(crate) fn source(&self) -> &str {
        &self.source
    }

    /// Returns the setup of a node behind the link.
    pub(crate) fn setup(&self) -> Setup {
        Setup {
            log_level: "info",
            ..Setup::new(&self.throttle.host, self.pause())
        }
    }

    fn pause(&self) -> String {
        format!("{}/pause:1", self.throttle.host)
    }

    /// Creates the directory of one measurement.
    pub(crate) fn dir(&self, name: &str) -> Result<PathBuf> {
        ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
        Ok(self.scratch.dir(name)?)
    }

    /// Connects a client to a containerd.
    pub(crate) async fn runner(&self, containerd: &Containerd, snapshotter: &'static str) -> Result<Runner> {
        let runner = Runner::new(
            containerd,
            snapshotter,
            &containerd.dir.join("client-logs"),
            &self.interrupted,
        )
        .await?;
        runner.warm_up(&self.pause()).await?;
        Ok(runner)
    }
}

/// A variant of the image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Variant {
    /// Unconverted.
    Source,
    /// Converted with default options.
    Nydus,
    /// Converted without a prefetch table.
    Bare,
    /// Rebuilt and converted ([`Fixture::rebuild`]).
    Next,
}
