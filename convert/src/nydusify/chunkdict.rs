//! `nydusify chunkdict generate`: builds a dictionary image from the blobs that images share.

use std::collections::HashMap;
use std::path::PathBuf;

use anyhow::{Context as _, bail};
use nydus_rafs::BlobId;
use nydus_registry::registry::Reference;
use nydus_registry::store::Bucket;
use serde_json::json;

use super::transfer::draft::Draft;
use super::transfer::fetch::{self, PlatformFilter, bootstrap_layer};
use super::transfer::location::Location;
use super::transfer::progress::Progress;
use super::transfer::push::Destination;
use super::transfer::readback;
use super::transfer::store::Blobs;
use crate::bundle::{self, Member};
use crate::dictionary::DictionaryBuilder;
use crate::image::report;
use crate::oci::{Annotations, Descriptor, names};

/// The arguments of [`generate`].
#[derive(Debug, Clone)]
pub struct Request {
    /// Nydus images and their locations.
    pub sources: Vec<(Location, Reference)>,
    /// The dictionary; must be a tag.
    pub target: Reference,
    /// The location of the target.
    pub destination: Location,
    /// The platforms to select from indexes; each counts as an image.
    pub wanted: PlatformFilter,
    /// An existing directory for temporary files.
    pub work_dir: PathBuf,
}

/// Pushes a dictionary image of the blobs that the sources share, and returns its digest. Blobs in `store` stay there.
///
/// # Errors
///
/// If a source is not a Nydus image, the sources have different chunk settings, or a push fails.
pub async fn generate(request: &Request, store: Option<&Bucket>, progress: &Progress) -> anyhow::Result<String> {
    if request.target.digest().is_some() {
        bail!("the target {} names a digest; name a tag", request.target);
    }

    let survey = read_sources(request).await?;
    let shared = survey.builder.choose()?;
    if shared.blobs.is_empty() {
        tracing::warn!("the images have no chunk in common: the dictionary is empty");
    }

    let mut layers = Vec::new();
    for blob in &shared.blobs {
        let digest = format!("sha256:{}", blob.info.id);
        let location = survey.locations.get(&blob.info.id);
        let location = *location.context("blob not found in any source image")?;

        // A blob in an object store stays there, so it only has to exist.
        if store.is_some() {
            Blobs::of(location, store).size(&digest).await?;
            continue;
        }
        let layer = copy_blob(request, location, &digest, progress).await?;
        layers.push(layer);
    }

    let version = shared.recipe.version;
    let bundle = tokio::task::spawn_blocking({
        let work_dir = request.work_dir.clone();
        move || bundle::pack_in(&work_dir, vec![Member::bootstrap(&mut shared.write(&work_dir, &[])?)?])
    });
    let bundle = bundle.await.context("the task that writes the bootstrap failed")??;

    // Keeps only the first image's platform: a dictionary is never run.
    let mut config = json!({ "architecture": survey.config["architecture"], "os": survey.config["os"], "config": {} });
    let docker = survey.media_type == names::DOCKER_MANIFEST;
    let kinds = names::manifest_and_config(docker);

    // The target is given as its own origin, so nothing is mounted from another repository.
    let destination = Destination::new(
        request.destination.clone(),
        request.target.clone(),
        &request.destination,
    );
    let draft = Draft::complete(&destination, layers, (&bundle, None), version, docker, &mut config).await?;
    let mut annotations = Annotations::new();
    annotations.insert(names::ANNOTATION_FS_VERSION.into(), version.number().to_string());
    annotations.insert(names::ANNOTATION_BUILDER.into(), report::version());
    let (descriptor, bytes) = draft.manifest(kinds, None, annotations)?;
    destination.tag(&descriptor.media_type, &bytes).await?;
    Ok(descriptor.digest)
}

/// What the source images contribute to a dictionary.
struct Survey<'r> {
    builder: DictionaryBuilder,
    /// The location of each blob.
    locations: HashMap<BlobId, &'r Location>,
    /// The configuration of the first image.
    config: serde_json::Value,
    /// The media type of the first image's manifest.
    media_type: String,
}

/// Reads the bootstrap of each wanted platform of each source.
async fn read_sources(request: &Request) -> anyhow::Result<Survey<'_>> {
    let mut builder = DictionaryBuilder::default();
    let mut template = None;
    let mut locations: HashMap<BlobId, &Location> = HashMap::new();
    for (location, name) in &request.sources {
        let context = || format!("reading {name}");

        let (found, _) = fetch::images(location, name, &request.wanted).await?;
        let mut images = found
            .iter()
            .filter_map(|found| Some((found, bootstrap_layer(found)?)))
            .peekable();
        if images.peek().is_none() {
            bail!("{name} is not a nydus image: convert it first");
        }
        for (found, bootstrap) in images {
            let image = readback::bootstrap(location, bootstrap).await.with_context(context)?;
            for blob in image.blobs() {
                locations.entry(blob.id.clone()).or_insert(location);
            }
            let adding = tokio::task::spawn_blocking(move || builder.add(&image).map(|()| builder));
            builder = adding
                .await
                .context("the task that reads the chunks failed")?
                .with_context(|| format!("using {name}"))?;
            if template.is_none() {
                template = Some((
                    fetch::config(location, &found.manifest.config).await?,
                    found.manifest.media_type.clone(),
                ));
            }
        }
    }

    let (config, media_type) = template.context("a dictionary needs at least one image")?;
    Ok(Survey {
        builder,
        locations,
        config,
        media_type,
    })
}

/// Copies a blob from `location` to the target, and returns it as a layer.
async fn copy_blob(
    request: &Request,
    location: &Location,
    digest: &str,
    progress: &Progress,
) -> anyhow::Result<Descriptor> {
    let size = location
        .size(digest)
        .await
        .with_context(|| format!("blob {digest} is not in {location}"))?;
    let layer = Descriptor::blob(digest, size);
    let bar = progress.layer(digest, size);
    bar.set_status("copying");
    let to = Destination::new(request.destination.clone(), request.target.clone(), location);
    let sent = to.copy_blob(location, &layer, &request.work_dir).await;
    let sent = sent.with_context(|| format!("copying blob {digest}"))?;
    bar.end(if sent { "copied" } else { "was there" });
    Ok(layer)
}
