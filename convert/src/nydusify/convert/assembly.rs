//! Merges converted layers and packs the image's bootstrap layer.

use std::collections::HashMap;
use std::fs::File;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use nydus_rafs::blob::format::features;
use nydus_rafs::blob::table::BlobTable;
use nydus_rafs::{BlobInfo, ChunkTable, Digest, Tree};

use crate::allocator;
use crate::bootstrap::{self, Blob, SpooledBootstrap, Style};
use crate::bundle::{self, Member};
use crate::dictionary::Dictionary;
use crate::layer::Layer;
use crate::nydusify::source::base::Base;
use crate::nydusify::source::layer::ConvertedLayer;
use crate::nydusify::transfer::blob_file::BlobFile;
use crate::overlay;
use crate::pack::BodyDigest;
use crate::prefetch::{patterns, predict};
use crate::recipe::Recipe;
use crate::spool::Spool;
use crate::verify::Inventory;

/// A blob of the image, which several layers may share.
struct ImageBlob {
    info: BlobInfo,
    chunks: Arc<ChunkTable>,
    /// The blob of a converted layer; `None` for a dictionary blob.
    built: Option<BlobFile>,
}

/// The result of [`merge`].
#[derive(Debug)]
pub(crate) struct Merge {
    pub(crate) bundle: bundle::Bundle<Arc<File>>,
    /// The blobs of the dictionary that the image uses.
    pub(crate) known: Vec<BlobInfo>,
    /// The source's file list, if the image is to be verified.
    pub(crate) source: Option<Inventory>,
}

/// The source of the prefetch table.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Prefetch<'p> {
    Paths(&'p [PathBuf]),
    /// The files that this command reads at startup.
    Startup(&'p predict::Command),
}

/// What an image is made of.
pub(crate) struct Parts {
    pub(super) base: Option<Base>,
    pub(super) built: Vec<ConvertedLayer>,
    /// The name and bytes of a startup profile, for an image without a base.
    pub(super) profile: Option<(String, Vec<u8>)>,
}

/// Merges the layers and writes the bootstrap layer to `out`. The blobs of `base` are those of `dictionary`.
pub(crate) fn merge(
    Parts { base, built, profile }: Parts,
    dictionary: &Dictionary,
    recipe: Recipe,
    prefetch: Prefetch<'_>,
    work_dir: &Path,
    out: Spool,
    verify: bool,
) -> anyhow::Result<Merge> {
    let mut stack = stack_layers(base, built, dictionary)?;
    stack.inherited.extend(profile);

    // The image lists only the blobs that the merged tree still refers to.
    let mut merged = overlay::merge(stack.layers)?;
    let order = bootstrap::number_blobs(&mut merged.tree, &stack.blob_of, &[]);
    let used = take_blobs(&mut stack.blobs, order)?;
    let entries = Vec::from_iter(used.iter().map(|blob| Blob::new(&blob.info, blob.chunks.all())));

    let predicted;
    let prefetch = match prefetch {
        Prefetch::Paths(paths) => {
            patterns::warn_of_unmatched(paths, &merged.tree);
            paths
        }
        Prefetch::Startup(command) => {
            predicted = predict_startup(&merged.tree, &used, &entries, recipe, command)?;
            &predicted
        }
    };

    let style = Style {
        // This sets the xattr flag even without extended attributes, as upstream's merge does.
        merged: true,
        ..Style::default()
    };
    let mut boot = bootstrap::write(work_dir, &merged.tree, &entries, recipe, prefetch, style)?;
    // Verification needs the list of expected files, which goes to disk so that the tree can be freed.
    let source = match verify {
        true => Some(
            Inventory::write(work_dir, &merged.tree, &merged.contents(&stack.bodies))
                .with_context(|| format!("writing to the work directory {}", work_dir.display()))?,
        ),
        false => None,
    };

    drop((merged, stack.bodies));
    allocator::trim_heap(boot.len());
    let bundle = pack_bootstrap_layer(&mut boot, &used, stack.inherited, out, work_dir)?;

    // Blobs that were not built here are the dictionary's, which the caller may have to copy to the target.
    let (known, built): (Vec<_>, Vec<_>) = used.into_iter().partition(|blob| blob.built.is_none());
    // Closing a large unnamed file takes milliseconds, so it is done off the critical path.
    tokio::task::spawn_blocking(move || drop(built));
    let known = known.into_iter().map(|blob| blob.info).collect();
    Ok(Merge { bundle, known, source })
}

/// The layers of an image, lowest first, and the blobs that they may refer to.
#[derive(Default)]
struct Stack {
    layers: Vec<Layer>,
    bodies: Vec<Vec<BodyDigest>>,
    blobs: Vec<Option<ImageBlob>>,
    /// The blob number of each layer: two layers may produce the same blob.
    blob_of: Vec<u16>,
    /// The members of the base's bootstrap layer.
    inherited: Vec<(String, Vec<u8>)>,
}

/// Puts the converted layers on the base, and numbers their blobs and those of the dictionary.
fn stack_layers(base: Option<Base>, built: Vec<ConvertedLayer>, dictionary: &Dictionary) -> anyhow::Result<Stack> {
    let mut stack = Stack::default();
    let mut by_digest: HashMap<Digest, u16> = HashMap::new();

    // The base is the lowest layer. It has no blob of its own, because its blobs are in the dictionary.
    if let Some(Base { files, members, .. }) = base {
        stack.layers.push(files.0);
        stack.bodies.push(files.1);
        stack.blob_of.push(0);
        stack.blobs.push(None);
        stack.inherited = members;
    }

    for built in built {
        stack.layers.push(built.layer);
        stack.bodies.push(built.bodies);
        let index = u16::try_from(stack.blob_of.len()).context("an image has at most 65,535 layers")?;
        stack.blob_of.push(*by_digest.entry(built.digest).or_insert(index));
        stack.blobs.push(built.info.map(|info| ImageBlob {
            info: with_final_digest(info, built.digest),
            chunks: built.chunks,
            built: Some(built.file),
        }));
    }

    // The dictionary's blobs are numbered after those of the layers.
    for known in dictionary.blobs() {
        let index = u16::try_from(stack.blob_of.len()).context("an image has at most 65,535 blobs")?;
        stack.blob_of.push(index);
        stack.blobs.push(Some(ImageBlob {
            info: known.info.clone(),
            chunks: Arc::new(ChunkTable::new(known.chunks.clone())),
            built: None,
        }));
    }
    Ok(stack)
}

/// Takes the blobs with the numbers in `order`.
fn take_blobs(blobs: &mut [Option<ImageBlob>], order: Vec<u16>) -> anyhow::Result<Vec<ImageBlob>> {
    let mut used = Vec::new();
    for index in order {
        used.push(
            blobs[usize::from(index)]
                .take()
                .context("a file refers to a layer without data")?,
        );
    }
    Ok(used)
}

/// Predicts the files that `command` reads at its start. Only the data of blobs that were built here can be read.
fn predict_startup(
    tree: &Tree,
    used: &[ImageBlob],
    entries: &[Blob<'_>],
    recipe: Recipe,
    command: &predict::Command,
) -> anyhow::Result<Vec<PathBuf>> {
    let mut read = |number: usize, range: Range<u64>| {
        let ImageBlob { info, built, .. } = &used[number];
        built
            .as_ref()
            .filter(|_| !info.has(features::SEPARATE))
            .map(|file| file.read(range))
            .transpose()
    };
    predict::from_blobs(
        tree,
        entries,
        recipe.chunk_size,
        command,
        &mut read,
        &mut predict::Notes::default(),
    )
}

/// Packs the bootstrap, the chunk tables of the new blobs, and the files `inherited` from the base's bootstrap layer.
fn pack_bootstrap_layer(
    boot: &mut SpooledBootstrap,
    used: &[ImageBlob],
    inherited: Vec<(String, Vec<u8>)>,
    out: Spool,
    work_dir: &Path,
) -> anyhow::Result<bundle::Bundle<Arc<File>>> {
    let mut members = vec![Member::bootstrap(boot)?];
    for blob in used {
        if blob.info.table.is_some()
            && let Some(file) = &blob.built
        {
            let (name, bytes) = table_file(&blob.info, file)?;
            members.push(Member::new(name, bytes));
        }
    }
    members.extend(inherited.into_iter().map(|(name, bytes)| Member::new(name, bytes)));
    bundle::pack_into(out, members).with_context(|| {
        format!(
            "packing the bootstrap layer in the work directory {}",
            work_dir.display()
        )
    })
}

/// Records a blob's digest: as its ID, or as its meta digest if the ID is that of a referenced layer.
pub(crate) fn with_final_digest(info: BlobInfo, digest: Digest) -> BlobInfo {
    let info = match info.has(features::SEPARATE) {
        true => BlobInfo {
            meta_digest: digest,
            ..info
        },
        false => BlobInfo {
            id: digest.into(),
            ..info
        },
    };
    let id = info.id.clone();
    bootstrap::with_id(info, id)
}

/// Reads a blob's chunk table from `object`, and returns its file name and contents for the bootstrap layer.
pub(crate) fn table_file(info: &BlobInfo, object: &BlobFile) -> anyhow::Result<(String, Vec<u8>)> {
    let range = info
        .table
        .as_ref()
        .context("a blob without a chunk table")?
        .with_header();
    let stored = object.read(range).context("reading a chunk table back")?;
    Ok((
        format!("image/{}", BlobTable::file_name(&info.table_object())),
        BlobTable::to_file(info, &stored)?,
    ))
}
