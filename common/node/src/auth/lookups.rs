//! Runs credential helpers and providers side by side, so that one that hangs delays no other.
//!
//! Callers share a run, and it outlasts them: a read that has given up leaves the answer to the next.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use nydus_host::sync::{ignore_poison, lock};

use super::credentials::ResolvedCredential;
use crate::jobs;

/// How long an answer counts as current. A read that is still rejected asks again after a second.
const CURRENT: Duration = Duration::from_secs(3);

/// A question to one helper or provider.
#[derive(Clone)]
pub(crate) struct Lookup {
    /// Equal for equal questions.
    pub key: String,
    pub run: Arc<dyn Fn() -> Answer + Send + Sync>,
}

/// What asking again may bring if an answer has no new credential. The later, the longer that is worth waiting for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outlook {
    /// No program issues the credential, so only a person can replace it.
    #[default]
    Settled,
    /// A program has issued it, and may lag behind the registry.
    Lagging,
    /// A program has failed or hangs.
    Failing,
}

#[derive(Debug)]
pub(crate) struct Answer {
    pub found: Vec<ResolvedCredential>,
    pub(super) outlook: Outlook,
}

impl Answer {
    /// The answer of a program that has succeeded.
    pub(super) fn issued(found: Vec<ResolvedCredential>) -> Self {
        let outlook = if found.is_empty() {
            Outlook::Settled
        } else {
            Outlook::Lagging
        };
        Self { found, outlook }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Lookups {
    runs: Mutex<HashMap<String, Run>>,
    ended: Condvar,
}

#[derive(Debug)]
enum Run {
    Running,
    Ended {
        began: Instant,
        ended: Instant,
        answer: Answer,
    },
}

/// Whether a lookup that began before the question runs again.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Repeat {
    Always,
    /// The caller has yet to try its answer, which another run would hold back.
    UnlessSlow,
}

impl Lookups {
    /// Returns the first answer that is not `rejected`. Blocks until all have answered anew, but at most for `timeout`.
    pub(crate) fn first(
        self: &Arc<Self>,
        lookups: &[Lookup],
        rejected: &[ResolvedCredential],
        timeout: Duration,
    ) -> Result<ResolvedCredential, Outlook> {
        self.find(lookups, timeout, Repeat::Always, |found| !rejected.contains(found))
    }

    /// Returns all answers that come within `timeout`, the latest first. Blocks.
    pub(crate) fn all(self: &Arc<Self>, lookups: &[Lookup], timeout: Duration) -> (Vec<ResolvedCredential>, Outlook) {
        let mut all = Vec::new();
        let outcome = self.find(lookups, timeout, Repeat::UnlessSlow, |found| {
            all.retain(|other| other != found);
            all.insert(0, found.clone());
            false
        });
        (all, outcome.err().unwrap_or_default())
    }

    /// Runs credential lookups side by side, and returns the first credential that `is_wanted`. The error says whether
    /// asking again may help. Blocks for at most `timeout`.
    fn find(
        self: &Arc<Self>,
        lookups: &[Lookup],
        timeout: Duration,
        repeat: Repeat,
        mut is_wanted: impl FnMut(&ResolvedCredential) -> bool,
    ) -> Result<ResolvedCredential, Outlook> {
        let asked = Instant::now();
        let mut runs = lock(&self.runs);
        runs.retain(|_, run| !matches!(run, Run::Ended { ended, .. } if ended.elapsed() > CURRENT));
        let mut open = Vec::from_iter(lookups);
        let mut outlook = Outlook::Settled;
        loop {
            for lookup in std::mem::take(&mut open) {
                if let Some(Run::Ended { began, ended, answer }) = runs.get(&lookup.key) {
                    if let Some(found) = answer.found.iter().find(|found| is_wanted(found)) {
                        return Ok(found.clone());
                    }
                    // A run that began before this call may be outdated, and is repeated unless the caller exempts slow
                    // ones.
                    let is_slow = ended.duration_since(*began) > CURRENT;
                    if *began >= asked || (is_slow && repeat == Repeat::UnlessSlow) {
                        outlook = outlook.max(answer.outlook);
                        continue;
                    }
                }
                // Callers share a run that is under way.
                if !matches!(runs.insert(lookup.key.clone(), Run::Running), Some(Run::Running)) {
                    self.start(lookup.clone());
                }
                open.push(lookup);
            }
            if open.is_empty() {
                return Err(outlook);
            }
            let left = timeout.checked_sub(asked.elapsed()).ok_or(Outlook::Failing)?;
            runs = ignore_poison(self.ended.wait_timeout(runs, left)).0;
        }
    }

    fn start(self: &Arc<Self>, Lookup { key, run }: Lookup) {
        let own = self.clone();
        let job = jobs::JOBS.begin();
        std::thread::spawn(move || {
            let _job = job;
            let began = Instant::now();
            let answer = run();
            let ended = Instant::now();
            lock(&own.runs).insert(key, Run::Ended { began, ended, answer });
            own.ended.notify_all();
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn hung_lookup_runs_once_and_delays_no_other() {
        static RELEASE: Mutex<()> = Mutex::new(());
        static RUNS: AtomicUsize = AtomicUsize::new(0);
        let token = |text: &str| ResolvedCredential::Token(text.into());
        let hangs = move || {
            RUNS.fetch_add(1, Ordering::Relaxed);
            drop(lock(&RELEASE));
            Answer::issued(vec![token("late")])
        };
        let both = [
            Lookup {
                key: "hangs".into(),
                run: Arc::new(hangs),
            },
            Lookup {
                key: "quick".into(),
                run: Arc::new(move || Answer::issued(vec![token("quick")])),
            },
        ];
        let lookups = Arc::new(Lookups::default());
        let forever = Duration::from_secs(600);
        let hanging = lock(&RELEASE);
        assert_eq!(lookups.first(&both, &[], forever), Ok(token("quick")));
        assert_eq!(
            lookups.first(&both, &[token("quick")], Duration::from_millis(20)),
            Err(Outlook::Failing)
        );
        assert!(RUNS.load(Ordering::Relaxed) <= 1);
        drop(hanging);
        assert_eq!(lookups.first(&both, &[token("quick")], forever), Ok(token("late")));
        assert_eq!(
            lookups.first(&both, &[token("quick"), token("late")], forever),
            Err(Outlook::Lagging)
        );
    }
}
