//! Records reads and faults, and checks the campaign's invariants.
//!
//! The *window* of a fault lasts from its injection until recovery: every reader has completed a correct read since the
//! fault ended, and every file that failed has been read correctly. The campaign fails on
//!
//! * a wrong byte at any time;
//! * an error outside a window, or during a fault that must be invisible to readers;
//! * a read that takes longer than [`LIMIT`], plus nydusd's deadline while a fault is active;
//! * a recovery that takes longer than [`LIMIT`].

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nydus_host::sync::lock;

use crate::kinds::Kind;
use crate::readers::{InflightRead, ReadMode, Readers};

/// The default of `--limit`: the time for a recovery, and for a read without a fault.
pub(crate) const LIMIT: Duration = Duration::from_secs(10);
/// The additional time for a read during a fault.
const DEADLINE: Duration = Duration::from_secs(crate::testbed::READ_DEADLINE);

/// The result of a read.
#[derive(Debug)]
pub(crate) enum Outcome {
    Correct,
    Wrong(String),
    Failed(String),
    /// The reader was killed.
    Killed,
}

/// A process that was killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Victim {
    Nydusd,
    Holder,
    Snapshotter,
    /// nydusd and the snapshotter together; also counted as `Nydusd`.
    Both,
    Reader,
    /// A nydusd that was replaced by an upgrade.
    Replaced,
}

impl Victim {
    fn name(self) -> &'static str {
        match self {
            Self::Nydusd => "nydusd",
            Self::Holder => "its holder",
            Self::Snapshotter => "the snapshotter",
            Self::Both => "the snapshotter together with nydusd",
            Self::Reader => "readers",
            Self::Replaced => "nydusd by upgrades",
        }
    }
}

#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) limit: Duration,
    started: Instant,
    state: Mutex<State>,
    events: Mutex<File>,
}

#[derive(Debug, Default)]
struct State {
    inflight: BTreeMap<usize, InflightRead>,
    window: Option<Window>,
    stats_by_kind: BTreeMap<Kind, Stats>,
    reads: u64,
    wrong: u64,
    hung: u64,
    killed: BTreeMap<Victim, u64>,
    /// The longest correct read during a fault that kills nydusd.
    stall: Duration,
    violations: Vec<String>,
}

#[derive(Debug)]
struct Window {
    kind: Kind,
    began: Instant,
    cleared: Option<Cleared>,
    errors: u64,
    correct: u64,
    /// Files that failed and were not read since.
    broken: BTreeSet<usize>,
}

#[derive(Debug)]
struct Cleared {
    /// The end of the fault.
    at: Instant,
    /// Only reads that start after this count toward recovery.
    from: Instant,
    /// Readers without a correct read since then.
    missing: BTreeSet<usize>,
}

/// Statistics of one kind of fault.
#[derive(Debug, Default)]
struct Stats {
    injected: u64,
    hit: u64,
    recovered: u64,
    errors: u64,
    longest: Duration,
}

impl Checker {
    /// Creates a checker that logs to `events.log` in `logs`.
    pub(crate) fn open(logs: &Path, limit: Duration) -> Result<Self> {
        let path = logs.join("events.log");
        let events = File::create(&path).with_context(|| format!("making {}", path.display()))?;
        Ok(Self {
            limit,
            started: Instant::now(),
            state: Mutex::default(),
            events: Mutex::new(events),
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Returns the time since the campaign started.
    pub(crate) fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// Appends a line to the event log.
    pub(crate) fn log(&self, text: &str) {
        let mut events = lock(&self.events);
        // A failed log write must not end the campaign.
        drop(writeln!(events, "{:9.3} {text}", self.age().as_secs_f64()));
    }

    /// Records a violation.
    pub(crate) fn fail(&self, why: String) {
        self.log(&format!("RED {why}"));
        self.state().violations.push(why);
    }

    /// Returns the violations.
    fn violations(&self) -> Vec<String> {
        self.state().violations.clone()
    }

    /// Fails with the first violations, if there are any.
    pub(crate) fn verdict(&self) -> Result<()> {
        let violations = self.violations();
        let first = violations[..violations.len().min(10)].join("\n  ");
        ensure!(
            violations.is_empty(),
            "{} violations, starting with: {first}",
            violations.len()
        );
        Ok(())
    }

    pub(crate) fn has_failed(&self) -> bool {
        !self.state().violations.is_empty()
    }

    /// Counts a killed process.
    pub(crate) fn count_kill(&self, victim: Victim) {
        *self.state().killed.entry(victim).or_default() += 1;
    }

    pub(crate) fn begin_read(&self, reader: usize, read_mode: ReadMode, file: usize) {
        self.state().inflight.insert(
            reader,
            InflightRead {
                read_mode,
                file,
                began: Instant::now(),
            },
        );
    }

    pub(crate) fn end_read(&self, reader: usize, ended: Outcome) {
        let mut state = self.state();
        let Some(read) = state.inflight.remove(&reader) else {
            return;
        };
        state.reads += 1;
        let took = read.began.elapsed().as_secs_f64();
        if state.window.as_ref().is_some_and(|window| window.kind.kills_nydusd()) && matches!(ended, Outcome::Correct) {
            state.stall = state.stall.max(read.began.elapsed());
        }
        let text = match (ended, &mut state.window) {
            (Outcome::Killed, _) | (Outcome::Correct, None) => return,
            (Outcome::Correct, Some(window)) => {
                if read.began >= window.began {
                    window.correct += 1;
                }
                if let Some(cleared) = window.cleared.as_mut().filter(|cleared| read.began >= cleared.from) {
                    cleared.missing.remove(&reader);
                    window.broken.remove(&read.file);
                }
                return;
            }
            (Outcome::Wrong(what), _) => {
                state.wrong += 1;
                let why = format!("wrong bytes: {what} ({:?}, after {took:.1} s)", read.read_mode);
                state.violations.push(why.clone());
                format!("RED {why}")
            }
            (Outcome::Failed(what), Some(window)) => {
                window.errors += 1;
                window.broken.insert(read.file);
                let text = format!(
                    "reader {reader} {:?} file {} failed after {took:.1} s: {what}",
                    read.read_mode, read.file
                );
                if window.kind.allows_errors() {
                    text
                } else {
                    let why = format!("readers must not notice \"{}\": {text}", window.kind.name());
                    state.violations.push(why.clone());
                    format!("RED {why}")
                }
            }
            (Outcome::Failed(what), None) => {
                let why = format!(
                    "an error outside of any fault's window: reader {reader} {:?} file {} failed after {took:.1} s: {what}",
                    read.read_mode, read.file
                );
                state.violations.push(why.clone());
                format!("RED {why}")
            }
        };
        drop(state);
        self.log(&text);
    }

    /// Returns the files that failed within this window and were not read since.
    pub(crate) fn broken(&self) -> Vec<usize> {
        let state = self.state();
        let cleared = state.window.as_ref().filter(|window| window.cleared.is_some());
        cleared
            .map(|window| window.broken.iter().copied().collect())
            .unwrap_or_default()
    }

    pub(crate) fn open_window(&self, kind: Kind) {
        let mut state = self.state();
        state.stats_by_kind.entry(kind).or_default().injected += 1;
        state.window = Some(Window {
            kind,
            began: Instant::now(),
            cleared: None,
            errors: 0,
            correct: 0,
            broken: BTreeSet::new(),
        });
    }

    /// Returns the failed reads of the window, and the correct reads that started in it.
    pub(crate) fn in_window(&self) -> (u64, u64) {
        self.state()
            .window
            .as_ref()
            .map_or((0, 0), |window| (window.errors, window.correct))
    }

    /// Records that the fault ended at `at`.
    pub(crate) fn clear(&self, at: Instant) {
        if let Some(window) = &mut self.state().window {
            window.cleared = Some(Cleared {
                at,
                from: Instant::now(),
                missing: (0..Readers::COUNT).collect(),
            });
        }
    }

    pub(crate) fn has_recovered(&self) -> bool {
        let state = self.state();
        let Some(window) = &state.window else { return true };
        window.broken.is_empty()
            && window
                .cleared
                .as_ref()
                .is_some_and(|cleared| cleared.missing.is_empty())
    }

    /// Closes the window and records whether the system recovered.
    pub(crate) fn close_window(&self, hit: bool) {
        let recovered = self.has_recovered();
        let mut state = self.state();
        let Some(window) = state.window.take() else { return };
        let took = window
            .cleared
            .as_ref()
            .map_or(Duration::ZERO, |cleared| cleared.at.elapsed());
        let stats = state.stats_by_kind.entry(window.kind).or_default();
        stats.hit += u64::from(hit);
        stats.errors += window.errors;
        if recovered {
            stats.recovered += 1;
            stats.longest = stats.longest.max(took);
        }
        let text = format!(
            "{} {} after {:.1} s; {} reads failed, {} were correct",
            window.kind.name(),
            if recovered { "recovered" } else { "did not recover" },
            took.as_secs_f64(),
            window.errors,
            window.correct
        );
        drop(state);
        self.log(&text);
        if took > self.limit {
            self.fail(format!("{text}: the limit is {} s", self.limit.as_secs()));
        }
    }

    /// Checks for hanging reads and overdue recoveries.
    pub(crate) fn check_timeouts(&self) {
        let mut state = self.state();
        let State { inflight, window, .. } = &*state;
        let cleared = window.as_ref().map(|window| window.cleared.as_ref());
        let mut found = Vec::new();
        let mut hung = 0;
        for (reader, read) in inflight {
            let (since, limit) = match cleared {
                None => (read.began, self.limit),
                Some(None) => (read.began, DEADLINE + self.limit),
                Some(Some(cleared)) => (read.began.max(cleared.at), self.limit),
            };
            if since.elapsed() > limit {
                hung += 1;
                found.push(format!(
                    "reader {reader} hangs: {:?} of file {} for {:.1} s",
                    read.read_mode,
                    read.file,
                    read.began.elapsed().as_secs_f64()
                ));
            }
        }
        if let (Some(window), Some(Some(cleared))) = (window, cleared)
            && cleared.at.elapsed() > self.limit
        {
            found.push(format!(
                "no recovery from \"{}\" within {} s: readers {:?} have read nothing since, files {:?} failed and still do",
                window.kind.name(),
                self.limit.as_secs(),
                cleared.missing,
                window.broken
            ));
        }
        state.hung += hung;
        drop(state);
        for why in found {
            self.fail(why);
        }
    }

    /// Records a violation if no read has hit one of `kinds`.
    pub(crate) fn expect_hits(&self, kinds: &[Kind]) {
        let missing: Vec<&str> = {
            let state = self.state();
            let hit = |kind: &&Kind| state.stats_by_kind.get(*kind).is_some_and(|stats| stats.hit > 0);
            kinds.iter().filter(|kind| !hit(kind)).map(|kind| kind.name()).collect()
        };
        if !missing.is_empty() {
            self.fail(format!("no read hit {missing:?}"));
        }
    }

    /// Formats the statistics.
    pub(crate) fn table(&self) -> String {
        let state = self.state();
        let mut text = format!(
            "{:<40} {:>8} {:>5} {:>9} {:>7} {:>16}\n",
            "fault", "injected", "hit", "recovered", "errors", "longest recovery"
        );
        for (kind, stats) in &state.stats_by_kind {
            let Stats {
                injected,
                hit,
                recovered,
                errors,
                longest,
            } = stats;
            let longest = longest.as_secs_f64();
            // Writing to a string does not fail.
            let _ = writeln!(
                text,
                "{:<40} {injected:>8} {hit:>5} {recovered:>9} {errors:>7} {longest:>14.1} s",
                kind.name()
            );
        }
        let _ = write!(
            text,
            "{} reads in {:.0} s; wrong {}, hung {}",
            state.reads,
            self.age().as_secs_f64(),
            state.wrong,
            state.hung,
        );
        if !state.killed.is_empty() {
            let killed: Vec<String> = state
                .killed
                .iter()
                .map(|(victim, times)| format!("{} {times}", victim.name()))
                .collect();
            let stall = state.stall.as_secs_f64();
            let _ = write!(
                text,
                "\nkilled: {}; the longest read meanwhile took {stall:.2} s",
                killed.join(", ")
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a kill whose recovery completes `ago` after the fault ended.
    fn survived(ago: Duration) -> (Checker, tempfile::TempDir) {
        let dir = tempfile::tempdir().expect("a directory");
        let checker = Checker::open(dir.path(), LIMIT).expect("a ledger");
        checker.open_window(Kind::SnapshotterKilled);
        checker.clear(Instant::now().checked_sub(ago).expect("the uptime exceeds the limit"));
        for reader in 0..Readers::COUNT {
            checker.begin_read(reader, ReadMode::Read, 0);
            checker.end_read(reader, Outcome::Correct);
        }
        checker.close_window(true);
        (checker, dir)
    }

    #[test]
    fn slow_recovery_fails_without_polling() {
        let (quick, _dir) = survived(LIMIT / 2);
        assert_eq!(quick.violations(), [""; 0]);
        let (slow, _dir) = survived(LIMIT + Duration::from_secs(1));
        assert_eq!(slow.violations().len(), 1, "{:?}", slow.violations());
    }
}
