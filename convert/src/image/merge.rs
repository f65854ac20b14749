//! `nydus-image merge`: merges the bootstraps of layers into that of an image.

use std::collections::HashMap;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, bail};
use nydus_rafs::blob::format::features;
use nydus_rafs::{BlobId, BlobInfo, Bootstrap, Digest, Flags, Version};

use super::output::BootstrapFile;
use super::report::{Report, Trace};
use super::{open, stem};
use crate::bootstrap::{self, Blob, Style};
use crate::dictionary::{Dictionary, DictionaryBlob};
use crate::layer::Layer;
use crate::overlay;
use crate::prefetch::patterns;
use crate::recipe::Recipe;
use crate::tree::update_chunks;

/// Layers whose settings conflict.
#[derive(Debug, thiserror::Error)]
#[error("Inconsistent RAFS Filesystem: Inconsistent configuration of {what}: {one} vs {other}")]
pub struct Incompatible {
    what: &'static str,
    one: String,
    other: String,
}

/// The arguments of [`merge`]. Each list of blob properties is empty or has one value per source.
#[derive(Debug, Clone, Default)]
pub struct Request {
    /// The bootstraps, lowest first.
    pub sources: Vec<PathBuf>,
    /// The output file. Without it, the result is stored in `blob_dir` under its digest.
    pub bootstrap: Option<PathBuf>,
    /// The output directory.
    pub blob_dir: Option<PathBuf>,
    /// The prefetch patterns.
    pub prefetch: Vec<PathBuf>,
    /// Digests of the blobs, or of the objects with the chunk tables where these are separate.
    pub blob_digests: Vec<String>,
    /// IDs of the blobs.
    pub original_blob_ids: Vec<String>,
    /// Sizes of the blobs, or of the objects with the chunk tables.
    pub blob_sizes: Vec<u64>,
    /// Digests of the tables of contents.
    pub toc_digests: Vec<String>,
    /// Sizes of the tables of contents.
    pub toc_sizes: Vec<u32>,
    /// The bootstrap of the lower image.
    pub parent: Option<PathBuf>,
    /// The bootstrap of the chunk dictionary that the layers were built with.
    pub dictionary: Option<PathBuf>,
}

/// A layer and its own blob.
struct LoadedLayer {
    layer: Layer,
    blob: Option<DictionaryBlob>,
}

/// Returns the settings that all layers must share.
fn settings(image: &Bootstrap<Vec<u8>>) -> (Recipe, Flags) {
    (Recipe::of(image), image.flags())
}

/// Merges the layers.
///
/// # Errors
///
/// [`Incompatible`] if their settings conflict, or an error in reading or writing.
pub fn merge(request: &Request) -> anyhow::Result<Report> {
    let start = Instant::now();
    let mut trace = Trace::default();
    request.check_lists()?;
    let images = request.sources.iter().map(|path| open(path));
    let images = images.collect::<anyhow::Result<Vec<_>>>()?;
    let parent = request.parent.as_deref().map(open).transpose()?;

    let (recipe, flags) = shared_settings(parent.as_ref(), &images)?;

    let dictionary = load_dictionary(request, parent.as_ref(), recipe)?;
    let mut parts = Vec::new();
    if let Some(image) = &parent {
        parts.push(load_layer(image, image.blobs(), &dictionary)?);
    }
    for (index, (path, image)) in request.sources.iter().zip(&images).enumerate() {
        let context = || format!("reading {}", path.display());
        let infos = request
            .complete_blobs(index, image.blobs(), &dictionary)
            .with_context(context)?;
        parts.push(load_layer(image, &infos, &dictionary).with_context(context)?);
    }
    trace.took("load_tree_from_bootstrap", start.elapsed());

    let writing = Instant::now();
    let (merged, used) = merge_layers(parts, &dictionary)?;
    let entries: Vec<Blob<'_>> = used.iter().map(DictionaryBlob::entry).collect();

    let style = Style {
        repeatable: !flags.has(Flags::EXPLICIT_IDS),
        tarfs: flags.has(Flags::TARFS),
        // This sets the xattr flag even without extended attributes, as upstream's merge does.
        merged: true,
    };
    let output = BootstrapFile::named(request.bootstrap.as_deref(), request.blob_dir.as_deref())?;
    patterns::warn_of_unmatched(&request.prefetch, &merged.tree);
    let mut boot = bootstrap::write(
        &output.spool_dir(),
        &merged.tree,
        &entries,
        recipe,
        &request.prefetch,
        style,
    )?;
    let path = output.persist(&mut boot)?;
    trace.took("dump_bootstrap", writing.elapsed());

    let ids: Vec<BlobId> = used.into_iter().map(|blob| blob.info.id).collect();
    Ok(Report::new(Some(&path), &ids, recipe, trace))
}

/// Returns the settings of the lowest image, and checks that all layers are compatible with them.
fn shared_settings(
    parent: Option<&Bootstrap<Vec<u8>>>,
    images: &[Bootstrap<Vec<u8>>],
) -> anyhow::Result<(Recipe, Flags)> {
    let (recipe, flags) = parent
        .into_iter()
        .chain(images)
        .next()
        .map(settings)
        .context("nothing to merge")?;
    for image in images {
        let (own, own_flags) = settings(image);
        check_compatible(recipe, flags, own, own_flags)?;
    }
    Ok((recipe, flags))
}

/// Merges the trees, and returns the result with the blobs that it still refers to, in the order of their numbers.
fn merge_layers(
    parts: Vec<LoadedLayer>,
    dictionary: &Dictionary,
) -> anyhow::Result<(overlay::Merged, Vec<DictionaryBlob>)> {
    let mut layers = Vec::new();
    let mut blobs = Vec::new();
    let mut canonical = Vec::new();
    let mut by_id: HashMap<BlobId, u16> = HashMap::new();
    let known = dictionary.blobs().iter().map(|blob| (None, Some(blob.clone())));
    let parts = parts.into_iter().map(|part| (Some(part.layer), part.blob));

    // A blob that occurs several times gets the number of its first occurrence.
    for (index, (layer, blob)) in parts.chain(known).enumerate() {
        let index = u16::try_from(index).context("at most 65,535 layers can be merged")?;
        canonical.push(
            blob.as_ref()
                .map_or(index, |blob| *by_id.entry(blob.info.id.clone()).or_insert(index)),
        );
        layers.extend(layer);
        blobs.push(blob);
    }

    let mut merged = overlay::merge(layers)?;
    let mut used = Vec::new();
    for index in bootstrap::number_blobs(&mut merged.tree, &canonical, &[]) {
        used.push(
            blobs[usize::from(index)]
                .take()
                .context("a file refers to a layer without data")?,
        );
    }
    Ok((merged, used))
}

/// Collects the blobs that layers may refer to besides their own: those of the parent and of the chunk dictionary.
fn load_dictionary(
    request: &Request,
    parent: Option<&Bootstrap<Vec<u8>>>,
    recipe: Recipe,
) -> anyhow::Result<Dictionary> {
    let mut dictionary = Dictionary::default();
    if let (Some(path), Some(image)) = (&request.parent, parent) {
        dictionary
            .add(image, recipe)
            .with_context(|| format!("using {} as parent", path.display()))?;
    }
    if let Some(path) = &request.dictionary {
        let context = || format!("using {} as a chunk dictionary", path.display());
        dictionary.add(&open(path)?, recipe).with_context(context)?;
    }
    Ok(dictionary)
}

/// Loads a layer from its bootstrap, with blobs numbered as in [`Dictionary`].
fn load_layer(image: &Bootstrap<Vec<u8>>, infos: &[BlobInfo], dictionary: &Dictionary) -> anyhow::Result<LoadedLayer> {
    let mut layer = Layer::of_image(image)?;
    let mut blob = None;
    let mut numbers = Vec::new();
    for (index, info) in (0..).zip(infos) {
        // Number 0 stands for the layer's own blob, so only one blob may be missing from the dictionary.
        let known = dictionary.find(info);
        numbers.push(known.unwrap_or(0));
        if known.is_none() {
            if blob.is_some() {
                bail!(
                    "it refers to {} blobs, and more than one of them is in no chunk dictionary: give --chunk-dict \
                     the bootstrap that it was built with",
                    infos.len()
                );
            }
            blob = Some(DictionaryBlob {
                info: info.clone(),
                chunks: image.chunks(index)?.all().to_vec(),
            });
        }
    }

    update_chunks(&mut layer.tree, |chunk| chunk.blob = numbers[usize::from(chunk.blob)]);
    Ok(LoadedLayer { layer, blob })
}

/// Fails with the first setting that two layers must share to be merged, and do not.
fn check_compatible(one: Recipe, one_flags: Flags, other: Recipe, other_flags: Flags) -> Result<(), Incompatible> {
    fn same<T: PartialEq + std::fmt::Debug>(what: &'static str, one: T, other: T) -> Result<(), Incompatible> {
        if one == other {
            return Ok(());
        }
        Err(Incompatible {
            what,
            one: format!("{one:?}"),
            other: format!("{other:?}"),
        })
    }
    let same_flag = |what, flag| same(what, other_flags.has(flag), one_flags.has(flag));
    same("chunk_size", other.chunk_size, one.chunk_size)?;
    same_flag("explicit_uidgid", Flags::EXPLICIT_IDS)?;
    same_flag("tarfs_mode", Flags::TARFS)?;
    same("version", other.version.number(), one.version.number())?;
    // RAFS v5 has one digest algorithm and one compressor for all blobs.
    if one.version == Version::V5 {
        same("digester", other.algorithm, one.algorithm)?;
        same("compressor", other.compressor, one.compressor)?;
    }
    Ok(())
}

impl Request {
    fn check_lists(&self) -> anyhow::Result<()> {
        let sources = self.sources.len();
        let lists = [
            ("blob digest", self.blob_digests.len()),
            ("original blob id", self.original_blob_ids.len()),
            ("blob size", self.blob_sizes.len()),
            ("blob toc digest", self.toc_digests.len()),
            ("blob toc size", self.toc_sizes.len()),
        ];
        for (what, len) in lists {
            if len != 0 && len != sources {
                bail!("number of {what} entries {len} doesn't match number of sources {sources}");
            }
        }
        Ok(())
    }

    /// Completes the blob entries of a source, except those of the dictionary.
    fn complete_blobs(
        &self,
        index: usize,
        infos: &[BlobInfo],
        dictionary: &Dictionary,
    ) -> anyhow::Result<Vec<BlobInfo>> {
        let name = |info: &BlobInfo| match dictionary.find(info) {
            Some(_) => Ok(info.clone()),
            None => self.name(index, info.clone()),
        };
        infos.iter().map(name).collect()
    }

    /// Completes a blob entry with the ID, size and table of contents from the request.
    fn name(&self, index: usize, mut info: BlobInfo) -> anyhow::Result<BlobInfo> {
        let separate = info.has(features::SEPARATE);

        // Without a given ID, a source file that is named after a digest supplies it.
        let id = match self.original_blob_ids.get(index) {
            Some(id) => Some(id.clone()),
            None => {
                let stem = stem(&self.sources[index]).filter(|stem| stem.len() == 64);
                stem.filter(|stem| stem.parse::<Digest>().is_ok()).map(str::to_owned)
            }
        };
        if let Some(id) = id.as_deref() {
            info.id = id.parse()?;
        }

        // For a blob with separate metadata, the given digest and size describe the metadata and not the data.
        if let Some(digest) = self.blob_digests.get(index) {
            if separate {
                info.meta_digest = digest.parse()?;
            } else {
                info.id = digest.parse()?;
            }
        }
        if info.id.as_str() == BlobInfo::PLACEHOLDER {
            bail!("its blob has no name: save it under the digest of its blob, or give --original-blob-ids");
        }
        if let Some(&size) = self.blob_sizes.get(index) {
            if separate {
                info.meta_size = size;
            } else {
                info.stored_size = size;
            }
        }

        if let Some(digest) = self.toc_digests.get(index) {
            info.toc_digest = digest.parse()?;
        }
        if let Some(&size) = self.toc_sizes.get(index) {
            info.toc_size = size;
        }

        // The ID stays the same, but `with_id` also clears the feature that announces an inlined bootstrap.
        let id = info.id.clone();
        Ok(bootstrap::with_id(info, id))
    }
}
