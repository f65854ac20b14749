//! Gives placeholders the files of their layers, from one manifest.
//!
//! containerd unpacks the layer, so the files are those of any other pull. They are put in place only if the diff ID is
//! right. No lock is held while a blob arrives from another source, because one tenant's slow registry must not hold up
//! the next tenant.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail, ensure};
use containerd_snapshots::api::types::Mount;
use nydus_node::containerd::Containerd;
use nydus_node::labels::{self, Content, Labels};
use nydus_node::layout::Layout;
use nydus_node::scratch::Scratch;
use tokio::sync::watch;

use super::step::{self, Step};
use crate::blocking;
use crate::meta::{Kind, Meta};
use crate::repositories::Description;
use crate::repositories::origins::Origin;
use crate::snapshots::directories::{Directories, make_directory};
use crate::snapshots::fetcher::{Fetcher, Pace, Place};
use crate::snapshots::lineage::{self, Lineage, Link};
use crate::snapshots::lower::{LazyImages, Use};
use crate::snapshots::pulls;
use crate::status::SnapshotError;
use crate::turns::Turns;

#[derive(Debug)]
pub(super) struct Filler {
    layout: Layout,
    meta: Arc<Meta>,
    directories: Directories,
    images: LazyImages,
    fetcher: Arc<Fetcher>,
    /// The placeholders whose files are being put in place.
    placing: Turns<u64>,
    /// Signals that a placeholder was filled or removed.
    pub(super) changes: watch::Sender<()>,
}

/// A manifest, and the containerd that has it.
#[derive(Debug, Clone)]
pub(super) struct LayerSource {
    pub(super) containerd: Containerd,
    pub(super) namespace: String,
    pub(super) origin: Origin,
    /// The labels of its pull, which may have a credential. They are empty if that has ended.
    pub(super) pull: Labels,
}

impl LayerSource {
    /// Returns the labels that say where one of its layers comes from, and with which credential.
    fn labels_of(&self, layer: &Description) -> Labels {
        let mut labels = self.pull.clone();
        labels.retain(|label, _| labels::ORIGIN.contains(&label.as_str()));
        labels.extend(self.origin.labels_of(layer));
        labels.insert(labels::TARGET.to_owned(), layer.chain_id.clone());
        labels
    }
}

impl Filler {
    pub(super) fn new(directories: Directories, images: LazyImages, fetcher: Arc<Fetcher>) -> Self {
        let Directories { layout, meta } = directories.clone();
        Self {
            layout,
            meta,
            directories,
            images,
            fetcher,
            placing: Turns::default(),
            changes: watch::Sender::default(),
        }
    }

    /// Fills the placeholders among the visible layers of the snapshot `top`. With `reads_data`, also from blobs of the
    /// type of Nydus data.
    ///
    /// It also succeeds if `top` is removed meanwhile: a pull that is repeated then unpacks its layers itself.
    pub(super) async fn fill(self: Arc<Self>, top: String, source: LayerSource, reads_data: bool) -> Result<()> {
        loop {
            let lineage = match self.lineage(&top).await {
                Err(SnapshotError::NotFound(_)) => return Ok(()),
                lineage => lineage?,
            };
            match step::next(lineage.visible(), &source.origin.layers) {
                Step::Done => return Ok(()),
                Step::Lacking { layer } => bail!("its manifest lacks the layer {}", lineage.0[layer].chain_id),
                // Another image has stated this chain ID as its lowest layer, so the snapshots below must be inserted
                // first.
                Step::Extend { layer, position } => self.extend(&lineage.0[layer], &source, position).await?,
                Step::Unpack { layer, position } => {
                    let described = &source.origin.layers[position];
                    ensure!(
                        reads_data || !described.is_nydus_blob,
                        "a data layer of a Nydus image has no files of its own: use the image's topmost layer, \
                         its bootstrap"
                    );
                    let link = &lineage.0[layer];
                    // A failure does not count if another source has filled the layer meanwhile.
                    if let Err(error) = self.fill_one(link, described, &source).await
                        && self.is_placeholder(link.record.id).await?
                    {
                        return Err(error);
                    }
                }
            }
        }
    }

    async fn lineage(self: &Arc<Self>, top: &str) -> Result<Lineage, SnapshotError> {
        let top = top.to_owned();
        blocking::on(self, move |this| Lineage::read(&this.meta, &this.layout, &top)).await
    }

    /// Puts placeholders for the lowest `count` layers of the manifest below `link`.
    async fn extend(self: &Arc<Self>, link: &Link, source: &LayerSource, count: usize) -> Result<()> {
        let placeholder = |layer: &Description| {
            let mut labels = source.labels_of(layer);
            labels.insert(labels::NYDUS_BLOB.to_owned(), "true".to_owned());
            labels
        };
        let layers = source.origin.layers[..count].iter().map(placeholder).collect();
        let key = link.key.clone();
        let insert = move |this: &Self| {
            this.meta.insert_below(&key, layers, |id| {
                this.directories.make_directories(id, Kind::Committed, None)
            })
        };
        Ok(blocking::on(self, insert).await?)
    }

    /// Downloads a layer unless containerd has it, has containerd unpack it, and puts the files into the placeholder.
    /// Also succeeds if another source has filled the placeholder meanwhile, or it was removed.
    async fn fill_one(self: &Arc<Self>, link: &Link, layer: &Description, source: &LayerSource) -> Result<()> {
        let containerd = &source.containerd;
        let namespace = &source.namespace;
        let image = source.origin.image.as_ref();
        let id = link.record.id;
        let described = layer.blob.clone().zip(layer.size);
        let (blob, size) = described.context("its manifest lacks a layer's digest or size")?;
        let digest = format!("sha256:{blob}");

        let repository = Place::Repository(source.labels_of(layer)).into();
        let download = async {
            let turn = self.fetcher.take_turn(&repository, &blob).await;
            if !self.is_placeholder(id).await? || containerd.has_blob(namespace, &digest).await? {
                return Ok((turn, None));
            }
            let image = image.with_context(|| format!("containerd lacks its layer {digest}"))?;
            tracing::info!(%image, layer = blob, size, "fetching a layer that another image has announced as Nydus data");
            let download = self.fetcher.to_file(&repository, &blob, Some(size), Pace::AWAITED);
            anyhow::Ok((turn, Some(download.await?)))
        };
        let (_read, download) = tokio::select! {
            biased;
            filled = self.until_filled(id) => return filled,
            downloaded = download => downloaded?,
        };

        let _write = self.fetcher.writes.take(blob).await;
        if !self.is_placeholder(id).await? {
            return Ok(());
        }

        let scratch = Scratch::new(&self.layout.index())?;
        let below = self.lineage(&link.record.parent).await?;
        let files = scratch.path().join("fs");
        let mount = self.mount(&files, &below).await?;
        let unpack = async {
            if let Some(download) = download {
                let file = tokio::fs::File::open(&download.path).await?;
                containerd.write_blob(namespace, &digest, file).await?;
            }
            anyhow::Ok(containerd.unpack(namespace, &digest, size, mount).await?)
        };
        let diff_id = containerd.holding(namespace, &digest, unpack).await??;
        ensure!(
            diff_id == layer.diff_id,
            "its layer {digest} does not match its diff ID"
        );

        // Of several sources, only the first puts its files in place.
        let _placing = self.placing.take(id).await;
        if self.is_placeholder(id).await? {
            let link = link.clone();
            let labels = source.labels_of(layer);
            blocking::on(self, move |this| this.place(&files, &link, &below, labels)).await?;
            // This ends the downloads of the other sources, which wait in `until_filled`.
            self.changes.send_replace(());
            self.images.daemons.repositories().rescan();
        }
        Ok(())
    }

    async fn is_placeholder(&self, id: u64) -> Result<bool> {
        let record = blocking::on(&self.meta, move |meta| meta.by_id(id)).await?;
        Ok(record.is_some_and(|record| labels::content(&record.labels) == Content::Data))
    }

    async fn until_filled(&self, id: u64) -> Result<()> {
        let mut changes = self.changes.subscribe();
        while self.is_placeholder(id).await? {
            changes.changed().await?;
        }
        Ok(())
    }

    /// Creates the directory `files`, and returns the mount that a Prepare on the layers `below` would give it.
    async fn mount(self: &Arc<Self>, files: &Path, below: &Lineage) -> Result<Mount> {
        let chain = below.lower_layers(Kind::Active)?;
        let mut lowers = Vec::from_iter(chain.local.iter().map(|id| self.layout.upper(*id)));
        let mut served = None;
        if let Some(image) = chain.image {
            let (owner, lower) = self
                .images
                .serve(image, &below.records(), None, Use::New(&Labels::new()))
                .await?;
            served = Some(owner);
            lowers.push(lower.directory);
            lowers.extend(chain.base.iter().map(|id| self.layout.upper(*id)));
        }
        let upper = files.to_owned();
        let work = files.with_file_name("work");
        let directories = [upper.clone(), work.clone()];
        blocking::on(self, move |this| {
            for directory in &directories {
                make_directory(directory, 0o755)?;
            }
            let (user, group) = this.directories.root_owner(None, &chain, served)?.unzip();
            std::os::unix::fs::lchown(&upper, user, group).map_err(SnapshotError::io("changing the owner of", &upper))
        })
        .await?;

        Ok(writable_mount(files, &work, &lowers))
    }

    /// Moves the unpacked `files` into the placeholder, and gives it the `labels` of their source. Blocks.
    fn place(&self, files: &Path, link: &Link, below: &Lineage, mut labels: Labels) -> Result<(), SnapshotError> {
        let content = lineage::content_of(files, &below.0)?;
        // Only a bootstrap may have been unpacked while the layers below it are still empty.
        if content != Content::Bootstrap && below.has_placeholders() {
            return Err(SnapshotError::Image(format!(
                "its layer {} is announced as a Nydus bootstrap, and is none",
                link.chain_id
            )));
        }
        let upper = self.layout.upper(link.record.id);
        // The record must not get to the disk before the files.
        let sync = |path: &Path| Ok::<_, io::Error>(nix::unistd::syncfs(File::open(path)?)?);
        sync(files).map_err(SnapshotError::io("writing", files))?;
        match fs::rename(files, &upper) {
            // A kill has left the same files there, just before their record.
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            renamed => renamed.map_err(SnapshotError::io("filling", &upper))?,
        }

        // The mark spares new containers the check that the layer was pulled from the repository in its labels.
        pulls::mark_confirmed(&self.layout, link.record.id)?;
        let snapshot = self.layout.snapshot(link.record.id);
        File::open(&snapshot)
            .and_then(|directory| directory.sync_all())
            .map_err(SnapshotError::io("writing", &snapshot))?;
        labels::set_unpacked(&mut labels, content);
        self.meta.relabel(&link.key, labels).map(drop)
    }
}

/// Returns a mount that writes to `files`: an overlay on `lowers`, or a bind mount if there are none.
fn writable_mount(files: &Path, work: &Path, lowers: &[PathBuf]) -> Mount {
    let files = files.to_string_lossy().into_owned();
    let (kind, source, options) = if lowers.is_empty() {
        ("bind", files, vec!["rw".to_owned(), "rbind".to_owned()])
    } else {
        let lowers = Vec::from_iter(lowers.iter().map(|path| path.to_string_lossy())).join(":");
        let options = vec![
            format!("workdir={}", work.to_string_lossy()),
            format!("upperdir={files}"),
            format!("lowerdir={lowers}"),
        ];
        ("overlay", "overlay".to_owned(), options)
    };
    Mount {
        r#type: kind.to_owned(),
        source,
        options,
        ..Mount::default()
    }
}
