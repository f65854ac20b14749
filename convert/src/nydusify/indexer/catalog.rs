//! The state of each name that the cluster uses, and what is to be done next. It does no I/O.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde::{Deserialize, Serialize};

use super::records::MAX_IMAGES;
use super::{HOUR, MINUTE, Time};

/// After this long, a name is resolved again, and its index is looked for again.
const RECHECK: u64 = 10 * MINUTE;
/// Each further failure makes the wait [`BACKOFF`] times as long. The first is short, because a workload may be
/// applied just before its image is pushed.
const FIRST_RETRY: u64 = MINUTE;
const BACKOFF: u64 = 5;
const LAST_RETRY: u64 = 24 * HOUR;
/// So long a name that has appeared goes before those with more pods.
const NEW: u64 = HOUR;
/// So long a name that a pipeline has asked for is kept without a workload.
const REQUESTED: u64 = HOUR;
/// nydusd shares a start's profile after 5 s without a read, and records for 15 minutes.
const PROFILE_PAUSE: u64 = 10;
const PROFILE_WINDOW: u64 = 20 * MINUTE;

/// How the cluster uses a name.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Demand {
    pub(super) pods: u32,
    /// Of its newest workload.
    pub(super) created: Time,
    /// When a pod has last become ready.
    pub(super) ready: Time,
    /// The digests that its pods run.
    pub(super) running: BTreeSet<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum State {
    Waiting,
    Refused,
    /// It needs no index.
    Skipped,
    Indexed,
}

/// What a step has found out about a name.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Outcome {
    /// Its index was there.
    Found,
    Built,
    /// It is to be built.
    Missing,
    /// An index would not help it.
    Unfit(String),
    Failed(String),
    /// It has failed, and another password may help.
    Denied {
        reason: String,
        /// The indexer has no account for its repository and has never read that, or the image seems to be missing.
        is_expected: bool,
    },
    /// As `Postponed`, for the index repository, whose trouble is logged once for all images.
    Held(String, Time),
    /// The image is not at fault. Its state stays, and the step is repeated at that time.
    Postponed(String, Time),
}

/// What a pipeline is told about the name that it has asked for.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Answer {
    Waiting(String),
    /// With the digest that the name stands for.
    Indexed(String),
    Unfit(String),
    Failed(String),
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) demand: Demand,
    pub(super) state: State,
    pub(super) reason: String,
    /// What the name stood for when it was last resolved.
    pub(super) digest: Option<String>,
    /// 0 for the names of the first survey.
    appeared: Time,
    /// Of its next step.
    due: Time,
    /// Since when it is to be built.
    pub(super) missing_since: Option<Time>,
    /// Its next step is to build it.
    is_missing: bool,
    /// If its last step has ended with [`Outcome::Denied`], whether that was expected.
    denial: Option<bool>,
    failures: u32,
    /// The last failure that was logged.
    reported: String,
    /// Pods that were ready before this have not started lazily.
    built: Time,
    profile_due: Time,
    /// When a pipeline has last waited for it.
    requested: Time,
    /// A pipeline has asked since the last check began, so the name may stand for another image.
    is_outdated: bool,
}

impl Entry {
    fn new(appeared: Time) -> Self {
        Self {
            demand: Demand::default(),
            state: State::Waiting,
            reason: String::new(),
            digest: None,
            appeared,
            due: 0,
            missing_since: None,
            is_missing: false,
            denial: None,
            failures: 0,
            reported: String::new(),
            built: 0,
            profile_due: 0,
            requested: 0,
            is_outdated: false,
        }
    }

    /// Whether nodes can read the image, and the indexer should and cannot.
    pub(super) fn is_wrongly_denied(&self) -> bool {
        self.denial == Some(false) && !self.demand.running.is_empty()
    }

    /// Whether its registry has not said which image it stands for, and may do so later.
    pub(super) fn is_unresolved(&self) -> bool {
        self.digest.is_none() && (self.state == State::Waiting || self.denial == Some(false))
    }

    fn priority(&self, now: Time) -> impl Ord {
        let is_new = self.appeared + NEW > now;
        let is_awaited = self.requested + MINUTE > now;
        (
            is_awaited,
            is_new.then_some(self.appeared),
            self.demand.pods,
            self.demand.created,
        )
    }
}

#[derive(Debug, Default)]
pub(super) struct Catalog {
    pub(super) entries: BTreeMap<String, Entry>,
    /// The time of the last survey, and 0 before the first.
    pub(super) surveyed: Time,
    /// Until when a registry that has failed is left alone.
    pauses: HashMap<String, Time>,
}

impl Catalog {
    /// Takes the names of a survey. Returns how many it leaves out, which are those with the fewest pods.
    pub(super) fn update(&mut self, mut images: BTreeMap<String, Demand>, now: Time) -> usize {
        let is_requested = |name: &String| {
            self.entries
                .get(name)
                .is_some_and(|entry| entry.requested + REQUESTED > now)
        };
        for name in self.entries.keys().filter(|name| is_requested(name)) {
            images.entry(name.clone()).or_default();
        }
        let mut images = Vec::from_iter(images);
        images.sort_by_key(|(name, demand)| Reverse((is_requested(name), demand.pods)));
        let left_out = images.len().saturating_sub(MAX_IMAGES);
        images.truncate(MAX_IMAGES);

        let appeared = if self.surveyed == 0 { 0 } else { now };
        let mut earlier = std::mem::take(&mut self.entries);
        for (name, demand) in images {
            let mut entry = earlier.remove(&name).unwrap_or_else(|| Entry::new(appeared));
            // A pod shows that the tag has moved, or has been pushed at last.
            let mut new = demand.running.difference(&entry.demand.running);
            if new.any(|digest| Some(digest) != entry.digest.as_ref()) {
                entry.due = 0;
                entry.is_missing = false;
            }
            entry.demand = demand;
            self.entries.insert(name, entry);
        }
        self.surveyed = now;
        left_out
    }

    /// After a change of the platforms.
    pub(super) fn check_all_again(&mut self) {
        self.check_again(|_| true);
    }

    /// After a change of the account. An image that has failed for another cause would only be read again.
    pub(super) fn retry_refusals(&mut self) {
        self.check_again(|entry| entry.denial.is_some() || entry.state == State::Waiting);
    }

    pub(super) fn retry_waiting(&mut self) {
        self.check_again(|entry| entry.state == State::Waiting);
    }

    fn check_again(&mut self, is_meant: impl Fn(&Entry) -> bool) {
        for entry in self.entries.values_mut().filter(|entry| is_meant(entry)) {
            entry.due = 0;
            entry.is_missing = false;
        }
    }

    /// Whether a survey has ended, and each name has had its turn unless its registry is left alone.
    pub(super) fn is_checked(&self, now: Time) -> bool {
        self.surveyed > 0 && self.due(now).all(|(_, entry)| entry.due > 0)
    }

    pub(super) fn pause(&mut self, registry: &str, until: Time) {
        self.pauses.insert(registry.to_owned(), until);
    }

    /// Returns whether the registry of an image or a repository is left alone.
    pub(super) fn is_paused(&self, name: &str, now: Time) -> bool {
        let until = name.split_once('/').and_then(|(registry, _)| self.pauses.get(registry));
        until.is_some_and(|until| *until > now)
    }

    /// Returns the state of a name for which a pipeline waits. A new request has it resolved again, before all others.
    pub(super) fn request(&mut self, name: &str, is_new: bool, now: Time) -> Answer {
        let entry = self.entries.entry(name.to_owned()).or_insert_with(|| Entry::new(now));
        entry.requested = now;
        entry.is_outdated |= is_new;
        let reason = entry.reason.clone();
        match entry.state {
            _ if entry.is_outdated => Answer::Waiting("its registry has not been asked yet".to_owned()),
            State::Waiting if reason.is_empty() => {
                Answer::Waiting("it is being indexed, or waits for its turn".to_owned())
            }
            State::Waiting => Answer::Waiting(reason),
            State::Indexed => Answer::Indexed(entry.digest.clone().unwrap_or_default()),
            State::Skipped => Answer::Unfit(reason),
            State::Refused => Answer::Failed(reason),
        }
    }

    /// Returns the name that is to be resolved next.
    pub(super) fn next_to_check(&mut self, now: Time) -> Option<String> {
        let due = self
            .due(now)
            .filter(|(_, entry)| !entry.is_missing || entry.is_outdated);
        let next = due.max_by_key(|(_, entry)| (entry.is_outdated, Reverse(entry.due), entry.priority(now)));
        let name = next?.0.clone();
        if let Some(entry) = self.entries.get_mut(&name).filter(|entry| entry.is_outdated) {
            *entry = Entry {
                demand: std::mem::take(&mut entry.demand),
                requested: entry.requested,
                ..Entry::new(entry.appeared)
            };
        }
        Some(name)
    }

    /// Returns the name and digest of the image that is to be indexed next.
    pub(super) fn next_to_build(&self, now: Time) -> Option<(String, String)> {
        let due = self.due(now).filter(|(_, entry)| entry.is_missing);
        let (name, entry) = due.max_by_key(|(_, entry)| entry.priority(now))?;
        Some((name.clone(), entry.digest.clone()?))
    }

    fn due(&self, now: Time) -> impl Iterator<Item = (&String, &Entry)> {
        let due = self
            .entries
            .iter()
            .filter(move |(_, entry)| entry.due <= now || entry.is_outdated);
        due.filter(move |(name, _)| !self.is_paused(name, now))
    }

    /// Returns the name and digest of an image that has just started lazily. The pauses between its turns grow.
    pub(super) fn take_next_to_profile(&mut self, now: Time) -> Option<(String, String)> {
        let has_started = |entry: &Entry| {
            let ready = entry.demand.ready;
            entry.state == State::Indexed && ready > entry.built && now < ready + PROFILE_WINDOW
        };
        let mut entries = self.entries.iter_mut();
        let (name, entry) = entries.find(|(_, entry)| has_started(entry) && entry.profile_due <= now)?;
        entry.profile_due = now + PROFILE_PAUSE.max(now.saturating_sub(entry.demand.ready) / 4);
        Some((name.clone(), entry.digest.clone()?))
    }

    pub(super) fn defer_profile(&mut self, name: &str, until: Time) {
        if let Some(entry) = self.entries.get_mut(name) {
            entry.profile_due = until;
        }
    }

    pub(super) fn set_digest(&mut self, name: &str, digest: &str) {
        if let Some(entry) = self
            .entries
            .get_mut(name)
            .filter(|entry| entry.digest.as_deref() != Some(digest))
        {
            entry.digest = Some(digest.to_owned());
            entry.state = State::Waiting;
            entry.failures = 0;
        }
    }

    /// Returns the reason of a failure that is to be logged, because it is news.
    pub(super) fn settle(&mut self, name: &str, outcome: Outcome, now: Time) -> Option<String> {
        let entry = self.entries.get_mut(name)?;
        let is_trouble = matches!(
            outcome,
            Outcome::Failed(_) | Outcome::Denied { .. } | Outcome::Postponed(..)
        );
        if outcome == Outcome::Built {
            entry.built = now;
        }
        if !matches!(outcome, Outcome::Postponed(..) | Outcome::Held(..)) {
            entry.is_missing = outcome == Outcome::Missing;
            entry.missing_since = entry.missing_since.or(Some(now)).filter(|_| entry.is_missing);
            entry.denial = match outcome {
                Outcome::Denied { is_expected, .. } => Some(is_expected),
                _ => None,
            };
        }
        (entry.state, entry.reason, entry.due) = match outcome {
            Outcome::Found | Outcome::Built => {
                entry.failures = 0;
                entry.reported.clear();
                (State::Indexed, String::new(), now + RECHECK)
            }
            Outcome::Missing => (State::Waiting, String::new(), now),
            Outcome::Unfit(reason) => (State::Skipped, reason, now + RECHECK),
            Outcome::Failed(reason) | Outcome::Denied { reason, .. } => {
                let wait = FIRST_RETRY.saturating_mul(BACKOFF.saturating_pow(entry.failures));
                entry.failures += 1;
                (State::Refused, reason, now + wait.min(LAST_RETRY))
            }
            Outcome::Postponed(reason, until) | Outcome::Held(reason, until) => (entry.state, reason, until),
        };
        let is_news = is_trouble && entry.reported != entry.reason;
        is_news.then(|| {
            entry.reported.clone_from(&entry.reason);
            entry.reason.clone()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Time = 1_800_000_000;

    fn survey(catalog: &mut Catalog, images: &[(&str, u32)], now: Time) {
        let demand = |&(name, pods): &(&str, u32)| {
            (
                name.to_owned(),
                Demand {
                    pods,
                    ..Demand::default()
                },
            )
        };
        catalog.update(images.iter().map(demand).collect(), now);
    }

    #[test]
    fn new_images_go_first_and_then_the_most_used() {
        let mut catalog = Catalog::default();
        let images = [("r/idle", 0), ("r/busy", 9), ("down/app", 99), ("r/new", 0)];
        survey(&mut catalog, &images[..3], START);
        survey(&mut catalog, &images, START + 1);
        while let Some(name) = catalog.next_to_check(START + 1) {
            catalog.set_digest(&name, "d");
            catalog.settle(&name, Outcome::Missing, START + 1);
        }
        catalog.pause("down", START + 2);
        let mut order = Vec::new();
        while let Some((name, _)) = catalog.next_to_build(START + 1) {
            catalog.settle(&name, Outcome::Built, START + 1);
            order.push(name);
        }
        assert_eq!(order, ["r/new", "r/busy", "r/idle"]);
        assert_eq!(catalog.next_to_build(START + 2).unwrap().0, "down/app");
    }

    #[test]
    fn image_that_fails_is_reported_once_and_tried_rarely() {
        let mut catalog = Catalog::default();
        survey(&mut catalog, &[("r/a", 1)], START);
        let [mut tries, mut reports] = [0, 0];
        for now in (START..START + 7 * 24 * HOUR).step_by(10) {
            if let Some(name) = catalog.next_to_check(now) {
                catalog.set_digest(&name, "d");
                catalog.settle(&name, Outcome::Missing, now);
                tries += 1;
                reports += catalog
                    .settle(&name, Outcome::Failed("no tar".into()), now)
                    .iter()
                    .count();
            }
        }
        assert_eq!((tries, reports), (12, 1));
    }

    #[test]
    fn new_password_retries_only_refusals() {
        let mut catalog = Catalog::default();
        survey(
            &mut catalog,
            &[("r/broken", 1), ("r/denied", 1), ("r/indexed", 1)],
            START,
        );
        let reason = "401".to_owned();
        catalog.settle(
            "r/denied",
            Outcome::Denied {
                reason,
                is_expected: true,
            },
            START,
        );
        catalog.settle("r/broken", Outcome::Failed("no tar".into()), START);
        catalog.settle("r/indexed", Outcome::Found, START);
        catalog.retry_refusals();
        assert_eq!(catalog.next_to_check(START).unwrap(), "r/denied");
        catalog.settle("r/denied", Outcome::Found, START);
        assert_eq!(catalog.next_to_check(START), None);
    }

    #[test]
    fn pod_with_another_digest_has_the_tag_resolved_once() {
        let mut catalog = Catalog::default();
        survey(&mut catalog, &[("r/a", 1)], START);
        let mut is_checked = |running: &str| {
            catalog.set_digest("r/a", "old");
            catalog.settle("r/a", Outcome::Found, START);
            let demand = Demand {
                running: [running.to_owned()].into(),
                ..Demand::default()
            };
            catalog.update([("r/a".to_owned(), demand)].into(), START);
            catalog.next_to_check(START).is_some()
        };
        assert_eq!(["old", "new", "new"].map(&mut is_checked), [false, true, false]);
    }

    #[test]
    fn request_is_answered_only_by_a_later_check() {
        let mut catalog = Catalog::default();
        survey(&mut catalog, &[("r/a", 1), ("r/busy", 9)], START);
        catalog.set_digest("r/a", "old");
        assert!(matches!(catalog.request("r/a", true, START), Answer::Waiting(_)));
        catalog.settle("r/a", Outcome::Found, START);
        assert!(matches!(catalog.request("r/a", false, START), Answer::Waiting(_)));

        survey(&mut catalog, &[("r/busy", 9)], START);
        for (outcome, answer) in [
            (Outcome::Found, Answer::Indexed("new".into())),
            (Outcome::Failed("no tar".into()), Answer::Failed("no tar".into())),
            (Outcome::Unfit("small".into()), Answer::Unfit("small".into())),
        ] {
            catalog.request("r/a", true, START);
            assert_eq!(catalog.next_to_check(START).unwrap(), "r/a");
            catalog.set_digest("r/a", "new");
            catalog.settle("r/a", outcome, START);
            assert_eq!(catalog.request("r/a", false, START), answer);
        }
        survey(&mut catalog, &[], START + REQUESTED);
        assert!(catalog.entries.is_empty());
    }

    #[test]
    fn only_pods_that_start_after_the_index_have_a_profile() {
        let mut catalog = Catalog::default();
        survey(&mut catalog, &[("r/a", 1)], START);
        catalog.set_digest("r/a", "d");
        catalog.settle("r/a", Outcome::Built, START);
        let mut turns = |ready: Time| {
            catalog.entries.get_mut("r/a").unwrap().demand.ready = ready;
            (START..START + HOUR)
                .filter_map(|now| catalog.take_next_to_profile(now))
                .count()
        };
        assert_eq!(turns(START - 1), 0);
        assert!((10..30).contains(&turns(START + 1)));
    }
}
