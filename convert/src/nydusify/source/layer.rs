//! Converts one source layer to one blob, in a single streaming pass.
//!
//! registry -> digest -> gunzip -> digest -> tar -> chunks -> blob file. The blob is spooled to the work directory,
//! because its digest is known only at the end and an interrupted upload must restart without the source. The file is
//! unnamed, so a crash leaves nothing behind.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use nydus_rafs::blob::write::{Finished, Form, Sealed};
use nydus_rafs::{BlobInfo, ChunkTable, Compressor, Digest, Programs32, Version};
use tokio::sync::{mpsc, oneshot};

use super::artifact::{self, Group};
use crate::allocator;
use crate::bootstrap::{self, Blob, SpooledBootstrap, Style};
use crate::dictionary::Dictionary;
use crate::hashing::Hashing;
use crate::layer::reference;
use crate::layer::stream::{self, LayerCompression, LayerPacker, StreamError};
use crate::layer::{Layer, Rules};
use crate::nydusify::transfer::blob_file::BlobFile;
use crate::nydusify::transfer::download::{DownloadReader, channel, fetch, require_sha256};
use crate::nydusify::transfer::fetch::{
    FetchedManifest, config, declared_compression, diff_ids, reject_artifact, split_layers,
};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::progress::LayerBar;
use crate::oci::Descriptor;
use crate::pack::{BodyDigest, Packer, Pool};
use crate::recipe::Recipe;
use crate::spool::Spool;

/// The source of one blob.
#[derive(Debug)]
pub(crate) enum Input {
    /// A layer of an image.
    Layer { layer: Box<Descriptor>, diff_id: String },
    /// Layers of an artifact.
    Files(Group),
    /// The uncompressed tar of a container's changes. `layer` has its size, and a name for messages.
    Changes { layer: Box<Descriptor>, file: Arc<File> },
}

impl Input {
    /// Returns the image configuration of `source` and its inputs, lowest first. The Nydus part of an image is no
    /// input.
    pub(crate) async fn all(
        location: &Location,
        source: &FetchedManifest,
    ) -> anyhow::Result<(serde_json::Value, Vec<Self>)> {
        let manifest = &source.manifest;
        // An artifact, such as a model, has no image configuration, so one is generated.
        if artifact::is_artifact(manifest) {
            let inputs = Group::all(manifest)?.into_iter().map(Self::Files).collect();
            return Ok((artifact::config(&source.descriptor)?, inputs));
        }

        let below = split_layers(source)?.nydus.len();
        if below == 0 {
            reject_artifact(manifest)?;
        }
        let config = config(location, &manifest.config).await?;
        let layers = manifest
            .layers
            .iter()
            .zip(diff_ids(&config, manifest.layers.len())?)
            .skip(below);
        Ok((
            config,
            layers
                .map(|(layer, diff_id)| Self::Layer {
                    layer: Box::new(layer.clone()),
                    diff_id,
                })
                .collect(),
        ))
    }

    /// Returns the layer, or the first of several.
    pub(crate) fn layer(&self) -> &Descriptor {
        match self {
            Self::Layer { layer, .. } | Self::Changes { layer, .. } => layer,
            Self::Files(group) => group.first(),
        }
    }

    /// Returns the stored size.
    pub(crate) fn size(&self) -> u64 {
        match self {
            Self::Layer { layer, .. } | Self::Changes { layer, .. } => layer.size,
            Self::Files(group) => group.size(),
        }
    }

    /// Names the layer in `error`. A group has done so itself, since only it knows which of its layers failed.
    pub(crate) fn blame(&self, error: anyhow::Error) -> anyhow::Error {
        match self {
            Self::Layer { layer, .. } => error.context(layer.to_string()),
            Self::Files(_) => error,
            Self::Changes { .. } => error.context("the container's changes"),
        }
    }
}

/// A converted layer.
#[derive(Debug)]
pub(crate) struct ConvertedLayer {
    pub(crate) layer: Layer,
    pub(crate) bodies: Vec<BodyDigest>,
    /// The blob table entry; `None` if the layer has no data.
    pub(crate) info: Option<BlobInfo>,
    pub(crate) chunks: Arc<ChunkTable>,
    /// The blob.
    pub(crate) file: BlobFile,
    pub(crate) digest: Digest,
    /// The referenced layer, if the data stays there.
    pub(crate) original: Option<Descriptor>,
}

/// The state that all layers of a run share.
#[derive(Debug, Clone)]
pub(crate) struct BuildContext {
    pub(crate) pool: Arc<Pool>,
    pub(crate) recipe: Recipe,
    /// References the original layers instead of repacking them.
    pub(crate) refer: bool,
    pub(crate) dictionary: Arc<Dictionary>,
    pub(crate) work_dir: Arc<Path>,
    /// The 32-bit programs that can run on the image's architecture. Others leave no trace in the image.
    pub(crate) runnable: Programs32,
}

/// The CPU priority of a layer's thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CpuPriority {
    /// For the largest layer, which takes longest.
    Normal,
    /// For the other layers.
    Low,
}

/// Fetches `source` and converts it into `out`. With `check`, compares a layer's uncompressed digest with its diff ID.
pub(crate) async fn convert_layer(
    build: &BuildContext,
    location: &Location,
    source: &Input,
    (check, rules): (bool, Rules),
    cpu_priority: CpuPriority,
    out: Spool,
    bar: LayerBar,
) -> anyhow::Result<ConvertedLayer> {
    let build = build.clone();
    let converted = match source {
        Input::Layer { layer, diff_id } => {
            let declared_compression = declared_compression(&layer.media_type)?;
            require_sha256(layer)?;
            let (download, input) = channel();
            let fetching = fetch(location.clone(), Descriptor::clone(layer), download, bar.clone());
            let original = Descriptor::clone(layer);
            let weight = layer.size;
            // With `--oci-ref` the layer is only indexed, and its data stays where it is.
            let work = move || match build.refer {
                true => refer(&build, input, out, rules, original),
                false => convert(&build, (input, out), declared_compression, (rules, weight), check),
            };
            let (converted, plain) = while_fetching(fetching, cpu_priority, work).await?;
            if let Some(plain) = plain.filter(|_| check).map(|plain| format!("sha256:{plain}"))
                && plain != *diff_id
            {
                bail!(
                    "diff ID mismatch: uncompressed it has the digest {plain}, the image's configuration says \
                     {diff_id}; push the source image again"
                );
            }
            converted
        }
        Input::Changes { layer, file } => {
            let input = bar.counting(Arc::clone(file));
            let weight = layer.size;
            let work = move || {
                convert(
                    &build,
                    (input, out),
                    Some(LayerCompression::Plain),
                    (rules, weight),
                    false,
                )
            };
            while_fetching(async { Ok(()) }, cpu_priority, work).await?.0
        }
        Input::Files(group) => {
            // Each waiting reader buffers data, so the downloads stay only one layer ahead.
            let (sender, readers) = mpsc::channel(1);
            let fetching = group.clone().fetch(location.clone(), sender, bar.clone());
            let group = group.clone();
            while_fetching(fetching, cpu_priority, move || {
                convert_files(&build, &group, (readers, out), rules)
            })
            .await?
        }
    };
    bar.done();
    Ok(converted)
}

/// Runs `work`, which reads what `fetching` downloads.
async fn while_fetching<T: Send + 'static>(
    fetching: impl Future<Output = anyhow::Result<()>> + Send + 'static,
    cpu_priority: CpuPriority,
    work: impl FnOnce() -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    let fetching = tokio::spawn(fetching);
    let (sender, converted) = oneshot::channel();
    // Needs a dedicated thread, because a lowered priority cannot be raised again.
    let work = move || {
        if cpu_priority == CpuPriority::Low {
            nydus_host::priority::lower_thread_priority();
        }
        // If the receiver is gone, it reports its own error.
        drop(sender.send(work()));
    };
    std::thread::Builder::new()
        .name("layer".into())
        .spawn(work)
        .context("starting a thread")?;
    let (fetched, converted) = tokio::join!(fetching, converted);
    // A download error comes first, since it explains any conversion error.
    fetched.context("the download task failed")??;
    converted.context("the conversion task failed")?
}

/// Packs the files of an artifact's layers into a blob.
fn convert_files(
    build: &BuildContext,
    group: &Group,
    (readers, out): (mpsc::Receiver<DownloadReader>, Spool),
    rules: Rules,
) -> anyhow::Result<ConvertedLayer> {
    let packer = Packer::new(&build.pool, build.recipe, &build.dictionary, build.form(), out)?.weighing(group.size());
    let mut packer = LayerPacker::new(rules, build.recipe.chunk_size, packer);
    let packed = group.pack(readers, &mut packer).and_then(|()| Ok(packer.finish()?));
    let (layer, bodies, blob) = packed.map_err(|error| match error.downcast_ref() {
        Some(StreamError::Pack(_)) => error.context(build.error_context()),
        _ => error,
    })?;
    let sealed = blob.seal().with_context(|| build.error_context())?;
    build.finish(layer, bodies, sealed, None)
}

/// Packs a layer's files into a blob. With `check`, also returns the layer's uncompressed digest.
fn convert(
    build: &BuildContext,
    (input, out): (impl Read + Send, Spool),
    declared_compression: Option<LayerCompression>,
    (rules, weight): (Rules, u64),
    check: bool,
) -> anyhow::Result<(ConvertedLayer, Option<Digest>)> {
    let recipe = build.recipe;
    // Layers share the worker pool, in which a higher `weight` goes first.
    let packer = Packer::new(&build.pool, recipe, &build.dictionary, build.form(), out)?.weighing(weight);
    let mut input = BufReader::with_capacity(256 << 10, input);
    let compression = match declared_compression {
        Some(compression) => compression,
        None => LayerCompression::of(input.fill_buf().context("reading the layer")?),
    };
    let mut tar = compression.open(input).context("opening the layer")?;

    let pack = |tar: &mut dyn Read| stream::pack_tar(tar, rules, recipe.chunk_size, packer);
    let (packed, plain) = if check {
        let mut tar = Hashing::new(tar);
        (pack(&mut tar), Some(tar.finish().1))
    } else {
        (pack(&mut tar), None)
    };
    let (layer, bodies, blob) = packed.map_err(|error| match error {
        StreamError::Pack(error) => anyhow::Error::new(error).context(build.error_context()),
        error @ StreamError::Layer(_) => error.into(),
    })?;
    let sealed = blob.seal().with_context(|| build.error_context())?;
    Ok((build.finish(layer, bodies, sealed, None)?, plain))
}

/// Builds only a chunk table, which references the original layer.
fn refer(
    build: &BuildContext,
    input: DownloadReader,
    out: Spool,
    rules: Rules,
    original: Descriptor,
) -> anyhow::Result<(ConvertedLayer, Option<Digest>)> {
    let indexed = reference::read(input, rules, build.recipe.chunk_size)?;
    let sealed = Sealed::reference(out, build.form(), indexed.reference).with_context(|| build.error_context())?;
    let converted = build.finish(indexed.layer, indexed.bodies, sealed, Some(original))?;
    Ok((converted, Some(indexed.tar)))
}

impl BuildContext {
    /// Returns a context that only computes the digests of files, with the algorithm and chunk size of `like`.
    pub(crate) fn for_digests(like: Recipe, work_dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            pool: Arc::new(Pool::for_this_machine().context("starting worker threads")?),
            recipe: Recipe {
                compressor: Compressor::None,
                algorithm: like.algorithm,
                chunk_size: like.chunk_size,
                ..Recipe::default()
            },
            refer: false,
            dictionary: Arc::default(),
            work_dir: Arc::from(work_dir),
            runnable: Programs32::ALL,
        })
    }

    /// Creates a spool file in the work directory.
    pub(crate) fn spool(&self) -> anyhow::Result<Spool> {
        Spool::new(&self.work_dir)
            .with_context(|| format!("creating a file in the work directory {}", self.work_dir.display()))
    }

    fn error_context(&self) -> String {
        format!(
            "writing to the work directory {} (set by --work-dir)",
            self.work_dir.display()
        )
    }

    /// RAFS v5 has no table of contents.
    fn form(&self) -> Form {
        if self.recipe.version == Version::V5 {
            Form::Inline
        } else {
            Form::InlineToc
        }
    }

    /// Writes the layer's own bootstrap.
    fn bootstrap(&self, layer: &Layer, own: Option<Blob<'_>>) -> anyhow::Result<SpooledBootstrap> {
        let write = |tree, blobs: &[Blob<'_>]| {
            bootstrap::write(&self.work_dir, tree, blobs, self.recipe, &[], Style::default())
        };
        let known = self.dictionary.blobs();
        if known.is_empty() {
            let blobs: Vec<_> = own.into_iter().collect();
            return Ok(write(&layer.tree, &blobs)?);
        }
        // Renumbers a copy, because the image's bootstrap numbers the blobs differently.
        let mut tree = layer.tree.clone();
        let same: Vec<u16> = (0..=u16::try_from(known.len()).context("too many blobs")?).collect();
        let numbers = bootstrap::number_blobs(&mut tree, &same, &[]);
        let blobs = self.dictionary.entries(numbers, own.as_ref())?;
        Ok(write(&tree, &blobs)?)
    }

    /// Appends the layer's own bootstrap to its blob.
    fn finish(
        &self,
        mut layer: Layer,
        bodies: Vec<BodyDigest>,
        mut sealed: Sealed<Spool>,
        original: Option<Descriptor>,
    ) -> anyhow::Result<ConvertedLayer> {
        let info = sealed.info().cloned();
        let chunks = Arc::new(ChunkTable::new(sealed.take_chunks()));

        layer.tree.programs32 = layer.tree.programs32 & self.runnable;

        // Directories that the tar does not list are marked for a later merge, but only in this bootstrap: the marker
        // is an xattr, and must not reach the image.
        layer.mark_implied();
        let own = info.as_ref().map(|info| Blob::new(info, chunks.all()));
        let mut boot = self.bootstrap(&layer, own)?;
        layer.unmark_implied();

        let len = boot.len();
        let finished = boot
            .read()
            .and_then(|boot| sealed.finish_from(boot, len))
            .with_context(|| self.error_context())?;
        let Finished { out, digest, size, .. } = finished;
        let file = out.end().with_context(|| self.error_context())?;

        allocator::trim_heap(len);
        Ok(ConvertedLayer {
            layer,
            bodies,
            info,
            chunks,
            file: BlobFile::complete(file, size),
            digest,
            original,
        })
    }
}
