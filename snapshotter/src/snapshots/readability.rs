//! Fails the pull of a Nydus image that nydusd could not read.
//!
//! Each blob is probed from the Prepare of its layer on, or from the mirror's announcement of the pull. The commit of
//! the bootstrap waits a little until one blob is found, and takes the results that are there.

mod history;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::channel::mpsc;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_node::jobs;
use nydus_node::labels::{self, Content, Labels};
use nydus_node::layout::Layout;
use nydus_rafs::BlobId;
use nydus_registry::http::Pools;
use nydus_registry::image::Descriptor;
use nydus_registry::registry::Reference;
use nydus_registry::route::Readability;
use nydus_registry::{RouteOptions, SourceError};
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout_at;
use tokio_util::task::AbortOnDropHandle;

use super::Result;
use super::cache::Cache;
use super::early::Early;
use crate::blocking;
use crate::daemons::{Routes, bootstrap};
use crate::meta::{Meta, Record};
use crate::status::SnapshotError;
use history::{History, Wait};

/// On a data layer that holds only the chunk table of an original layer: the digest of that.
pub(super) const ORIGINAL_LAYER: &str = "containerd.io/snapshot/nydus-ref";
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long after its start a probe is waited for, unless a host has failed. A dead route shows that sooner.
const BRIEF_WAIT: Duration = Duration::from_secs(2);
/// For a repository that has been read, that wait is so many times what the pull has taken since: containerd has needed
/// one request, and a probe also needs a connection, a challenge and a token.
const PULL_FACTOR: u32 = 4;
/// And at least this, because containerd may have had the bootstrap.
const MIN_WAIT: Duration = Duration::from_millis(500);
/// containerd locks its database during a commit. This covers one connection that times out.
const COMMIT_WAIT: Duration = Duration::from_secs(4);
/// A pull without a further layer for this long was given up, and its results are outdated.
const ABANDONED: Duration = Duration::from_secs(5);
const CONCURRENT: usize = 4;

#[derive(Debug)]
pub(super) struct Probes {
    layout: Layout,
    meta: Arc<Meta>,
    cache: Arc<Cache>,
    routes: Arc<Routes>,
    early: Early<Probe>,
    /// Those that await the next layer, by image and by the chain ID of the last, each with the time of that.
    growing: Mutex<HashMap<(String, String), (Instant, Probe)>>,
    /// By the key of the bootstrap's active snapshot.
    running: Mutex<HashMap<String, Probe>>,
    history: Arc<Mutex<History>>,
    pools: Pools,
}

/// Ends its requests when it is dropped.
#[derive(Debug)]
pub(super) struct Probe {
    image: Reference,
    began: Instant,
    wait: Wait,
    findings: watch::Sender<Findings>,
    blobs: HashSet<String>,
    queue: mpsc::UnboundedSender<String>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Findings {
    /// The number of blobs that have not been found on this node.
    remote: usize,
    failures: Vec<Unreadable>,
    has_readable: bool,
    has_unknown: bool,
    /// Whether any host has failed, although the next may not.
    is_suspect: bool,
    has_ended: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Unreadable {
    blob: BlobId,
    error: SourceError,
    login_at: Option<String>,
}

impl Findings {
    fn add(&mut self, blob: BlobId, found: Readability) {
        match found {
            Readability::Readable => self.has_readable = true,
            Readability::Unknown => self.has_unknown = true,
            Readability::Unreadable { error, login_at } => self.failures.push(Unreadable { blob, error, login_at }),
        }
    }

    fn is_settled(&self) -> bool {
        self.has_readable || self.has_ended
    }

    /// Returns the failures that refuse the pull. In an outage, peers may have all that the containers read and yet not
    /// every blob.
    fn refusals(&self, is_overdue: bool) -> Vec<Unreadable> {
        let have_all_failed =
            self.failures.len() == self.remote || (is_overdue && !self.has_readable && !self.has_unknown);
        self.failures
            .iter()
            .filter(|Unreadable { error, .. }| have_all_failed || error.is_missing() || error.is_denied())
            .cloned()
            .collect()
    }
}

impl Probe {
    fn add(&mut self, layer: &Labels) {
        let blob = layer
            .get(ORIGINAL_LAYER)
            .map_or_else(|| labels::data_blob(layer), |digest| labels::hex_of(digest))
            .filter(|blob| self.blobs.insert(blob.clone()));
        self.findings.send_modify(|findings| {
            // The task has logged why it has ended.
            findings.remote += usize::from(blob.is_some_and(|blob| self.queue.unbounded_send(blob).is_ok()));
        });
    }

    /// Waits for the outcome if the last probe of its registry has failed.
    pub(super) async fn wait_at_prepare(&self) {
        if self.wait == Wait::AtPrepare {
            self.settle(PROBE_TIMEOUT).await;
        }
    }

    /// Goes on after its pull has passed, so that the next one waits if the repository can no longer be read.
    async fn note_late_refusal(self, history: Arc<Mutex<History>>) {
        let mut findings = self.findings.subscribe();
        let settled = findings.wait_for(Findings::is_settled);
        if settled.await.is_ok_and(|findings| !findings.refusals(false).is_empty()) {
            lock(&history).note(&self.image, false);
            tracing::warn!(
                image = %self.image,
                "nydusd cannot read an image that was just pulled: remove it and pull it again"
            );
        }
    }

    async fn settle(&self, limit: Duration) {
        let mut findings = self.findings.subscribe();
        let is_news = |findings: &Findings| findings.is_settled() || findings.is_suspect;
        let brief = match self.wait {
            Wait::BrieflyAtCommit => (self.began.elapsed() * PULL_FACTOR).clamp(MIN_WAIT, BRIEF_WAIT),
            Wait::AtCommit | Wait::AtPrepare => BRIEF_WAIT,
        };
        let is_in_time = timeout_at((self.began + brief).into(), findings.wait_for(is_news))
            .await
            .is_ok();
        if !is_in_time
            || timeout_at((self.began + limit).into(), findings.wait_for(Findings::is_settled))
                .await
                .is_err()
        {
            tracing::debug!(image = %self.image, "a pull goes on before its probe has ended");
        }
    }
}

impl Probes {
    pub(super) fn new(layout: Layout, meta: Arc<Meta>, cache: Arc<Cache>, routes: Arc<Routes>) -> Self {
        let (growing, running, history, pools) = Default::default();
        Self {
            layout,
            meta,
            cache,
            early: Early::new(routes.clone()),
            routes,
            growing,
            running,
            history,
            pools,
        }
    }

    pub(super) fn keep(&self, key: &str, probe: Probe) {
        lock(&self.running).insert(key.to_owned(), probe);
    }

    pub(super) fn take(&self, key: &str) -> Option<Probe> {
        lock(&self.running).remove(key)
    }

    /// Ends the probe of a snapshot that is being committed, and returns the failures that refuse the pull.
    pub(super) async fn conclude(&self, key: &str) -> Vec<Unreadable> {
        let Some(probe) = self.take(key) else { return Vec::new() };
        if probe.wait != Wait::AtPrepare {
            probe.settle(COMMIT_WAIT).await;
        }
        let findings = probe.findings.borrow();
        let limit = if probe.wait == Wait::AtCommit {
            COMMIT_WAIT
        } else {
            PROBE_TIMEOUT
        };
        let refusals = findings.refusals(probe.began.elapsed() >= limit);
        if !refusals.is_empty() || (probe.wait != Wait::BrieflyAtCommit && findings.remote > 0) {
            lock(&self.history).note(&probe.image, findings.has_readable && refusals.is_empty());
        } else if !findings.is_settled() {
            drop(findings);
            jobs::spawn(probe.note_late_refusal(self.history.clone()));
        }
        refusals
    }

    /// Probes all data layers of an image whose pull has not reached its first Prepare.
    pub(super) fn begin_early(self: &Arc<Self>, image: &Reference, labels: &Labels, layers: &[Descriptor]) {
        let begin = || {
            let mut probe = self.start_probe(image.clone(), labels);
            for layer in layers {
                let mut labels = Labels::from_iter(layer.annotations.clone());
                labels.insert(labels::LAYER_DIGEST.to_owned(), layer.digest.clone());
                probe.add(&labels);
            }
            probe
        };
        if self.routes.reads_registries() {
            self.early.begin(labels, begin);
        }
    }

    /// Extends the probe of a pull by the layer with these `labels`. Returns it if that is the bootstrap.
    pub(super) fn probe(self: &Arc<Self>, labels: &Labels, ancestors: &[Record]) -> Option<Probe> {
        let content = labels::content(labels);
        let is_wanted = matches!(content, Content::Data | Content::Bootstrap) && self.routes.reads_registries();
        let image = labels::reference(labels).filter(|_| is_wanted)?;
        let key = |layer: &Labels| Some((image.to_string(), layer.get(labels::TARGET)?.clone()));
        let own_key = key(labels)?;
        let mut growing = lock(&self.growing);
        growing.retain(|_, (extended, _)| extended.elapsed() < ABANDONED);
        let earlier = ancestors
            .first()
            .and_then(|parent| growing.remove(&key(&parent.labels)?));
        let start = || {
            let early = self.early.take(labels);
            let mut probe = early.unwrap_or_else(|| self.start_probe(image.clone(), labels));
            probe.image = image;
            for layer in ancestors {
                probe.add(&layer.labels);
            }
            probe
        };
        let mut probe = earlier.map_or_else(start, |(_, probe)| probe);
        if content == Content::Bootstrap {
            probe.queue.close_channel();
            return Some(probe);
        }
        probe.add(labels);
        growing.insert(own_key, (Instant::now(), probe));
        None
    }

    /// Starts a task that tests whether nydusd can read the blobs that are added to the probe.
    fn start_probe(self: &Arc<Self>, image: Reference, labels: &Labels) -> Probe {
        let (queue, blobs) = mpsc::unbounded();
        let findings = watch::Sender::<Findings>::default();
        let probing = self.clone().probe_blobs(labels.clone(), blobs, findings.clone());
        let name = image.to_string();
        let ended = findings.clone();

        // This task is not tracked as a job, unlike each request in it, because it would wait forever after an
        // abandoned pull.
        let task = tokio::spawn(async move {
            match probing.await {
                Ok(()) => tracing::debug!(image = name, "blobs probed"),
                Err(error) => {
                    tracing::warn!(
                        image = name,
                        error = text::report(&*error),
                        "cannot test whether nydusd can read an image"
                    );
                }
            }
            ended.send_modify(|findings| findings.has_ended = true);
        });

        // Earlier probes decide how the pull waits for this one.
        let wait = lock(&self.history).wait_for(&image);
        Probe {
            image,
            began: Instant::now(),
            wait,
            findings,
            blobs: HashSet::new(),
            queue,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Tests for each of `blobs` whether nydusd can read it, and publishes the results in `findings`.
    async fn probe_blobs(
        self: Arc<Self>,
        labels: Labels,
        blobs: mpsc::UnboundedReceiver<String>,
        findings: watch::Sender<Findings>,
    ) -> anyhow::Result<()> {
        let options = RouteOptions {
            deadline: PROBE_TIMEOUT,
            pools: self.pools.clone(),
            ..RouteOptions::default()
        };
        let route = OnceCell::new();
        let probe = |digest: String| async {
            let blob: BlobId = digest.parse()?;
            // A blob that is on this node needs no request.
            let remote = blocking::on(&self, move |this| this.remote_blobs([digest].into()));
            if remote.await?.is_empty() {
                findings.send_modify(|findings| findings.remote -= 1);
                return Ok(());
            }
            let route = route
                .get_or_try_init(|| self.routes.route_for_pull(&labels, options.clone()))
                .await?;

            // The callback reports that one host has failed, although the next may still succeed.
            let found = route
                .probe(&blob, &|| findings.send_modify(|findings| findings.is_suspect = true))
                .await;
            findings.send_modify(|findings| findings.add(blob, found));
            Ok(())
        };
        blobs
            .map(Ok)
            .try_for_each_concurrent(CONCURRENT, |digest| jobs::JOBS.track(probe(digest)))
            .await
    }

    /// Returns those of `blobs` that neither nydusd's cache nor containerd's content store has. Blocks.
    fn remote_blobs(&self, mut blobs: BTreeSet<String>) -> Result<BTreeSet<String>> {
        let store = self.meta.content_store()?;
        blobs
            .retain(|blob| self.cache.usage(blob).inodes == 0 && !store.iter().any(|store| store.join(blob).is_file()));
        Ok(blobs)
    }

    /// Fails if the active snapshot `key` has a bootstrap whose data is known to be out of reach. Blocks.
    pub(super) fn refuse_unreadable(&self, key: &str, refusals: &[Unreadable]) -> Result<()> {
        if refusals.is_empty() {
            return Ok(());
        }
        let record = self.meta.stat(key)?;
        // A layer whose files are all hidden is never read. The mount reports a damaged bootstrap.
        let used = bootstrap::find(&self.layout.upper(record.id))
            .ok()
            .and_then(|found| found.blobs);
        let needed = self.remote_blobs(used.into_iter().flatten().collect())?;
        let refusal = refusals.iter().find(|refusal| needed.contains(refusal.blob.as_str()));
        let Some(Unreadable { error, login_at, .. }) = refusal else {
            return Ok(());
        };
        let fix = match login_at {
            Some(host) => &format!(
                "; it redirects to {host}, where no pull secret follows: name the image by that host, or run \
                 `docker login {host}` as root"
            ),
            None if error.is_denied() => {
                "; containerd does not pass its credential on: run `shoal-node install --kubelet` for pull \
                 secrets, or `docker login` as root"
            }
            None => "",
        };
        Err(SnapshotError::Image(format!(
            "nydusd cannot read this image, so its containers would get I/O errors: {error}{fix}"
        )))
    }
}
