//! Converts one source layer to one blob, in a single streaming pass.
//!
//! registry -> digest -> gunzip -> digest -> tar -> chunks -> blob file. The blob is spooled to the work directory, because its digest is
//! known only at the end and an interrupted upload must restart without the source. The file is unnamed, so a crash leaves nothing behind.

use std::fs::File;
use std::io::{BufRead as _, BufReader, Read};
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use nydus_rafs::blob::write::{Finished, Form, Sealed};
use nydus_rafs::{BlobInfo, ChunkTable, Digest, Version};
use tokio::sync::oneshot;

use super::download::{DownloadReader, channel, fetch};
use super::fetch::declared_compression;
use super::location::Location;
use super::progress::LayerBar;
use super::spool::Spool;
use crate::allocator;
use crate::bootstrap::{self, Blob, SpooledBootstrap, Style};
use crate::dictionary::Dictionary;
use crate::hashing::Hashing;
use crate::layer::reference::{self, IndexedLayer};
use crate::layer::stream::{self, LayerCompression, StreamError};
use crate::layer::{Layer, Rules};
use crate::oci::Descriptor;
use crate::pack::{BodyDigest, Packer, Pool};
use crate::priority;
use crate::recipe::Recipe;

/// A converted layer.
#[derive(Debug)]
pub(super) struct ConvertedLayer {
    pub(super) layer: Layer,
    pub(super) bodies: Vec<BodyDigest>,
    /// The blob table entry; `None` if the layer has no data.
    pub(super) info: Option<BlobInfo>,
    pub(super) chunks: Arc<ChunkTable>,
    /// The blob.
    pub(super) file: Arc<File>,
    pub(super) digest: Digest,
    pub(super) size: u64,
    /// The digest of the referenced layer, if the data stays there.
    pub(super) original: Option<String>,
}

/// The state that all layers of a run share.
#[derive(Debug, Clone)]
pub(super) struct BuildContext {
    pub(super) pool: Arc<Pool>,
    pub(super) recipe: Recipe,
    /// References the original layers instead of repacking them.
    pub(super) refer: bool,
    pub(super) dictionary: Arc<Dictionary>,
    pub(super) work_dir: Arc<Path>,
}

/// The CPU priority of a layer's thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CpuPriority {
    /// For the largest layer, which takes longest.
    Normal,
    /// For the other layers.
    Low,
}

/// Fetches a layer and converts it into `out`. Checks the uncompressed digest against `diff_id`, if given.
pub(super) async fn convert_layer(
    build: &BuildContext,
    location: &Location,
    source: &Descriptor,
    (diff_id, rules): (Option<&str>, Rules),
    cpu_priority: CpuPriority,
    out: Spool,
    bar: LayerBar,
) -> anyhow::Result<ConvertedLayer> {
    let declared_compression = declared_compression(&source.media_type)?;
    if let Some((kind, _)) = source.digest.split_once(':').filter(|(kind, _)| *kind != "sha256") {
        bail!("unsupported digest algorithm {kind}: push the source image with sha256 digests");
    }
    let (download, input) = channel();
    let fetching = tokio::spawn(fetch(location.clone(), source.clone(), download, bar.clone()));
    let build = build.clone();
    let (original, weight) = (source.digest.clone(), source.size);
    let check = diff_id.is_some();
    let (sender, converted) = oneshot::channel();
    // Needs a dedicated thread, because a lowered priority cannot be raised again.
    let work = move || {
        if cpu_priority == CpuPriority::Low {
            priority::lower_thread_priority();
        }
        let done = match build.refer {
            true => refer(&build, input, out, rules, original),
            false => convert(&build, (input, out), declared_compression, (rules, weight), check),
        };
        // If the receiver is gone, it reports its own error.
        drop(sender.send(done));
    };
    std::thread::Builder::new().name("layer".into()).spawn(work).context("starting a thread")?;
    let (fetched, converted) = tokio::join!(fetching, converted);
    // A download error comes first, since it explains any conversion error.
    fetched.context("the download task failed")??;
    let (converted, plain) = converted.context("the conversion task failed")??;
    let plain = plain.map(|plain| format!("sha256:{plain}"));
    if let (Some(plain), Some(diff_id)) = (plain, diff_id)
        && plain != diff_id
    {
        bail!(
            "diff ID mismatch: uncompressed it has the digest {plain}, the image's configuration says \
             {diff_id}; push the source image again"
        );
    }
    bar.done();
    Ok(converted)
}

/// Packs a layer's files into a blob. With `check`, also returns the layer's uncompressed digest.
fn convert(
    build: &BuildContext,
    (input, out): (DownloadReader, Spool),
    declared_compression: Option<LayerCompression>,
    (rules, weight): (Rules, u64),
    check: bool,
) -> anyhow::Result<(ConvertedLayer, Option<Digest>)> {
    let recipe = build.recipe;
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
    original: String,
) -> anyhow::Result<(ConvertedLayer, Option<Digest>)> {
    let IndexedLayer { layer, bodies, reference, tar } = reference::read(input, rules, build.recipe.chunk_size)?;
    let sealed = Sealed::reference(out, build.form(), reference).with_context(|| build.error_context())?;
    Ok((build.finish(layer, bodies, sealed, Some(original))?, Some(tar)))
}

impl BuildContext {
    /// Creates a spool file in the work directory.
    pub(super) fn spool(&self) -> anyhow::Result<Spool> {
        Spool::new(&self.work_dir)
            .with_context(|| format!("creating a file in the work directory {}", self.work_dir.display()))
    }

    fn error_context(&self) -> String {
        format!("writing to the work directory {} (set by --work-dir)", self.work_dir.display())
    }

    /// RAFS v5 has no table of contents.
    fn form(&self) -> Form {
        if self.recipe.version == Version::V5 { Form::Inline } else { Form::InlineToc }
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
        let mut blobs = Vec::new();
        for number in bootstrap::number_blobs(&mut tree, &same, &[]) {
            blobs.push(match usize::from(number).checked_sub(1) {
                None => own.clone().context("a file refers to a blob without data")?,
                Some(index) => Blob { info: known[index].info.clone(), chunks: &known[index].chunks },
            });
        }
        Ok(write(&tree, &blobs)?)
    }

    /// Appends the layer's own bootstrap to its blob.
    fn finish(
        &self,
        mut layer: Layer,
        bodies: Vec<BodyDigest>,
        mut sealed: Sealed<Spool>,
        original: Option<String>,
    ) -> anyhow::Result<ConvertedLayer> {
        let (info, chunks) = (sealed.info().cloned(), Arc::new(ChunkTable::new(sealed.take_chunks())));
        layer.mark_implied();
        let own = info.as_ref().map(|info| Blob { info: info.clone(), chunks: chunks.all() });
        let mut boot = self.bootstrap(&layer, own)?;
        layer.unmark_implied();
        let len = boot.len();
        let finished =
            boot.read().and_then(|boot| sealed.finish_from(boot, len)).with_context(|| self.error_context())?;
        let Finished { out, digest, size, .. } = finished;
        let file = out.end().with_context(|| self.error_context())?;
        allocator::trim_heap(len);
        Ok(ConvertedLayer { layer, bodies, info, chunks, file, digest, size, original })
    }
}
