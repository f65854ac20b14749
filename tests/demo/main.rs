//! `make demo`: converts a real image and runs it lazily on two nodes and on a P2P cluster of three, then prints where the bytes came from.
//!
//! Everything runs in one directory below /tmp and on free ports of 127.0.0.1, and is removed at the end, also after a failure or Ctrl-C.
//! The registry is behind a link of 200 Mbit/s and 20 ms, because lazy loading gains nothing on loopback; `LINK=none` removes the limit.
#![expect(clippy::print_stdout, reason = "prints results")]

mod cluster;
mod table;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use nydus_tests::image::{self, debian};
use nydus_tests::needs::{CONTAINERD, Need, met};
use nydus_tests::node::runner::{self, Runner};
use nydus_tests::node::six_starts::{self, SixStarts};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::nydusify;
use nydus_tests::registry::Registry;
use nydus_tests::registry::throttling_proxy::{LinkSpeed, ThrottlingProxy};
use nydus_tests::scratch::Scratch;
use serde_json::json;

use crate::cluster::Swarm;
use crate::table::{Row, Table};

/// A short command, and one that reads more of the image.
struct Commands {
    short: (&'static str, Vec<String>),
    long: (&'static str, Vec<String>),
}

impl Commands {
    fn of(own_image: bool) -> Self {
        let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
        if own_image {
            let script = std::env::var("COMMAND").unwrap_or_else(|_| "cat /usr/bin/* | wc -c".to_owned());
            Self {
                short: ("sh -c true", words(&["/bin/sh", "-c", "true"])),
                long: ("COMMAND", words(&["/bin/sh", "-c", &script])),
            }
        } else {
            Self {
                short: ("python3 -V", words(&["python3", "-V"])),
                long: ("import numpy", words(&["python3", "/app/main.py"])),
            }
        }
    }
}

fn main() -> ExitCode {
    let interrupted = Arc::new(AtomicBool::new(false));
    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            println!("demo: could not start: {error}");
            return ExitCode::FAILURE;
        }
    };
    let flag = Arc::clone(&interrupted);
    runtime.spawn(async move {
        use tokio::signal::unix::{SignalKind, signal};
        let (Ok(mut int), Ok(mut term)) = (signal(SignalKind::interrupt()), signal(SignalKind::terminate())) else {
            return;
        };
        tokio::select! { _ = int.recv() => {}, _ = term.recv() => {} }
        println!("\ninterrupted: cleaning up");
        flag.store(true, Ordering::Relaxed);
    });
    match runtime.block_on(demo(&interrupted)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            println!("demo: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Prints the next step; fails if the user has interrupted.
fn step(interrupted: &AtomicBool, text: &str) -> Result<()> {
    ensure!(!interrupted.load(Ordering::Relaxed), "interrupted");
    println!("==> {text}");
    Ok(())
}

async fn demo(interrupted: &Arc<AtomicBool>) -> Result<()> {
    if !met(CONTAINERD) {
        bail!("run `make demo` as root on Debian 12: it installs what it needs");
    }
    let scratch = Scratch::new("demo")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;

    let own_image = std::env::var("IMAGE").ok();
    let Commands { short, long } = Commands::of(own_image.is_some());
    let pause = debian::pause(&scratch.dir("pause")?)?;
    image::push(&client, "pause", "1", &[pause], json!({"Entrypoint": ["/pause"]})).await?;
    let source = format!("{}/python:oci", registry.host);
    if let Some(image) = &own_image {
        step(interrupted, &format!("nydusify copy --source {image} --target {source}"))?;
        let copy = nydusify("copy", image, &source, &scratch.path().join("work"))?;
        runner::run_visibly(copy, interrupted)?;
    } else {
        if !met(&[Need::Program("mmdebstrap")]) {
            bail!("mmdebstrap makes the demo's image: install it, or name an image with IMAGE=");
        }
        step(
            interrupted,
            "making an image of Debian packages: a minimal system, python3 with numpy, an application (a minute)",
        )?;
        let layers = debian::python(&scratch.dir("image")?)?;
        let size = image::push(&client, "python", "oci", &layers, json!({"Cmd": ["python3"]})).await?;
        println!("    {} layers, {} compressed", layers.len(), table::megabytes(size));
        image::push(&client, "python", "oci-next", &debian::next_python(&layers)?, json!({"Cmd": ["python3"]})).await?;
    }

    let speed = match std::env::var("LINK").as_deref() {
        Ok("none") => LinkSpeed::default(),
        _ => LinkSpeed { bits_per_second: 200_000_000, round_trip: Duration::from_millis(20) },
    };
    let throttle = ThrottlingProxy::open(&registry.host, speed)?;
    let target = format!("{}/python:nydus", registry.host);

    step(interrupted, &format!("nydusify convert --source {source} --target {target}"))?;
    let begin = Instant::now();
    let convert = nydusify("convert", &source, &target, &scratch.path().join("work"))?;
    runner::run_visibly(convert, interrupted)?;
    println!("    converted and verified in {:.1} s", begin.elapsed().as_secs_f64());

    // From here on, all reads use the link.
    let source = format!("{}/python:oci", throttle.host);
    let target = format!("{}/python:nydus", throttle.host);
    let setup = Setup::new(&throttle.host, format!("{}/pause:1", throttle.host));
    let mut table = Table::default();

    step(interrupted, "plain OCI image on overlayfs: everything is pulled before anything runs")?;
    {
        let plain = setup.plain_containerd(&scratch.dir("plain")?)?;
        let runner = Runner::new(&plain, "overlayfs", &scratch.dir("plain/logs")?, interrupted).await?;
        println!("    through {}", runner.name());
        table.client(runner.name(), &plain.version());
        runner.warm_up(&setup.pause).await?;
        table.push(Row::measure("OCI image", &short, &runner, &throttle, None, &source, true).await?);
        table.push(Row::measure("OCI image", &long, &runner, &throttle, None, &source, false).await?);
    }

    step(interrupted, "the converted image, cold, through nydus-p2p, containerd-nydus-grpc and nydusd")?;
    let first = Node::start(&scratch.dir("n1")?, &setup)?;
    let runner = Runner::new(&first.containerd, "nydus", &scratch.dir("n1/logs")?, interrupted).await?;
    runner.warm_up(&setup.pause).await?;
    table.push(Row::measure("nydus", &short, &runner, &throttle, Some(&first), &target, true).await?);
    table.push(Row::measure("nydus", &long, &runner, &throttle, Some(&first), &target, false).await?);
    step(interrupted, "again on the same node")?;
    table.push(Row::measure("nydus again", &long, &runner, &throttle, Some(&first), &target, false).await?);

    if own_image.is_none() {
        step(
            interrupted,
            "an update on that node: the layer of Python is rebuilt with one more module, and converted",
        )?;
        let [source, target] = ["oci-next", "next"].map(|tag| format!("{}/python:{tag}", registry.host));
        runner::run_visibly(nydusify("convert", &source, &target, &scratch.path().join("work"))?, interrupted)?;
        first.wait_for_backfill()?;
        let next = format!("{}/python:next", throttle.host);
        table.push(Row::measure("update", &long, &runner, &throttle, Some(&first), &next, true).await?);
    }

    step(interrupted, "a second node, with the first node's mirror as its upstream")?;
    let setup = Setup { upstream_mirrors: vec![first.mirror_url.clone()], ..setup };
    let second = Node::start(&scratch.dir("n2")?, &setup)?;
    let other = Runner::new(&second.containerd, "nydus", &scratch.dir("n2/logs")?, interrupted).await?;
    other.warm_up(&setup.pause).await?;
    table.push(Row::measure("second node", &short, &other, &throttle, Some(&second), &target, true).await?);
    table.push(Row::measure("second node", &long, &other, &throttle, Some(&second), &target, false).await?);

    drop((runner, other, second, first));
    step(interrupted, "three new nodes in one swarm start the image at the same time")?;
    let mut swarm = Swarm::start(&scratch, &setup, interrupted).await?;
    for row in swarm.run(&long, &throttle, &target)? {
        table.push(row);
    }

    let manifest: serde_json::Value = serde_json::from_slice(&client.manifest("python", "oci").await?.bytes)?;
    let layers = manifest["layers"].as_array().map_or(&[][..], Vec::as_slice);
    step(interrupted, "the unconverted image: one of them unpacks and indexes it, and another starts it lazily")?;
    for row in swarm.run_plain(&long, &source, layers).await? {
        table.push(row);
    }

    drop(swarm);

    step(interrupted, "the six starts, each on a new node")?;
    let setup = Setup { upstream_mirrors: Vec::new(), ..setup };
    let starts = SixStarts { setup: &setup, images: [&source, &target], command: &long.1, interrupted };
    let seconds = starts.measure(&scratch.dir("six")?).await?;

    step(interrupted, "done")?;
    println!();
    table.print(speed)?;
    println!("\nthe six starts: from the pull until `{}` exits", long.0);
    for (name, time) in six_starts::NAMES.iter().zip(seconds) {
        println!(
            "{name:<26}{time:>6.2} s  {}",
            "#".repeat((50.0 * time / seconds.into_iter().fold(0.0, f64::max)) as usize)
        );
    }
    println!("\ncleaning up");
    Ok(())
}
