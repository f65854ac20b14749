//! Fails the pull of a Nydus image that nydusd could not read.
//!
//! Each blob is probed from the Prepare of its layer on. The commit of the bootstrap takes the results that are there, and waits for none.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::channel::mpsc;
use futures::{StreamExt as _, TryStreamExt as _};
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_rafs::BlobId;
use nydus_registry::http::Pools;
use nydus_registry::{RouteOptions, SourceError};
use tokio::sync::OnceCell;
use tokio_util::task::AbortOnDropHandle;

use super::{Inner, Result, Snapshots};
use crate::daemons::bootstrap;
use crate::labels::{self, Content, Labels};
use crate::meta::Record;
use crate::status::SnapshotError;

/// On a data layer that holds only the chunk table of an original layer: the digest of that.
const ORIGINAL_LAYER: &str = "containerd.io/snapshot/nydus-ref";
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);
/// A pull without a further layer for this long was given up, and its results are outdated.
const ABANDONED: Duration = Duration::from_secs(5);
const CONCURRENT: usize = 4;

#[derive(Debug, Default)]
pub(super) struct Probes {
    /// Those that await the next layer, by image and by the chain ID of the last, each with the time of that.
    growing: Mutex<HashMap<(String, String), (Instant, Probe)>>,
    /// By the key of the bootstrap's active snapshot.
    running: Mutex<HashMap<String, Probe>>,
    pools: Pools,
}

/// Ends its requests when it is dropped.
#[derive(Debug)]
pub(super) struct Probe {
    findings: Arc<Mutex<Findings>>,
    queue: mpsc::UnboundedSender<String>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Debug, Default)]
struct Findings {
    /// The number of blobs that have not been found on this node.
    remote: usize,
    failures: Vec<(BlobId, SourceError)>,
}

impl Findings {
    /// Returns the failures that refuse the pull. In an outage, peers may have all that the containers read and yet not every blob.
    fn refusals(&self) -> Vec<(BlobId, SourceError)> {
        let have_all_failed = self.failures.len() == self.remote;
        self.failures
            .iter()
            .filter(|(_, error)| have_all_failed || error.is_missing() || error.is_denied())
            .cloned()
            .collect()
    }
}

impl Probe {
    fn add(&self, layer: &Labels) {
        let blob = layer.get(ORIGINAL_LAYER).map_or_else(|| labels::data_blob(layer), |digest| labels::hex_of(digest));
        let mut findings = lock(&self.findings);
        // The task has logged why it has ended.
        findings.remote += usize::from(blob.is_some_and(|blob| self.queue.unbounded_send(blob).is_ok()));
    }
}

impl Probes {
    pub(super) fn keep(&self, key: &str, probe: Probe) {
        lock(&self.running).insert(key.to_owned(), probe);
    }

    pub(super) fn take(&self, key: &str) -> Option<Probe> {
        lock(&self.running).remove(key)
    }
}

impl Snapshots {
    /// Extends the probe of a pull by the layer with these `labels`. Returns it if that is the bootstrap.
    pub(super) fn probe(&self, labels: &Labels, ancestors: &[Record]) -> Option<Probe> {
        let content = labels::content(labels);
        let is_wanted = matches!(content, Content::Data | Content::Bootstrap) && self.inner.daemons.reads_registries();
        let image = labels::reference(labels).filter(|_| is_wanted)?.to_string();
        let key = |layer: &Labels| Some((image.clone(), layer.get(labels::TARGET)?.clone()));
        let own_key = key(labels)?;
        let mut growing = lock(&self.inner.probes.growing);
        growing.retain(|_, (extended, _)| extended.elapsed() < ABANDONED);
        let earlier = ancestors.first().and_then(|parent| growing.remove(&key(&parent.labels)?));
        let probe = earlier.map_or_else(|| self.start_probe(image, labels, ancestors), |(_, probe)| probe);
        if content == Content::Bootstrap {
            probe.queue.close_channel();
            return Some(probe);
        }
        probe.add(labels);
        growing.insert(own_key, (Instant::now(), probe));
        None
    }

    fn start_probe(&self, image: String, labels: &Labels, ancestors: &[Record]) -> Probe {
        let (queue, blobs) = mpsc::unbounded();
        let findings = Arc::<Mutex<Findings>>::default();
        let probing = self.clone().probe_blobs(labels.clone(), blobs, findings.clone());
        let task = tokio::spawn(async move {
            match probing.await {
                Ok(()) => tracing::debug!(image, "blobs probed"),
                Err(error) => {
                    tracing::warn!(
                        image,
                        error = text::report(&*error),
                        "cannot test whether nydusd can read an image"
                    );
                }
            }
        });
        let probe = Probe { findings, queue, _task: AbortOnDropHandle::new(task) };
        ancestors.iter().for_each(|layer| probe.add(&layer.labels));
        probe
    }

    async fn probe_blobs(
        self,
        labels: Labels,
        blobs: mpsc::UnboundedReceiver<String>,
        findings: Arc<Mutex<Findings>>,
    ) -> anyhow::Result<()> {
        let options =
            RouteOptions { deadline: PROBE_TIMEOUT, pools: self.inner.probes.pools.clone(), ..RouteOptions::default() };
        let route = OnceCell::new();
        let probe = |digest: String| async {
            let blob: BlobId = digest.parse()?;
            if self.blocking(move |inner| inner.remote_blobs([digest].into())).await?.is_empty() {
                lock(&findings).remote -= 1;
                return Ok(());
            }
            let route = route.get_or_try_init(|| self.inner.daemons.route_for_pull(&labels, options.clone())).await?;
            if let Some(error) = route.definite_failure(&blob).await {
                lock(&findings).failures.push((blob, error));
            }
            Ok(())
        };
        blobs.map(Ok).try_for_each_concurrent(CONCURRENT, probe).await
    }
}

impl Inner {
    /// Returns those of `blobs` that neither nydusd's cache nor containerd's content store has. Blocks.
    fn remote_blobs(&self, mut blobs: BTreeSet<String>) -> Result<BTreeSet<String>> {
        let store = self.meta.containerd()?.and_then(|location| location.blobs);
        blobs
            .retain(|blob| self.cache.usage(blob).inodes == 0 && !store.iter().any(|store| store.join(blob).is_file()));
        Ok(blobs)
    }

    /// Fails if the active snapshot `key` has a bootstrap whose data is known to be out of reach. Blocks.
    pub(super) fn refuse_unreadable(&self, key: &str) -> Result<()> {
        let Some(probe) = self.probes.take(key) else { return Ok(()) };
        let refusals = lock(&probe.findings).refusals();
        if refusals.is_empty() {
            return Ok(());
        }
        let record = self.meta.stat(key)?;
        // A layer whose files are all hidden is never read. The mount reports a damaged bootstrap.
        let used = bootstrap::find(&self.layout.upper(record.id)).ok().and_then(|found| found.blobs);
        let needed = self.remote_blobs(used.into_iter().flatten().collect())?;
        let Some((_, error)) = refusals.iter().find(|(blob, _)| needed.contains(blob.as_str())) else { return Ok(()) };
        let fix = if error.is_denied() {
            "; containerd does not pass its credential on: run `shoal-node install --kubelet` for pull secrets, or `docker login` as root"
        } else {
            ""
        };
        Err(SnapshotError::Image(format!(
            "nydusd cannot read this image, so its containers would get I/O errors: {error}{fix}"
        )))
    }
}
