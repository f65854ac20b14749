//! `nydusify build`: builds a bootstrap and a blob from a directory, and pushes both to an object store.

use std::fs::{self, File};
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use nydus_host::input;
use nydus_rafs::blob::write::Form;
use nydus_rafs::{BlobId, Bootstrap, Tree};
use nydus_registry::store::Bucket;

use super::source::base;
use super::source::layer::BuildContext;
use super::transfer::progress::Progress;
use super::transfer::store::Store;
use crate::dictionary::Dictionary;
use crate::hashing::Hashing;
use crate::image::compact::{self, Limits};
use crate::image::create::{self, BlobTarget, BootstrapTarget, PrefetchPolicy, Source};
use crate::image::open;
use crate::layer::directory::{self, Order};
use crate::layer::{Layer, Whiteouts};
use crate::overlay;
use crate::pack::Packer;
use crate::recipe::Recipe;
use crate::verify::{self, CompareMode, Inventory, VerifiedBlob};

/// The arguments of [`build`].
#[derive(Debug, Clone)]
pub struct Request {
    /// The directory with the image's files.
    pub source_dir: PathBuf,
    /// The directory for the bootstrap, the blob and `output.json`.
    pub output_dir: PathBuf,
    /// The bootstrap's name; its file has the extension `.meta` unless the name has one.
    pub name: String,
    /// The chunk settings.
    pub recipe: Recipe,
    /// The bootstrap of the lower image.
    pub parent: Option<PathBuf>,
    /// The bootstrap of a chunk dictionary.
    pub dictionary: Option<PathBuf>,
    /// Compacts the parent first.
    pub compact: Option<Limits>,
    /// The stores for the bootstrap and for blobs.
    pub push: Option<(Bucket, Bucket)>,
}

/// Builds and verifies an image, and returns the path or URL of its bootstrap.
///
/// # Errors
///
/// If a file cannot be read or written, a push fails, or the image differs from the directory.
pub async fn build(request: &Request, progress: &Progress) -> anyhow::Result<String> {
    let Request { output_dir, name, .. } = request;
    let source_dir = &request.source_dir;
    ensure!(
        Path::new(name).file_name() == Some(name.as_ref()),
        "--name `{name}` must be the name of a file"
    );
    let source = fs::canonicalize(source_dir).with_context(|| format!("--source-dir {}", source_dir.display()))?;
    let output = fs::create_dir_all(output_dir).and_then(|()| fs::canonicalize(output_dir));
    let output = output.with_context(|| format!("--output-dir {}", output_dir.display()))?;
    ensure!(
        !output.starts_with(source),
        "{} is inside the source directory; name another --output-dir",
        output.display()
    );

    let bar = progress.layer(name, 0);
    bar.set_status("building");
    let owned = request.clone();
    let (bootstrap, blobs) = tokio::task::spawn_blocking(move || build_files(&owned))
        .await
        .context("building stopped")??;
    bar.end("built");
    let Some((meta, data)) = request.push.clone() else {
        return Ok(bootstrap.display().to_string());
    };
    // The bootstrap goes last, so that no reader finds it before its blobs.
    Store {
        bucket: data,
        force: false,
    }
    .publish(output_dir, &blobs, progress)
    .await?;
    let meta = Store {
        bucket: meta,
        force: true,
    };
    meta.publish_file(name, &bootstrap, progress).await?;
    Ok(meta.bucket.url(name))
}

/// Writes the output directory, and returns the bootstrap's path and the IDs of its blobs.
fn build_files(request: &Request) -> anyhow::Result<(PathBuf, Vec<String>)> {
    let output_dir = &request.output_dir;
    let named = output_dir.join(&request.name);
    let blob = named.with_extension("blob");
    let bootstrap = if named.extension().is_some() {
        named
    } else {
        named.with_extension("meta")
    };
    ensure!(
        bootstrap != blob,
        "--name must not end in .blob, which is the blob's extension"
    );

    // The blob of an earlier build is renamed and not overwritten, because other bootstraps may need it.
    set_aside(&blob).with_context(|| format!("keeping {}", blob.display()))?;
    let parent = request
        .parent
        .as_deref()
        .map(|parent| compacted(request, parent))
        .transpose()?;

    // The parent and the dictionary are read first, because the new bootstrap may overwrite either file.
    let below = parent.as_deref().map(open).transpose()?;
    let shared = request.dictionary.as_deref().map(open).transpose()?;

    let report = create::create(&create::Request {
        source: Source::Directory(Whiteouts::Oci),
        path: request.source_dir.clone(),
        blob: BlobTarget::File(blob.clone()),
        bootstrap: BootstrapTarget::File(bootstrap.clone()),
        toc: false,
        blob_id: None,
        recipe: request.recipe,
        prefetch: Vec::new(),
        prefetch_policy: PrefetchPolicy::None,
        repeatable: false,
        parent,
        dictionary: request.dictionary.clone(),
    })?;
    report.save(Some(&output_dir.join("output.json")))?;

    // The image's own blob is the one that neither the parent nor the dictionary has.
    let image = open(&bootstrap)?;
    let is_known = |id: &BlobId| {
        below
            .iter()
            .chain(&shared)
            .flat_map(Bootstrap::blobs)
            .any(|known| known.id == *id)
    };
    let own = image.blobs().iter().map(|info| &info.id).find(|id| !is_known(id));
    let compared = compare(request, &image, below.as_ref(), own.map(|id| (id, blob.as_path())));
    let entries = compared.context("verification failed: the image differs from the directory; nothing was pushed")?;
    tracing::info!(entries, "image verified: it equals the source");

    // Uploads, and readers of an image with several blobs, find a blob by its ID.
    if let Some(id) = own.filter(|_| below.is_some() || request.push.is_some()) {
        fs::rename(&blob, output_dir.join(id.as_str())).with_context(|| format!("renaming {}", blob.display()))?;
    }
    Ok((bootstrap, report.blobs))
}

/// Names the blob of an earlier build after its digest. A parent, a dictionary or any other bootstrap may need it.
fn set_aside(blob: &Path) -> io::Result<()> {
    let mut file = match input::open(blob) {
        Ok((_, 0)) => return Ok(()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        opened => Hashing::new(opened?.0),
    };
    io::copy(&mut file, &mut io::sink())?;
    let kept = blob.with_file_name(file.finish().1.to_string());
    fs::rename(blob, &kept)?;
    tracing::info!("the earlier {} is now {}", blob.display(), kept.display());
    Ok(())
}

/// Returns the parent's bootstrap, after a compaction if one is requested and due.
fn compacted(request: &Request, parent: &Path) -> anyhow::Result<PathBuf> {
    let Some(limits) = request.compact else {
        return Ok(parent.to_owned());
    };
    let (_, blobs) = request
        .push
        .as_ref()
        .context("--compact reads the parent's blobs, so it needs --backend-push")?;
    let blob_dir = request.output_dir.as_path();
    let dictionary = request.dictionary.as_deref();
    let output = blob_dir.join(format!("{}.compact", request.name));
    let compaction = compact::Request {
        backend: blobs.backend(),
        blob_dir,
        output: &output,
        dictionary,
        limits,
    };
    let report = compact::compact(open(parent)?, &compaction).context("compacting the parent")?;
    Ok(if report.is_some() { output } else { parent.to_owned() })
}

/// Reads the directory again, and compares `image` and its `own` blob with it. Returns the number of entries.
fn compare(
    request: &Request,
    image: &Bootstrap<Vec<u8>>,
    parent: Option<&Bootstrap<Vec<u8>>>,
    own: Option<(&BlobId, &Path)>,
) -> anyhow::Result<u64> {
    let build = BuildContext::for_digests(request.recipe, &request.output_dir)?;
    let recipe = build.recipe;
    // The packer writes to a sink, because only the tree and the digests are needed.
    let packer = Packer::new(&build.pool, recipe, &build.dictionary, Form::Plain, io::sink())?;
    let order = Order {
        prefetch: &[],
        read_ahead: false,
    };
    let (layer, digests, _) = directory::pack(
        &request.source_dir,
        Whiteouts::Oci,
        parent.is_none(),
        order,
        recipe.chunk_size,
        packer,
    )?;

    // The expected tree is the directory on top of the parent image, with the directory's own root attributes.
    let (merged, digests) = match parent {
        None => (
            overlay::Merged {
                tree: layer.tree,
                bodies: vec![layer.bodies],
            },
            vec![digests],
        ),
        Some(parent) => {
            let lower = Layer {
                whiteouts: Whiteouts::None,
                ..Layer::of_image(parent)?
            };
            let (lower, inherited) =
                base::digest_files_and_renumber_blobs(lower, parent, &Dictionary::default(), recipe.algorithm)?;
            let root = layer.tree.node(Tree::ROOT);
            let attributes = (root.stat.clone(), root.xattrs.clone());
            let mut merged = overlay::merge(vec![lower, layer])?;
            let root = merged.tree.node_mut(Tree::ROOT);
            (root.stat, root.xattrs) = attributes;
            (merged, vec![inherited, digests])
        }
    };
    let mut expected = Inventory::write(&build.work_dir, &merged.tree, &merged.contents(&digests))?;

    // Only the new blob is read. The blobs of the parent and the dictionary are assumed to be correct.
    let mut blobs = Vec::new();
    for (number, info) in (0..).zip(image.blobs()) {
        let chunks = Arc::new(image.chunks(number)?);
        blobs.push(match own.filter(|(id, _)| **id == info.id) {
            Some((_, path)) => verify::check_blob(info, chunks, BufReader::new(File::open(path)?))?,
            None => VerifiedBlob::assumed(chunks),
        });
    }
    Ok(verify::compare(
        image,
        &blobs,
        &mut expected,
        recipe.algorithm,
        CompareMode::Everything,
    )?)
}
