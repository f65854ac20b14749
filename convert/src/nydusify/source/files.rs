//! Lists the files of any image, with the digests of their contents: plain, Nydus, or Nydus with unconverted layers on top.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::Path;

use anyhow::Context as _;
use nydus_host::private;
use nydus_rafs::tree::Reading;
use nydus_rafs::{Bootstrap, NodeKind};
use nydus_registry::Backend;
use serde_json::json;
use tempfile::TempDir;

use super::layer::{self, BuildContext, CpuPriority, Input};
use crate::image::contents::Contents;
use crate::layer::{Layer, Rules, Whiteouts};
use crate::nydusify::transfer::fetch::{self, FetchedManifest};
use crate::nydusify::transfer::location::Location;
use crate::nydusify::transfer::progress::Progress;
use crate::nydusify::transfer::readback;
use crate::nydusify::transfer::store::{Blobs, download_to_file};
use crate::oci::Descriptor;
use crate::overlay;
use crate::pack::{BodyDigest, fold};
use crate::recipe::Recipe;
use crate::spool::scratch_dir;
use crate::verify::Inventory;

/// A tree, and the digests of its files' contents.
pub(crate) type Listed = (Layer, Vec<BodyDigest>);

/// Reads a whole image.
pub(crate) async fn of_image(
    build: &BuildContext,
    (location, blobs): (&Location, &Blobs),
    image: &FetchedManifest,
    progress: &Progress,
) -> anyhow::Result<Inventory> {
    let (_, inputs) = Input::all(location, image).await?;
    let mut lowest = None;
    if let Some(bootstrap) = fetch::split_layers(image)?.nydus.last() {
        let downloaded = Downloaded::new((location, blobs), bootstrap, &build.work_dir, progress).await?;
        let recipe = build.recipe;
        lowest = Some(downloaded.read(move |contents| list(contents, recipe)).await?);
    }
    of_layers(build, location, lowest, &inputs, progress).await
}

/// Applies the layers `inputs` on top of `lowest` as a conversion would, and lists the resulting files for a
/// comparison.
pub(crate) async fn of_layers(
    build: &BuildContext,
    location: &Location,
    lowest: Option<Listed>,
    inputs: &[Input],
    progress: &Progress,
) -> anyhow::Result<Inventory> {
    let (mut layers, mut bodies): (Vec<_>, Vec<_>) = lowest.into_iter().unzip();
    for input in inputs {
        let rules = if layers.is_empty() { Rules::Lowest } else { Rules::Upper };
        let bar = progress.layer(&input.layer().digest, input.size());
        bar.set_status("reading");
        let out = build.spool()?;

        // With `true`, the layer is also checked against its diff ID.
        let result = layer::convert_layer(
            build,
            location,
            input,
            (true, rules),
            CpuPriority::Normal,
            out,
            bar.clone(),
        )
        .await;
        let result = result.map_err(|error| input.blame(error))?;
        bar.end("read");
        layers.push(result.layer);
        bodies.push(result.bodies);
    }
    let merged = overlay::merge(layers)?;
    Inventory::write(&build.work_dir, &merged.tree, &merged.contents(&bodies))
        .with_context(|| format!("writing to the work directory {}", build.work_dir.display()))
}

/// A Nydus image whose blobs are in a temporary directory.
pub(crate) struct Downloaded {
    image: Bootstrap<Vec<u8>>,
    dir: TempDir,
}

impl Downloaded {
    /// Downloads a Nydus image's bootstrap, and its blobs into a private temporary directory.
    pub(crate) async fn new(
        (location, blobs): (&Location, &Blobs),
        bootstrap: &Descriptor,
        work_dir: &Path,
        progress: &Progress,
    ) -> anyhow::Result<Self> {
        let image = readback::any_bootstrap(location, bootstrap)
            .await
            .context("the bootstrap cannot be read")?;
        let context = || format!("writing to the work directory {}", work_dir.display());
        let dir = scratch_dir("nydusify-blobs-", work_dir).with_context(context)?;

        // A blob's chunk table may be a separate object. The set drops the duplicate if it is not.
        let ids = image
            .blobs()
            .iter()
            .flat_map(|blob| [blob.id.to_string(), blob.table_object().to_string()]);
        for id in ids.collect::<BTreeSet<_>>() {
            let digest = format!("sha256:{id}");
            let size = blobs.size(&digest).await?;
            let bar = progress.layer(&digest, size);
            bar.set_status("reading");
            let file = private::options()
                .write(true)
                .create_new(true)
                .open(dir.path().join(id))
                .with_context(context)?;
            download_to_file(blobs, &Descriptor::blob(&digest, size), (file, work_dir), bar.clone()).await?;
            bar.end("read");
        }
        Ok(Self { image, dir })
    }

    /// Runs `work` on a blocking thread, and deletes the blobs.
    pub(crate) async fn read<T: Send + 'static>(
        self,
        work: impl FnOnce(&mut Contents) -> anyhow::Result<T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let reading = tokio::task::spawn_blocking(move || {
            let Self { image, dir } = self;
            work(&mut Contents::open(
                image,
                &Backend::from_parts("localfs", json!({ "dir": dir.path() }))?,
            )?)
        });
        reading.await.context("the task that reads the files failed")?
    }
}

/// Reads every file, and hashes it as `recipe` would, whatever the image's own chunks are.
pub(crate) fn list(contents: &mut Contents, recipe: Recipe) -> anyhow::Result<Listed> {
    let Reading { tree, nodes } = Reading::of(&contents.image).context("reading the files of the image")?;
    let mut files = Vec::new();
    for (ino, id) in nodes {
        if let NodeKind::Regular { chunks, size: 1.. } = &tree.node(id).kind {
            // A file that is one hole has no chunk.
            files.push((chunks.first().map(|first| (first.blob, first.chunk)), id, ino));
        }
    }
    // Files that share a batch, a pack or a part of a gzip stream are read in a row.
    files.sort_unstable_by_key(|&(first, id, _)| (first, id));
    let mut digests = Vec::new();
    for &(_, _, ino) in &files {
        let mut hasher = BodyHasher {
            recipe,
            chunk: Vec::new(),
            digest: None,
        };
        contents
            .copy(ino, &mut hasher)
            .context("reading the files of the image")?;
        hasher.end_chunk();
        digests.push(hasher.digest);
    }
    let mut layer = Layer::of_tree(tree, Whiteouts::None);
    layer.bodies = files.into_iter().map(|(_, id, _)| id).collect();
    Ok((layer, digests))
}

struct BodyHasher {
    recipe: Recipe,
    chunk: Vec<u8>,
    digest: BodyDigest,
}

impl BodyHasher {
    fn end_chunk(&mut self) {
        if !self.chunk.is_empty() {
            self.digest = fold(
                self.recipe.algorithm,
                self.digest,
                self.recipe.algorithm.digest(&self.chunk),
            );
            self.chunk.clear();
        }
    }
}

impl Write for BodyHasher {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let size = self.recipe.chunk_size as usize;
        let len = bytes.len().min(size - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..len]);
        if self.chunk.len() == size {
            self.end_chunk();
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
