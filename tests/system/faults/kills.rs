//! Kills the snapshotter, nydusd, the mirror and containerd at random times in a container's life cycle. The next
//! container must work, and nothing may leak that the same kill would not leak with overlayfs.
//!
//! A containerd that dies while a shim creates or deletes its container leaks that shim with any snapshotter. After a
//! leak, the test repeats the kill at the same step with overlayfs, which must leak as much.
//!
//! Leaks depend on chance and on the machine's load, so this runs in `make test-all`. `SHOAL_SEED` sets the seed, which
//! is printed, and `SHOAL_ROUNDS` the number of kills per program.
#![expect(clippy::print_stdout, reason = "prints the kill times")]

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use nydus_test_support::wait;
use nydus_tests::image::{self, smoke};
use nydus_tests::needs::{CONTAINERD, met};
use nydus_tests::node::stack::Stack;
use nydus_tests::process::kill_times::{KillTimes, rounds};
use nydus_tests::process::{nydusify, run};
use nydus_tests::registry::Registry;
use nydus_tests::scratch::{Scratch, mounts_below};
use serde_json::json;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Victim {
    Snapshotter,
    Nydusd,
    Mirror,
    Containerd,
}

const SHIM: &str = "containerd-shim-runc-v2";

/// The step of a container's life cycle, independent of the snapshotter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// The shim has not started yet, or has exited.
    NoShim,
    /// The shim is creating the container.
    Starting,
    Running,
    /// The process has exited, but the shim has not.
    Ending,
}

impl Step {
    fn now(stack: &Stack, container: &str) -> Self {
        if stack.processes(SHIM).is_empty() {
            return Self::NoShim;
        }
        let tasks = stack.containerd.dir.join("state/io.containerd.runtime.v2.task/k8s.io");
        let bundle = tasks.join(container);
        let Ok(pid) = std::fs::read_to_string(bundle.join("init.pid")) else {
            return if bundle.exists() { Self::Starting } else { Self::Ending };
        };
        let state = std::fs::read_to_string(format!("/proc/{}/stat", pid.trim())).unwrap_or_default();
        if state.is_empty() || state.contains(") Z ") {
            Self::Ending
        } else {
            Self::Running
        }
    }
}

/// The time of a kill.
#[derive(Debug, Clone, Copy)]
enum KillTime {
    /// This long after the start of the life cycle.
    SinceStart(Duration),
    /// This long after the start of a step.
    Step(Step, Duration),
}

impl KillTime {
    /// Waits for this time; returns it relative to the step that was reached.
    async fn wait(self, stack: &Stack, container: &str) -> Self {
        let started = Instant::now();
        let mut step = Step::NoShim;
        let mut since = started;
        loop {
            let now = Step::now(stack, container);
            if now != step {
                (step, since) = (now, Instant::now());
            }
            match self {
                Self::SinceStart(after) if started.elapsed() < after => {}
                Self::SinceStart(_) if step == Step::NoShim => return self,
                Self::SinceStart(_) => return Self::Step(step, since.elapsed()),
                Self::Step(wanted, after) if step == wanted && since.elapsed() >= after => return self,
                Self::Step(..) => {}
            }
            // Time is the subject: this is the resolution of a kill's moment.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// Returns equivalent times in a life cycle that takes `length` times as long. There are several, because a leak
    /// depends on chance and on the position within the step.
    fn equivalents(self, length: f64) -> impl Iterator<Item = Self> {
        (0..=CONTROL_RUNS).rev().map(move |part| match self {
            Self::SinceStart(after) => Self::SinceStart(after.mul_f64(length)),
            Self::Step(step, after) => Self::Step(step, after * part / CONTROL_RUNS),
        })
    }
}

/// Limits the attempts to reproduce a leak with overlayfs.
const CONTROL_RUNS: u32 = 11;

/// Pulls the image, runs a container and removes both.
async fn run_container(stack: &Stack, image: &str, name: &str) -> Result<()> {
    let cri = stack.cri().await?;
    cri.pull(image).await?;
    let mut container = stack.run(image, name, &["/bin/sh", "-c", smoke::CHECK]);
    let output = tokio::task::spawn_blocking(move || run(&mut container)).await??;
    // `ctr` may lose the output; the script's exit code reports a failed check.
    ensure!(output.is_empty() || output.trim_end().ends_with("checked"), "{output}");
    cri.remove_image(image).await
}

/// A resource that remains after all images were removed.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Leak {
    kind: Kind,
    what: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// A snapshot record or directory, or a file of the snapshotter.
    Snapshot,
    Mount,
    Shim,
    Daemon,
}

fn counts(leaks: &[Leak]) -> BTreeMap<Kind, usize> {
    let mut counts = BTreeMap::new();
    for leak in leaks {
        *counts.entry(leak.kind).or_default() += 1;
    }
    counts
}

/// Returns the leaks of each kind whose count exceeds `allowed`.
fn excess<'l>(leaks: &'l [Leak], allowed: &BTreeMap<Kind, usize>) -> Vec<&'l Leak> {
    let counts = counts(leaks);
    leaks
        .iter()
        .filter(|leak| counts[&leak.kind] > allowed.get(&leak.kind).copied().unwrap_or(0))
        .collect()
}

async fn find_leaks(stack: &Stack) -> Result<Vec<Leak>> {
    let names = |dir: &Path| -> Vec<String> {
        let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
        entries.map(|entry| entry.path().display().to_string()).collect()
    };
    let mut leaks = Vec::new();
    let mut add = |kind: Kind, what: Vec<String>| leaks.extend(what.into_iter().map(|what| Leak { kind, what }));
    if stack.snapshotter.is_some() {
        add(
            Kind::Snapshot,
            stack
                .records()
                .await?
                .into_iter()
                .map(|info| format!("record {}", info.name))
                .collect(),
        );
        for place in ["snap/snapshots", "snap/mnt", "snap/config/shared", "snap/cache"] {
            let found = names(&stack.dir.join(place)).into_iter();
            // Profiles are kept for the next pull.
            add(
                Kind::Snapshot,
                found.filter(|path| !path.ends_with("/cache/profiles")).collect(),
            );
        }
    } else {
        let overlayfs = stack
            .containerd
            .dir
            .join("root/io.containerd.snapshotter.v1.overlayfs/snapshots");
        add(Kind::Snapshot, names(&overlayfs));
    }
    let own = ["snap/mnt", "snap/mnt/.noxattr"].map(|path| stack.dir.join(path));
    let mounts = mounts_below(&stack.dir).into_iter().filter(|at| !own.contains(at));
    add(Kind::Mount, mounts.map(|at| at.display().to_string()).collect());
    add(
        Kind::Shim,
        stack.processes(SHIM).into_iter().map(|pid| pid.to_string()).collect(),
    );
    add(
        Kind::Daemon,
        stack
            .processes("nydusd")
            .into_iter()
            .skip(1)
            .map(|pid| pid.to_string())
            .collect(),
    );
    Ok(leaks)
}

/// Returns the leaks after a grace period: directories and shims disappear shortly after the call that removes them.
async fn remaining_leaks(stack: &Stack) -> Result<Vec<Leak>> {
    let started = Instant::now();
    wait::until_async("the end of the grace period", async || {
        let leaks = find_leaks(stack).await?;
        anyhow::Ok((leaks.is_empty() || started.elapsed() > Duration::from_secs(10)).then_some(leaks))
    })
    .await
}

fn kill_victim(stack: &mut Stack, victim: Victim) -> Result<()> {
    match victim {
        Victim::Snapshotter => {
            stack
                .snapshotter
                .as_mut()
                .context("the control has no snapshotter")?
                .crash()?;
            stack.restart_snapshotter()
        }
        Victim::Nydusd => {
            // There is none before the first container.
            for pid in stack.processes("nydusd") {
                kill(pid, Signal::SIGKILL)?;
            }
            Ok(())
        }
        Victim::Mirror => stack.mirror.as_mut().context("the stack has no mirror")?.restart(),
        Victim::Containerd => {
            stack.containerd.process.crash()?;
            stack.containerd.restart()
        }
    }
}

/// Runs one life cycle with a kill and one that must succeed. Returns the step of the kill and the leaks.
async fn round(
    stack: &mut Stack,
    image: &str,
    victim: Victim,
    time: KillTime,
    name: &str,
) -> Result<(KillTime, Vec<Leak>)> {
    let interrupted = format!("killed-{name}-{}", std::process::id());
    let started = Instant::now();
    let time = {
        let running = run_container(stack, image, &interrupted);
        let waiting = time.wait(stack, &interrupted);
        tokio::pin!(running, waiting);
        tokio::select! {
            ended = &mut running => {
                ended.context("failed before the kill")?;
                // The life cycle ended before the kill.
                tokio::time::timeout(Duration::ZERO, waiting).await.unwrap_or(time)
            }
            time = &mut waiting => time,
        }
        // Dropping the future cancels the call in flight, as if the client were killed too.
    };
    kill_victim(stack, victim).with_context(|| format!("{victim:?} at {time:?}"))?;
    let next = format!("next-{name}-{}", std::process::id());
    // An interrupted pull is repeated; containerd may need some time to recover its shims.
    let limit = Duration::from_secs(60);
    let killed_at = Instant::now();
    let works = async || {
        let Err(error) = run_container(stack, image, &next).await else {
            return Ok(true);
        };
        let _ = run(stack.ctr().args(["containers", "rm", &next]));
        if killed_at.elapsed() > limit {
            bail!(
                "{victim:?} at {time:?}: no container works any more: {error:#}\n{}",
                stack.log()
            );
        }
        Ok(false)
    };
    wait::until_async("a container", works).await?;
    ensure!(
        started.elapsed() < Duration::from_secs(300),
        "a round took {:?}",
        started.elapsed()
    );
    let worked = killed_at.elapsed();
    clean_up(stack).await?;
    let leaks = remaining_leaks(stack).await?;
    println!(
        "{victim:?} killed at {time:?} on {}; the next container worked after {worked:?}; leaks: {leaks:?}",
        if stack.snapshotter.is_some() {
            "Shoal"
        } else {
            "overlayfs"
        }
    );
    for shim in leaks.iter().filter(|leak| leak.kind == Kind::Shim) {
        // It would count as a leak of the next round.
        kill(Pid::from_raw(shim.what.parse()?), Signal::SIGKILL)?;
    }
    Ok((time, leaks))
}

/// Removes everything, after the interrupted `ctr` has exited: its cleanup would race with this one.
async fn clean_up(stack: &Stack) -> Result<()> {
    wait::until_async("the end of ctr", async || stack.processes("ctr").is_empty()).await?;
    wait::until_ok_async("the cleanup", async || stack.remove_everything()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "quiet: its kills are timed by an undisturbed run"]
async fn kills_leak_no_more_than_overlayfs() -> Result<()> {
    if !met(CONTAINERD) {
        return Ok(());
    }
    let scratch = Scratch::new("kills")?;
    let registry = Registry::start(&scratch.dir("registry")?)?;
    let client = image::client(&registry.host)?;
    let config = json!({"Cmd": ["/bin/sh"], "Env": ["PATH=/bin"]});
    image::push(&client, "lib/smoke", "oci", &smoke::layers()?, config).await?;
    let named = |tag: &str| format!("{}/lib/smoke:{tag}", registry.host);
    run(&mut nydusify(
        "convert",
        &named("oci"),
        &named("nydus"),
        &scratch.path().join("work"),
    )?)?;

    let mut kill_times = KillTimes::from_env()?;
    let mut nydus = Stack::mirrored(&scratch.path().join("n"), &registry.host)?;
    let mut control = Stack::start(&scratch.path().join("o"), &registry.host, "overlayfs", None)?;

    // Measure an undisturbed life cycle (the first is slower), and check that it leaks nothing.
    let mut durations = Vec::new();
    for (stack, tag) in [(&nydus, "nydus"), (&control, "oci")] {
        let mut took = Duration::ZERO;
        for number in 0..2 {
            let started = Instant::now();
            let name = format!("quiet-{number}-{tag}-{}", std::process::id());
            run_container(stack, &named(tag), &name)
                .await
                .with_context(|| stack.log())?;
            took = started.elapsed();
            stack.remove_everything()?;
            let leaks = remaining_leaks(stack).await?;
            ensure!(leaks.is_empty(), "a run without a kill leaks {leaks:?}");
        }
        durations.push(took);
    }

    let mirror_used = nydus
        .mirror
        .as_ref()
        .is_some_and(|mirror| mirror.log().contains("blob finished"));
    ensure!(mirror_used, "the mirror was bypassed");
    for number in 0..rounds(3)? {
        for victim in [Victim::Snapshotter, Victim::Nydusd, Victim::Mirror, Victim::Containerd] {
            let time = match (victim, number % 3) {
                // The steps in which containerd has the most state in flight.
                (Victim::Containerd, 1) => KillTime::Step(Step::Starting, kill_times.within(durations[0] / 8)),
                (Victim::Containerd, 2) => KillTime::Step(Step::Ending, kill_times.within(durations[0] / 32)),
                _ => KillTime::SinceStart(kill_times.within(durations[0])),
            };
            let name = format!("{number}-{victim:?}");
            let (time, leaks) = round(&mut nydus, &named("nydus"), victim, time, &name).await?;
            let mut allowed = BTreeMap::new();
            // The other processes do not exist with overlayfs, so killing them must leak nothing.
            if victim == Victim::Containerd {
                for (again, time) in time
                    .equivalents(durations[1].div_duration_f64(durations[0]))
                    .enumerate()
                {
                    if excess(&leaks, &allowed).is_empty() {
                        break;
                    }
                    let name = format!("{name}-{again}");
                    let (_, control_leaks) = round(&mut control, &named("oci"), victim, time, &name).await?;
                    for (kind, count) in counts(&control_leaks) {
                        let max = allowed.entry(kind).or_default();
                        *max = count.max(*max);
                    }
                }
            }
            let leaks = excess(&leaks, &allowed);
            ensure!(
                leaks.is_empty(),
                "{victim:?} at {time:?} leaves {leaks:#?}\n{}",
                nydus.log()
            );
        }
    }
    Ok(())
}
