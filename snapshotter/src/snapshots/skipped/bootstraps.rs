//! Gives a skipped layer a bootstrap of its own when another image ends or goes on there. At first, only the topmost
//! layer of an image has one.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use anyhow::{Context as _, Result};
use nydus_host::input;
use nydus_node::jobs;
use nydus_node::labels::{self, Labels};
use nydus_node::layout::Layout;
use nydus_node::unconverted::layers::{base_of, chain_ids};
use nydus_node::unconverted::within;
use nydus_registry::Urgency;

use super::builder::Builder;
use super::copies::{IndexJob, LayerCopy};
use super::files::{READ_TIMEOUT, Staged, image_directory, image_of, index_in, read_layers};
use super::read_pulled;
use crate::blocking;
use crate::daemons::{Daemons, bootstrap};
use crate::meta::{Meta, Record};
use crate::turns::Turns;

#[derive(Debug)]
pub(crate) struct Bootstraps {
    pub(super) layout: Layout,
    pub(super) meta: Arc<Meta>,
    pub(super) daemons: Daemons,
    pub(super) builder: Arc<Builder>,
    /// The snapshots whose bootstrap is being made or checked.
    pub(super) merges: Turns<u64>,
}

impl Bootstraps {
    /// Makes the bootstrap of a skipped layer, unless it has one. The work goes on if the caller leaves, and its next
    /// call joins it. `above` are the labels of a new snapshot on it.
    pub(crate) async fn complete(self: &Arc<Self>, record: &Record, above: Option<&Labels>) -> Result<()> {
        let id = record.id;
        let directory = blocking::on(self, move |this| image_directory(&this.layout, id)).await?;
        let path = directory.join(bootstrap::FILE_NAME);
        if tokio::fs::try_exists(&path).await.unwrap_or(false) {
            return Ok(());
        }
        let own = self.clone();
        let record = record.clone();
        let pull = above
            .filter(|labels| labels.contains_key(labels::MANIFEST_DIGEST))
            .cloned();
        let task = jobs::spawn(async move {
            let _turn = own.merges.take(record.id).await;
            if tokio::fs::try_exists(&path).await? {
                Ok(())
            } else {
                own.make_bootstrap(record, pull, &directory).await
            }
        });
        task.await?
    }

    /// Returns a bootstrap with all files of the skipped layer `record`, if its own lacks those of the base.
    pub(super) async fn whole_image(&self, record: &Record) -> Result<Option<Staged>> {
        let mut layers = read_layers(&self.layout, record).await?;
        if base_of(&layers) == 0 {
            return Ok(None);
        }
        for layer in &mut layers {
            layer.is_unpacked = false;
        }
        let staged = Staged::new(&self.builder.scratch, &layers).await?;
        self.builder
            .merge(&layers, &self.layout.snapshot(record.id), &staged.image())
            .await?;
        Ok(Some(staged))
    }

    /// Returns a layer of the image that is being pulled with these labels. containerd lists that only afterwards.
    async fn copy_in_pull(&self, labels: &Labels, position: usize) -> Result<LayerCopy> {
        let layers = read_pulled(&self.daemons, labels).await?.layers;
        let layer = layers.into_iter().nth(position).context("its manifest is too short")?;
        Ok(LayerCopy {
            route: self
                .daemons
                .routes()
                .route_for_pull(labels, within(READ_TIMEOUT))
                .await?,
            digest: layer.digest,
            size: layer.size,
        })
    }

    /// Gives a skipped layer its own bootstrap, so that another image can stand on it. Missing
    /// layer indexes are built first, which reads those layers whole.
    async fn make_bootstrap(self: &Arc<Self>, record: Record, pull: Option<Labels>, directory: &Path) -> Result<()> {
        let snapshot = self.layout.snapshot(record.id);
        let mut layers = read_layers(&self.layout, &record).await?;
        let staged = Staged::new(&self.builder.scratch, &layers).await?;
        for (position, layer) in layers.iter_mut().enumerate() {
            let index = index_in(&snapshot, &layer.digest);
            let new = staged.index(&layer.digest);
            if tokio::fs::try_exists(&index).await? {
                continue;
            }
            tracing::info!(
                layer = layer.digest,
                size = layer.size,
                "reading a skipped layer, on which another image stands"
            );
            let route = self.daemons.routes().route(&record, within(READ_TIMEOUT)).await?;

            // The image that is being pulled has the layer too, but the route cannot know it before containerd lists
            // it.
            let mut pulled = None;
            if let Some(labels) = &pull {
                match self.copy_in_pull(labels, position).await {
                    Ok(copy) => pulled = Some(copy),
                    Err(error) => {
                        tracing::debug!(error = format!("{error:#}"), "the pull is no source of a skipped layer");
                    }
                }
            }

            let job = IndexJob {
                layer,
                urgency: Urgency::Demand,
                output: &new,
                other: None,
            };
            let built = self.builder.index_any_copy(&job, &route, pulled).await?;
            built.require_index()?;
            tokio::fs::File::open(&new).await?.sync_data().await?;
            tokio::fs::rename(&new, index_in(&snapshot, &built.layer)).await?;

            // The index may have been built from another blob with the same diff ID.
            layer.digest = built.layer;
        }

        self.builder.merge(&layers, &snapshot, &staged.image()).await?;
        let image = staged.image();
        let this = self.clone();
        blocking::run(move || this.link_tables(&record, &image)).await?;
        let staged = staged.sync().await?;
        Ok(tokio::fs::rename(staged.image(), directory).await?)
    }

    /// Replaces the chunk tables in `directory` by hard links to those of the image that `record` was skipped for, which
    /// are several times as large as the bootstrap. Blocks.
    fn link_tables(&self, record: &Record, directory: &Path) -> Result<()> {
        let ids = chain_ids(&image_of(&self.layout, record)?.0);
        for (_, other) in self.meta.select(|it| it.is_lazy() && ids.contains(&it.chain_id))? {
            let theirs = image_directory(&self.layout, other.id)?;
            for entry in fs::read_dir(directory)?.collect::<io::Result<Vec<_>>>()? {
                let link = directory.with_file_name("link");
                if input::if_exists(fs::hard_link(theirs.join(entry.file_name()), &link))?.is_none() {
                    continue;
                }
                // The names in an attached image prove nothing.
                let has_size = fs::symlink_metadata(&link)?.len() == entry.metadata()?.len();
                if has_size && fs::read(&link)? == fs::read(entry.path())? {
                    fs::remove_file(entry.path())?;
                    fs::hard_link(&link, entry.path())?;
                }
                fs::remove_file(link)?;
            }
        }
        Ok(())
    }
}
