//! `nydusify check`: checks that an image can be run and has the files of another.
//!
//! The manifest of a Nydus image must have what the snapshotter needs, and its bootstrap must be valid, with all of its
//! blobs in the manifest. Unconverted layers must match their digests and unpack. If a source is given, every file of both
//! images is read and compared.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use nydus_host::private;
use nydus_rafs::Bootstrap;
use nydus_registry::registry::Reference;
use nydus_registry::store::Bucket;

use super::copy;
use super::source::artifact;
use super::source::files;
use super::source::layer::{BuildContext, Input};
use super::transfer::fetch::{self, FetchedManifest, PlatformFilter, SplitLayers, diff_ids};
use super::transfer::location::Location;
use super::transfer::progress::Progress;
use super::transfer::readback;
use super::transfer::store::Blobs;
use crate::oci::{Descriptor, Index, names};
use crate::recipe::Recipe;
use crate::verify::{CompareMode, compare_lists};

/// The arguments of [`check`].
#[derive(Debug)]
pub struct Request {
    /// The location of the image.
    pub place: Location,
    /// The image.
    pub target: Reference,
    /// The image to compare with, and its location.
    pub source: Option<(Location, Reference)>,
    /// The platforms to select from an index.
    pub wanted: PlatformFilter,
    /// A directory for temporary files.
    pub work_dir: PathBuf,
}

/// The object stores with the blobs of the two images, where their registries do not have them.
#[derive(Debug, Default)]
pub struct Stores {
    /// That of the source.
    pub source: Option<Bucket>,
    /// That of the image.
    pub target: Option<Bucket>,
}

/// The result of a successful check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// An unconverted image whose layers match their digests and unpack.
    Unconverted,
    /// The manifest and bootstrap are valid.
    Sound,
    /// The image also equals its source; holds the number of entries compared.
    Same(u64),
}

/// Verifies each wanted platform of the target, and compares it with the source if there is one. Fails at the first
/// violation.
pub async fn check(request: &Request, stores: &Stores, progress: &Progress) -> anyhow::Result<Verdict> {
    let (found, index) = fetch::images(&request.place, &request.target, &request.wanted).await?;
    save_documents(&request.place, &found, index.as_ref(), &request.work_dir.join("target")).await?;

    // Of an original and its Nydus image in one index, the Nydus image is meant.
    let platform = |found: &FetchedManifest| found.descriptor.platform.as_ref().map(ToString::to_string);
    let has_twin = |one| {
        found
            .iter()
            .any(|other| fetch::is_nydus(other) && platform(other) == platform(one))
    };
    let images: Vec<_> = found
        .iter()
        .filter(|one| fetch::is_nydus(one) || !has_twin(one))
        .collect();
    let checked: Vec<_> = images.iter().map(|image| image.descriptor.clone()).collect();
    if let Some(omitted) = copy::omissions(index.as_ref(), &checked) {
        tracing::warn!("not checked in the target's index: {omitted}");
    }

    let mut verdict = Verdict::Unconverted;
    let mut source_index = None;
    let mut compared = Vec::new();
    for image in images {
        let wanted = match &image.descriptor.platform {
            Some(platform) => PlatformFilter::Platforms(vec![platform.clone()]),
            None => request.wanted.clone(),
        };
        let source = match &request.source {
            None => None,
            Some((origin, name)) => {
                let (found, index) = fetch::images(origin, name, &wanted).await?;
                // If the source has both kinds for this platform, its original image is the reference.
                let source = found
                    .into_iter()
                    .min_by_key(fetch::is_nydus)
                    .context("the source has no image")?;
                let dir = request.work_dir.join("source");
                save_documents(origin, std::slice::from_ref(&source), index.as_ref(), &dir).await?;
                compared.push(source.descriptor.clone());
                source_index = index;
                Some((origin, source))
            }
        };
        verdict = match (verdict, check_image(request, stores, image, source, progress).await?) {
            (Verdict::Same(before), Verdict::Same(entries)) => Verdict::Same(before + entries),
            (before, Verdict::Unconverted) => before,
            (_, verdict) => verdict,
        };
    }

    if let Some(omitted) = copy::omissions(source_index.as_ref(), &compared) {
        tracing::warn!("not compared in the source's image index: {omitted}");
    }
    Ok(verdict)
}

/// Checks one platform's manifest and bootstrap, and compares its configuration and files with those of `source`.
async fn check_image(
    request: &Request,
    stores: &Stores,
    image: &FetchedManifest,
    source: Option<(&Location, FetchedManifest)>,
    progress: &Progress,
) -> anyhow::Result<Verdict> {
    let location = &request.place;
    let blobs = Blobs::of(location, stores.target.as_ref());
    let SplitLayers { nydus, unconverted } = fetch::split_layers(image)?;
    let config = image_config(location, image).await?;
    if !nydus.is_empty() {
        manifest(image, &config, nydus).context("the manifest is not that of a nydus image")?;
    }
    if let Some((origin, source)) = &source {
        let wanted = image_config(origin, source).await?;
        compare_runtime_config(&config, &wanted).context("the image's configuration differs from the source's")?;
    }
    let boot = match nydus.last() {
        Some(layer) => Some(bootstrap((location, &blobs), layer, nydus).await?),
        None => None,
    };
    let build = BuildContext::for_digests(boot.as_ref().map(Recipe::of).unwrap_or_default(), &request.work_dir)?;

    // Without a source, the unconverted layers are only read, which shows that they are intact.
    let Some((origin, source)) = source else {
        let (_, inputs) = Input::all(location, image).await?;
        files::of_layers(&build, location, None, &inputs, progress).await?;
        return Ok(if boot.is_some() {
            Verdict::Sound
        } else {
            Verdict::Unconverted
        });
    };

    let source_blobs = Blobs::of(origin, stores.source.as_ref());
    let mut expected = files::of_image(&build, (origin, &source_blobs), &source, progress)
        .await
        .context("reading the source")?;
    let algorithm = build.recipe.algorithm;

    // This mode ignores times and the root's attributes, which upstream's builder does not keep.
    let mode = CompareMode::Established;
    // Files can be compared by the digests of their chunks, unless they share packs, as in Nydus 3.
    let is_uniform =
        |boot: &Bootstrap<_>| boot.version() != 7 && boot.blobs().iter().all(|blob| blob.algorithm == algorithm);
    let compared = match boot.filter(|boot| unconverted.is_empty() && !fetch::is_nydus(&source) && is_uniform(boot)) {
        // The usual case needs no room for the blobs: they are verified as they arrive.
        Some(boot) => {
            let concurrency = build.pool.threads();
            let compared = readback::compare(&blobs, boot, expected, (algorithm, mode), concurrency, HashMap::new());
            compared.await.map(|(entries, _)| entries)
        }
        // Otherwise the files of the target are read and hashed in the same way as the source's.
        None => {
            let mut found = files::of_image(&build, (location, &blobs), image, progress).await?;
            compare_lists(&mut found, &mut expected, mode).map_err(Into::into)
        }
    };
    Ok(Verdict::Same(compared.context("the image differs from the source")?))
}

/// Reads a bootstrap, and checks that its blobs exist, and are among `layers` unless they are in a store.
async fn bootstrap(
    (location, blobs): (&Location, &Blobs),
    layer: &Descriptor,
    layers: &[Descriptor],
) -> anyhow::Result<Bootstrap<Vec<u8>>> {
    let boot = readback::any_bootstrap(location, layer)
        .await
        .context("the bootstrap cannot be read")?;
    let mut listed: Vec<&str> = layers.iter().map(|layer| layer.digest.as_str()).collect();
    listed.extend(layers.iter().filter_map(|layer| copy::unlisted_original(layer, layers)));
    for blob in boot.blobs() {
        let digest = format!("sha256:{}", blob.id);
        if matches!(blobs, Blobs::Beside(_)) && !listed.contains(&digest.as_str()) {
            bail!(
                "the bootstrap refers to blob {digest}, and the manifest does not name it; if it is in an object \
                 store, add --target-backend-type"
            );
        }
        blobs
            .size(&digest)
            .await
            .with_context(|| format!("the bootstrap needs blob {digest}"))?;
    }
    Ok(boot)
}

/// Saves manifests, configurations and bootstraps in `dir`, where scripts expect them after a check.
async fn save_documents(
    location: &Location,
    found: &[FetchedManifest],
    index: Option<&Index>,
    dir: &Path,
) -> anyhow::Result<()> {
    let write = |name: &str, bytes: &[u8]| {
        let path = dir.join(name);
        let result = private::create_dir(path.parent().unwrap_or(dir)).and_then(|()| private::write(&path, bytes));
        result.with_context(|| format!("writing {}", path.display()))
    };

    for image in found {
        let bootstrap = fetch::split_layers(image)?.nydus.last();
        let kind = if bootstrap.is_some() { "nydus" } else { "oci" };
        let config = image_config(location, image).await?;
        write(
            &format!("{kind}_manifest.json"),
            &serde_json::to_vec_pretty(&image.manifest)?,
        )?;
        write(&format!("{kind}_config.json"), &serde_json::to_vec_pretty(&config)?)?;
        if let Some(index) = index {
            write(&format!("{kind}_index.json"), &serde_json::to_vec_pretty(index)?)?;
        }
        if let Some(layer) = bootstrap {
            let members = readback::members(location, layer)
                .await
                .context("the bootstrap cannot be read")?;
            private::tighten(&dir.join("nydus_bootstrap"));
            for (name, bytes) in members {
                write(&format!("nydus_bootstrap/{name}"), &bytes)?;
            }
        }
    }
    Ok(())
}

/// Returns the configuration of an image, or the one that a conversion gives an artifact, whose own need not be JSON.
async fn image_config(location: &Location, found: &FetchedManifest) -> anyhow::Result<serde_json::Value> {
    match artifact::is_artifact(&found.manifest) {
        true => artifact::config(&found.descriptor),
        false => fetch::config(location, &found.manifest.config).await,
    }
}

/// Checks what the snapshotter needs in a manifest whose Nydus part is `layers`.
fn manifest(found: &FetchedManifest, config: &serde_json::Value, layers: &[Descriptor]) -> anyhow::Result<()> {
    diff_ids(config, found.manifest.layers.len())?;
    for layer in &layers[..layers.len().saturating_sub(1)] {
        if layer.media_type != names::NYDUS_BLOB {
            bail!(
                "layer {} has the media type {}, not {}",
                layer.digest,
                layer.media_type,
                names::NYDUS_BLOB
            );
        }
        if !layer.annotations.contains_key(names::ANNOTATION_BLOB) {
            bail!("layer {} lacks the annotation {}", layer.digest, names::ANNOTATION_BLOB);
        }
    }
    Ok(())
}

/// Compares the runtime configurations.
fn compare_runtime_config(image: &serde_json::Value, source: &serde_json::Value) -> anyhow::Result<()> {
    let run = |config: &serde_json::Value| {
        let mut run = config.get("config").cloned().unwrap_or_default();
        // A Windows setting that Docker writes inconsistently.
        run.as_object_mut().map(|run| run.remove("ArgsEscaped"));
        run
    };
    let found = run(image);
    let wanted = run(source);
    if found != wanted {
        bail!("it is {found}, the source's is {wanted}");
    }
    Ok(())
}
