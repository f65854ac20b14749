//! CPU time and memory, of daemons and of the machine.

use std::time::Duration;

use anyhow::{Context as _, Result};
use nix::unistd::Pid;
use nydus_test_support::wait;
use nydus_tests::process::cpu_seconds;
use nydus_tests::process::memory::{Memory, memory_usage};

/// Daemons are idle if they use less than [`IDLE_SECONDS`] in this time.
const IDLE_WINDOW: Duration = Duration::from_millis(200);
const IDLE_SECONDS: f64 = 0.025;

/// The time of all cores since the boot.
pub(super) struct Ticks {
    all: f64,
    idle: f64,
}

impl Ticks {
    pub(super) fn now() -> Result<Self> {
        let stat = std::fs::read_to_string("/proc/stat")?;
        let fields: Vec<f64> = stat
            .split_whitespace()
            .skip(1)
            .map_while(|field| field.parse().ok())
            .collect();
        let [user, nice, system, idle, iowait, irq, softirq, steal] =
            *fields.first_chunk().context("/proc/stat is short")?;
        Ok(Self {
            all: user + nice + system + idle + iowait + irq + softirq + steal,
            idle: idle + iowait,
        })
    }

    /// Returns the share of the cores' time that was used since then.
    pub(super) fn busy_share(&self) -> Result<f64> {
        let now = Self::now()?;
        Ok(1.0 - (now.idle - self.idle) / (now.all - self.all))
    }
}

/// Returns the CPU seconds of `daemons` once they are idle, so that work after a reader's last byte counts.
pub(super) fn settled_cpu(daemons: &[Pid]) -> Result<f64> {
    let used = || {
        daemons
            .iter()
            .try_fold(0.0, |sum, pid| anyhow::Ok(sum + cpu_seconds(*pid)?))
    };
    wait::promptly("idle daemons", || {
        let before = used()?;
        std::thread::sleep(IDLE_WINDOW);
        let after = used()?;
        anyhow::Ok((after - before < IDLE_SECONDS).then_some(after))
    })
}

/// Returns the highest peak of resident memory among `daemons`, or 0.
pub(super) fn peak_mebibytes(daemons: impl Iterator<Item = Pid>) -> f64 {
    let peaks = daemons.filter_map(|pid| memory_usage(pid.as_raw().unsigned_abs(), Memory::Peak));
    (peaks.max().unwrap_or(0) >> 20) as f64
}
