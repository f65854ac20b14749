//! Completes each lazy image once, when its [time](crate::daemons::schedule) has come.
//!
//! The skipped layers of an unconverted image first go into containerd's content store, where exports and scanners look
//! for them. nydusd then fills its cache from that copy. Either step makes the image independent of its registry, so the
//! second is taken even if the first fails.

mod room;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nydus_host::backoff::doubling;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_node::containerd::{Containerd, Target};
use nydus_node::jobs;
use nydus_node::labels::{self, Content};
use nydusd_api::cache::Completion;
use tokio::sync::{Notify, Semaphore};

use super::backfill::Backfill;
use super::bases::Bases;
use super::fetcher::Pace;
use super::skipped::SkippedLayers;
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::{Record, Summary};
use crate::repositories::descriptions::by_manifest;
use crate::repositories::{ScannedImage, chain_id};
use room::Room;

/// The first and the longest time between two looks at an image that is due.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(300));
/// The longest sleep until an image is due. A container or a change of the clock can bring that time forward.
const MAX_SLEEP: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(crate) struct Completions {
    backfill: Arc<Backfill>,
    daemons: Daemons,
    skipped: Arc<SkippedLayers>,
    bases: Arc<Bases>,
    state: Mutex<State>,
    job_ended: Notify,
    /// Concurrent downloads would count on the same free space.
    one_at_a_time: Semaphore,
}

#[derive(Debug, Default)]
struct State {
    /// The snapshots that have a job.
    running: HashSet<u64>,
    /// The listed images by their topmost lazy snapshot, each with whether the content store has its layers.
    images: HashMap<u64, HashMap<Target, bool>>,
}

impl Completions {
    pub(super) fn new(backfill: Arc<Backfill>, skipped: Arc<SkippedLayers>, bases: Arc<Bases>) -> Self {
        Self {
            daemons: backfill.daemons.clone(),
            backfill,
            skipped,
            bases,
            state: Mutex::default(),
            job_ended: Notify::new(),
            one_at_a_time: Semaphore::new(1),
        }
    }

    /// Runs until the snapshotter stops.
    pub(crate) async fn keep_completing(self: Arc<Self>) {
        let mut images = self.daemons.repositories().changes();
        images.mark_changed();
        let mut mounts = self.daemons.caches().changes();
        loop {
            self.start_jobs();
            let change = async {
                tokio::select! {
                    Ok(()) = images.changed() => true,
                    Ok(()) = mounts.changed() => false,
                    () = self.job_ended.notified() => false,
                }
            };
            if jobs::idle(change).await
                && images.borrow().is_some()
                && let Err(error) = self.list_images().await
            {
                let error = text::report(&*error);
                tracing::warn!(error, "cannot look for the images that are to be completed");
            }
        }
    }

    /// Notes the topmost lazy snapshot of each image. Some are not mounted until their first container.
    async fn list_images(&self) -> Result<Arc<[ScannedImage]>> {
        let mut snapshots: HashMap<String, Vec<Record>> = HashMap::new();
        for (key, record) in blocking::on(&self.backfill.meta, |meta| meta.select(Summary::is_lazy)).await? {
            snapshots
                .entry(chain_id(&key, &record).to_owned())
                .or_default()
                .push(record);
        }
        let images = match snapshots.is_empty() {
            true => Arc::default(),
            false => self.daemons.repositories().scanned_images().await?,
        };

        let mut state = lock(&self.state);
        let earlier = std::mem::take(&mut state.images);
        for image in images.iter() {
            let manifests = by_manifest(&image.layers);
            let tops = manifests.filter_map(|layers| layers.iter().rev().find_map(|it| snapshots.get(&it.chain_id)));
            for top in tops.flatten() {
                let was_stored = earlier.get(&top.id).and_then(|images| images.get(&image.target)) == Some(&true);
                let images = state.images.entry(top.id).or_default();
                images.insert(image.target.clone(), was_stored || !is_unconverted(top));
            }
        }
        Ok(images)
    }

    /// Starts a job for each snapshot that is listed or mounted, unless it and its images are complete.
    fn start_jobs(self: &Arc<Self>) {
        let mounted = self.daemons.report().into_iter().flat_map(|daemon| daemon.images);
        let State { running, images } = &mut *lock(&self.state);
        for id in mounted.chain(images.keys().copied()) {
            let are_whole = || images.get(&id).is_none_or(|all| all.values().all(|is_whole| *is_whole));
            let is_done = self.daemons.schedule().stage(id) == Completion::Done && are_whole();
            if !is_done && running.insert(id) {
                jobs::spawn(self.clone().run_job(id));
            }
        }
    }

    async fn run_job(self: Arc<Self>, id: u64) {
        let mut backoff = doubling(RETRY_DELAYS);
        let mut has_failed = false;
        loop {
            match self.advance(id).await {
                Ok(true) => break,
                Ok(false) => {}
                Err(error) if std::mem::replace(&mut has_failed, true) => {
                    tracing::debug!(
                        image = id,
                        error = text::report(&*error),
                        "cannot make an image whole yet"
                    );
                }
                Err(error) => {
                    tracing::warn!(
                        image = id,
                        error = text::report(&*error),
                        "cannot make an image whole; retrying"
                    );
                }
            }
            jobs::idle(tokio::time::sleep(backoff.delay())).await;
        }
        lock(&self.state).running.remove(&id);
        self.job_ended.notify_one();
    }

    /// Takes the steps that a snapshot lacks, and returns whether none is left.
    async fn advance(self: &Arc<Self>, id: u64) -> Result<bool> {
        let Some(top) = self.wait_until_due(id).await? else {
            return Ok(true);
        };
        let stored = self.store_layers(&top).await;
        let is_filled = self.fill_cache(&top).await?;
        stored?;
        Ok(is_filled)
    }

    /// Returns `None` once the snapshot is removed and unmounted.
    async fn wait_until_due(self: &Arc<Self>, id: u64) -> Result<Option<Record>> {
        // Another image with the same layers may have a label with an earlier time.
        let mut changes = self.daemons.repositories().changes();
        loop {
            let look = move |this: &Self| {
                let time_left = |top: Record| Ok((this.daemons.schedule().time_left(&top)?, top));
                this.backfill.meta.by_id(id)?.map(time_left).transpose()
            };
            let left = match blocking::on(self, look).await? {
                Some((Some(Duration::ZERO), top)) => return Ok(Some(top)),
                Some((left, _)) => left.unwrap_or(MAX_SLEEP),
                None if self.daemons.is_mounted(id) => RETRY_DELAYS.0,
                None => {
                    lock(&self.state).images.remove(&id);
                    self.daemons.schedule().forget(id);
                    return Ok(None);
                }
            };
            drop(jobs::idle(tokio::time::timeout(left.min(MAX_SLEEP), changes.changed())).await);
        }
    }

    /// Downloads the skipped layers of the images that end in `top`.
    async fn store_layers(self: &Arc<Self>, top: &Record) -> Result<()> {
        let id = top.id;
        let repositories = self.daemons.repositories();
        let store = repositories.blob_directory().await?;
        let mut changes = repositories.changes();
        if !is_unconverted(top) || (store.is_none() && changes.borrow().is_none()) {
            return Ok(());
        }
        // After a boot, containerd answers later than the images are due.
        let containerd = jobs::idle(changes.wait_for(Option::is_some)).await?.clone();
        let containerd = containerd.context("containerd is not found")?;

        let images = self.list_images().await?;
        let mut outcome = Ok(());
        for image in images.iter().filter(|image| self.lacks_layers(id, image)) {
            let stored = self.store_layers_of(&containerd, image, id, store.clone()).await;
            if stored.is_ok() {
                self.note_whole(id, image);
            }
            outcome = outcome.and(stored.with_context(|| format!("downloading the layers of {}", image.name)));
        }
        outcome
    }

    /// Downloads the skipped layers of one image into the content store, whose directory is `store`.
    async fn store_layers_of(
        self: &Arc<Self>,
        containerd: &Containerd,
        image: &ScannedImage,
        top: u64,
        store: Option<PathBuf>,
    ) -> Result<()> {
        let layers = self.backfill.missed_layers(containerd, image).await?;
        let Some(last) = layers.last() else { return Ok(()) };
        let room = Room {
            store,
            scratch: self.backfill.layout.index(),
            limits: self.daemons.caches().limits(),
            is_in_use: blocking::on(self, move |this| this.daemons.schedule().has_containers(top)).await?,
        };
        room.check_quota(layers.iter().filter_map(|missed| missed.layer.size).sum())?;
        // An image whose repository hangs must not take the turn from the others.
        let blob = last.layer.blob.as_ref().context("the layer has no SHA-256 digest")?;
        self.backfill.fetcher.reach(&last.source(image)?, blob).await?;

        let _turn = self.one_at_a_time.acquire().await;
        let pace = Pace::background(self.daemons.routes().bandwidth_limit()?);
        let download = async {
            // Another image may have brought some layers meanwhile.
            for missed in self.backfill.missed_layers(containerd, image).await? {
                room.make(missed.layer.size.unwrap_or(0)).await?;
                self.backfill.store_missed(containerd, image, &missed, pace).await?;
            }
            anyhow::Ok(())
        };
        self.bases.yielding(download).await
    }

    fn lacks_layers(&self, top: u64, image: &ScannedImage) -> bool {
        let state = lock(&self.state);
        state.images.get(&top).and_then(|images| images.get(&image.target)) == Some(&false)
    }

    fn note_whole(&self, top: u64, image: &ScannedImage) {
        if let Some(images) = lock(&self.state).images.get_mut(&top) {
            images.insert(image.target.clone(), true);
        }
    }

    /// Has nydusd fetch the missing chunks, and returns whether it has done so.
    async fn fill_cache(self: &Arc<Self>, top: &Record) -> Result<bool> {
        let id = top.id;
        let stage = match self.daemons.schedule().stage(id) {
            Completion::Done => return Ok(true),
            Completion::Due if self.daemons.has_completed(id).await? => Completion::Done,
            Completion::Due => return Ok(false),
            Completion::Waiting => {
                self.mount(top).await?;
                Completion::Due
            }
        };
        blocking::on(self, move |this| this.daemons.schedule().set_stage(id, stage)).await?;
        self.daemons.caches().containers_changed();
        Ok(stage == Completion::Done)
    }

    /// Mounts an image if it is not, and has it read what the content store has.
    async fn mount(&self, top: &Record) -> Result<()> {
        // An image whose password cannot be renewed is mounted from the files that its pull downloads.
        let is_downloading = tokio::fs::try_exists(self.backfill.layout.download_mark(top.id)).await?;
        ensure!(!is_downloading, "its pull has not ended");
        if labels::is_skipped(&top.labels) {
            // This fails for a false index, and has that of another node checked.
            self.skipped.proofs.has_only_verified_indexes(top, true).await?;
            self.skipped.bootstraps.complete(top, None).await?;
        }
        self.daemons.serve(top).await?;
        if is_unconverted(top) {
            self.daemons.prefer_local(top.id).await;
        }
        Ok(())
    }
}

/// A Nydus image has no other layers than the blobs that nydusd caches.
fn is_unconverted(top: &Record) -> bool {
    labels::content(&top.labels) == Content::Indexed
}
