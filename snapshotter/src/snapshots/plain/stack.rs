//! The files of a skipped layer, below its snapshot's directory.
//!
//! ```text
//! layers.json    the layers of the image that it was skipped for; its chain ID says how many are its own
//! indexes/       hard links to the indexes of those, by the layer's digest
//! fs/image/      bootstrap and chunk tables. Only the topmost layer has them at first
//! on-base        the number of unpacked layers below, if overlayfs stacks the bootstrap on them. That is then in `fs/`
//! found-in       beside the bootstrap of a detected image: the digest of the image index that lists it, if one does
//! signed-by      the keys on which it rests
//! verdict        `proved` or `refuted`, once the indexes of other nodes were checked
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use nydus_control::socket::plain::Claim;
use nydus_host::{input, private};
use nydus_rafs::profile::PARTIAL_MARK as ON_BASE;
use nydus_registry::Urgency;
use serde::{Deserialize, Serialize};

use super::copies::{IndexJob, LayerCopy};
use super::signers::{self, SIGNED_BY, Signers};
use super::{PlainImages, within};
use crate::blocking;
use crate::daemons::bootstrap;
use crate::jobs;
use crate::labels::{self, Labels};
use crate::layout::Layout;
use crate::meta::Record;
use crate::names::chain;
use crate::snapshots::estargz::TempBootstrap;
use crate::status::SnapshotError;

const LAYERS: &str = "layers.json";
const INDEXES: &str = "indexes";
const FOUND_IN: &str = "found-in";
const IMAGE: &str = "image";
/// Precedes the diff ID of a layer of the base in [`LAYERS`].
const UNPACKED: &str = "unpacked ";
/// For each read of a layer that is indexed.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Digests are sha256 in hex.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Layer {
    pub(super) digest: String,
    pub(super) size: u64,
    pub(super) diff_id: String,
    /// None if the image came with a bootstrap.
    pub(super) claim: Option<Claim>,
    /// The blob of its recompressed chunks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) chunks: Option<String>,
    /// Whether its artifact is in the index repository, and not beside its image.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_apart: bool,
    /// Whether it is of the unpacked base, which the bootstrap leaves out.
    #[serde(skip)]
    pub(super) is_unpacked: bool,
}

/// Returns the number of layers in the unpacked base.
pub(super) fn base_of(layers: &[Layer]) -> usize {
    layers.iter().take_while(|layer| layer.is_unpacked).count()
}

/// Returns the same for the skipped snapshot `id`. Blocks.
pub(crate) fn unpacked_below(layout: &Layout, id: u64) -> Result<usize, SnapshotError> {
    let path = layout.snapshot(id).join(ON_BASE);
    let read = || match input::if_exists(fs::read_to_string(&path))? {
        Some(count) => count.parse().map_err(io::Error::other),
        None => Ok(0),
    };
    read().map_err(SnapshotError::io("reading", &path))
}

pub(super) fn chain_ids(layers: &[Layer]) -> Vec<String> {
    chain(layers.iter().map(|layer| format!("sha256:{}", layer.diff_id)).collect())
}

/// Returns the directory of a skipped layer's bootstrap. Blocks.
fn image_directory(layout: &Layout, id: u64) -> Result<PathBuf, SnapshotError> {
    Ok(match unpacked_below(layout, id)? {
        0 => layout.upper(id).join(IMAGE),
        _ => layout.upper(id),
    })
}

/// Returns the blobs that nydusd reads for these layers, each once.
pub(super) fn blobs_of(layers: &[Layer]) -> Vec<String> {
    smallest_first(layers, |layer| layer.chunks.as_ref().or(Some(&layer.digest)))
}

/// Returns the distinct blobs that `pick` gives, that of the smallest layer first.
pub(super) fn smallest_first(layers: &[Layer], pick: impl Fn(&Layer) -> Option<&String>) -> Vec<String> {
    let blobs = BTreeSet::from_iter(layers.iter().filter_map(|layer| Some((layer.size, pick(layer)?))));
    blobs.into_iter().map(|(_, blob)| blob.clone()).collect()
}

pub(super) fn index_in(directory: &Path, layer: &str) -> PathBuf {
    directory.join(INDEXES).join(layer)
}

/// Returns the list from which a merge makes the prefetch table. Only a staged image can have one.
pub(super) fn startup_files_in(directory: &Path) -> PathBuf {
    directory.join("startup-files")
}

/// Returns the layers up to that of a snapshot. Blocks.
pub(super) fn layers_of(layout: &Layout, record: &Record) -> Result<Vec<Layer>> {
    let (mut layers, own) = image_of(layout, record)?;
    layers.truncate(own + 1);
    Ok(layers)
}

/// Runs [`layers_of`] on a blocking thread.
pub(super) async fn read_layers(layout: &Layout, record: &Record) -> Result<Vec<Layer>> {
    let layout = layout.clone();
    let record = record.clone();
    blocking::run(move || layers_of(&layout, &record)).await
}

/// Returns all layers that were skipped with a snapshot's, and its position. Blocks.
fn image_of(layout: &Layout, record: &Record) -> Result<(Vec<Layer>, usize)> {
    let path = layout.skipped_layers(record.id);
    let bytes = input::read(&path, input::MAX_STATE).with_context(|| format!("reading {}", path.display()))?;
    let mut layers: Vec<Layer> =
        serde_json::from_slice(&bytes).with_context(|| format!("reading {}", path.display()))?;
    for layer in &mut layers {
        if let Some(diff_id) = layer.diff_id.strip_prefix(UNPACKED) {
            layer.diff_id = diff_id.to_owned();
            layer.is_unpacked = true;
        }
    }
    let ids = chain_ids(&layers);
    let own = ids.iter().position(|id| Some(id) == record.labels.get(labels::TARGET));
    let own = own.with_context(|| format!("{} lacks the snapshot's layer", path.display()))?;
    Ok((layers, own))
}

/// A skipped layer that has the bootstrap of a Nydus image.
pub(crate) struct Detected {
    /// The digest of the image index in which that was found.
    pub(crate) index: Option<String>,
}

/// Returns `None` for a skipped layer whose bootstrap is merged from indexes. Blocks.
pub(crate) fn detected(layout: &Layout, record: &Record) -> Result<Option<Detected>, SnapshotError> {
    let damaged = |error| SnapshotError::Image(format!("{error:#}: remove the image and pull it again"));
    let (layers, own) = image_of(layout, record).map_err(damaged)?;
    if own + 1 < layers.len() || layers[own].claim.is_some() {
        return Ok(None);
    }
    let path = layout.snapshot(record.id).join(FOUND_IN);
    let digest = input::if_exists(input::read(&path, input::MAX_STATE)).map_err(SnapshotError::io("reading", &path))?;
    let index = digest.map(|digest| String::from_utf8_lossy(&digest).into_owned());
    Ok(Some(Detected { index }))
}

/// The files of an image's lowest layers, until each has its snapshot.
#[derive(Debug)]
pub(crate) struct Staged {
    directory: TempBootstrap,
    digests: Vec<String>,
    pub(crate) count: usize,
    /// See [`Detected::index`].
    pub(super) found_in: Option<String>,
}

impl Staged {
    pub(super) async fn new(scratch: &Path, layers: &[Layer]) -> Result<Self> {
        Self::signed(scratch, layers, &Signers::new()).await
    }

    pub(super) async fn signed(scratch: &Path, layers: &[Layer], signers: &Signers) -> Result<Self> {
        let signers = signers::text(signers);
        let scratch = scratch.to_owned();
        let base = base_of(layers);
        let mut saved = layers.to_vec();
        for layer in &mut saved[..base] {
            layer.diff_id.insert_str(0, UNPACKED);
        }
        let text = serde_json::to_vec(&saved)?;
        let digests = layers.iter().map(|layer| layer.digest.clone()).collect();
        let directory = blocking::run(move || {
            let directory = TempBootstrap::new(&scratch)?;
            [INDEXES, IMAGE]
                .iter()
                .try_for_each(|name| private::create_dir(&directory.path().join(name)))?;
            private::write(&directory.path().join(LAYERS), text)?;
            private::write(&directory.path().join(SIGNED_BY), signers)?;
            if base > 0 {
                private::write(&directory.path().join(IMAGE).join(ON_BASE), base.to_string())?;
            }
            Ok(directory)
        });
        Ok(Self {
            directory: directory.await?,
            digests,
            count: layers.len(),
            found_in: None,
        })
    }

    pub(super) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(super) fn index(&self, layer: &str) -> PathBuf {
        index_in(self.path(), layer)
    }

    pub(super) fn image(&self) -> PathBuf {
        self.path().join(IMAGE)
    }

    /// A power cut must not leave a snapshot with partial files. They are synced together, which the file system does
    /// in one commit.
    pub(super) async fn sync(self) -> Result<Self> {
        let mut files = vec![self.path().join(LAYERS), self.path().join(SIGNED_BY)];
        for name in [INDEXES, IMAGE] {
            let mut entries = tokio::fs::read_dir(self.path().join(name)).await?;
            while let Some(entry) = entries.next_entry().await? {
                files.push(entry.path());
            }
        }
        let sync = |path: PathBuf| blocking::run(move || Ok(fs::File::open(path)?.sync_data()?));
        try_join_all(files.into_iter().map(sync)).await?;
        Ok(self)
    }

    /// Gives the new snapshot `id` the files of the layer at `position`. Blocks.
    pub(crate) fn link(&self, position: usize, layout: &Layout, id: u64) -> io::Result<()> {
        let snapshot = layout.snapshot(id);
        fs::hard_link(self.path().join(LAYERS), layout.skipped_layers(id))?;
        fs::hard_link(self.path().join(SIGNED_BY), snapshot.join(SIGNED_BY))?;
        let is_on_base = input::if_exists(fs::hard_link(self.image().join(ON_BASE), snapshot.join(ON_BASE)))?.is_some();
        private::create_dir(&snapshot.join(INDEXES))?;
        for layer in &self.digests[..=position] {
            if self.index(layer).exists() && !index_in(&snapshot, layer).exists() {
                fs::hard_link(self.index(layer), index_in(&snapshot, layer))?;
            }
        }
        let mut last_changed = snapshot.join(INDEXES);
        if position + 1 == self.count {
            if let Some(index) = &self.found_in {
                private::replace_synced(&snapshot.join(FOUND_IN), index)?;
            }
            let image = if is_on_base {
                layout.upper(id)
            } else {
                layout.upper(id).join(IMAGE)
            };
            private::create_dir(&image)?;
            for entry in fs::read_dir(self.image())? {
                entry.and_then(|entry| fs::hard_link(entry.path(), image.join(entry.file_name())))?;
            }
            last_changed = image;
        }

        // The files are synced, but not their new names. A journal commits all earlier changes with the last.
        fs::File::open(last_changed)?.sync_all()
    }
}

impl PlainImages {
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
        let staged = Staged::new(&self.tools.scratch, &layers).await?;
        self.merge(&layers, &self.layout.snapshot(record.id), &staged.image())
            .await?;
        Ok(Some(staged))
    }

    /// Returns a layer of the image that is being pulled with these labels. containerd lists that only afterwards.
    async fn copy_in_pull(&self, labels: &Labels, position: usize) -> Result<LayerCopy> {
        let layers = self.pulled(labels).await?.layers;
        let layer = layers.into_iter().nth(position).context("its manifest is too short")?;
        Ok(LayerCopy {
            route: self.route(labels, READ_TIMEOUT).await?,
            digest: layer.digest,
            size: layer.size,
        })
    }

    /// Gives a plain layer whose download was skipped its own bootstrap, so that another image can stand on it. Missing
    /// layer indexes are built first, which reads those layers whole.
    async fn make_bootstrap(self: &Arc<Self>, record: Record, pull: Option<Labels>, directory: &Path) -> Result<()> {
        let snapshot = self.layout.snapshot(record.id);
        let mut layers = read_layers(&self.layout, &record).await?;
        let staged = Staged::new(&self.tools.scratch, &layers).await?;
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
            let built = self.index_any_copy(&job, &route, pulled).await?;
            built.require_index()?;
            tokio::fs::File::open(&new).await?.sync_data().await?;
            tokio::fs::rename(&new, index_in(&snapshot, &built.layer)).await?;

            // The index may have been built from another blob with the same diff ID.
            layer.digest = built.layer;
        }

        self.merge(&layers, &snapshot, &staged.image()).await?;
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
