//! What all parts of the demo use: a registry behind a slow link, with an image and its conversion.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_tests::image::{self, Layer, debian};
use nydus_tests::node::Setup;
use nydus_tests::node::containerd::Containerd;
use nydus_tests::node::runner::{self, Runner};
use nydus_tests::process::{nydusify, programs};
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::{Value, json};

const REPOSITORY: &str = "app";

/// A label for the output, and the words of the command.
pub(crate) type Command = (&'static str, Vec<String>);

pub(crate) struct Stage {
    /// Of a node that is alone.
    pub(crate) setup: Setup,
    /// A command that reads little of the image.
    pub(crate) short: Command,
    /// One that reads more.
    pub(crate) long: Command,
    /// The layers' descriptors in the ordinary image's manifest.
    pub(crate) descriptors: Vec<Value>,
    /// The layers themselves, unless the image is the user's.
    pub(crate) python: Option<Vec<Layer>>,
    pub(crate) interrupted: Arc<AtomicBool>,
    pub(crate) link: ThrottlingProxy,
    speed: LinkSpeed,
    registry: Registry,
    begun: Instant,
    /// Dropped last.
    pub(crate) scratch: Scratch,
}

impl Stage {
    /// Pushes the image with the tag `oci`, and converts it to `nydus`.
    pub(crate) async fn prepare(interrupted: Arc<AtomicBool>) -> Result<Self> {
        let own_image = std::env::var("IMAGE").ok().filter(|name| !name.is_empty());
        let mut stage = Self::start(own_image.is_some(), interrupted)?;
        let client = image::client(&stage.registry.host)?;
        let pause = debian::pause(&stage.scratch.dir("pause")?)?;
        image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;

        if let Some(name) = own_image {
            stage.nydusify("copy", &name, "oci")?;
        } else {
            stage.step("pushing an image of Debian with Python and numpy to a temporary registry")?;
            // The Makefile has put the system there.
            let layers = debian::python(&programs()?.join("image"))?;
            stage.push_python("oci", &layers).await?;
            stage.python = Some(layers);
        }
        let manifest: Value = serde_json::from_slice(&client.manifest(REPOSITORY, "oci").await?.bytes)?;
        stage.descriptors = manifest["layers"]
            .as_array()
            .context("the image has no layers")?
            .clone();

        stage.convert("oci", "nydus")?;
        Ok(stage)
    }

    fn start(is_own_image: bool, interrupted: Arc<AtomicBool>) -> Result<Self> {
        let begun = Instant::now();
        let scratch = Scratch::new("demo")?;
        let registry = Registry::start(&scratch.dir("registry")?)?;
        let speed = match std::env::var("LINK").as_deref() {
            Ok("none") => LinkSpeed::default(),
            _ => LinkSpeed {
                bits_per_second: 200_000_000,
                round_trip: Duration::from_millis(20),
            },
        };
        let link = ThrottlingProxy::open(&registry.host, speed)?;
        let setup = Setup::new(&link.host, format!("{}/pause:1", link.host));
        let [short, long] = commands(is_own_image);
        Ok(Self {
            setup,
            short,
            long,
            descriptors: Vec::new(),
            python: None,
            interrupted,
            link,
            speed,
            registry,
            begun,
            scratch,
        })
    }

    /// Prints the next step; fails if the user has interrupted.
    pub(crate) fn step(&self, text: &str) -> Result<()> {
        ensure!(!self.interrupted.load(Ordering::Relaxed), "interrupted");
        println!("==> [{:3} s] {text}", self.begun.elapsed().as_secs());
        Ok(())
    }

    /// Returns the name by which nodes pull a tag through the link.
    pub(crate) fn image(&self, tag: &str) -> String {
        format!("{}/{REPOSITORY}:{tag}", self.link.host)
    }

    /// Returns the compressed size of the ordinary image.
    pub(crate) fn size(&self) -> u64 {
        self.descriptors.iter().filter_map(|layer| layer["size"].as_u64()).sum()
    }

    pub(crate) fn describe_link(&self) -> String {
        match self.speed.bits_per_second / 1_000_000 {
            0 => "loopback".to_owned(),
            rate => format!("{rate} Mbit/s, {} ms", self.speed.round_trip.as_millis()),
        }
    }

    /// Returns a client whose containerd has the pause image.
    pub(crate) async fn runner(&self, containerd: &Containerd, snapshotter: &'static str) -> Result<Runner> {
        let logs = containerd.dir.join("client-logs");
        let runner = Runner::new(containerd, snapshotter, &logs, &self.interrupted).await?;
        runner.warm_up(&self.setup.pause).await?;
        Ok(runner)
    }

    pub(crate) async fn push_python(&self, tag: &str, layers: &[Layer]) -> Result<()> {
        let client = image::client(&self.registry.host)?;
        image::push(&client, REPOSITORY, tag, layers, json!({"Cmd": ["python3"]}))
            .await
            .map(drop)
    }

    pub(crate) fn convert(&self, source_tag: &str, target_tag: &str) -> Result<()> {
        let source = format!("{}/{REPOSITORY}:{source_tag}", self.registry.host);
        self.nydusify("convert", &source, target_tag)
    }

    /// Writes past the link.
    fn nydusify(&self, verb: &str, source: &str, target_tag: &str) -> Result<()> {
        let target = format!("{}/{REPOSITORY}:{target_tag}", self.registry.host);
        self.step(&format!("nydusify {verb} --source {source} --target {target}"))?;
        let mut command = nydusify(verb, source, &target, &self.scratch.path().join("work"))?;
        command.env("LOG_LEVEL", "warn");
        runner::run_visibly(command, &self.interrupted)
    }
}

/// Returns the short command and the long one.
fn commands(is_own_image: bool) -> [Command; 2] {
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    if is_own_image {
        let script = std::env::var("COMMAND").unwrap_or_else(|_| "cat /usr/bin/* | wc -c".to_owned());
        [
            ("sh -c true", words(&["/bin/sh", "-c", "true"])),
            ("COMMAND", words(&["/bin/sh", "-c", &script])),
        ]
    } else {
        [
            ("python3 -V", words(&["python3", "-V"])),
            ("import numpy", words(&["python3", "/app/main.py"])),
        ]
    }
}
