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

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, Result};
use futures::future::try_join_all;
use nydus_host::{input, private};
use nydus_node::labels;
use nydus_node::layout::Layout;
use nydus_node::scratch::Scratch;
use nydus_node::unconverted::layers::{Layer, base_of, chain_ids};
use nydus_node::unconverted::signed::Signers;
use nydus_rafs::profile::PARTIAL_MARK as ON_BASE;

use super::signers::{self, SIGNED_BY};
use crate::blocking;
use crate::meta::Record;
use crate::status::SnapshotError;

const LAYERS: &str = "layers.json";
const INDEXES: &str = "indexes";
const FOUND_IN: &str = "found-in";
const IMAGE: &str = "image";
/// Precedes the diff ID of a layer of the base in [`LAYERS`].
const UNPACKED: &str = "unpacked ";
/// For each read of a layer that is indexed.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the number of unpacked layers on which the skipped snapshot `id` rests. Blocks.
pub(crate) fn unpacked_below(layout: &Layout, id: u64) -> Result<usize, SnapshotError> {
    let path = layout.snapshot(id).join(ON_BASE);
    let read = || match input::if_exists(fs::read_to_string(&path))? {
        Some(count) => count.parse().map_err(io::Error::other),
        None => Ok(0),
    };
    read().map_err(SnapshotError::io("reading", &path))
}

/// Returns the directory of a skipped layer's bootstrap. Blocks.
pub(crate) fn image_directory(layout: &Layout, id: u64) -> Result<PathBuf, SnapshotError> {
    Ok(match unpacked_below(layout, id)? {
        0 => layout.upper(id).join(IMAGE),
        _ => layout.upper(id),
    })
}

pub(crate) fn index_in(directory: &Path, layer: &str) -> PathBuf {
    directory.join(INDEXES).join(layer)
}

/// Returns the list from which a merge makes the prefetch table. Only a staged image can have one.
pub(crate) fn startup_files_in(directory: &Path) -> PathBuf {
    directory.join("startup-files")
}

/// Returns the layers up to that of a snapshot. Blocks.
pub(crate) fn layers_of(layout: &Layout, record: &Record) -> Result<Vec<Layer>> {
    let (mut layers, own) = image_of(layout, record)?;
    layers.truncate(own + 1);
    Ok(layers)
}

/// Runs [`layers_of`] on a blocking thread.
pub(crate) async fn read_layers(layout: &Layout, record: &Record) -> Result<Vec<Layer>> {
    let layout = layout.clone();
    let record = record.clone();
    blocking::run(move || layers_of(&layout, &record)).await
}

/// Returns all layers that were skipped with a snapshot's, and its position. Blocks.
pub(crate) fn image_of(layout: &Layout, record: &Record) -> Result<(Vec<Layer>, usize)> {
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
    directory: Scratch,
    digests: Vec<String>,
    pub(crate) count: usize,
    /// See [`Detected::index`].
    pub(crate) found_in: Option<String>,
}

impl Staged {
    pub(crate) async fn new(scratch: &Path, layers: &[Layer]) -> Result<Self> {
        Self::signed(scratch, layers, &Signers::new()).await
    }

    pub(crate) async fn signed(scratch: &Path, layers: &[Layer], signers: &Signers) -> Result<Self> {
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
            let directory = Scratch::new(&scratch)?;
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

    pub(crate) fn path(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn index(&self, layer: &str) -> PathBuf {
        index_in(self.path(), layer)
    }

    pub(crate) fn image(&self) -> PathBuf {
        self.path().join(IMAGE)
    }

    /// A power cut must not leave a snapshot with partial files. They are synced together, which the file system does
    /// in one commit.
    pub(crate) async fn sync(self) -> Result<Self> {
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
