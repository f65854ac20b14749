//! Compares the last tenth of a transfer with the first: the rate at which a mirror receives, and the memory of
//! daemons.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::Pid;
use nydus_test_support::mirror::Mirror;
use nydus_tests::process::memory::{Memory, memory_usage};

pub(super) const HEADER: &str = "| | MB/s in each tenth | anonymous memory, MiB | |\n| --- | ---: | --- | --- |";
const INTERVAL: Duration = Duration::from_millis(50);
const MIN_RATE: f64 = 0.8;
const MAX_MEMORY: f64 = 1.25;
/// Buffers come and go, which is much for a small heap.
const SLACK_MEBIBYTES: f64 = 32.0;

pub(super) struct Tenths {
    daemons: Vec<&'static str>,
    first: Tenth,
    last: Tenth,
    /// MB/s in each of the ten, which tell a trend from the machine's noise.
    rates: Vec<f64>,
}

struct Tenth {
    megabytes_per_second: f64,
    /// The median of each daemon. A peak only says whether a wider window was tried in this tenth.
    mebibytes: Vec<f64>,
}

struct Sample {
    time: Instant,
    received: u64,
    mebibytes: Vec<f64>,
}

impl Tenths {
    /// Takes samples while `transfer` runs.
    pub(super) fn record(
        mirror: &Mirror,
        daemons: &[(&'static str, Pid)],
        transfer: impl FnOnce() -> Result<()> + Send,
    ) -> Result<Self> {
        let mut samples = vec![Sample::take(mirror, daemons)?];
        std::thread::scope(|scope| {
            let running = scope.spawn(transfer);
            while !running.is_finished() {
                std::thread::sleep(INTERVAL);
                samples.push(Sample::take(mirror, daemons)?);
            }
            running.join().expect("a transfer does not panic")
        })?;
        samples.push(Sample::take(mirror, daemons)?);
        let begin = samples[0].received;
        let end = samples[samples.len() - 1].received;
        let tenth = (end - begin) / 10;
        ensure!(tenth > 0, "the mirror has received nothing");
        Ok(Self {
            daemons: daemons.iter().map(|(name, _)| *name).collect(),
            first: Tenth::between(&samples, begin, begin + tenth),
            last: Tenth::between(&samples, end - tenth, end),
            rates: (0..10)
                .map(|at| begin + at * tenth)
                .map(|from| Tenth::between(&samples, from, from + tenth).megabytes_per_second)
                .collect(),
        })
    }

    pub(super) fn is_steady(&self) -> bool {
        self.last.megabytes_per_second >= MIN_RATE * self.first.megabytes_per_second
            && self
                .memory()
                .all(|(first, last)| *last <= MAX_MEMORY * first + SLACK_MEBIBYTES)
    }

    fn memory(&self) -> impl Iterator<Item = (&f64, &f64)> {
        self.first.mebibytes.iter().zip(&self.last.mebibytes)
    }
}

/// Formats as the cells below [`HEADER`].
impl fmt::Display for Tenths {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory = self
            .daemons
            .iter()
            .zip(self.memory())
            .map(|(name, (first, last))| format!("{name} {first}, {last}"));
        write!(f, "{:.0?} | ", self.rates)?;
        write!(
            f,
            "{} | {}",
            Vec::from_iter(memory).join("; "),
            verdict(self.is_steady())
        )
    }
}

pub(super) fn verdict(holds: bool) -> &'static str {
    if holds { "ok" } else { "MISSED" }
}

impl Tenth {
    /// Uses the fewest samples that enclose these counts of received bytes.
    fn between(samples: &[Sample], from: u64, to: u64) -> Self {
        let first = samples.partition_point(|sample| sample.received <= from) - 1;
        let last = samples.partition_point(|sample| sample.received < to);
        let bytes = samples[last].received - samples[first].received;
        let time = samples[last].time - samples[first].time;
        let median = |daemon: usize| {
            let mut all = Vec::from_iter(samples[first..=last].iter().map(|sample| sample.mebibytes[daemon]));
            all.sort_by(f64::total_cmp);
            all[all.len() / 2]
        };
        Self {
            megabytes_per_second: bytes as f64 / 1e6 / time.as_secs_f64(),
            mebibytes: (0..samples[first].mebibytes.len()).map(median).collect(),
        }
    }
}

impl Sample {
    fn take(mirror: &Mirror, daemons: &[(&str, Pid)]) -> Result<Self> {
        let metrics = mirror.metrics()?;
        let from = |source| metrics.count(&format!("nydus_p2p_source_bytes_total{{source=\"{source}\"}}"));
        let memory = |(name, pid): &(&str, Pid)| {
            let bytes = memory_usage(pid.as_raw().unsigned_abs(), Memory::Anonymous);
            bytes
                .map(|bytes| (bytes >> 20) as f64)
                .with_context(|| format!("the {name} has ended"))
        };
        let mebibytes = daemons.iter().map(memory).collect::<Result<_>>()?;
        Ok(Self {
            time: Instant::now(),
            received: from("registry") + from("peer"),
            mebibytes,
        })
    }
}
