//! One upstream: its client and its health.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use nydus_host::sync::lock;
use nydus_registry::http::Body;
use nydus_registry::registry::Client;
use prometheus_client::metrics::counter::Counter;

use super::hosts::HostLink;
use crate::origin::error::UpstreamError;

/// Backoff for an unreachable mirror.
const RETRY_UNREACHABLE: Duration = Duration::from_secs(5);
/// Log throttle per upstream: during an outage every request fails.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// For this long after a body has timed out, whole blobs may pause so many times longer.
const PAUSE_MEMORY: Duration = Duration::from_secs(300);
const PAUSE_FACTOR: u32 = 3;

/// Counts received bytes: by the kind of upstream, and for a source by its name.
#[derive(Debug)]
pub struct Received(pub Counter, pub Option<Counter>);

impl Received {
    pub fn inc_by(&self, bytes: u64) {
        for counter in self.1.iter().chain([&self.0]) {
            counter.inc_by(bytes);
        }
    }
}

/// A mirror, registry or source that is configured.
#[derive(Debug)]
pub struct Link {
    /// As shown in logs.
    pub name: String,
    pub client: Client,
    /// Receives the callers' Authorization header.
    pub trusted: bool,
    /// Uses a configured account for callers without credentials.
    pub lends: bool,
    /// If there are any, requests go to these and not to `client`.
    pub(crate) hosts: Vec<HostLink>,
    /// A host that may lead back here, and so is told the hops.
    pub(super) may_be_mirror: bool,
    /// It has redirected the HEAD request for a blob, so checks of blobs begin with GET.
    pub redirects: AtomicBool,
    /// Only for a source.
    pub received: Option<Counter>,
    /// The end of the backoff.
    unreachable_until: Mutex<Option<Instant>>,
    /// When a body has last timed out.
    last_pause: Mutex<Option<Instant>>,
    /// When a failure was last logged.
    last_logged: Mutex<Option<Instant>>,
    /// The last failure, without the name of what was read.
    problem: Mutex<Option<(Instant, String)>>,
}

impl Link {
    pub fn new(name: String, client: Client, trusted: bool, lends: bool) -> Self {
        Self {
            name,
            client,
            trusted,
            lends,
            redirects: AtomicBool::new(false),
            received: None,
            hosts: Vec::new(),
            may_be_mirror: false,
            unreachable_until: Mutex::default(),
            last_logged: Mutex::default(),
            last_pause: Mutex::default(),
            problem: Mutex::default(),
        }
    }

    pub(super) fn is_unreachable(&self) -> bool {
        lock(&self.unreachable_until).is_some_and(|until| Instant::now() < until)
    }

    /// Logs a failure, and starts the backoff after an outage. Only mirrors are skipped during the backoff: a registry
    /// has no fallback.
    pub fn note(&self, error: &UpstreamError, what: &str) {
        let now = Instant::now();
        if error.is_outage() {
            *lock(&self.unreachable_until) = Some(now + RETRY_UNREACHABLE);
        }
        let problem = match error {
            UpstreamError::Busy { .. } | UpstreamError::Limited { .. } => Some("is rate-limited by"),
            UpstreamError::Broken { .. } => Some("gets server errors from"),
            UpstreamError::Unreachable { .. } | UpstreamError::Silent { .. } => Some("cannot reach"),
            _ => None,
        };
        if let Some(problem) = problem {
            // The host that has failed may be the registry's storage or token service.
            let cause = match error {
                UpstreamError::Unreachable { source, .. } => format!(" ({source})"),
                _ => String::new(),
            };
            *lock(&self.problem) = Some((now, format!("{problem} {}{cause}{}", self.name, error.advice())));
        }
        if error.is_upstream_fault() && should_log(&mut lock(&self.last_logged), now) {
            let advice = error.advice();
            tracing::warn!(upstream = %self.name, what, "could not read upstream: {error}{advice}");
        }
    }

    pub(super) fn note_pause(&self) {
        *lock(&self.last_pause) = Some(Instant::now());
    }

    /// A new connection mends one that is stuck. If that pauses too, the upstream does so by habit, and only waiting
    /// helps.
    pub(super) fn allow_for_pauses(&self, body: &mut Body) {
        let last_pause = *lock(&self.last_pause);
        if last_pause.is_some_and(|pause| pause.elapsed() < PAUSE_MEMORY) {
            body.wait_longer(PAUSE_FACTOR);
        }
    }

    /// Describes a failure of the last minute.
    pub(super) fn problem(&self) -> Option<String> {
        let problem = lock(&self.problem).clone();
        problem
            .filter(|(at, _)| at.elapsed() < 2 * LOG_INTERVAL)
            .map(|(_, text)| text)
    }

    pub fn invalid(&self, reason: &str) -> UpstreamError {
        UpstreamError::invalid(&self.name, reason)
    }
}

/// Whether to log a failure at `now`, given the time of the last line.
fn should_log(last_logged: &mut Option<Instant>, now: Instant) -> bool {
    let due = last_logged.is_none_or(|before| now.saturating_duration_since(before) >= LOG_INTERVAL);
    if due {
        *last_logged = Some(now);
    }
    due
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_log_is_throttled() {
        let begin = Instant::now();
        let mut last_logged = None;
        let due: Vec<bool> = [0, 1, 29, 30, 31, 60]
            .map(|s| should_log(&mut last_logged, begin + Duration::from_secs(s)))
            .into();
        assert_eq!(due, [true, false, false, true, false, true]);
    }
}
