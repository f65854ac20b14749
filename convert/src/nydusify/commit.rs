//! `nydusify commit`: makes a Nydus image of a container.
//!
//! The container is paused only while its changes are copied into a tar in the work directory. That tar is then
//! converted as one more layer of the container's image, whose Nydus blobs are reused.

mod changes;
mod containerd;

use std::fs::File;
use std::io::{BufWriter, Seek as _};
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail, ensure};
use nydus_rafs::Algorithm;
use nydus_rafs::codec::Search;
use nydus_registry::registry::Reference;
use tokio::sync::oneshot;

use super::convert::conversion::Conversion;
use super::convert::{self, Metrics};
use super::source::layer::BuildContext;
use super::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use super::transfer::location::Location;
use super::transfer::progress::Progress;
use super::transfer::push::Destination;
use super::transfer::store::{Blobs, Store};
use crate::oci::names;
use crate::recipe::Recipe;
pub use changes::PathRule;
pub use containerd::Container;
use containerd::TaskState;

/// The arguments of [`commit`].
#[derive(Debug)]
pub struct Request {
    /// The container.
    pub container: Container,
    /// The location of its image.
    pub origin: Location,
    /// The target image; must be a tag.
    pub target: Reference,
    /// The location of the target.
    pub destination: Location,
    /// The object store with the blobs of its image, which receives the new one.
    pub store: Option<Store>,
    /// The paths to add whole, or to leave out.
    pub paths: Vec<PathRule>,
    /// The limit of commits in an image.
    pub maximum_times: usize,
    /// An existing directory for spool files.
    pub work_dir: PathBuf,
}

/// Commits a container, pushes the image and returns its digest. If `shutdown` completes first, the container is
/// resumed.
///
/// # Errors
///
/// If the container's image is no longer in its registry, its files cannot be read, a push fails, or the pushed image
/// differs.
pub async fn commit(
    request: &Request,
    progress: &Progress,
    shutdown: impl Future<Output = ()>,
) -> anyhow::Result<String> {
    let Request { container, target, .. } = request;
    ensure!(
        target.digest().is_none(),
        "the target {target} names a digest; name a tag"
    );
    let mut shutdown = pin!(shutdown);
    let image = until(&mut shutdown, image_of(container, &request.origin)).await?;

    // The bootstrap layer's annotation lists one blob for each earlier commit.
    let earlier = fetch::split_layers(&image)?
        .nydus
        .last()
        .and_then(|layer| layer.annotations.get(names::ANNOTATION_COMMIT_BLOBS));
    let times = earlier.map_or(0, |blobs| blobs.split(',').count());
    if times >= request.maximum_times {
        bail!("its image has {times} commits, which is the limit: raise --maximum-times, or build the image anew");
    }

    // A running container is paused so that its files do not change while they are copied.
    let task = container.task().await?;
    let root = task.map(|(pid, _)| PathBuf::from(format!("/proc/{pid}/root")));
    let pauses = matches!(task, Some((_, TaskState::Running)));
    let reading = async {
        if pauses {
            container.pause().await?;
            tracing::info!("container paused; copying its changes");
        }
        until(&mut shutdown, spool_changes(request, root)).await
    };
    let changes = reading.await;
    if pauses {
        // A pause that has timed out may still have happened.
        match container.resume().await {
            Ok(()) => tracing::info!("container resumed"),
            Err(error) if changes.is_ok() => return Err(error),
            Err(error) => tracing::error!("{error:#}"),
        }
    }
    until(&mut shutdown, push(request, image, changes?, progress)).await
}

async fn until<T>(
    shutdown: impl Future<Output = ()>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::select! {
        () = shutdown => Err(anyhow!("interrupted")),
        done = work => done,
    }
}

/// Returns the manifest whose layers are below the container's snapshot. Its tag may have moved since the pull.
async fn image_of(container: &Container, origin: &Location) -> anyhow::Result<FetchedManifest> {
    let name = container.image();

    let found = fetch::manifests(
        origin,
        container.digest.as_deref().unwrap_or(name.target()),
        &PlatformFilter::All,
        NydusImages::Include,
    );
    let (found, _) = found
        .await
        .with_context(|| format!("reading the container's image {name}"))?;

    // containerd names the parent snapshot after the chain ID of the image's layers.
    for found in found {
        let config = fetch::config(origin, &found.manifest.config).await?;
        let chain = |below, id| {
            format!(
                "sha256:{}",
                Algorithm::Sha256.digest(format!("{below} {id}").as_bytes())
            )
        };
        if fetch::diff_ids(&config, found.manifest.layers.len())?
            .into_iter()
            .reduce(chain)
            .as_ref()
            == Some(&container.parent)
        {
            return Ok(found);
        }
    }
    bail!("{name} is no longer the image that the container was created from: pull that image again under this name")
}

/// Writes the container's changes as a tar into an unnamed file.
async fn spool_changes(request: &Request, root: Option<PathBuf>) -> anyhow::Result<Arc<File>> {
    let context = |dir: &Path| format!("writing to the work directory {} (set by --work-dir)", dir.display());
    let upper = request.container.upper.clone();
    let paths = request.paths.clone();
    let work_dir = request.work_dir.clone();
    let work = move || {
        let file = tempfile::tempfile_in(&work_dir).with_context(|| context(&work_dir))?;
        let mut out = BufWriter::with_capacity(256 << 10, file);
        changes::write(&upper, root.as_deref(), &paths, &mut out)?;
        out.rewind().with_context(|| context(&work_dir))?;
        Ok(Arc::new(out.into_parts().0))
    };
    // The runtime would wait for a blocking task after an interruption.
    let (sender, spooled) = oneshot::channel();
    std::thread::Builder::new()
        .spawn(move || drop(sender.send(work())))
        .context("starting a thread")?;
    spooled
        .await
        .context("the thread that reads the container's files failed")?
}

/// Converts the tar `changes` into a layer on top of `image`, pushes and tags the result, and returns its digest.
async fn push(
    request: &Request,
    image: FetchedManifest,
    changes: Arc<File>,
    progress: &Progress,
) -> anyhow::Result<String> {
    let store = request.store.clone();
    let source_blobs = Blobs::of(&request.origin, store.as_ref().map(|store| &store.bucket));
    let request = convert::Request {
        source: request.container.image().clone(),
        origin: request.origin.clone(),
        target: request.target.clone(),
        destination: request.destination.clone(),
        wanted: PlatformFilter::All,
        recipe: Recipe {
            search: Search::Cached,
            ..Recipe::default()
        },
        work_dir: request.work_dir.clone(),
        dictionary: None,
        refer: false,
        oci: false,
        merge_platform: false,
        referrer: false,
        prefetch: Vec::new(),
        verify: true,
    };

    let mut destination = Destination::new(request.destination.clone(), request.target.clone(), &request.origin);
    destination.store = store;
    let build = BuildContext::of(&request).await?;
    let conversion = Conversion {
        request: &request,
        build,
        source_blobs: &source_blobs,
        destination: &destination,
        cache: None,
        upload_early: false,
        progress,
    };

    let converted = conversion.run(image, Some(changes), &mut Metrics::default()).await?;
    destination
        .tag(&converted.descriptor.media_type, &converted.bytes)
        .await?;
    Ok(converted.descriptor.digest)
}
