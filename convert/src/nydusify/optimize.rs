//! `nydusify optimize`: moves the startup files of a Nydus image into a separate blob.
//!
//! Only the needed chunks are read from the source's blobs. The blobs themselves are copied unchanged.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use nydus_rafs::{BlobInfo, Bootstrap};
use nydus_registry::registry::Reference;
use nydus_registry::store::Bucket;
use nydus_registry::{Backend, Credential};

use super::convert::assembly::table_file;
use super::copy::Copier;
use super::mount::backend;
use super::transfer::blob_file::BlobFile;
use super::transfer::draft::Draft;
use super::transfer::fetch::{self, PlatformFilter, bootstrap_layer};
use super::transfer::location::Location;
use super::transfer::progress::Progress;
use super::transfer::push::Destination;
use super::transfer::readback;
use super::transfer::store::Store;
use crate::bundle::{self, BOOTSTRAP};
use crate::image::optimize;
use crate::oci::{Descriptor, names};
use crate::prefetch::file_list::PrefetchFile;
use crate::recipe::Recipe;
use crate::spool::scratch_dir;

/// The path of the file list in the bootstrap layer.
const LIST: &str = "image/prefetch.files";

/// The arguments of [`optimize()`].
#[derive(Debug)]
pub struct Request {
    /// The source image.
    pub source: Reference,
    /// The location of the source; must be a repository.
    pub origin: Location,
    /// Skips verification of the source's certificate.
    pub insecure: bool,
    /// The credential for the source's registry.
    pub credential: Credential,
    /// The target image; must be a tag.
    pub target: Reference,
    /// The location of the target.
    pub destination: Location,
    /// The platform to select from an index.
    pub wanted: PlatformFilter,
    /// The unparsed list of files to prefetch.
    pub list: Vec<u8>,
    /// An existing directory for temporary files.
    pub work_dir: PathBuf,
}

/// The new bootstrap and prefetch blob.
struct Optimized {
    bootstrap: Vec<u8>,
    info: BlobInfo,
    file: Arc<File>,
}

/// Pushes a copy of an image with its prefetch files gathered in a new blob, and returns its digest. If there is a
/// `store`, it has the source's blobs and receives the new one.
///
/// # Errors
///
/// If the source is not a Nydus image or has none of the listed files, or a read or push fails.
pub async fn optimize(request: &Request, store: Option<&Bucket>, progress: &Progress) -> anyhow::Result<String> {
    let files = PrefetchFile::list(&request.list).context("reading the prefetch files")?;
    let Location::Repository { client, name } = &request.origin else {
        bail!("only images in a registry can be optimized")
    };

    let (found, _) = fetch::images(&request.origin, &request.source, &request.wanted).await?;
    let image = found.iter().find_map(|found| Some((found, bootstrap_layer(found)?)));
    let (found, layer) = image.with_context(|| format!("{} is not a nydus image: convert it first", request.source))?;
    let mut members = readback::members(&request.origin, layer)
        .await
        .context("the bootstrap cannot be read")?;
    let boot = bundle::take_bootstrap(&mut members)?;

    let backend = match store {
        Some(bucket) => bucket.backend().clone(),
        None => Backend::from_parts(
            "registry",
            backend(client, name, request.insecure, &request.credential).await?,
        )?,
    };
    let work_dir = request.work_dir.clone();
    let building = tokio::task::spawn_blocking(move || build(boot, &backend, &files, &work_dir));
    let Optimized { bootstrap, info, file } = building.await.context("optimizing stopped")??;

    let mut destination = Destination::new(request.destination.clone(), request.target.clone(), &request.origin);
    destination.store = store.cloned().map(|bucket| Store { bucket, force: false });
    // The target keeps all layers but the last, which is the bootstrap, and gains the new blob.
    let mut layers = found.manifest.layers[..found.manifest.layers.len() - 1].to_vec();
    if store.is_none() {
        let copier = Copier::new(&request.origin, &destination, &request.work_dir, progress);
        copier.layers(&layers).await?;
    }
    let size = file.metadata().context("measuring the new blob")?.len();
    let blob = Descriptor::blob(&format!("sha256:{}", info.id), size);

    // No upload has begun, so this pushes the whole blob unless the target has it.
    destination.finish_data_upload(&blob, &file, None).await?;
    layers.push(blob);

    // The new bootstrap layer keeps the other members of the old one.
    members.insert(0, (BOOTSTRAP.to_owned(), bootstrap.clone()));
    members.retain(|(name, _)| name != LIST);
    if info.table.is_some() {
        members.push(table_file(&info, &BlobFile::complete(file, size))?);
    }
    members.push((LIST.to_owned(), request.list.clone()));
    let bundle = bundle::pack_members(&request.work_dir, members).await?;

    let version = Recipe::of(&Bootstrap::open(&bootstrap[..])?).version;
    let mut config = fetch::config(&request.origin, &found.manifest.config).await?;
    let docker = found.manifest.media_type == names::DOCKER_MANIFEST;
    let mut draft = Draft::complete(&destination, layers, (&bundle, None), version, docker, &mut config).await?;
    if let Some(built) = draft.layers.last_mut() {
        annotate_bootstrap_layer(built, layer, &info);
    }

    tag_manifest(&destination, draft, found).await
}

/// Gives the new bootstrap layer the annotations of the old one that it lacks, and names the prefetch blob.
fn annotate_bootstrap_layer(built: &mut Descriptor, old: &Descriptor, prefetch_blob: &BlobInfo) {
    built.annotations = old
        .annotations
        .clone()
        .into_iter()
        .chain(std::mem::take(&mut built.annotations))
        .collect();
    built.annotate(names::ANNOTATION_PREFETCH_BLOB, prefetch_blob.id.to_string());
}

/// Tags the new manifest, which has the media types and annotations of the source's, and returns its digest.
async fn tag_manifest(
    destination: &Destination,
    draft: Draft,
    source: &fetch::FetchedManifest,
) -> anyhow::Result<String> {
    let kinds = (
        source.manifest.media_type.as_str(),
        source.manifest.config.media_type.as_str(),
    );
    let (descriptor, bytes) = draft.manifest(kinds, None, source.manifest.annotations.clone())?;
    destination.tag(&descriptor.media_type, &bytes).await?;
    Ok(descriptor.digest)
}

/// Builds the new bootstrap and blob in a temporary directory. The blob outlives it as an open file.
fn build(
    bootstrap: Vec<u8>,
    backend: &Backend,
    files: &[PrefetchFile],
    work_dir: &std::path::Path,
) -> anyhow::Result<Optimized> {
    let image = Bootstrap::open(bootstrap).context("the bootstrap cannot be read")?;
    let before = image.blobs().len();
    let dir = scratch_dir("nydusify-optimize-", work_dir).context("--work-dir")?;
    let output = dir.path().join("bootstrap");

    let request = optimize::Request {
        backend,
        hot: files,
        blob_dir: dir.path(),
        output: &output,
    };
    optimize::optimize(image, &request)?;

    // The new blob, if one was written, follows those that the image had.
    let bootstrap = std::fs::read(&output).context("reading the bootstrap back")?;
    let built = Bootstrap::open(&bootstrap[..]).context("reading the bootstrap back")?;
    let Some(info) = built.blobs().get(before).cloned() else {
        bail!(
            "there is nothing to optimize: the image has none of the prefetch files, or has them in a blob of their own"
        );
    };
    let file = File::open(dir.path().join(info.id.as_str())).context("reading the new blob back")?;
    Ok(Optimized {
        bootstrap,
        info,
        file: Arc::new(file),
    })
}
