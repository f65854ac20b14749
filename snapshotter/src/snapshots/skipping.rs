//! Commits the layers whose download containerd is to skip.

use std::sync::Arc;

use super::backfill::Backfill;
use super::directories::{Directories, make_directory};
use super::estargz::{Indexer, TempBootstrap};
use super::lineage::Lineage;
use super::plain::{NotLazy, PlainImages, Staged};
use super::plan::Skip;
use super::{Result, pulls};
use crate::blocking;
use crate::daemons::{Daemons, bootstrap};
use crate::hosts::Watcher;
use crate::labels::{self, Labels};
use crate::layout::Layout;
use crate::meta::{Kind, Meta};
use crate::status::{SnapshotError, full_text};

/// What takes the place of a layer's files.
pub(super) enum Skipped {
    /// Nothing, for a placeholder.
    Data,
    Estargz(TempBootstrap),
    /// The files of its image, and its position in that.
    Plain(Arc<Staged>, usize),
}

#[derive(Debug)]
pub(super) struct Skipper {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) directories: Directories,
    pub(super) daemons: Daemons,
    /// If `None`, eStargz layers are unpacked.
    pub(super) indexer: Option<Indexer>,
    pub(super) plain: Arc<PlainImages>,
    pub(super) watcher: Arc<Watcher>,
    pub(super) backfill: Arc<Backfill>,
    /// Whether each bootstrap must have all files of its image, because a virtual machine may mount it alone.
    pub(super) needs_whole_images: bool,
}

impl Skipper {
    /// Returns why no ordinary layer with these labels is skipped, whatever index it has.
    async fn veto(self: &Arc<Self>, labels: &Labels) -> Option<NotLazy> {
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

    /// Tries one way to skip a layer; returns its chain ID and its replacement.
    pub(super) async fn skip(
        self: &Arc<Self>,
        skip: Skip,
        key: &str,
        labels: &Labels,
        lineage: &Lineage,
    ) -> Option<(String, Skipped)> {
        match skip {
            Skip::Data { target } => {
                self.daemons.start_ahead();
                Some((target, Skipped::Data))
            }
            Skip::Estargz { .. } | Skip::Plain { .. } if self.backfill.is_for_whole_image(key) => {
                tracing::debug!(key, "a layer is unpacked for Docker; see image.lazy_docker_pulls");
                None
            }
            Skip::Estargz { target, table, below } => {
                let bootstrap = self.index_estargz(&table, labels, below).await?;
                Some((target, Skipped::Estargz(bootstrap)))
            }
            Skip::Plain { target } => {
                let veto = self.veto(labels).await;
                let parent = lineage.0.first().map(|link| &link.record);
                let base = if self.needs_whole_images {
                    Vec::new()
                } else {
                    lineage.unpacked_base()
                };
                let (staged, position) = self.plain.stage(labels, parent, &base, veto).await?;
                Some((target, Skipped::Plain(staged, position)))
            }
        }
    }

    /// Builds the bootstrap of an eStargz layer on that of the snapshot `below`, if the layer may be lazy.
    async fn index_estargz(
        self: &Arc<Self>,
        table: &labels::Toc,
        labels: &Labels,
        below: Option<u64>,
    ) -> Option<TempBootstrap> {
        let below = below.map(|below| self.layout.upper(below).join(bootstrap::PATH));
        let indexer = self.indexer.as_ref()?;

        // A veto keeps any ordinary layer from being lazy. It is logged when the layer is next tried as a plain one.
        if self.veto(labels).await.is_some() {
            return None;
        }
        if self.daemons.routes().loses_access(labels, &table.layer).await {
            tracing::info!(
                layer = table.layer,
                "an eStargz layer is unpacked: its password cannot be renewed"
            );
            return None;
        }
        match indexer.index(table, labels, below).await {
            Ok(temp) => Some(temp),
            Err(error) => {
                let error = full_text(&error);
                tracing::warn!(
                    layer = table.layer,
                    error,
                    "an eStargz layer is unpacked instead of read lazily"
                );
                None
            }
        }
    }

    /// Commits a layer that needs no download, and returns the `AlreadyExists` that containerd expects.
    pub(super) async fn supply(
        self: &Arc<Self>,
        target: String,
        key: String,
        parent: String,
        mut labels: Labels,
        skipped: Skipped,
        is_confirmed: bool,
    ) -> SnapshotError {
        // The label tells later calls that the layer is lazy, and of which kind.
        let (mark, is_top) = match &skipped {
            Skipped::Data => (None, false),
            Skipped::Estargz(_) => (Some("true"), false),
            Skipped::Plain(staged, position) => (Some(labels::SKIPPED), position + 1 == staged.count),
        };
        labels.extend(mark.map(|mark| (labels::STARGZ_LAYER.to_owned(), mark.to_owned())));
        let name = target.clone();
        let supplied = blocking::on(self, move |this| {
            let mut made = None;
            let leftover = this.meta.supply(&name, &key, &parent, &labels, |id| {
                made = Some(id);
                this.place(id, &skipped, is_confirmed)
            })?;
            if let Some(id) = leftover {
                this.directories.discard_or_warn(id);
            }
            made.filter(|_| is_top).map_or(Ok(None), |id| this.meta.by_id(id))
        });

        // The topmost lazy layer of a plain image is mounted at once, so that its first container need not wait.
        match supplied.await {
            Ok(Some(top)) => self.daemons.mount_ahead(&top),
            Ok(None) => {}
            Err(error) => return error,
        }
        tracing::debug!(target, "layer download skipped");
        SnapshotError::AlreadyExists(target)
    }

    fn place(&self, id: u64, skipped: &Skipped, is_confirmed: bool) -> Result<()> {
        self.directories.make_directories(id, Kind::Committed, None)?;
        if is_confirmed && !matches!(skipped, Skipped::Data) {
            pulls::mark_confirmed(&self.layout, id)?;
        }
        match skipped {
            Skipped::Data => Ok(()),
            Skipped::Estargz(temp) => {
                let path = self.layout.upper(id).join(bootstrap::PATH);
                make_directory(path.parent().expect("it is below the snapshot"), 0o755)?;
                temp.put(&path).map_err(SnapshotError::io("placing", &path))
            }
            Skipped::Plain(staged, position) => staged
                .link(*position, &self.layout, id)
                .map_err(SnapshotError::io("filling", self.layout.snapshot(id))),
        }
    }
}
