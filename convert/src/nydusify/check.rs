//! `nydusify check`: checks that an image can be run and equals its original.
//!
//! There are three steps. The manifest must have what the snapshotter needs. The bootstrap must be valid, with all of its blobs in the
//! manifest. If the original is given, it is unpacked by the conversion's rules, and every file is read back and compared with it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, bail};
use nydus_rafs::{Compressor, Version};
use nydus_registry::private;
use nydus_registry::registry::Reference;

use super::artifact;
use super::fetch::{self, FetchedManifest, PlatformFilter, bootstrap_layer, diff_ids};
use super::layer::{self, BuildContext, CpuPriority, Input};
use super::location::Location;
use super::progress::Progress;
use super::readback;
use crate::layer::Rules;
use crate::oci::{Descriptor, Index, names};
use crate::overlay;
use crate::pack::Pool;
use crate::recipe::Recipe;
use crate::verify::{CompareMode, Inventory};

/// The arguments of [`check`].
#[derive(Debug)]
pub struct Request {
    /// The location of the image.
    pub place: Location,
    /// The image.
    pub target: Reference,
    /// The original to compare with, and its location.
    pub source: Option<(Location, Reference)>,
    /// The platform to select from an index.
    pub wanted: PlatformFilter,
    /// A directory for temporary files.
    pub work_dir: PathBuf,
}

/// The result of a successful check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Not a Nydus image: there is nothing to check.
    Plain,
    /// The manifest and bootstrap are valid.
    Sound,
    /// The image also equals its source; holds the number of entries compared.
    Same(u64),
}

/// Checks an image, and fails at the first violation.
pub async fn check(request: &Request, progress: &Progress) -> anyhow::Result<Verdict> {
    let location = &request.place;
    let (found, index) = fetch::manifests(location, request.target.target(), &request.wanted, true)
        .await
        .with_context(|| format!("reading {}", request.target))?;
    save_documents(location, &found, index.as_ref(), &request.work_dir.join("target")).await?;
    let Some((image, bootstrap)) = found.iter().find_map(|found| Some((found, bootstrap_layer(found)?))) else {
        return Ok(Verdict::Plain);
    };
    let source = match &request.source {
        None => None,
        Some((origin, name)) => {
            let (found, index) = fetch::manifests(origin, name.target(), &request.wanted, false)
                .await
                .with_context(|| format!("reading {name}"))?;
            save_documents(origin, &found, index.as_ref(), &request.work_dir.join("source")).await?;
            Some((origin, found.into_iter().next().context("the source has no image")?))
        }
    };
    let config = manifest(location, image).await.context("the manifest is not that of a nydus image")?;
    if let Some((origin, source)) = &source {
        let wanted = image_config(origin, source).await?;
        compare_runtime_config(&config, &wanted).context("the image's configuration differs from the source's")?;
    }
    let boot = readback::bootstrap(location, bootstrap).await.context("the bootstrap cannot be read")?;
    let listed: Vec<&str> = image.manifest.layers.iter().flat_map(blobs).collect();
    for blob in boot.blobs() {
        let digest = format!("sha256:{}", blob.id);
        if !listed.contains(&digest.as_str()) {
            bail!("the bootstrap refers to blob {digest}, and the manifest does not name it");
        }
        location.size(&digest).await.with_context(|| format!("blob {digest} of the bootstrap is not in {location}"))?;
    }
    let Some((origin, source)) = source else { return Ok(Verdict::Sound) };

    let pool = Arc::new(Pool::for_this_machine().context("starting worker threads")?);
    let concurrency = pool.threads();
    let recipe = Recipe {
        version: Version::V6,
        // Only the digests are needed.
        compressor: Compressor::None,
        algorithm: boot.flags().algorithm(),
        chunk_size: boot.chunk_size(),
        ..Recipe::default()
    };
    if let Some(other) = boot.blobs().iter().find(|blob| blob.algorithm != recipe.algorithm) {
        bail!("cannot compare blob {}: it uses another digest algorithm than the image", other.id);
    }
    let build = BuildContext {
        pool,
        recipe,
        refer: false,
        dictionary: Arc::default(),
        work_dir: Arc::from(&*request.work_dir),
    };
    let expected = expected(&build, origin, &source, progress).await.context("reading the source")?;
    let options = (recipe.algorithm, CompareMode::Established);
    let compared = readback::compare(location, boot, expected, options, concurrency, HashMap::new()).await;
    Ok(Verdict::Same(compared.context("the image differs from the source")?.0))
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
        let bootstrap = bootstrap_layer(image);
        let kind = if bootstrap.is_some() { "nydus" } else { "oci" };
        let config = image_config(location, image).await?;
        write(&format!("{kind}_manifest.json"), &serde_json::to_vec_pretty(&image.manifest)?)?;
        write(&format!("{kind}_config.json"), &serde_json::to_vec_pretty(&config)?)?;
        if let Some(index) = index {
            write(&format!("{kind}_index.json"), &serde_json::to_vec_pretty(index)?)?;
        }
        if let Some(layer) = bootstrap {
            let members = readback::members(location, layer).await.context("the bootstrap cannot be read")?;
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

/// Returns the digests of the blobs that a layer provides or refers to.
fn blobs(layer: &Descriptor) -> impl Iterator<Item = &str> {
    [Some(layer.digest.as_str()), layer.annotations.get(names::ANNOTATION_REF).map(String::as_str)]
        .into_iter()
        .flatten()
}

/// Checks what the snapshotter needs in a manifest, and returns the image's configuration.
async fn manifest(location: &Location, found: &FetchedManifest) -> anyhow::Result<serde_json::Value> {
    let config = fetch::config(location, &found.manifest.config).await?;
    let layers = &found.manifest.layers;
    diff_ids(&config, layers.len())?;
    for layer in &layers[..layers.len().saturating_sub(1)] {
        if layer.media_type != names::NYDUS_BLOB {
            bail!("layer {} has the media type {}, not {}", layer.digest, layer.media_type, names::NYDUS_BLOB);
        }
        if !layer.annotations.contains_key(names::ANNOTATION_BLOB) {
            bail!("layer {} lacks the annotation {}", layer.digest, names::ANNOTATION_BLOB);
        }
    }
    Ok(config)
}

/// Compares the runtime configurations.
fn compare_runtime_config(image: &serde_json::Value, source: &serde_json::Value) -> anyhow::Result<()> {
    let run = |config: &serde_json::Value| {
        let mut run = config.get("config").cloned().unwrap_or_default();
        // A Windows setting that Docker writes inconsistently.
        run.as_object_mut().map(|run| run.remove("ArgsEscaped"));
        run
    };
    let (found, wanted) = (run(image), run(source));
    if found != wanted {
        bail!("it is {found}, the source's is {wanted}");
    }
    Ok(())
}

/// Unpacks the source, layer by layer.
async fn expected(
    build: &BuildContext,
    origin: &Location,
    source: &FetchedManifest,
    progress: &Progress,
) -> anyhow::Result<Inventory> {
    if source.manifest.layers.iter().any(Descriptor::is_nydus) {
        bail!("it is a nydus image itself: name the original");
    }
    let (_, inputs) = Input::all(origin, source).await?;
    let (mut layers, mut bodies) = (Vec::new(), Vec::new());
    for (number, input) in inputs.iter().enumerate() {
        let rules = if number == 0 { Rules::Lowest } else { Rules::Upper };
        let bar = progress.layer(&input.layer().digest, input.size());
        bar.set_status("reading");
        let out = build.spool()?;
        let result =
            layer::convert_layer(build, origin, input, (true, rules), CpuPriority::Normal, out, bar.clone()).await;
        let result = result.map_err(|error| input.blame(error))?;
        bar.end("read");
        layers.push(result.layer);
        bodies.push(result.bodies);
    }
    let merged = overlay::merge(layers)?;
    Inventory::write(&build.work_dir, &merged.tree, &merged.contents(&bodies))
        .with_context(|| format!("writing to the work directory {}", build.work_dir.display()))
}
