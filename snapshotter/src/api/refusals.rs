//! Decides when a new pod must pull an image that the node has, so that kubelet sends the pod's secret.
//!
//! With `IfNotPresent`, kubelet sends no secret for an image that is present. But an incomplete image needs one that
//! the registry accepts. So if the registry refuses all that the node knows, the image service calls the image absent.
//! Each pod hears that at most once a minute: one that may not pull, or cannot, starts at kubelet's next try, and takes
//! no chance away from a pod with a valid secret.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_node::labels::{self, PullSecret};
use nydus_node::names::record_name;
use nydus_registry::RouteOptions;
use nydus_registry::registry::Reference;

use super::system_api::Sources;
use crate::blocking;
use crate::daemons::bootstrap;
use crate::daemons::cache::{Completeness, all_counters};
use crate::daemons::failures::failed_reads;
use crate::meta::{Record, Repository};
use crate::turns::Turns;

/// For this long after a pod was sent to pull an image, or has pulled it, that image is present for the pod.
const POD_PAUSE: Duration = Duration::from_secs(60);
/// The wait for a registry that has not answered the last question, if that was within [`POD_PAUSE`].
const OUTAGE_WAIT: Duration = Duration::from_secs(1);

/// The last question to the registry about a snapshot's data.
#[derive(Debug, Clone, Copy)]
struct Question {
    began: Instant,
    is_answered: bool,
    is_refused: bool,
}

#[derive(Debug)]
pub(crate) struct Refusals {
    sources: Sources,
    /// When each pod was last sent to pull each image, or has pulled it.
    pulls: Mutex<HashMap<(String, String), Instant>>,
    questions: Mutex<HashMap<u64, Question>>,
    turns: Turns<u64>,
}

impl Refusals {
    pub(crate) fn new(sources: Sources) -> Self {
        Self {
            sources,
            pulls: Mutex::default(),
            questions: Mutex::default(),
            turns: Turns::default(),
        }
    }

    /// Notes that a pull has brought a secret which the registry accepts.
    pub(super) fn note_pull(&self, pod: Option<&str>, image: &Reference) {
        if let Some(pod) = pod {
            lock(&self.pulls).insert((pod.to_owned(), record_name(image)), Instant::now());
        }
    }

    /// Whether `pod` must pull `image`, although containerd has it.
    pub(super) async fn must_pull(self: &Arc<Self>, pod: &str, image: &Reference) -> bool {
        let key = (pod.to_owned(), record_name(image));
        lock(&self.pulls).retain(|_, at| at.elapsed() < POD_PAUSE);
        if lock(&self.pulls).contains_key(&key) {
            return false;
        }
        let Some(top) = self.sources.daemons.repositories().snapshot_of(image) else {
            return false;
        };
        let is_refused = self.is_refused(top).await.unwrap_or_else(|error| {
            let error = text::report(&*error);
            tracing::warn!(%image, error, "cannot test whether the registry accepts an image's pull secret");
            false
        });
        if is_refused {
            lock(&self.pulls).insert(key, Instant::now());
            tracing::warn!(%image, "the registry refuses reads of an image, so a new pod pulls it again");
        }
        is_refused
    }

    /// Whether the image in the snapshot `top` needs its registry, and is refused there.
    async fn is_refused(self: &Arc<Self>, top: u64) -> Result<bool> {
        let arrived = Instant::now();
        let _turn = self.turns.take(top).await;
        let began = Instant::now();
        lock(&self.questions).retain(|_, last| last.began.elapsed() < POD_PAUSE);
        let last = lock(&self.questions).get(&top).copied();
        // The pods of a rollout share a question, but none that began before they came.
        if let Some(last) = last.filter(|last| last.began >= arrived) {
            return Ok(last.is_refused);
        }
        let Some(record) = self.at_risk(top).await? else {
            return Ok(false);
        };
        let upper = self.sources.layout.upper(top);
        let blobs = blocking::spawn(move || bootstrap::find(&upper)).await??.blobs;
        let Some(blob) = blobs.context("its bootstrap is invalid")?.pop() else {
            return Ok(false);
        };

        // The route tries the same credentials and sources as nydusd. Some registries refuse with 404.
        let routes = self.sources.daemons.routes();
        let route = routes.route(&record, RouteOptions::default()).await?;
        let is_out = last.is_some_and(|last| !last.is_answered);
        let wait = if is_out { OUTAGE_WAIT } else { Duration::MAX };
        let answer = match tokio::time::timeout(wait, route.confirm(&blob.parse()?)).await {
            Ok(Ok(())) => Some(false),
            Ok(Err(error)) if error.is_denied() || error.is_missing() => Some(true),
            _ => None,
        };
        let question = Question {
            began,
            is_answered: answer.is_some(),
            is_refused: match answer {
                Some(is_refused) => is_refused,
                None => self.has_denied_reads(top).await,
            },
        };
        lock(&self.questions).insert(top, question);
        Ok(question.is_refused)
    }

    async fn has_denied_reads(&self, top: u64) -> bool {
        let failed = failed_reads(&self.sources.daemons).await;
        failed
            .iter()
            .any(|failed| failed.cause == "denied" && failed.snapshots.contains(&top))
    }

    /// Returns the snapshot's record if its image is incomplete and needs a secret. Other pods wait for no registry.
    async fn at_risk(self: &Arc<Self>, top: u64) -> Result<Option<Record>> {
        let daemons = &self.sources.daemons;
        let (record, repositories) = blocking::on(&self.sources.meta, move |meta| {
            Ok((meta.by_id(top)?, meta.repositories(top)?))
        })
        .await?;
        let Some(record) = record.filter(|record| labels::content(&record.labels).is_image()) else {
            return Ok(None);
        };

        // A repository that has turned private shows only in failed reads.
        let mut secrets = repositories.into_iter().flat_map(Repository::into_secrets);
        let is_private = secrets.any(|secret| secret != PullSecret::ANONYMOUS) || self.has_denied_reads(top).await;
        if !is_private || !daemons.routes().reads_registries() {
            return Ok(None);
        }

        let reports = all_counters(daemons.report()).await;
        let all = blocking::on(daemons.caches(), move |caches| caches.by_instance(&reports)).await?;
        let is_complete = all
            .iter()
            .any(|(it, state)| it.id == top && *state == Completeness::Complete);
        Ok((!is_complete).then_some(record))
    }
}
