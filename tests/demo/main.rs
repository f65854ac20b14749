//! `make demo`: pulls a real image, converts it, runs it lazily, and compares six kinds of start. `CROWD=1` adds an update and a
//! cluster.
//!
//! Everything runs in one directory below /tmp and on free ports of 127.0.0.1, and is removed at the end, also after a
//! failure or Ctrl-C. The registry is behind a link of 200 Mbit/s and 20 ms, because lazy loading gains nothing on
//! loopback; `LINK=none` removes the limit.
#![expect(clippy::print_stdout, reason = "prints results")]

mod cluster;
mod crowd;
mod stage;
mod table;

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use nydus_tests::needs::{Need, program};
use nydus_tests::node::containerd::{Containerd, custom_binaries};
use nydus_tests::node::six_starts::{self, SixStarts};
use nydus_tests::node::{Node, Setup};
use nydus_tests::process::profile;

use crate::stage::Stage;
use crate::table::megabytes;

const NEXT_STEPS: &str = "
What to do next:
  make demo CROWD=1         adds an update, and three nodes that pull at once, with the bytes of each
  make demo IMAGE=NAME      does the same with one of your images
  docs/start/host.md        installs Shoal on one host, for nerdctl
  docs/start/kubernetes.md  installs it on a cluster";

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
    match runtime.block_on(demo(interrupted)) {
        Ok(()) => {
            println!("{NEXT_STEPS}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            println!("demo: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn demo(interrupted: Arc<AtomicBool>) -> Result<()> {
    check_machine()?;
    let stage = Stage::prepare(interrupted).await?;
    compare_ordinary_starts(&stage).await?;
    run_lazy_container(&stage).await?;
    if std::env::var("CROWD").is_ok_and(|value| !matches!(value.as_str(), "" | "0")) {
        crowd::run(&stage).await?;
    }
    compare_starts(&stage).await?;
    stage.step("cleaning up")
}

fn check_machine() -> Result<()> {
    ensure!(
        Need::Root.is_met(),
        "it mounts file systems and runs containers, so run it as root"
    );
    ensure!(
        Need::Fuse.is_met(),
        "/dev/fuse is missing: run `modprobe fuse`, or give your container that device"
    );
    for name in ["containerd", "runc", "docker-registry", "cc"] {
        ensure!(
            program(name).is_some(),
            "{name} is not on PATH: start the demo with `make demo`, which provides it"
        );
    }
    Ok(())
}

async fn compare_ordinary_starts(stage: &Stage) -> Result<()> {
    stage.step("the ordinary image, which Shoal unpacks while containerd downloads it")?;
    let Some(containerd) = custom_binaries().pop() else {
        println!("    left out: it needs containerd 1.7 or newer in SHOAL_CONTAINERD");
        return Ok(());
    };
    let setup = Setup {
        containerd: Some(containerd),
        differ: true,
        ..stage.setup.clone()
    };
    let start = async |containerd: &Containerd, snapshotter| {
        let runner = stage.runner(containerd, snapshotter).await?;
        let begin = Instant::now();
        runner.pull(&stage.image("oci")).await?;
        runner.run(&stage.image("oci"), &stage.long.1).await?;
        anyhow::Ok(begin.elapsed().as_secs_f64())
    };
    let alone = start(&setup.plain_containerd(&stage.scratch.dir("alone")?)?, "overlayfs").await?;
    let node = Node::start(&stage.scratch.dir("ordinary")?, &setup)?;
    let streamed = start(&node.containerd, "nydus").await?;
    println!(
        "    from the pull until `{}` exits: {streamed:.2} s, against {alone:.2} s on containerd {} alone",
        stage.long.0,
        node.containerd.version()
    );
    Ok(())
}

async fn run_lazy_container(stage: &Stage) -> Result<()> {
    stage.step("a container of the converted image, on a node that has none of it")?;
    let node = Node::start(&stage.scratch.dir("lazy")?, &stage.setup)?;
    let runner = stage.runner(&node.containerd, "nydus").await?;
    println!("    with {}, containerd {}", runner.name(), node.containerd.version());

    let image = stage.image("nydus");
    let before = stage.link.traffic();
    runner.pull(&image).await?;
    let output = runner.run(&image, &stage.long.1).await?;
    let fetched = (stage.link.traffic() - before).bytes;
    println!("    `{}` prints: {}", stage.long.0, output.trim());
    println!(
        "    it needed {} of the image, of which an ordinary pull fetches all {}",
        megabytes(needed_bytes(&node)?),
        megabytes(stage.size())
    );
    println!(
        "    the node has fetched {}, because it also prefetches files that a start is likely to read",
        megabytes(fetched)
    );
    Ok(())
}

/// Returns the compressed size of the chunks that the node's containers have read.
fn needed_bytes(node: &Node) -> Result<u64> {
    let daemons = node.nydusd("/api/v1/metrics/prefetch")?;
    let metrics = daemons.first().context("the node has no nydusd")?;
    let bytes = |key: &str| {
        metrics[key]
            .as_u64()
            .with_context(|| format!("nydusd reports no {key}"))
    };
    Ok(bytes("hit_bytes")? + bytes("missed_bytes")?)
}

async fn compare_starts(stage: &Stage) -> Result<()> {
    const LONGEST_BAR: f64 = 50.0;

    stage.step("six starts on new nodes: the ordinary image on overlayfs, and five lazy ones")?;
    let starts = SixStarts {
        setup: &stage.setup,
        images: [&stage.image("oci"), &stage.image("nydus")],
        command: &stage.long.1,
        interrupted: &stage.interrupted,
    };
    let seconds = starts.measure(&stage.scratch.dir("six")?).await?;

    let slowest = seconds.into_iter().fold(0.0, f64::max);
    println!(
        "\nFrom the pull until `{}` exits. The link to the registry: {}.",
        stage.long.0,
        stage.describe_link()
    );
    for (name, time) in six_starts::NAMES.iter().zip(seconds) {
        let bar = "#".repeat((LONGEST_BAR * time / slowest) as usize);
        println!("{name:<26}{time:>6.2} s  {bar}");
    }
    println!(
        "The programs have cargo's profile `{}`. docs/reference/performance.md measures releases.\n",
        profile()?
    );
    Ok(())
}
