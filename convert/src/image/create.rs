//! `nydus-image create`: builds a blob and a bootstrap from a directory or tar.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, bail};
use nydus_host::input;
use nydus_rafs::blob::write::{Form, Sealed};
use nydus_rafs::{BlobId, BlobInfo, Bootstrap, Chunk, Tree};

pub use super::output::{BlobTarget, BootstrapTarget};
use super::output::{BootstrapFile, Output, open_blob, persist_blob, temp_dir_for};
use super::report::{Report, Trace};
use super::{cache, open};
use crate::bootstrap::{self, Blob, SpooledBootstrap, Style};
use crate::dictionary::Dictionary;
use crate::layer::stream::{self, LayerCompression};
use crate::layer::{Layer, Rules, Whiteouts, directory, estargz, reference};
use crate::overlay;
use crate::pack::{Packer, Pool};
use crate::prefetch::patterns;
use crate::recipe::Recipe;
use crate::tree::update_chunks;

/// The type of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A directory.
    Directory(Whiteouts),
    /// A tar, compressed or not.
    Tar,
    /// A tar or gzip stream that is referenced in place; only a chunk table is built.
    Reference,
    /// A tar that is mounted as it is.
    RawTar,
    /// The table of contents of an eStargz layer, which is referenced in place.
    Toc {
        /// The offset at which the layer's chunks end.
        data_size: u64,
        /// The image's chunk size; by default that of the layer or its parent.
        chunk_size: Option<u32>,
        /// Builds an image, rather than a layer that keeps its whiteouts for a later merge.
        image: bool,
    },
}

/// The effect of prefetch patterns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum PrefetchPolicy {
    /// They are ignored.
    #[default]
    None,
    /// The files come first in the blob, and the bootstrap lists them.
    Table,
    /// The files come first in the blob, and the bootstrap records the readahead size (RAFS v5 only).
    ReadAhead,
}

/// The arguments of [`create`].
#[derive(Debug, Clone)]
pub struct Request {
    /// The type of the source.
    pub source: Source,
    /// The path of the source.
    pub path: PathBuf,
    /// The destination of the blob.
    pub blob: BlobTarget,
    /// The destination of the bootstrap.
    pub bootstrap: BootstrapTarget,
    /// Whether the blob ends with a table of contents.
    pub toc: bool,
    /// The blob's ID; by default its digest.
    pub blob_id: Option<BlobId>,
    /// The chunk settings.
    pub recipe: Recipe,
    /// The prefetch patterns.
    pub prefetch: Vec<PathBuf>,
    /// The effect of the patterns.
    pub prefetch_policy: PrefetchPolicy,
    /// Omits owners.
    pub repeatable: bool,
    /// The bootstrap of the lower image.
    pub parent: Option<PathBuf>,
    /// The bootstrap of a chunk dictionary.
    pub dictionary: Option<PathBuf>,
}

impl Request {
    fn form(&self) -> Form {
        match (self.bootstrap == BootstrapTarget::Inline, self.toc) {
            (true, true) => Form::InlineToc,
            (true, false) => Form::Inline,
            (false, true) => Form::Toc,
            (false, false) => Form::Plain,
        }
    }

    /// Returns the directory for spooling a large bootstrap.
    fn spool_dir(&self) -> PathBuf {
        match (&self.bootstrap, &self.blob) {
            (BootstrapTarget::File(path), _) | (BootstrapTarget::Inline, BlobTarget::File(path)) => temp_dir_for(path),
            (_, BlobTarget::Directory(dir) | BlobTarget::Cache(dir)) => dir.clone(),
            _ => std::env::temp_dir(),
        }
    }
}

/// The lower image, as a layer.
struct Parent {
    layer: Layer,
    /// The number of its blobs, which come first in the dictionary.
    blobs: usize,
}

/// A layer's tree and its sealed blob.
struct Packed<W> {
    layer: Layer,
    sealed: Option<Sealed<W>>,
    info: Option<BlobInfo>,
    chunks: Vec<Chunk>,
}

impl<W> From<reference::RawLayer> for Packed<W> {
    fn from(raw: reference::RawLayer) -> Self {
        Self {
            layer: raw.layer,
            sealed: None,
            info: raw.info,
            chunks: raw.chunks,
        }
    }
}

/// Builds an image from one source: packs its data into a blob, lays its tree over the parent's, and writes the
/// bootstrap.
pub fn create(request: &Request) -> anyhow::Result<Report> {
    let start = Instant::now();
    let mut trace = Trace::default();
    let below = request.parent.as_deref().map(open).transpose()?;

    let (toc, recipe) = toc_and_recipe(request, below.as_ref())?;
    let request = &Request {
        recipe,
        ..request.clone()
    };

    let (parent, dictionary) = load_known_chunks(request, below)?;

    let (out, blob_dir) = open_blob(&request.blob)?;
    let lowest = parent.is_none();
    let Packed {
        mut layer,
        sealed,
        info,
        chunks,
    } = match (toc, request.source) {
        (Some(toc), Source::Toc { data_size, image, .. }) => {
            layer_of_toc(request, toc, toc_rules(image, lowest), data_size)?
        }
        _ => read(request, &dictionary, lowest, BufWriter::with_capacity(256 << 10, out))?,
    };
    // The mapping from bodies to nodes is no longer needed.
    layer.bodies = Vec::new();
    trace.took("build_tree", start.elapsed());

    let writing = Instant::now();
    // Directories that the source implies but does not list are marked, so that a later merge can give them the
    // attributes from lower layers. A finished eStargz image needs no such marks.
    let mark_implied = !matches!(request.source, Source::Toc { image: true, .. });
    let (tree, used) = merge_with_parent(layer, parent, &dictionary, mark_implied)?;
    let own = info.as_ref().map(|info| Blob::new(info, &chunks));
    let blobs = dictionary.entries(used, own.as_ref())?;

    let mut boot = write_bootstrap(request, &tree, &blobs)?;
    drop(tree);
    trace.took("dump_bootstrap", writing.elapsed());

    // The blob is finished after the bootstrap, which it may contain.
    let mut ids: Vec<BlobId> = blobs.iter().map(|blob| blob.info.id.clone()).collect();
    if let Some(sealed) = sealed {
        finish_blob(request, sealed, &mut boot, own.as_ref(), blob_dir, &mut ids)?;
    }

    let bootstrap_path = persist_bootstrap(request, &mut boot)?;

    trace.took("total_build", start.elapsed());
    let size: u64 = chunks.iter().map(|chunk| chunk.plain.end - chunk.plain.start).sum();
    trace.registered_events.insert("blob_uncompressed_size", size.into());
    Ok(Report::new(bootstrap_path.as_deref(), &ids, request.recipe, trace))
}

/// Reads the table of contents of an eStargz source. Such a layer is already cut into chunks, so it decides the chunk
/// size of the recipe.
fn toc_and_recipe(
    request: &Request,
    below: Option<&Bootstrap<Vec<u8>>>,
) -> anyhow::Result<(Option<estargz::Toc>, Recipe)> {
    let Source::Toc { chunk_size, .. } = request.source else {
        return Ok((None, request.recipe));
    };
    let toc = read_toc(&request.path)?;
    let wanted = chunk_size.or_else(|| below.map(Bootstrap::chunk_size));
    let recipe = Recipe {
        chunk_size: toc.chunk_size(wanted)?,
        ..request.recipe
    };
    Ok((Some(toc), recipe))
}

/// The build of one layer does not know how many its image has.
const ASSUMED_LAYERS: usize = 32;

/// Loads the parent and the chunk dictionary, whose chunks are referenced and not stored again.
fn load_known_chunks(
    request: &Request,
    below: Option<Bootstrap<Vec<u8>>>,
) -> anyhow::Result<(Option<Parent>, Arc<Dictionary>)> {
    let mut dictionary = Dictionary::default();
    let parent = match (&request.parent, &below) {
        (Some(path), Some(image)) => Some(parent(path, image, &mut dictionary, request.recipe)?),
        _ => None,
    };
    drop(below);
    if let Some(path) = &request.dictionary {
        let image = open(path)?;
        let context = || format!("using {} as a chunk dictionary", path.display());
        let mut offered = Dictionary::default();
        offered.add(&image, request.recipe).with_context(context)?;
        dictionary.add_most_used(&offered, ASSUMED_LAYERS);
    }
    Ok((parent, Arc::new(dictionary)))
}

/// Returns the rules for an eStargz layer. Unless it becomes an image, it keeps its whiteouts for a later merge.
fn toc_rules(image: bool, lowest: bool) -> Rules {
    match (image, lowest) {
        (false, _) => Rules::Alone,
        (true, true) => Rules::Lowest,
        (true, false) => Rules::Upper,
    }
}

/// Spools the bootstrap, with the prefetch table and the style that the request asks for.
fn write_bootstrap(request: &Request, tree: &Tree, blobs: &[Blob<'_>]) -> anyhow::Result<SpooledBootstrap> {
    patterns::warn_of_unmatched(&request.prefetch, tree);
    let prefetch = if request.prefetch_policy == PrefetchPolicy::Table {
        &request.prefetch[..]
    } else {
        &[]
    };
    let tarfs = request.source == Source::RawTar;
    let style = Style {
        repeatable: request.repeatable,
        tarfs,
        merged: false,
    };
    let boot = bootstrap::write(&request.spool_dir(), tree, blobs, request.recipe, prefetch, style)?;
    Ok(boot)
}

/// Finishes and stores the new blob, and replaces its placeholder in `ids` with its name.
fn finish_blob(
    request: &Request,
    sealed: Sealed<BufWriter<Output>>,
    boot: &mut SpooledBootstrap,
    own: Option<&Blob<'_>>,
    blob_dir: Option<&Path>,
    ids: &mut [BlobId],
) -> anyhow::Result<()> {
    let len = boot.len();
    let finished = boot.read().and_then(|boot| sealed.finish_from(boot, len));
    let finished = finished.context("writing the blob")?;
    let out = finished
        .out
        .into_inner()
        .map_err(io::IntoInnerError::into_error)
        .context("writing the blob")?;

    // An inlined bootstrap has a placeholder for the ID of the blob, or of the object with the chunk table.
    let inline = request.bootstrap == BootstrapTarget::Inline;
    let name: BlobId = match own {
        Some(own) if request.source != Source::Reference && !inline => own.info.id.clone(),
        _ => finished.builder_id.into(),
    };
    for id in ids {
        if id.as_str() == BlobInfo::PLACEHOLDER {
            *id = BlobId::clone(&name);
        }
    }

    // A cache directory gets the decompressed chunks and their table in place of the blob.
    if let (BlobTarget::Cache(dir), Output::Named(file)) = (&request.blob, &out) {
        if let Some(own) = own {
            let layer = (request.source == Source::Reference)
                .then(|| File::open(&request.path))
                .transpose()?;
            cache::persist(dir, layer.as_ref().unwrap_or(file), file, &own.info, own.chunks)?;
        }
    } else {
        persist_blob(out, blob_dir, &name, finished.size > 0)?;
    }
    Ok(())
}

fn read_toc(path: &Path) -> anyhow::Result<estargz::Toc> {
    let context = || format!("reading the table of contents {}", path.display());
    let json = input::read_named(path, nydus_rafs::estargz::MAX_PLAIN).with_context(context)?;
    estargz::Toc::parse(&json).with_context(context)
}

/// Builds the tree of an eStargz layer. Its data stays in the layer, so no blob is written.
fn layer_of_toc<W>(request: &Request, toc: estargz::Toc, rules: Rules, data_size: u64) -> anyhow::Result<Packed<W>> {
    let id = request
        .blob_id
        .clone()
        .context("--blob-id is needed: the name of the layer")?;
    let raw = toc
        .layer(rules, id, data_size)
        .with_context(|| format!("reading {}", request.path.display()))?;
    Ok(raw.into())
}

/// Writes the bootstrap to its file and returns the path, unless it is inlined in the blob.
fn persist_bootstrap(request: &Request, boot: &mut SpooledBootstrap) -> anyhow::Result<Option<PathBuf>> {
    let file = match (&request.bootstrap, &request.blob) {
        (BootstrapTarget::Inline, _) => None,
        (BootstrapTarget::File(path), _) => Some(BootstrapFile::Named(path)),
        (BootstrapTarget::Directory, BlobTarget::Directory(dir)) => Some(BootstrapFile::In(dir)),
        (BootstrapTarget::Directory, _) => bail!("the bootstrap needs --bootstrap or --blob-dir"),
    };
    file.map(|file| file.persist(boot)).transpose()
}

/// Loads the lower image and adds its blobs to the dictionary.
fn parent(
    path: &Path,
    image: &Bootstrap<Vec<u8>>,
    dictionary: &mut Dictionary,
    recipe: Recipe,
) -> anyhow::Result<Parent> {
    let context = || format!("using {} as parent", path.display());
    dictionary.add(image, recipe).with_context(context)?;
    let mut layer = Layer::of_image(image).with_context(context)?;
    // The parent is already merged, so none of its entries is a whiteout.
    layer.whiteouts = Whiteouts::None;
    // Number 0 is a layer's own blob, and the parent's blobs are in the dictionary.
    update_chunks(&mut layer.tree, |chunk| chunk.blob += 1);
    Ok(Parent {
        layer,
        blobs: image.blobs().len(),
    })
}

/// Merges the new layer onto its parent, if any, and renumbers the blobs in use. Without a parent, `mark_implied` marks
/// the implied directories for a later merge.
///
/// Returns the tree and the old blob numbers in the new order.
fn merge_with_parent(
    mut layer: Layer,
    parent: Option<Parent>,
    dictionary: &Dictionary,
    mark_implied: bool,
) -> anyhow::Result<(Tree, Vec<u16>)> {
    let known = u16::try_from(dictionary.blobs().len()).context("too many blobs")?;
    let Some(parent) = parent else {
        if mark_implied {
            layer.mark_implied();
        }
        let canonical: Vec<u16> = (0..=known).collect();
        let order = bootstrap::number_blobs(&mut layer.tree, &canonical, &[]);
        return Ok((layer.tree, order));
    };

    // The root keeps the attributes that it has in the parent, unless the new layer lists it.
    let root = layer.tree.node(Tree::ROOT);
    let listed = (!root.implied).then(|| (root.stat.clone(), root.xattrs.clone()));
    let below = parent.layer.tree.node(Tree::ROOT);
    let (stat, xattrs) = listed.unwrap_or_else(|| (below.stat.clone(), below.xattrs.clone()));
    let mut tree = overlay::merge(vec![parent.layer, layer])?.tree;
    let root = tree.node_mut(Tree::ROOT);
    root.stat = stat;
    root.xattrs = xattrs;

    // Blobs 0 and 1 belong to the two layers, 1 being the new blob; the dictionary's follow.
    let canonical: Vec<u16> = (0..known + 2).collect();
    let first: Vec<u16> = (2..).take(parent.blobs).collect();
    let order = bootstrap::number_blobs(&mut tree, &canonical, &first);
    Ok((tree, order.into_iter().map(|number| number - 1).collect()))
}

/// Reads the source into a tree, and writes its blob, if it gets one, to `out`.
///
/// A directory that is the `lowest` layer loses its whiteouts, because nothing lies below it. An archive is read as a
/// standalone tar, which keeps even the attributes that containerd drops.
fn read<W: Write>(request: &Request, dictionary: &Arc<Dictionary>, lowest: bool, out: W) -> anyhow::Result<Packed<W>> {
    let path = &request.path;
    let chunk_size = request.recipe.chunk_size;
    let context = || format!("reading {}", path.display());
    let open = || File::open(path).with_context(|| format!("opening {}", path.display()));
    match request.source {
        Source::Reference => {
            let indexed = reference::read(open()?, Rules::Alone, chunk_size).with_context(context)?;
            // The data stays in the original layer, so `out` gets only metadata.
            let mut sealed = Sealed::reference(out, request.form(), indexed.reference).context("writing the blob")?;
            let info = sealed.info().cloned();
            let chunks = sealed.take_chunks();
            // If the bootstrap names that metadata object, it does so by the ID under which the object is stored.
            let info = info.map(|info| match info.meta_size {
                0 => info,
                _ => BlobInfo {
                    meta_digest: sealed.builder_id(),
                    ..info
                },
            });
            Ok(Packed {
                layer: indexed.layer,
                sealed: Some(sealed),
                info,
                chunks,
            })
        }
        Source::RawTar => {
            let raw = reference::read_raw(open()?, Rules::Alone, chunk_size).with_context(context)?;
            Ok(raw.into())
        }
        Source::Toc { .. } => unreachable!("a table of contents is read before the layers below"),
        Source::Directory(_) | Source::Tar => {
            let pool = Pool::for_this_machine().context("starting worker threads")?;
            let packer = Packer::new(&pool, request.recipe, dictionary, request.form(), out)?;
            let (layer, _, blob) = match request.source {
                Source::Directory(whiteouts) => {
                    let order = directory::Order {
                        prefetch: &request.prefetch,
                        read_ahead: request.prefetch_policy == PrefetchPolicy::ReadAhead,
                    };
                    directory::pack(path, whiteouts, lowest, order, chunk_size, packer)?
                }
                _ => {
                    let mut input = BufReader::with_capacity(256 << 10, open()?);
                    let compression = LayerCompression::of(input.fill_buf().with_context(context)?);
                    let tar = compression.open(input).context("opening the archive")?;
                    stream::pack_tar(tar, Rules::Alone, chunk_size, packer)
                        .with_context(|| format!("unpacking {}", path.display()))?
                }
            };

            let mut sealed = blob.seal().context("writing the blob")?;
            let id = request.blob_id.clone().unwrap_or_else(|| sealed.builder_id().into());
            // A bootstrap inside the blob cannot contain the blob's digest, so it keeps the placeholder ID.
            let info = sealed.info().cloned().map(|info| match request.bootstrap {
                BootstrapTarget::Inline => info,
                BootstrapTarget::File(_) | BootstrapTarget::Directory => BlobInfo { id, ..info },
            });
            let chunks = sealed.take_chunks();
            Ok(Packed {
                layer,
                sealed: Some(sealed),
                info,
                chunks,
            })
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
