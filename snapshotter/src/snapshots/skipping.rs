//! Skips the download of a layer: gathers the facts for [`way::decide`], and commits the layer in the way that it names.
//!
//! containerd prepares one layer after the other, and fetches all above the first that is not skipped. A skipped layer
//! cannot be unpacked later. So the first Prepare of a pull *stages* all its lazy layers: it fetches their indexes and
//! merges them into a bootstrap. `signed`, `attached` and `cluster` each do that in one way.

pub(super) mod ahead;
mod attached;
mod cluster;
pub(super) mod progress;
mod signed;

use std::sync::Arc;
use std::time::{Duration, Instant};

use nydus_node::estargz::{Indexer, NewBootstrap};
use nydus_node::hosts::Watcher;
use nydus_node::labels::{self, Content, Labels, Layer};
use nydus_node::layout::Layout;
use nydus_node::unconverted::manifest::Pulled;
use nydus_node::unconverted::way::{self, Below, Facts, Progress, Way};
use nydus_node::unconverted::{NotLazy, within};
use nydus_registry::registry::Reference;
use nydus_registry::{Route, SourceError};

use super::backfill::Backfill;
use super::directories::{Directories, make_directory};
use super::lineage::Lineage;
use super::skipped::files::Staged;
use super::skipped::{SkippedLayers, read_pulled};
use super::{Result, pulls};
use crate::blocking;
use crate::daemons::{Daemons, bootstrap};
use crate::meta::{Kind, Meta, Record};
use crate::status::{SnapshotError, full_text};
use progress::{Pull, RecentPulls};

/// The outcome of one way.
type Tried<T> = std::result::Result<T, NotLazy>;

/// What takes the place of a layer's files.
pub(super) enum Replacement {
    /// Nothing, for a placeholder.
    Data,
    Estargz(NewBootstrap),
    /// The files of its image, and its position in that.
    Staged(Arc<Staged>, usize),
}

#[derive(Debug)]
pub(super) struct Skipper {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) directories: Directories,
    pub(super) daemons: Daemons,
    pub(super) indexer: Indexer,
    pub(super) skipped: Arc<SkippedLayers>,
    pub(super) pulls: Arc<RecentPulls>,
    pub(super) watcher: Arc<Watcher>,
    pub(super) backfill: Arc<Backfill>,
    /// Whether each bootstrap must have all files of its image, because a virtual machine may mount it alone.
    pub(super) needs_whole_images: bool,
}

/// What a way needs to stage an image.
#[derive(Clone, Copy)]
struct Attempt<'a> {
    skipped: &'a SkippedLayers,
    pulled: &'a Pulled,
    labels: &'a Labels,
    image: &'a Reference,
    parent: Option<&'a Record>,
}

impl Attempt<'_> {
    /// Opens the route that nydusd will have for the image.
    async fn route(&self, deadline: Duration) -> anyhow::Result<Route> {
        self.skipped
            .daemons
            .routes()
            .route_for_pull(self.labels, within(deadline))
            .await
    }
}

impl Skipper {
    /// Returns what replaces a pulled layer, or `None` if containerd is to unpack it.
    pub(super) async fn skip(
        self: &Arc<Self>,
        key: &str,
        layer: &Layer,
        labels: &Labels,
        lineage: &Lineage,
    ) -> Option<Replacement> {
        let parent = lineage.0.first().map(|link| &link.record);
        let image = labels::reference(labels);
        let mut facts = Facts::new(&self.skipped.lookups.options, layer.content);
        facts.digest = labels
            .get(labels::LAYER_DIGEST)
            .and_then(|digest| labels::hex_of(digest));
        facts.has_table_of_contents = layer.table.is_some();
        facts.below = below(parent);
        facts.is_for_docker = self.backfill.is_for_whole_image(key);

        // The other facts take I/O, and matter only for an unconverted layer.
        let is_unconverted = layer.content == Content::Files && !facts.is_for_docker;
        let known = self.pulls.of(labels).filter(|_| is_unconverted);
        let mut pull = known.clone().unwrap_or_default().lock_owned().await;
        facts.progress = pull.progress(parent);
        if is_unconverted {
            facts.stored = self.stored(labels).await;
        }
        let mut pulled = Err(NotLazy::Unlabelled);
        if let Some(image) = image.as_ref().filter(|_| known.is_some())
            && facts.options.has_way_for_any_layer()
            && facts.progress != Progress::Unpacking
        {
            pulled = self
                .read_image(image, labels, lineage, &mut facts)
                .await
                .map_err(NotLazy::from);
        }
        facts.image = pulled.as_ref().map_err(NotLazy::clone);

        let attempt = image.as_ref().zip(pulled.as_ref().ok()).map(|(image, pulled)| Attempt {
            skipped: &self.skipped,
            pulled,
            labels,
            image,
            parent,
        });
        let mut failures = Vec::new();
        let reason = loop {
            let way = match way::decide(&facts, &failures) {
                Ok(way) => way,
                Err(reason) => break reason,
            };
            let outcome = match (way, &attempt) {
                (Way::NydusData, _) => {
                    self.daemons.start_ahead();
                    Ok(Replacement::Data)
                }
                (Way::Estargz, _) => self.index_estargz(layer, labels, parent).await,
                (_, Some(attempt)) => Box::pin(self.take_staged(way, attempt, &mut pull)).await,
                (_, None) => break NotLazy::Unlabelled,
            };
            match outcome {
                Ok(replacement) => return Some(replacement),
                Err(failure) => failures.push((way, failure)),
            }
        };

        pull.last = labels.get(labels::TARGET).cloned();
        match image.filter(|_| known.is_some()) {
            Some(_) if facts.progress == Progress::Unpacking => pull.reason = pull.reason.take().or(Some(reason)),
            Some(image) => self.note_unpacked(&mut pull, &image, reason, is_lazy(parent)),
            None => tracing::debug!(key, %reason, "a layer is unpacked"),
        }
        None
    }

    /// Returns why containerd's content store has the layer with these labels, or must get it.
    async fn stored(self: &Arc<Self>, labels: &Labels) -> Option<NotLazy> {
        if let Some(handler) = self.watcher.runtime().foreign_handler {
            return Some(NotLazy::ForeignHandler(handler));
        }
        // containerd fetches all layers above one that is unpacked, so one stored layer is no reason.
        let remaining = labels.get(labels::REMAINING_LAYERS)?.split(',');
        let remaining: Vec<String> = remaining.map(labels::hex_of).collect::<Option<_>>()?;
        let stored = blocking::on(self, move |this| {
            let store = this.meta.content_store()?;
            Ok(store.is_some_and(|store| remaining.iter().all(|blob| store.join(blob).is_file())))
        });
        match stored.await {
            Ok(is_stored) => is_stored.then_some(NotLazy::Stored),
            Err(error) => Some(NotLazy::Failed(error.full_text())),
        }
    }

    /// Reads the image of a pull, and adds what the node knows of its registry to `facts`.
    async fn read_image(
        &self,
        image: &Reference,
        labels: &Labels,
        lineage: &Lineage,
        facts: &mut Facts<'_>,
    ) -> anyhow::Result<Pulled> {
        let mut pulled = read_pulled(&self.daemons, labels).await?;
        if !self.needs_whole_images {
            pulled.rest_on(&lineage.unpacked_base());
        }
        let routes = self.daemons.routes().clone();
        let unrenewable = blocking::run(move || Ok(routes.unrenewable())).await?;
        facts.is_unrenewable = unrenewable.contains(image);
        facts.is_unreachable = self.pulls.is_unreachable(image.registry());
        Ok(pulled)
    }

    /// Builds the bootstrap of an eStargz layer on that of its parent.
    async fn index_estargz(&self, layer: &Layer, labels: &Labels, parent: Option<&Record>) -> Tried<Replacement> {
        let table = layer.table.as_ref().ok_or(NotLazy::Off)?;
        if self.daemons.routes().loses_access(labels, &table.layer).await {
            tracing::info!(
                layer = table.layer,
                "an eStargz layer is unpacked: its password cannot be renewed"
            );
            return Err(NotLazy::Unrenewable);
        }
        let below = parent.map(|parent| self.layout.upper(parent.id).join(bootstrap::PATH));
        let built = self.indexer.index(table, labels, below).await;
        built.map(Replacement::Estargz).map_err(|error| {
            let error = full_text(&error);
            tracing::warn!(
                layer = table.layer,
                error,
                "an eStargz layer is unpacked instead of read lazily"
            );
            NotLazy::Failed(error)
        })
    }

    /// Returns the layer's part of what its pull has staged, or stages now. The rest is kept for the layers above.
    async fn take_staged(&self, way: Way, attempt: &Attempt<'_>, pull: &mut Pull) -> Tried<Replacement> {
        let position = attempt.pulled.position;
        let staged = match pull.staged.take() {
            Some(staged) if position < staged.count => staged,
            _ => Arc::new(self.stage(way, attempt).await?),
        };
        pull.staged = (position + 1 < staged.count).then(|| staged.clone());
        pull.last = attempt.labels.get(labels::TARGET).cloned();
        Ok(Replacement::Staged(staged, position))
    }

    async fn stage(&self, way: Way, attempt: &Attempt<'_>) -> Tried<Staged> {
        let began = Instant::now();
        let outcome = match way {
            Way::Signed => signed::stage(attempt).await,
            Way::Attached => attached::stage(attempt).await.map(|staged| ("its Nydus image", staged)),
            Way::Cluster => cluster::stage(attempt)
                .await
                .map(|staged| ("the cluster's index", staged)),
            // Another pull of the same image has staged only lower layers.
            Way::Staged | Way::NydusData | Way::Estargz => Err(NotLazy::OnlyLower.into()),
        };
        let (source, staged) = outcome.inspect_err(|error| {
            if let Some(SourceError::Deadline { .. }) = error.downcast_ref() {
                self.pulls.count_timeout(attempt.image.registry());
            }
        })?;

        // Only unpacked layers give a 32-bit program the inode numbers of overlayfs. On a lazy layer it is too late for
        // that, and nydusd makes them small.
        let directory = staged.path().to_owned();
        if !is_lazy(attempt.parent) && blocking::run(move || bootstrap::has_32_bit_program(&directory)).await? {
            return Err(NotLazy::Program32);
        }
        tracing::info!(
            image = attempt.image.to_string(),
            source,
            layers = staged.count - attempt.pulled.position,
            took = ?began.elapsed(),
            "layers of a plain image are read lazily"
        );
        Ok(staged)
    }

    /// Logs why the first unpacked layer of a pull is not lazy, and keeps that for its Event and for `doctor`.
    fn note_unpacked(&self, pull: &mut Pull, image: &Reference, reason: NotLazy, is_on_lazy: bool) {
        log_not_lazy(image, &reason, is_on_lazy);
        if matches!(reason, NotLazy::IndexRepository(..)) {
            self.skipped.lookups.note_index_failure();
        }
        pull.reason = Some(reason.clone());
        pull.unsaved = (!is_on_lazy && reason != NotLazy::Off).then_some(reason);
    }

    /// Commits a layer that needs no download, and returns the `AlreadyExists` that containerd expects.
    pub(super) async fn supply(
        self: &Arc<Self>,
        target: String,
        key: String,
        parent: String,
        mut labels: Labels,
        replacement: Replacement,
        is_confirmed: bool,
    ) -> SnapshotError {
        // The label tells later calls that the layer is lazy, and of which kind.
        let (mark, is_top) = match &replacement {
            Replacement::Data => (None, false),
            Replacement::Estargz(_) => (Some("true"), false),
            Replacement::Staged(staged, position) => (Some(labels::SKIPPED), position + 1 == staged.count),
        };
        labels.extend(mark.map(|mark| (labels::STARGZ_LAYER.to_owned(), mark.to_owned())));
        let name = target.clone();
        let supplied = blocking::on(self, move |this| {
            let mut made = None;
            let leftover = this.meta.supply(&name, &key, &parent, &labels, |id| {
                made = Some(id);
                this.place(id, &replacement, is_confirmed)
            })?;
            if let Some(id) = leftover {
                this.directories.discard_or_warn(id);
            }
            made.filter(|_| is_top).map_or(Ok(None), |id| this.meta.by_id(id))
        });

        // The topmost lazy layer of an unconverted image is mounted at once, so that its first container need not wait.
        match supplied.await {
            Ok(Some(top)) => self.daemons.mount_ahead(&top),
            Ok(None) => {}
            Err(error) => return error,
        }
        tracing::debug!(target, "layer download skipped");
        SnapshotError::AlreadyExists(target)
    }

    fn place(&self, id: u64, replacement: &Replacement, is_confirmed: bool) -> Result<()> {
        self.directories.make_directories(id, Kind::Committed, None)?;
        if is_confirmed && !matches!(replacement, Replacement::Data) {
            pulls::mark_confirmed(&self.layout, id)?;
        }
        match replacement {
            Replacement::Data => Ok(()),
            Replacement::Estargz(temp) => {
                let path = self.layout.upper(id).join(bootstrap::PATH);
                make_directory(path.parent().expect("it is below the snapshot"), 0o755)?;
                temp.put(&path).map_err(SnapshotError::io("placing", &path))
            }
            Replacement::Staged(staged, position) => staged
                .link(*position, &self.layout, id)
                .map_err(SnapshotError::io("filling", self.layout.snapshot(id))),
        }
    }
}

fn below(parent: Option<&Record>) -> Below {
    match parent.map(|parent| &parent.labels) {
        None => Below::Nothing,
        Some(labels) if labels::is_skipped(labels) => Below::Skipped,
        Some(labels) if labels::content(labels) == Content::Indexed => Below::Estargz,
        Some(_) => Below::Other,
    }
}

fn is_lazy(parent: Option<&Record>) -> bool {
    parent.is_some_and(|parent| labels::content(&parent.labels) != Content::Files)
}

fn log_not_lazy(image: &Reference, reason: &NotLazy, is_on_lazy: bool) {
    let what = if is_on_lazy {
        "the upper layers of an image are unpacked"
    } else {
        "a plain image is not read lazily"
    };
    if reason.is_fault() {
        tracing::warn!(%image, reason = reason.to_string(), "{what}");
    } else {
        tracing::info!(%image, reason = reason.to_string(), "{what}");
    }
}
