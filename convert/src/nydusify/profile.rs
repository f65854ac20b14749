//! `nydusify profile`: attaches a startup profile to an image in a registry. No data is copied.
//!
//! A Nydus image gets the profile as one more file of its bootstrap layer, so that every copy has it. An unconverted
//! image keeps its digest, and gets the profile in the artifact of its signed index.

mod bundle;
mod container;
mod converted;
mod recording;

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use nydus_rafs::Bootstrap;
use nydus_rafs::profile::{self, MAX_CHUNKS, MAX_SIZE, Run};
use nydus_registry::registry::Reference;
use nydus_registry::signed_index::SigningKey;
use serde_json::Value;

use super::index;
use super::transfer::fetch::{self, FetchedManifest, NydusImages, PlatformFilter};
use super::transfer::location::Location;
use super::transfer::progress::Progress;
use crate::image::index::BOOTSTRAP;
use crate::oci::{Index, Platform};
use crate::prefetch::file_list::PrefetchFile;
use crate::prefetch::profile::{inherit, of_list};
use crate::spool::scratch_dir;
pub use container::{Container, Volume};
pub use recording::Recording;

/// The arguments of [`attach`].
#[derive(Debug)]
pub struct Request {
    /// The image.
    pub image: Reference,
    /// Its repository.
    pub location: Location,
    /// The platform to select from an index.
    pub wanted: PlatformFilter,
    /// Signs for an unconverted image.
    pub key: Option<SigningKey>,
    /// The tag of a Nydus image with the profile, in place of the image's own.
    pub tag: Option<String>,
    /// Where the profile comes from.
    pub source: Source,
    /// An existing directory for temporary files.
    pub work_dir: PathBuf,
}

/// Where a profile comes from.
#[derive(Debug)]
pub enum Source {
    /// A container of the image, on this machine.
    Start(Box<Recording>),
    /// Files that a start has read elsewhere.
    Files(Vec<PrefetchFile>),
    /// The profile of an earlier version, with its repository.
    Earlier(Reference, Location),
}

/// What [`attach`] has done.
#[derive(Debug)]
pub struct Attached {
    /// The digest that the image's name has now.
    pub digest: String,
    /// The chunks in the profile.
    pub chunks: usize,
    /// Their stored bytes.
    pub bytes: u64,
    /// The other platforms of an unconverted image that have no signed index of the key.
    pub unindexed: Vec<Platform>,
}

/// Makes the profile of one platform, and replaces any that it has.
///
/// # Errors
///
/// If the source yields none of the image's chunks, or a read or push fails. The image is then as it was.
pub async fn attach(request: &Request, progress: &Progress) -> anyhow::Result<Attached> {
    let document = fetch::document(&request.location, request.image.target()).await?;
    let (found, image_index) = select(request, &request.location, document.clone()).await?;
    let scratch = scratch_in(&request.work_dir)?;
    let config = fetch::config(&request.location, &found.manifest.config).await?;

    // `make` runs once either branch below has put the bootstrap into `scratch`. It leaves the profile's number of
    // chunks and stored bytes in `extent`.
    let mut extent = (0, 0);
    let mut make = async || {
        let image = crate::image::open(&scratch.path().join(BOOTSTRAP))?;
        let run = make_run(request, &image, scratch.path(), &config, progress).await?;
        extent = (run.len(), stored_bytes(&image, &run)?);
        anyhow::Ok(profile::encode(&[run]))
    };

    // A Nydus image is rewritten to hold its profile. An unconverted image gets it in the artifact with its indexes.
    let mut unindexed = Vec::new();
    let digest = if fetch::is_nydus(&found) {
        let tag = request.tag.as_deref().or(request.image.tag());
        let tag = tag.context("the profile gives a Nydus image a new digest: name its tag with --tag")?;
        let members = converted::unpack(&request.location, &found, scratch.path()).await?;
        let profile = make().await?;
        converted::replace(request, (&document, tag), &found, config.clone(), members, profile).await?
    } else {
        ensure!(
            request.tag.is_none(),
            "an unconverted image keeps its digest and its tags: omit --tag"
        );
        let publisher = index::Publisher::new(&request.image, &request.location, key(request)?, progress)?;
        if let Some(image_index) = &image_index {
            unindexed = publisher.unindexed_beside(&found, image_index).await?;
        }
        publisher
            .index(&found, &config, scratch.path(), async || make().await.map(Some))
            .await?;
        document.digest.clone()
    };

    Ok(Attached {
        digest,
        chunks: extent.0,
        bytes: extent.1,
        unindexed,
    })
}

fn key(request: &Request) -> anyhow::Result<&SigningKey> {
    request
        .key
        .as_ref()
        .context("it is not converted, so its profile belongs to a signed index: give --key")
}

fn scratch_in(work_dir: &Path) -> anyhow::Result<tempfile::TempDir> {
    let scratch = std::path::absolute(work_dir).and_then(|work_dir| scratch_dir("nydusify-profile-", &work_dir));
    scratch.with_context(|| format!("writing to the work directory {}", work_dir.display()))
}

/// An index may have an original and a Nydus image for one platform. A key is only for the original.
async fn select(
    request: &Request,
    location: &Location,
    document: nydus_registry::registry::Manifest,
) -> anyhow::Result<(FetchedManifest, Option<Index>)> {
    let (found, image_index) = fetch::select(location, document, &request.wanted, NydusImages::Include).await?;
    let found = found
        .into_iter()
        .min_by_key(|found| fetch::is_nydus(found) == request.key.is_some());
    let found = found.context("it has no image")?;
    if !fetch::is_nydus(&found) {
        fetch::reject_artifact(&found.manifest)?;
    }
    Ok((found, image_index))
}

/// Returns the chunks that a start reads, in order, from a recording, a file list or an earlier image's profile.
/// `directory` has the bootstrap `image` and its chunk tables.
async fn make_run(
    request: &Request,
    image: &Bootstrap<Vec<u8>>,
    directory: &Path,
    config: &Value,
    progress: &Progress,
) -> anyhow::Result<Run> {
    let mut run = match &request.source {
        Source::Start(recording) => of_list(image, &recording.run(&request.location, directory, config).await?)?,
        Source::Files(files) => of_list(image, files)?,
        Source::Earlier(name, location) => {
            let earlier = earlier(request, name, location, progress).await;
            let (earlier, runs) = earlier.with_context(|| format!("reading the profile of {name}"))?;
            inherit(&earlier, &profile::ranks(runs), image)?
        }
    };
    ensure!(
        !run.is_empty(),
        "it has none of the files in the profile, or no digests of their chunks"
    );
    if run.len() >= MAX_CHUNKS {
        tracing::warn!(
            "a profile has at most {MAX_CHUNKS} chunks; nodes fetch what the start reads after them on demand"
        );
        run.truncate(MAX_CHUNKS);
    }
    Ok(run)
}

/// Returns the bootstrap and the profile of an earlier version.
async fn earlier(
    request: &Request,
    name: &Reference,
    location: &Location,
    progress: &Progress,
) -> anyhow::Result<(Bootstrap<Vec<u8>>, Vec<Run>)> {
    let (found, _) = select(request, location, fetch::document(location, name.target()).await?).await?;
    let scratch = scratch_in(&request.work_dir)?;
    if fetch::is_nydus(&found) {
        converted::unpack(location, &found, scratch.path()).await?;
    } else {
        index::Publisher::new(name, location, key(request)?, progress)?
            .download(&found, scratch.path())
            .await?;
    }
    let bytes = match nydus_host::input::read(&scratch.path().join(profile::FILE_NAME), MAX_SIZE) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => bail!("it has none: record a start instead"),
        read => read?,
    };
    let runs = profile::decode(&bytes).context("it is damaged: record a start instead")?;
    Ok((crate::image::open(&scratch.path().join(BOOTSTRAP))?, runs))
}

fn stored_bytes(image: &Bootstrap<Vec<u8>>, run: &Run) -> anyhow::Result<u64> {
    let wanted: HashSet<_> = run.iter().collect();
    // Chunks of a gzip stream or a batch share their stored bytes.
    let mut ranges = HashSet::new();
    for (blob, _) in (0u16..).zip(image.blobs()) {
        image.visit_chunks(blob, |chunk| {
            if profile::key(&chunk).is_some_and(|key| wanted.contains(&key)) {
                ranges.insert((blob, chunk.stored));
            }
        })?;
    }
    Ok(ranges
        .iter()
        .fold(0, |sum, (_, stored)| sum.saturating_add(stored.end - stored.start)))
}
