//! What the node's snapshotter and the cluster's indexer report of themselves. One that is silent counts as down.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use nydus_control::socket::status::{BEHIND, Program, REFUSED, REPORT_INTERVAL, REPOSITORY, Troubles};

use crate::counters::Metrics;

/// Names the programs that should run, separated by commas. Without it, a snapshotter should once it has reported.
const EXPECTED: &str = "NYDUS_P2P_EXPECTS";
const NAMES: [(Program, &str); 2] = [(Program::Snapshotter, "snapshotter"), (Program::Indexer, "indexer")];
/// Longer than a restart of either.
const SILENCE: Duration = REPORT_INTERVAL.saturating_mul(6);
const SNAPSHOTTER_DOWN: &str =
    "has a snapshotter that is down or hangs, so no container starts there; see `journalctl -u nydus-snapshotter`";

#[derive(Debug)]
pub(super) struct Programs {
    started: Instant,
    expected: Option<String>,
    reports: BTreeMap<Program, (Instant, Troubles)>,
}

impl Programs {
    pub(crate) fn new() -> Self {
        Self {
            started: Instant::now(),
            expected: std::env::var(EXPECTED).ok(),
            reports: BTreeMap::new(),
        }
    }

    pub(crate) fn note(&mut self, program: Program, troubles: Troubles, now: Instant) {
        self.reports.insert(program, (now, troubles));
    }

    /// Returns `None` if the program has not reported lately.
    pub(super) fn troubles(&self, program: Program, now: Instant) -> Option<&Troubles> {
        let (at, troubles) = self.reports.get(&program)?;
        (now < *at + SILENCE).then_some(troubles)
    }

    fn is_expected(&self, program: Program) -> bool {
        match &self.expected {
            Some(list) => list.split(',').any(|name| NAMES.contains(&(program, name))),
            None => program == Program::Snapshotter && self.reports.contains_key(&program),
        }
    }

    /// Whether the program should have reported here or, for the indexer, to any mirror.
    pub(super) fn misses(&self, program: Program, now: Instant) -> bool {
        self.is_expected(program) && self.troubles(program, now).is_none() && now >= self.started + SILENCE
    }

    pub(super) fn problems(&self, now: Instant) -> Vec<String> {
        let down = self.misses(Program::Snapshotter, now).then_some(SNAPSHOTTER_DOWN);
        let reported = NAMES.iter().filter_map(|(program, _)| self.troubles(*program, now));
        let reported = reported.flat_map(Troubles::values).cloned();
        down.map(str::to_owned).into_iter().chain(reported).collect()
    }

    pub(super) fn set_gauges(&self, metrics: &Metrics, now: Instant) {
        for (program, name) in NAMES {
            if !self.is_expected(program) && !self.reports.contains_key(&program) {
                continue;
            }
            let troubles = self.troubles(program, now);
            let label = ("program", name);
            if troubles.is_some() || self.is_expected(program) {
                metrics.programs.get_or_create(&[label]).set(troubles.is_some().into());
            } else {
                metrics.programs.remove(&[label]);
            }
            for kind in [REPOSITORY, REFUSED, BEHIND] {
                let has = troubles.is_some_and(|troubles| troubles.contains_key(kind));
                metrics.troubles.get_or_create(&[label, ("kind", kind)]).set(has.into());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_expected_snapshotter_is_missed() {
        // Whether it is down before its first report, and after its last.
        for (expected, outcome) in [
            (None, [false, true]),
            (Some("snapshotter,indexer"), [true, true]),
            (Some(""), [false, false]),
        ] {
            let mut programs = Programs {
                expected: expected.map(str::to_owned),
                ..Programs::new()
            };
            assert_eq!(programs.problems(programs.started), [""; 0]);
            let now = programs.started + SILENCE;
            let before = programs.problems(now) == [SNAPSHOTTER_DOWN];
            programs.note(Program::Snapshotter, [(REPOSITORY.into(), "text".into())].into(), now);
            assert_eq!(programs.problems(now + SILENCE / 2), ["text"]);
            let after = programs.problems(now + SILENCE) == [SNAPSHOTTER_DOWN];
            assert_eq!([before, after], outcome, "{expected:?}");
        }
    }
}
