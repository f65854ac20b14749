//! Fetches whole layers, into containerd's content store, a snapshot or the index builder.
//!
//! Its callers say which blob they want, and from which [`Source`]. It opens the route, lets one task at a time read a
//! blob from a repository, and checks the digest.

mod transfer;

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use nydus_host::private;
use nydus_node::containerd::Containerd;
use nydus_node::labels::{self, Content, Labels};
use nydus_node::layout::Layout;
use nydus_node::scratch::Scratch;
use nydus_registry::{Route, RouteOptions, SourceError, Urgency};
use tokio::sync::{OnceCell, OwnedMutexGuard};

use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::Record;
use crate::repositories::Description;
use crate::status::SnapshotError;
use crate::turns::Turns;
pub(super) use transfer::{Pace, Transfer};

/// containerd's default for a pull.
pub(super) const CONCURRENT_BLOBS: usize = 3;
/// The first and the longest delay after a failure.
pub(super) const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(300));

/// Where layers are read, and with which credential. All its layers share one route, which is opened for the first.
pub(super) struct Source {
    place: Place,
    route: OnceCell<Route>,
}

pub(super) enum Place {
    /// Every place from which nydusd may read the layers of this lazy snapshot.
    Snapshot(Record),
    /// The same, beginning with the copies on this node.
    LocalSnapshot(Record),
    /// The repository in these labels, with the credential of its running pull.
    Pull(Labels),
    /// The repository in these labels, with the best credential that the node has for it.
    Repository(Labels),
}

impl From<Place> for Source {
    fn from(place: Place) -> Self {
        let route = OnceCell::new();
        Self { place, route }
    }
}

/// A downloaded blob, which is deleted on drop.
pub(super) struct Download {
    pub(super) path: PathBuf,
    _directory: Scratch,
}

#[derive(Debug)]
pub(super) struct Fetcher {
    layout: Layout,
    daemons: Daemons,
    /// By repository and blob, so that one tenant's slow registry holds up no other.
    reads: Turns<(Option<String>, String)>,
    /// The blobs that containerd is storing. It refuses a second writer.
    pub(super) writes: Turns<String>,
}

impl Fetcher {
    pub(super) fn new(layout: Layout, daemons: Daemons) -> Self {
        Self {
            layout,
            daemons,
            reads: Turns::default(),
            writes: Turns::default(),
        }
    }

    /// Waits until no other task reads this blob from the source's repository.
    pub(super) async fn take_turn(&self, source: &Source, blob: &str) -> OwnedMutexGuard<()> {
        let labels = match &source.place {
            Place::Snapshot(record) | Place::LocalSnapshot(record) => &record.labels,
            Place::Pull(labels) | Place::Repository(labels) => labels,
        };
        let repository = labels::reference(labels).map(|image| image.name());
        self.reads.take((repository, blob.to_owned())).await
    }

    async fn route<'s>(&self, source: &'s Source) -> Result<&'s Route> {
        let routes = self.daemons.routes();
        let options = RouteOptions::default();
        let open = async {
            match &source.place {
                Place::Snapshot(record) => routes.route(record, options).await,
                Place::LocalSnapshot(record) => routes.route(record, options).await.inspect(Route::prefer_local),
                Place::Pull(labels) => routes.route_for_pull(labels, options).await,
                Place::Repository(labels) => routes.route_to_repository(labels.clone()).await,
            }
        };
        source.route.get_or_try_init(|| Box::pin(open)).await
    }

    /// Waits until a source has sent the first byte of a blob.
    pub(super) async fn reach(&self, source: &Source, blob: &str) -> Result<()> {
        let route = self.route(source).await?;
        route.read(&blob.parse()?, 0..1, Urgency::Demand).await?;
        Ok(())
    }

    /// Fetches a blob into a temporary file. Without a `size`, the source is asked for that.
    pub(super) async fn to_file(&self, source: &Source, blob: &str, size: Option<u64>, pace: Pace) -> Result<Download> {
        let route = self.route(source).await?.clone();
        let download = self.new_file(blob)?;
        let blob = blob.parse()?;
        let size = match size {
            Some(size) => size,
            None => route.size(&blob).await?,
        };
        let transfer = Transfer {
            route,
            blob,
            size,
            pace,
        };
        transfer.to_file(&download.path).await?;
        Ok(download)
    }

    fn new_file(&self, blob: &str) -> Result<Download> {
        let directory = Scratch::new(&self.layout.index())?;
        Ok(Download {
            path: directory.path().join(blob),
            _directory: directory,
        })
    }

    /// Fetches a layer into the content store, if that lacks it and would keep it.
    pub(super) async fn to_content_store(
        &self,
        source: &Source,
        containerd: &Containerd,
        namespace: &str,
        layer: &Description,
        pace: Pace,
    ) -> Result<()> {
        let Some(blob) = &layer.blob else { return Ok(()) };
        let _read = self.take_turn(source, blob).await;
        if !is_missed(containerd, namespace, &layer.manifest, blob).await? {
            return Ok(());
        }
        let download = self.to_file(source, blob, None, pace).await?;
        let file = tokio::fs::File::open(&download.path).await?;
        let _write = self.writes.take(blob.clone()).await;
        containerd
            .write_blob(namespace, &format!("sha256:{blob}"), file)
            .await?;
        tracing::info!(
            namespace,
            layer = blob,
            "a skipped layer was fetched into the content store"
        );
        Ok(())
    }

    /// Puts a blob of the lazy image `top` among the downloads of the snapshot `owner`, where nothing evicts it. It is
    /// taken from `stored` if one of those files has its name.
    pub(super) async fn to_snapshot(
        &self,
        source: &Source,
        top: &Record,
        owner: u64,
        blob: String,
        stored: &[PathBuf],
    ) -> Result<()> {
        let directory = self.layout.downloads(owner);
        let kept = directory.join(&blob);
        let _read = self.take_turn(source, &blob).await;
        let exists = tokio::fs::try_exists(&kept).await;
        if exists.map_err(SnapshotError::io("inspecting", &kept))? {
            return Ok(());
        }

        let download = match stored.iter().find(|file| file.ends_with(&blob)) {
            Some(file) => {
                let copy = self.new_file(&blob)?;
                let copied = link_or_copy(file, &copy.path).await;
                copied.with_context(|| format!("copying {}", file.display()))?;
                copy
            }
            None => self.fetch_for_image(source, top, &blob).await?,
        };
        let keep = move || {
            private::create_dir(&directory)?;
            fs::rename(&download.path, directory.join(blob))?;
            drop(download);
            File::open(&directory)?.sync_all()
        };
        let outcome = blocking::spawn(keep).await?;
        Ok(outcome.map_err(SnapshotError::io("creating", &kept))?)
    }

    /// The snapshot `top` may have been made for an image that has the same files in other blobs, which `source` lacks.
    async fn fetch_for_image(&self, source: &Source, top: &Record, blob: &str) -> Result<Download> {
        let is_indexed = labels::content(&top.labels) == Content::Indexed;
        match self.to_file(source, blob, None, Pace::AWAITED).await {
            Err(error) if is_indexed && error.downcast_ref().is_some_and(SourceError::is_missing) => {
                let others = Place::Snapshot(top.clone()).into();
                let fix = "it shares lazy layers with an image that cannot be read, so remove both from the node";
                self.to_file(&others, blob, None, Pace::AWAITED).await.context(fix)
            }
            fetched => fetched,
        }
    }
}

/// Whether the content store lacks a layer of `manifest`, and would keep it.
pub(super) async fn is_missed(containerd: &Containerd, namespace: &str, manifest: &str, blob: &str) -> Result<bool> {
    let digest = format!("sha256:{blob}");
    if containerd.has_blob(namespace, &digest).await? {
        return Ok(false);
    }
    // With `discard_unpacked_layers` no label of the manifest holds the layer, so containerd would delete it again.
    let labels = containerd.labels(namespace, manifest).await?;
    Ok(labels.values().any(|held| *held == digest))
}

async fn link_or_copy(from: &Path, to: &Path) -> io::Result<()> {
    let Err(error) = tokio::fs::hard_link(from, to).await else {
        return Ok(());
    };
    tracing::debug!(%error, "cannot link a blob of containerd's content store; copying it");
    tokio::fs::copy(from, to).await?;
    tokio::fs::File::open(to).await?.sync_all().await
}
