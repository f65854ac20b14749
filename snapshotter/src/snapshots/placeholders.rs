//! Gets the files of skipped data layers before anything ordinary rests on them.
//!
//! An annotation is enough to have a layer skipped as Nydus data, and containerd then reuses the empty snapshot for
//! every image with its chain ID. So that snapshot is only a placeholder. Below a bootstrap it is never read. Whatever
//! else needs it has it filled first:
//!
//! - The Prepare of an ordinary layer above it first tries the manifest of that pull.
//! - The end of a pull by kubelet, or a new image record, that has added no layer first tries that image's manifests.
//! - A container, a view, a client without labels, or a fill whose first source has failed tries all manifests of the
//!   namespace that have the layer, side by side.
//!
//! containerd's images only say where to fetch. If they are wrong or missing, a start may fail, but no file is wrong.

mod filler;
mod step;

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use nydus_containerd::Status;
use nydus_control::timeouts::RUNTIME_REQUEST;
use nydus_host::sync::lock;
use nydus_host::text;
use nydus_node::containerd::{CRI_NAMESPACE, Containerd, Target};
use nydus_node::jobs;
use nydus_node::labels::{self, Content, Labels};
use nydus_node::names::record_name;
use nydus_registry::registry::Reference;

use super::Result;
use super::directories::Directories;
use super::fetcher::Fetcher;
use super::lineage::{Link, is_chain_id};
use super::lower::LazyImages;
use crate::blocking;
use crate::daemons::Daemons;
use crate::meta::{Meta, Summary};
use crate::repositories::descriptions::{self, by_manifest};
use crate::repositories::origins::{self, Origin};
use crate::repositories::{ScannedImage, chain_id};
use crate::status::SnapshotError;
use filler::{Filler, LayerSource};

/// How long a Prepare waits.
const PATIENCE: Duration = RUNTIME_REQUEST;
/// The same if the image service will wait instead. An open Prepare holds up containerd's garbage collection, and
/// behind that all starts.
const BRIEF_PATIENCE: Duration = Duration::from_secs(2);
/// The failed sources that a message names.
const MAX_NAMED: usize = 3;
/// containerd shows no snapshotter the password of a client, but a client can put the layer into the content store.
const ADVICE: &str = "pull the image that needs it again; if only your client has its password, first log in to \
     its registry as root, or run `ctr content fetch`";

/// A fill that goes on if its callers leave. The error is its message.
type Fill = Shared<BoxFuture<'static, std::result::Result<(), String>>>;

/// Where a Prepare leaves its fill for the pulls of one image.
type Handover = Mutex<Option<Fill>>;

#[derive(Debug)]
pub(crate) struct Placeholders {
    meta: Arc<Meta>,
    daemons: Daemons,
    filler: Arc<Filler>,
    /// By the names that the image service is pulling.
    pulls: Mutex<HashMap<String, Weak<Handover>>>,
}

/// A snapshot whose visible placeholders are to be filled.
struct Need {
    containerd: Containerd,
    namespace: String,
    top: Link,
    /// Whether blobs of the type of Nydus data are sources too.
    reads_data: bool,
}

/// A pull through the image service.
pub(crate) struct AwaitedPull {
    handover: Arc<Handover>,
    awaited: Option<Fill>,
}

impl AwaitedPull {
    /// Waits for the fill that has made containerd's pull fail, if there is one. Returns whether the pull is to be
    /// repeated.
    pub(crate) async fn wait_for_fill(&mut self) -> Result<bool> {
        let fill = lock(&self.handover).clone();
        let Some(fill) = fill.filter(|fill| !self.awaited.as_ref().is_some_and(|awaited| awaited.ptr_eq(fill))) else {
            return Ok(false);
        };
        self.awaited = Some(fill.clone());
        fill.await.map(|()| true).map_err(SnapshotError::Image)
    }
}

impl Placeholders {
    pub(super) fn new(directories: Directories, images: LazyImages, fetcher: Arc<Fetcher>) -> Self {
        let meta = directories.meta.clone();
        let daemons = images.daemons.clone();
        Self {
            meta,
            daemons,
            filler: Arc::new(Filler::new(directories, images, fetcher)),
            pulls: Mutex::default(),
        }
    }

    /// Ends the downloads for a placeholder that was removed.
    pub(super) fn note_removal(&self) {
        self.filler.changes.send_replace(());
    }

    /// Fills the visible placeholders of `parent`, for a new snapshot with these labels. `pull` is its manifest, if
    /// that is known. A placeholder is the empty snapshot of a layer that was taken for Nydus data.
    pub(super) async fn fill_for(
        self: &Arc<Self>,
        namespace: Option<&str>,
        parent: &Link,
        labels: &Labels,
        pull: Option<Origin>,
    ) -> Result<()> {
        let need = self.need(namespace, parent, false).await?;
        let image = pull.as_ref().and_then(|origin| origin.image.as_ref());
        let handover = image.and_then(|image| lock(&self.pulls).get(&record_name(image))?.upgrade());
        let fill = self.spawn_fill(need, pull.map(|origin| (origin, labels.clone())));

        // An open Prepare holds up containerd's garbage collection. So if the pull came through the image service, this
        // call waits only briefly, and hands the fill over to that service, which waits and repeats the pull.
        let Some(handover) = handover else {
            return wait(parent, fill, PATIENCE).await;
        };
        let outcome = wait(parent, fill.clone(), BRIEF_PATIENCE).await;
        if matches!(outcome, Err(SnapshotError::Unavailable(_))) {
            *lock(&handover) = Some(fill);
        }
        outcome
    }

    /// Fills the layers of an image of raw tars. `top` is the layer below its bootstrap.
    pub(super) async fn fill_raw_tars(self: &Arc<Self>, namespace: Option<&str>, top: &Link) -> Result<()> {
        let need = self.need(namespace, top, true).await?;
        wait(top, self.spawn_fill(need, None), PATIENCE).await
    }

    async fn need(&self, namespace: Option<&str>, top: &Link, reads_data: bool) -> Result<Need> {
        let containerd = self.daemons.repositories().client_patiently().await;
        let Some((containerd, namespace)) = containerd.zip(namespace) else {
            let why = "only containerd can unpack it, so check containerd.address";
            return Err(SnapshotError::Image(failure(top, why)));
        };
        Ok(Need {
            containerd,
            namespace: namespace.to_owned(),
            top: top.clone(),
            reads_data,
        })
    }

    /// Starts to fetch the files of the empty snapshots in `need`, from the `first` manifest with the labels of its
    /// pull. If that fails, all other images that have the layer are tried side by side.
    fn spawn_fill(self: &Arc<Self>, need: Need, first: Option<(Origin, Labels)>) -> Fill {
        let this = self.clone();
        let task = jobs::spawn(async move {
            let mut failures = Vec::new();
            let tried = first.as_ref().map(|(origin, _)| origin.identity());
            let own = first.as_ref().and_then(|(origin, _)| origin.image.clone());
            if this.race(&need, first.into_iter().collect(), &mut failures).await {
                return Ok(());
            }
            match this.all_origins(&need, own).await {
                Ok(origins) => {
                    let is_new = |origin: &Origin| Some(origin.identity()) != tried;
                    let others = origins.into_iter().filter(is_new);
                    let others = others.map(|origin| (origin, Labels::new())).collect();
                    let race = this.race(&need, others, &mut failures);
                    // A pull whose own source has failed must not wait for another tenant's slow one without end.
                    let has_served = match tried {
                        Some(_) => tokio::time::timeout(PATIENCE, race).await.unwrap_or(false),
                        None => race.await,
                    };
                    if has_served {
                        return Ok(());
                    }
                }
                Err(error) => failures.push(("other images".to_owned(), error.full_text())),
            }
            let reasons = summarize(&failures);
            Err(failure(&need.top, &format!("{reasons}; {ADVICE}")))
        });
        task.map(|ended| ended.unwrap_or_else(|error| Err(error.to_string())))
            .boxed()
            .shared()
    }

    /// `own` is the image of the pull that has the need.
    async fn all_origins(&self, need: &Need, own: Option<Reference>) -> Result<Vec<Origin>> {
        let mut pulled = Vec::from_iter(own);
        for (name, handover) in lock(&self.pulls).iter() {
            if handover.strong_count() > 0 {
                pulled.extend(name.parse::<Reference>().ok());
            }
        }
        let images = self.daemons.repositories().require_images().await?;
        origins::of_layer(&need.containerd, &need.namespace, &need.top.chain_id, &images, &pulled)
            .await
            .map_err(unanswered)
    }

    /// Tries manifests side by side, and returns whether one has served. Adds the names of the others to `failures`,
    /// with the reasons.
    async fn race(&self, need: &Need, manifests: Vec<(Origin, Labels)>, failures: &mut Vec<(String, String)>) -> bool {
        let spawn = |(origin, pull): (Origin, Labels)| {
            let name = origin.name();
            let source = LayerSource {
                containerd: need.containerd.clone(),
                namespace: need.namespace.clone(),
                origin,
                pull,
            };
            let task = jobs::spawn(self.filler.clone().fill(need.top.key.clone(), source, need.reads_data));
            task.map(move |ended| {
                ended
                    .unwrap_or_else(|error| Err(error.into()))
                    .map_err(|error| (name, error))
            })
        };
        let mut tasks: FuturesUnordered<_> = manifests.into_iter().map(spawn).collect();
        while let Some(outcome) = tasks.next().await {
            let Err((name, error)) = outcome else { return true };
            failures.push((name, text::report(&*error)));
        }
        false
    }

    /// Announces a pull through the image service. Its Prepare waits only briefly from now on.
    pub(crate) fn await_pull(&self, image: &Reference) -> AwaitedPull {
        let mut pulls = lock(&self.pulls);
        pulls.retain(|_, handover| handover.strong_count() > 0);
        let name = record_name(image);
        let handover = pulls.get(&name).and_then(Weak::upgrade).unwrap_or_default();
        pulls.insert(name, Arc::downgrade(&handover));
        // A fill that has ended before this pull says nothing about it.
        let awaited = lock(&handover).clone().filter(|fill| fill.peek().is_some());
        AwaitedPull { handover, awaited }
    }

    /// Fills the placeholders of an image that kubelet has just pulled. containerd makes no call if the image adds no
    /// layer.
    pub(crate) async fn fill_pulled(self: &Arc<Self>, image: &Reference) -> Result<()> {
        let Some(containerd) = self.daemons.repositories().client().await else {
            return Ok(());
        };
        let name = record_name(image);
        let read = async {
            let Some(digest) = containerd.target(CRI_NAMESPACE, &name).await? else {
                return Ok(Vec::new());
            };
            let layers = descriptions::read(&containerd, CRI_NAMESPACE, &digest).await?.layers;
            origins::of_image(&containerd, CRI_NAMESPACE, &name, &digest, &layers).await
        };
        match read.await {
            Ok(origins) => self.fill_image(&containerd, CRI_NAMESPACE, origins).await,
            Err(status) => {
                tracing::warn!(
                    %image,
                    error = status.message(),
                    "containerd does not describe an image; its layers are examined at its start"
                );
                Ok(())
            }
        }
    }

    /// Fetches the files for each manifest of an image whose topmost snapshot is a placeholder, which was left empty
    /// because it was taken for Nydus data. containerd reuses such a snapshot without a call, so no Prepare fills it.
    async fn fill_image(
        self: &Arc<Self>,
        containerd: &Containerd,
        namespace: &str,
        origins: Vec<Origin>,
    ) -> Result<()> {
        for origin in origins {
            let Some(top) = origin.layers.last().map(|layer| layer.chain_id.clone()) else {
                continue;
            };
            // A skipped layer has its chain ID as its name, with a suffix if that was taken.
            let prefix = top.clone();
            for (key, record) in blocking::on(&self.meta, move |meta| meta.starting_with(&prefix)).await? {
                if labels::content(&record.labels) == Content::Data && chain_id(&key, &record) == top {
                    let top = Link {
                        is_base: false,
                        key,
                        chain_id: top.clone(),
                        record,
                    };
                    let need = Need {
                        containerd: containerd.clone(),
                        namespace: namespace.to_owned(),
                        top,
                        reads_data: false,
                    };
                    let fill = self.spawn_fill(need, Some((origin.clone(), Labels::new())));
                    fill.await.map_err(SnapshotError::Image)?;
                }
            }
        }
        Ok(())
    }

    /// Fills the images of all other clients as soon as containerd records them, while their registries are still in
    /// reach. Each is tried once; after a failure, its next container tries again. Runs until the snapshotter stops.
    pub(crate) async fn keep_filling(self: Arc<Self>) {
        let mut changes = self.daemons.repositories().changes();
        let mut tried = HashSet::new();
        while jobs::idle(changes.changed()).await.is_ok() {
            let Some(containerd) = changes.borrow_and_update().clone() else {
                continue;
            };
            if let Err(error) = self.fill_new_images(&containerd, &mut tried).await {
                tracing::warn!(
                    error = error.full_text(),
                    "cannot look for images that end in a skipped data layer"
                );
            }
        }
    }

    /// Starts to fill each image whose topmost layer is a placeholder, unless it was `tried` in the previous round. A
    /// placeholder is the empty snapshot of a layer that was taken for Nydus data. containerd reuses it without a call.
    async fn fill_new_images(self: &Arc<Self>, containerd: &Containerd, tried: &mut HashSet<Target>) -> Result<()> {
        let chain_id_of =
            |it: &Summary| (it.content == Content::Data && is_chain_id(&it.key)).then(|| it.chain_id.clone());
        let placeholders = blocking::on(&self.meta, move |meta| meta.summarize(chain_id_of)).await?;
        let placeholders = HashSet::<String>::from_iter(placeholders);
        if placeholders.is_empty() {
            return Ok(());
        }
        let ends_in_one = |image: &&ScannedImage| {
            by_manifest(&image.layers)
                .filter_map(<[_]>::last)
                .any(|top| placeholders.contains(&*top.chain_id))
        };
        let images = self.daemons.repositories().scanned_images().await?;
        let earlier = std::mem::take(tried);
        for image in images.iter().filter(ends_in_one) {
            let target = &image.target;
            if !tried.insert(target.clone()) || earlier.contains(target) {
                continue;
            }
            let namespace = target.namespace.clone();
            let origins = origins::of_image(containerd, &namespace, &image.name, &target.digest, &image.layers)
                .await
                .map_err(unanswered)?;
            let this = self.clone();
            let containerd = containerd.clone();
            jobs::spawn(async move {
                if let Err(error) = this.fill_image(&containerd, &namespace, origins).await {
                    tracing::warn!(
                        error = error.full_text(),
                        "an image is incomplete; its next container tries again"
                    );
                }
            });
        }
        Ok(())
    }
}

/// Names the first sources that have failed, each with its reason.
fn summarize(failures: &[(String, String)]) -> String {
    if failures.is_empty() {
        return "no image of the namespace has it".to_owned();
    }
    let named = failures.iter().take(MAX_NAMED);
    Vec::from_iter(named.map(|(name, why)| format!("from {name}: {why}"))).join("; ")
}

async fn wait(top: &Link, fill: Fill, patience: Duration) -> Result<()> {
    match tokio::time::timeout(patience, fill).await {
        Ok(outcome) => outcome.map_err(SnapshotError::Image),
        Err(_) => Err(SnapshotError::Unavailable(failure(
            top,
            "it is still being fetched, so try again",
        ))),
    }
}

fn failure(top: &Link, why: &str) -> String {
    format!(
        "the layer {} or one below it was skipped as Nydus data, and its files are missing: {why}",
        top.chain_id
    )
}

#[expect(clippy::needless_pass_by_value, reason = "it is passed to map_err")]
fn unanswered(status: Status) -> SnapshotError {
    SnapshotError::Unavailable(format!("cannot ask containerd about its images: {}", status.message()))
}
