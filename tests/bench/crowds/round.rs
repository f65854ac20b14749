//! One measurement of a row.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nydus_test_support::mirror::Mirror;
use nydus_test_support::registry::Sent;
use nydus_test_support::wait;
use nydus_tests::cluster::crowd::{Blob, Crowd, PIECE, Timing, in_parallel};
use nydus_tests::node::fuse::Mounted;
use serde_json::{Value, json};

use super::row::Kind;
use crate::cold;
use crate::fixture::Workload;

/// A round ends when the registry has sent nothing for this long, to include fetches that outlast their readers.
const QUIET: Duration = Duration::from_millis(500);

#[derive(Debug, Default)]
pub(super) struct Round {
    /// As a multiple of the needed bytes, excluding bytes lost with killed nodes.
    pub(super) egress: f64,
    /// Per reader.
    pub(super) seconds: Vec<f64>,
    /// Further figures of the row's kind.
    pub(super) figures: Vec<(&'static str, f64)>,
    /// Pieces read from the registry, by cause.
    pub(super) causes: BTreeMap<String, u64>,
    /// Scheduler incidents, by event.
    pub(super) incidents: BTreeMap<String, u64>,
}

impl Round {
    /// Measures a row other than [`Kind::Lazy`] with new blobs.
    pub(super) fn of_blob(crowd: &mut Crowd, kind: Kind, seed: u64, size: usize) -> Result<Self> {
        let nodes = crowd.nodes();
        let blob = crowd.publish(2 * seed, size);
        let round = match kind {
            Kind::Busy => under_load(|| read(crowd, &nodes, &blob))?.0,
            Kind::Kill | Kind::Vanish => {
                let victims: Vec<usize> = nodes.iter().copied().skip(2).step_by(3).collect();
                read_and_kill(crowd, &nodes, &victims, kind == Kind::Vanish, &blob)?
            }
            Kind::Stall => {
                let holder = nodes.len() - 1;
                let reader = nodes.len() - 2;
                let control = crowd.publish(2 * seed + 1, size);
                read(crowd, &[holder], &control)?;
                let undisturbed = read(crowd, &[reader], &control)?.0.seconds[0];
                crowd.forget(&control)?;
                crowd.read(holder, &blob, &AtomicUsize::new(0))?;
                let mut round = read_and_kill(crowd, &[reader], &[holder], true, &blob)?;
                round
                    .figures
                    .push(("s more than undisturbed (limit 1)", round.seconds[0] - undisturbed));
                round
            }
            Kind::Zones => {
                let before = crowd.net.trunk_bytes()?;
                let (mut round, sent) = read(crowd, &nodes, &blob)?;
                // The registry is on the first zone's side of the trunk.
                let far = sent_to(crowd, &super::second_zone(nodes.len()), &sent);
                let crossed = (crowd.net.trunk_bytes()? - before) as f64 - total(far) as f64;
                round.figures.push(("x between zones", crossed / size as f64));
                round
            }
            Kind::Plain | Kind::Mixed | Kind::Lazy => read(crowd, &nodes, &blob)?.0,
        };
        crowd.forget(&blob)?;
        Ok(round)
    }

    /// Measures cold starts of an image whose blobs are in the registry: on one node, and then on all.
    pub(super) fn of_starts(crowd: &mut Crowd, bootstrap: &Path, workload: &Workload) -> Result<Self> {
        crowd.reset()?;
        let (alone, needed) = start(crowd, &[0], bootstrap, workload)?;
        crowd.reset()?;
        let (mut round, sent) = start(crowd, &crowd.nodes(), bootstrap, workload)?;
        round.egress = sent as f64 / needed as f64;
        round.figures = vec![
            ("MB for one node", needed as f64 / 1e6),
            ("s for one node", alone.seconds[0]),
        ];
        Ok(round)
    }

    /// Runs `work`, which returns the readers' seconds; returns what `nodes` counted and what the registry sent
    /// meanwhile.
    pub(super) fn counting(
        crowd: &Crowd,
        nodes: &[usize],
        work: impl FnOnce() -> Result<Vec<f64>>,
    ) -> Result<(Self, Vec<Sent>)> {
        const NAMES: [&str; 2] = ["nydus_p2p_registry_pieces_total", "nydus_p2p_swarm_decisions_total"];
        let before = NAMES.map(|name| crowd.counters(nodes, name));
        let seconds = work()?;
        let mut sent = crowd.registry.take_sent();
        loop {
            std::thread::sleep(QUIET);
            let more = crowd.registry.take_sent();
            if more.is_empty() {
                break;
            }
            sent.extend(more);
        }
        let mut round = Self {
            seconds,
            ..Self::default()
        };
        for ((name, before), counts) in NAMES
            .into_iter()
            .zip(before)
            .zip([&mut round.causes, &mut round.incidents])
        {
            let before = before?;
            *counts = crowd.counters(nodes, name)?;
            counts
                .iter_mut()
                .for_each(|(label, count)| *count -= before.get(label).unwrap_or(&0));
        }
        Ok((round, sent))
    }
}

pub(super) fn total<'s>(sent: impl IntoIterator<Item = &'s Sent>) -> usize {
    sent.into_iter().map(|sent| sent.length).sum()
}

fn sent_to<'s>(crowd: &Crowd, nodes: &[usize], sent: &'s [Sent]) -> Vec<&'s Sent> {
    sent.iter()
        .filter(|sent| nodes.iter().any(|node| sent.to == crowd.net.address(*node)))
        .collect()
}

fn seconds(timings: &[Timing]) -> Vec<f64> {
    timings.iter().map(|timing| timing.total.as_secs_f64()).collect()
}

fn longest_pause(timings: &[Timing]) -> (&'static str, f64) {
    (
        "s longest pause",
        timings
            .iter()
            .map(|timing| timing.longest_pause)
            .max()
            .unwrap_or_default()
            .as_secs_f64(),
    )
}

fn read(crowd: &Crowd, readers: &[usize], blob: &Blob) -> Result<(Round, Vec<Sent>)> {
    let progress = AtomicUsize::new(0);
    let mut timings = Vec::new();
    let (round, sent) = Round::counting(crowd, &crowd.nodes(), || {
        timings = in_parallel(readers, |node| crowd.read(node, blob, &progress))?;
        Ok(seconds(&timings))
    })?;
    let egress = total(&sent) as f64 / blob.bytes.len() as f64;
    Ok((
        Round {
            egress,
            figures: vec![longest_pause(&timings)],
            ..round
        },
        sent,
    ))
}

/// Kills `victims` when `readers` have a quarter of the blob on average, and restarts them afterwards.
fn read_and_kill(crowd: &mut Crowd, readers: &[usize], victims: &[usize], unplug: bool, blob: &Blob) -> Result<Round> {
    let mut mirrors = victims
        .iter()
        .map(|node| crowd.take(*node))
        .collect::<Result<Vec<_>>>()?;
    let survivors: Vec<usize> = crowd
        .nodes()
        .into_iter()
        .filter(|node| !victims.contains(node))
        .collect();
    let size = blob.bytes.len();
    let progress = AtomicUsize::new(0);
    let mut unsaved = Vec::new();
    let mut timings = Vec::new();
    let shared = &*crowd;
    let read = |node| match shared.read(node, blob, &progress) {
        _ if victims.contains(&node) => Ok(None),
        result => result.map(Some),
    };
    let (mut round, sent) = Round::counting(shared, &survivors, || {
        std::thread::scope(|scope| {
            let reading = scope.spawn(|| in_parallel(readers, read));
            wait::promptly("a quarter of the blob", || {
                progress.load(Ordering::Relaxed) >= readers.len() * size / 4 || reading.is_finished()
            })?;
            if unplug {
                shared.net.unplug(victims)?;
            }
            // Signal all first, because `crash` waits for each.
            for mirror in &mirrors {
                nix::sys::signal::kill(mirror.pid(), nix::sys::signal::SIGKILL)?;
            }
            let is_saved = |piece| survivors.iter().any(|node| shared.has_stored(*node, blob, piece));
            unsaved = (0..size.div_ceil(PIECE)).filter(|piece| !is_saved(*piece)).collect();
            timings = reading
                .join()
                .expect("a reader does not panic")?
                .into_iter()
                .flatten()
                .collect();
            Ok(seconds(&timings))
        })
    })?;
    // Bytes count as lost if victims fetched them, no survivor had the piece, and it was read again.
    let to_victims = sent_to(crowd, victims, &sent);
    let lost = |piece: usize| {
        let within = |sent: &&Sent| sent.offset / PIECE == piece;
        let again = total(sent.iter().filter(within)).saturating_sub(PIECE);
        total(to_victims.iter().copied().filter(within)).min(again).min(PIECE)
    };
    let lost: usize = unsaved.into_iter().map(lost).sum();
    round.egress = (total(&sent) - lost) as f64 / size as f64;
    round.figures = vec![
        ("x lost with killed nodes", lost as f64 / size as f64),
        longest_pause(&timings),
    ];
    mirrors.iter_mut().try_for_each(Mirror::crash)?;
    crowd.net.plug(victims)?;
    crowd.start_missing()?;
    Ok(round)
}

/// Mounts the image on each of `nodes` with the packaged configuration and runs the workload; also returns the egress
/// in bytes.
fn start(crowd: &Crowd, nodes: &[usize], bootstrap: &Path, workload: &Workload) -> Result<(Round, usize)> {
    let mut config: Value = serde_json::from_str(include_str!("../../../config/nydusd-config.json"))?;
    let backend = &mut config["device"]["backend"]["config"];
    let host = &crowd.registry.host;
    backend["mirrors"][0]["headers"]["X-Dragonfly-Registry"] = json!(format!("http://{host}"));
    (backend["scheme"], backend["host"], backend["repo"]) = (json!("http"), json!(host), json!("image"));
    let start = |node: usize| {
        let dir = crowd.dir(node);
        let mut config = config.clone();
        let begin = Instant::now();
        config["device"]["cache"]["config"]["work_dir"] = json!(dir.join("cache"));
        config["device"]["cache"]["config"]["keep_free"] = json!("0%");
        let nydusd = crowd.net.command(node, crowd.members[node].programs.join("nydusd"));
        let mounted = Mounted::launch(nydusd, bootstrap, &config, &dir)?;
        cold::time_workload(&mounted.path, workload).with_context(|| format!("on node {node}"))?;
        Ok((begin.elapsed().as_secs_f64(), mounted))
    };
    // Keep them mounted until prefetch has finished.
    let mut mounts = Vec::new();
    let (round, sent) = Round::counting(crowd, &crowd.nodes(), || {
        let seconds;
        (seconds, mounts) = in_parallel(nodes, start)?.into_iter().unzip();
        Ok(seconds)
    })?;
    Ok((round, total(&sent)))
}

/// Runs `work` while four threads spin.
fn under_load<T>(work: impl FnOnce() -> T) -> T {
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                // No `spin_loop`: a hypervisor deschedules a guest that executes PAUSE.
                while !std::hint::black_box(&done).load(Ordering::Relaxed) {}
            });
        }
        let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(work));
        done.store(true, Ordering::Relaxed);
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
