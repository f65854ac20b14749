//! Decides whether a tag is answered with its last known digest. That happens only if all of these hold:
//!
//! 1. The mirror's request for the tag has failed as in an outage: without an answer, or with 429 or a 5xx.
//! 2. If the caller is containerd, its own attempt at the registry has failed since. It shows that by coming to the
//!    mirror's second entry in `hosts.toml`, which follows a redirect or an entry for the registry itself.
//! 3. The outage has lasted 20 s. From the first failure on, the request is repeated regularly by the mirror and by the
//!    node's [tag check](nydus_control::socket::tag_check), and one answer to either ends the outage. containerd also
//!    moves on after a 404, so this is what keeps a deleted tag deleted.
//! 4. The tag check finds no newer digest in containerd.
//!
//! On a node that has a tag check, its silence is an objection. Which digest a caller may get is not decided here.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt as _;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::FuturesUnordered;
use nydus_control::socket::tag_check::Question;
use nydus_host::lru::Lru;
use nydus_host::sync::lock;
use nydus_registry::http::{HttpError, PATIENCE};
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::tags::TagKey;
use crate::origin::error::UpstreamError;
use crate::questions::Questions;
use crate::services::Services;
use crate::settings::Settings;
use crate::tasks::Tasks;
use crate::upstream::Upstreams;

/// The usual number of attempts within the time that an outage must last.
const ATTEMPTS: u32 = 10;
const OUTAGES_PER_PAUSE: u32 = 4;
/// The attempts go on for this long after the last failed pull, so that the next one need not wait.
const WATCH_FOR: Duration = Duration::from_secs(120);
/// How long a request waits for the decision. containerd waits 30 s for an answer.
const MAX_HOLD: Duration = Duration::from_secs(27);
/// Beyond these, pulls fail as they do without the mirror.
const MAX_OUTAGES: usize = 64;
const MAX_TAGS: usize = 4096;

/// Whether an error may be part of an outage. With the others the registry is there, and a setting does not fit.
pub(super) fn is_outage(error: &UpstreamError) -> bool {
    match error {
        UpstreamError::Unreachable { source, .. } => {
            let is_setting = matches!(source, HttpError::Untrusted { .. } | HttpError::Client(_));
            !is_setting && !source.is_refused_by_proxy() && !source.is_without_tls()
        }
        _ => error.says_nothing(),
    }
}

/// The last request for a tag, which has failed.
#[derive(Debug, Clone)]
pub struct Failed {
    pub error: UpstreamError,
    /// True once the outage has lasted. It closes when the outage ends.
    has_lasted: watch::Receiver<bool>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Stale,
    /// The outage has ended, so the tag is worth another request.
    Recovered,
    Refused,
}

#[derive(Debug)]
struct Outage {
    has_lasted: watch::Receiver<bool>,
    last_pull: Instant,
    answered: CancellationToken,
}

#[derive(Debug)]
pub struct StaleTags {
    pub tag_check: Questions<Question, bool>,
    upstreams: Arc<Upstreams>,
    tasks: Tasks,
    min_outage: Duration,
    /// By registry or repository.
    outages: Mutex<HashMap<String, Outage>>,
    failed: Mutex<Lru<TagKey, Failed, MAX_TAGS>>,
}

impl StaleTags {
    pub fn new(services: &Services, settings: &Settings) -> Arc<Self> {
        Arc::new(Self {
            tag_check: Questions::default(),
            upstreams: services.upstreams.clone(),
            tasks: services.tasks.clone(),
            min_outage: settings.min_outage,
            outages: Mutex::default(),
            failed: Mutex::default(),
        })
    }

    /// Records that a request for a tag has met an outage, and watches that outage.
    ///
    /// `question` describes the request to the tag check. `is_answered` repeats it in the mirror.
    pub(super) fn note_failure(
        self: &Arc<Self>,
        tag: TagKey,
        error: UpstreamError,
        question: Question,
        is_answered: impl Fn() -> BoxFuture<'static, bool> + Send + 'static,
    ) {
        // A 5xx may concern one repository alone.
        let scope = match error {
            UpstreamError::Broken { .. } => format!("{}/{}", question.registry, question.repository),
            _ => question.registry.clone(),
        };
        let mut outages = lock(&self.outages);
        if outages.len() >= MAX_OUTAGES && !outages.contains_key(&scope) {
            lock(&self.failed).remove(&tag);
            return;
        }
        let outage = outages.entry(scope.clone()).or_insert_with(|| {
            let (sender, has_lasted) = watch::channel(false);
            let answered = CancellationToken::new();
            let watching = self
                .clone()
                .watch(scope, sender, answered.clone(), question, is_answered);
            self.tasks.spawn_service(watching);
            Outage {
                has_lasted,
                last_pull: Instant::now(),
                answered,
            }
        });
        outage.last_pull = Instant::now();
        let has_lasted = outage.has_lasted.clone();
        lock(&self.failed).insert(tag, Failed { error, has_lasted });
    }

    /// Records that a request for a tag has met no outage, which also ends one.
    pub fn note_answer(&self, tag: &TagKey, registry: &str, repository: &str) {
        lock(&self.failed).remove(tag);
        let outages = lock(&self.outages);
        for scope in [registry, &format!("{registry}/{repository}")] {
            outages.get(scope).inspect(|outage| outage.answered.cancel());
        }
    }

    pub fn failure(&self, tag: &TagKey) -> Option<Failed> {
        lock(&self.failed).get(tag).cloned()
    }

    /// Decides whether the caller gets the digest in `question`. Without `may_wait`, the outage must have lasted
    /// already.
    pub(super) async fn decide(&self, mut failed: Failed, question: Question, may_wait: bool) -> Verdict {
        if !may_wait && !*failed.has_lasted.borrow() {
            return Verdict::Refused;
        }
        let deciding = async {
            if failed.has_lasted.wait_for(|has_lasted| *has_lasted).await.is_err() {
                Verdict::Recovered
            } else if self.node_objects(question).await {
                Verdict::Refused
            } else {
                Verdict::Stale
            }
        };
        timeout(MAX_HOLD, deciding).await.unwrap_or(Verdict::Refused)
    }

    /// Repeats a request until it is answered, or no pull has failed for a while.
    async fn watch(
        self: Arc<Self>,
        scope: String,
        has_lasted: watch::Sender<bool>,
        answered: CancellationToken,
        question: Question,
        is_answered: impl Fn() -> BoxFuture<'static, bool>,
    ) {
        let began = Instant::now();
        let is_wanted = || lock(&self.outages)[&scope].last_pull.elapsed() < WATCH_FOR;
        let mut next_attempt = tokio::time::Instant::now();

        // Attempts overlap, because one that hangs says nothing about the time since.
        let mut own = FuturesUnordered::new();
        let mut of_node = FuturesUnordered::new();
        let mut has_node_failed = false;
        let mut has_mirror_failed = false;
        while is_wanted() {
            tokio::select! {
                () = answered.cancelled() => break,
                () = sleep_until(next_attempt) => {
                    next_attempt = tokio::time::Instant::now() + self.pause();
                    own.push(is_answered());
                    let attempt = Question { recorded: SystemTime::now(), ..question.clone() };
                    of_node.push(self.node_objects(attempt).boxed());
                }
                Some(is_answered) = own.next() => if is_answered { break } else { has_mirror_failed = true },
                Some(objects) = of_node.next() => if objects { break } else { has_node_failed = true },
            }
            has_lasted.send_replace(has_mirror_failed && has_node_failed && began.elapsed() >= self.min_outage);
        }
        lock(&self.outages).remove(&scope);
        has_lasted.send_replace(false);
    }

    /// Returns the time between two attempts. It grows with the number of outages, to spare an overloaded registry.
    fn pause(&self) -> Duration {
        let outages = u32::try_from(lock(&self.outages).len()).unwrap_or(u32::MAX);
        (self.min_outage / ATTEMPTS * outages.div_ceil(OUTAGES_PER_PAUSE)).min(self.min_outage / 2)
    }

    async fn node_objects(&self, question: Question) -> bool {
        if !self.tag_check.is_polled() && !self.upstreams.links().has_tag_check() {
            return false;
        }
        let Some(reply) = self.tag_check.ask(question).await else {
            return true;
        };
        // The check may need a lookup, a token and an answer.
        !matches!(timeout(3 * PATIENCE, reply).await, Ok(Ok(false)))
    }
}
