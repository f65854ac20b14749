//! The conversion of one platform.
//!
//! The layers are fetched and converted concurrently, largest first, as many as memory allows. If the target repository
//! is empty, each blob is uploaded while it is built; otherwise only if its digest is missing there. It is read back
//! and verified while other layers are converted.
//!
//! [`crate::overlay`] then merges the trees into the bootstrap, which is also pushed, read back and compared with the
//! source ([`crate::verify`]).

use std::fs::File;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_rafs::{BlobInfo, ChunkTable, Programs32};
use tokio::sync::{Semaphore, oneshot};

use super::assembly::{self, Parts, Prefetch};
use super::cache::Cache;
use super::profiles;
use super::request::{Metrics, Request, VERIFY_FAILED, nanos, total_size};
use crate::dictionary::Dictionary;
use crate::layer::Rules;
use crate::nydusify::copy::{self, Copier};
use crate::nydusify::source::base::Base;
use crate::nydusify::source::layer::{self, BuildContext, ConvertedLayer, CpuPriority, Input};
use crate::nydusify::transfer::blob_file::BlobFile;
use crate::nydusify::transfer::draft::Draft;
use crate::nydusify::transfer::fetch::{self, FetchedManifest, SplitLayers};
use crate::nydusify::transfer::progress::{LayerBar, Progress};
use crate::nydusify::transfer::push::{Destination, EarlyUpload};
use crate::nydusify::transfer::readback::{self, CheckedBlob};
use crate::nydusify::transfer::store::Blobs;
use crate::oci::{Descriptor, names};
use crate::pack::chunks_in_memory;
use crate::prefetch::predict;
use crate::verify::{CompareMode, Inventory};

/// The memory budget for chunks in flight, in bytes. Trees and the program itself come on top.
const CHUNK_MEMORY: u64 = 40 << 20;

/// The limit of concurrent conversions, and of concurrent uploads. More would only slow each one down.
const MAX_LAYERS: u64 = 4;

/// A manifest of the target, not pushed yet.
pub(crate) struct Converted {
    pub(crate) descriptor: Descriptor,
    pub(crate) bytes: Bytes,
}

/// What the conversion of a platform needs.
pub(crate) struct Conversion<'r> {
    pub(crate) request: &'r Request,
    pub(crate) build: BuildContext,
    /// The place of the blobs of a Nydus source.
    pub(crate) source_blobs: &'r Blobs,
    pub(crate) destination: &'r Destination,
    pub(crate) cache: Option<&'r Cache<'r>>,
    /// Whether blobs are uploaded while they are built.
    pub(crate) upload_early: bool,
    pub(crate) progress: &'r Progress,
}

impl Conversion<'_> {
    /// Converts the unconverted layers of `source`, and above them the tar of a container's `changes`.
    pub(crate) async fn run(
        mut self,
        mut source: FetchedManifest,
        changes: Option<Arc<File>>,
        metrics: &mut Metrics,
    ) -> anyhow::Result<Converted> {
        // A source that is all Nydus already is only copied, unless its manifest had lost annotations or its blobs move
        // into or out of an object store.
        let is_repaired = fetch::restore_annotations(&mut source);
        let SplitLayers { nydus, unconverted } = fetch::split_layers(&source)?;
        let version = nydus
            .last()
            .and_then(|top| top.annotations.get(names::ANNOTATION_FS_VERSION));
        if version.is_some_and(|version| version == "7") {
            bail!(
                "the source is an image of Nydus 3: convert its original image, or restore that with `--reverse`; \
                 `nydusify copy` copies it as it is"
            );
        }
        let is_converted = !nydus.is_empty() && unconverted.is_empty() && changes.is_none();
        if is_converted && !is_repaired && !self.moves_blobs(nydus) {
            return self.copy_unchanged(source).await;
        }

        // A startup profile in the source's signed index does not carry over to the converted image.
        // That of an earlier conversion does.
        let mut profile = None;
        if nydus.is_empty() {
            profile = profiles::of_replaced(self.request, &source.descriptor, self.build.recipe).await;
            if profile.is_none() {
                profiles::warn_of_signed(self.request, &source.descriptor.digest).await;
            }
        }

        let start = Instant::now();
        let is_commit = changes.is_some();
        let (mut config, mut inputs) = Input::all(&self.request.origin, &source).await?;
        if let Some(file) = changes {
            append_changes(file, &mut inputs, &mut config)?;
        }
        self.build.runnable = Programs32::runnable_on(config["architecture"].as_str().unwrap_or_default());
        let mut dictionary = Dictionary::default();
        dictionary.add_most_used(&self.build.dictionary, inputs.len());
        self.build.dictionary = Arc::new(dictionary);
        let (base, below, mut checked) = self
            .base(nydus)
            .await
            .context("reading the Nydus layers of the source")?;
        metrics.source_pull_elapsed += nanos(start.elapsed());
        metrics.source_image_size += total_size(&source.manifest.layers);

        // The bootstrap needs only the converted layers, so it is assembled while their blobs are still being pushed.
        let start = Instant::now();
        let docker = !self.request.oci && source.manifest.media_type == names::DOCKER_MANIFEST;
        let (senders, receivers) = inputs.iter().map(|_| oneshot::channel()).unzip();
        let lowest = if base.is_some() { Rules::Upper } else { Rules::Lowest };
        let ((built, blobs_pushed), assembled) = tokio::try_join!(
            async { Ok((self.layers(&inputs, lowest, senders).await?, start.elapsed())) },
            self.assemble((base, below), profile, receivers, &mut config, docker)
        )?;
        checked.extend(built);
        let mut draft = assembled.draft;
        annotate_commits(&mut draft, nydus, assembled.top.filter(|_| is_commit));
        metrics.record_conversion(blobs_pushed, start.elapsed());
        metrics.target_image_size += assembled.stored + total_size(&draft.layers);

        match assembled.source {
            Some(inventory) => self.verify(&draft, inventory, checked, metrics).await?,
            None => tracing::warn!("pushed image not verified (--no-verify)"),
        }
        self.manifest(draft, source, docker)
    }

    /// Returns whether the blobs of the source's `nydus` layers go into an object store, or come out of one.
    fn moves_blobs(&self, nydus: &[Descriptor]) -> bool {
        // An image with its blobs in a store lists only the bootstrap layer.
        let is_from_store = nydus.len() == 1 && matches!(self.source_blobs, Blobs::Store(_));
        self.destination.store.is_some() || is_from_store
    }

    fn copier(&self) -> Copier<'_> {
        let Request { origin, work_dir, .. } = self.request;
        Copier::new(origin, self.destination, work_dir, self.progress)
    }

    async fn copy_unchanged(&self, source: FetchedManifest) -> anyhow::Result<Converted> {
        tracing::info!(source_image = %self.request.source, "already a Nydus image; copying it unchanged");
        self.copier().image(&source).await?;
        Ok(Converted {
            descriptor: source.descriptor,
            bytes: source.bytes,
        })
    }

    /// Reads the pushed bootstrap back, and compares the image with the files of the `source`.
    async fn verify(
        &self,
        draft: &Draft,
        source: Inventory,
        checked: Vec<CheckedBlob>,
        metrics: &mut Metrics,
    ) -> anyhow::Result<()> {
        let start = Instant::now();
        let location = &self.destination.location;
        let bootstrap = draft.layers.last().context("an image without a bootstrap layer")?;
        let verify = async {
            let image = readback::bootstrap(location, bootstrap).await?;
            let concurrency = self.build.pool.threads();
            let options = (self.build.recipe.algorithm, CompareMode::Everything);
            let checked = checked
                .into_iter()
                .map(|checked| (checked.id().clone(), checked))
                .collect();
            readback::compare(&self.destination.blobs(), image, source, options, concurrency, checked).await
        };
        let (entries, cpu) = verify.await.context(VERIFY_FAILED)?;

        metrics.verify_elapsed += nanos(start.elapsed());
        metrics.verify_cpu += nanos(cpu);
        tracing::info!(
            entries,
            seconds = %format_args!("{:.3}", start.elapsed().as_secs_f32()),
            cpu_seconds = %format_args!("{:.3}", cpu.as_secs_f32()),
            "pushed image verified: it equals the source"
        );
        Ok(())
    }

    /// Builds the target's manifest, with annotations that name its source and its builder.
    fn manifest(&self, draft: Draft, source: FetchedManifest, docker: bool) -> anyhow::Result<Converted> {
        let FetchedManifest {
            descriptor, manifest, ..
        } = source;
        let (media_type, mut config_type) = names::manifest_and_config(docker);
        if self.request.merge_platform {
            config_type = names::NYDUS_CONFIG;
        }
        let subject = Descriptor {
            platform: None,
            ..descriptor.clone()
        };

        let mut annotations = manifest.annotations;
        let mut annotate = |key: &str, value: String| annotations.insert(key.into(), value);
        let version = self.build.recipe.version.number();
        annotate(names::ANNOTATION_SOURCE_DIGEST, descriptor.digest.clone());
        annotate(names::ANNOTATION_SOURCE_REFERENCE, self.request.source.to_string());
        annotate(names::ANNOTATION_FS_VERSION, version.to_string());
        annotate(names::ANNOTATION_BUILDER, crate::image::report::version());

        let subject = self.request.referrer.then_some(subject);
        let (mut out, bytes) = draft.manifest((media_type, config_type), subject, annotations)?;
        out.platform = descriptor.platform;
        // Keeps the annotations from the source's image index.
        out.annotations.extend(descriptor.annotations);
        Ok(Converted { descriptor: out, bytes })
    }

    /// Continues the image whose Nydus part is `layers`: takes its settings, and ensures that the target has its blobs.
    /// Returns it, its data layers and its blobs.
    async fn base(
        &mut self,
        layers: &[Descriptor],
    ) -> anyhow::Result<(Option<Base>, Vec<Descriptor>, Vec<CheckedBlob>)> {
        let Some((bootstrap, blobs)) = layers.split_last() else {
            return Ok((None, Vec::new(), Vec::new()));
        };
        let Request { origin, recipe, .. } = self.request;
        if self.request.refer || self.request.dictionary.is_some() {
            bail!("--oci-ref and --chunk-dict need an image of plain layers only: remove the flag");
        }

        let base = Base::read(origin, bootstrap, *recipe).await?;
        let known = base.dictionary.blobs();

        // One environment variable names the object store of both source and target. A store may thus be set although
        // the source's blobs are in its registry, as they are if its manifest lists them.
        let source = Blobs::Beside(origin.clone());
        let source = if blobs.is_empty() { self.source_blobs } else { &source };
        let layers = copy::data_layers(source, blobs, known.iter().map(|blob| &blob.info)).await?;
        self.copier().data(source, &layers).await?;

        // The base's blobs count as verified, so they are not read back.
        let present = known
            .iter()
            .map(|blob| CheckedBlob::present(blob.info.clone(), Arc::new(ChunkTable::new(blob.chunks.clone()))));
        let present = present.collect();
        self.build.recipe = base.recipe;
        self.build.dictionary = Arc::clone(&base.dictionary);
        Ok((Some(base), layers, present))
    }

    /// Fetches, converts, pushes and verifies all layers concurrently. The largest goes first, so that its upload and
    /// verification overlap with the other conversions. Each converted layer is sent to `converted` at once.
    async fn layers(
        &self,
        inputs: &[Input],
        lowest: Rules,
        converted: Vec<oneshot::Sender<ConvertedLayer>>,
    ) -> anyhow::Result<Vec<CheckedBlob>> {
        let per_layer = chunks_in_memory(self.build.pool.threads(), self.build.recipe.chunk_size);
        let concurrency = (CHUNK_MEMORY / per_layer).clamp(1, MAX_LAYERS);
        let permits = |count: u64| Semaphore::new(usize::try_from(count).expect("a small number"));
        let converting = permits(concurrency);
        let pushing = permits(MAX_LAYERS);

        let mut work: Vec<_> = inputs.iter().zip(converted).enumerate().collect();
        work.sort_by_key(|(_, (input, _))| std::cmp::Reverse(input.size()));
        let priorities = std::iter::once(CpuPriority::Normal).chain(std::iter::repeat(CpuPriority::Low));
        let work = work
            .into_iter()
            .zip(priorities)
            .map(|((number, (input, sender)), priority)| {
                let rules = if number == 0 { lowest } else { Rules::Upper };
                let work = self.layer(input, (rules, priority), sender, (&converting, &pushing));
                async { work.await.map_err(|error| input.blame(error)) }
            });
        let checked = futures::future::try_join_all(work).await?;
        Ok(checked.into_iter().flatten().collect())
    }

    /// Converts one layer, sends it to `sender`, and uploads its blob during or after the conversion.
    async fn layer(
        &self,
        input: &Input,
        (rules, priority): (Rules, CpuPriority),
        sender: oneshot::Sender<ConvertedLayer>,
        (converting, pushing): (&Semaphore, &Semaphore),
    ) -> anyhow::Result<Option<CheckedBlob>> {
        let permit = converting.acquire().await.context("stopped")?;
        let bar = self.progress.layer(&input.layer().digest, input.size());

        // A hit in the build cache replaces the conversion.
        let entry = self
            .cache
            .and_then(|cache| Some((cache, cache.key(&self.build, input, rules)?)));
        if let Some((cache, key)) = &entry
            && let Some(converted) = cache.take(key, input.layer(), &self.build, self.destination).await
        {
            let BuiltBlob {
                info, chunks, refers, ..
            } = BuiltBlob::of(&converted);
            drop(sender.send(converted));
            drop(permit);
            // With `--oci-ref` the data stays in the original layer, so the target needs that too.
            if refers {
                self.copy_original(input.layer()).await?;
            }
            bar.end("cached");
            return Ok(info.map(|info| CheckedBlob::present(info, chunks)));
        }

        bar.set_status("converting");
        let out = self.build.spool()?;

        // An early upload follows the spool file while the conversion writes it.
        let tail = self.upload_early.then(|| out.tail());
        // Keeps the sender alive, so that this layer's error is reported before that of the closed channel.
        let mut sender = Some(sender);
        let converting = async {
            let Request { origin, verify, .. } = self.request;
            let converted =
                layer::convert_layer(&self.build, origin, input, (*verify, rules), priority, out, bar.clone()).await?;
            drop(permit);
            let blob = BuiltBlob::of(&converted);
            if let Some(sender) = sender.take() {
                // If the receiver is gone, it reports its own error.
                drop(sender.send(converted));
            }
            anyhow::Ok(blob)
        };
        let sending = async {
            let tail = tail?;
            let slot = pushing.acquire().await.ok()?;
            Some((slot, self.destination.begin(tail).await))
        };
        let (blob, sending) = tokio::join!(converting, sending);
        let blob = blob?;

        // An early upload holds its permit already. Any other waits for one here.
        let (_slot, begun) = match sending {
            Some(begun) => begun,
            None => (pushing.acquire().await.context("stopped")?, None),
        };

        // The cache restores a layer from its bootstrap, so it records only those whose bootstrap has all that a merge
        // needs.
        if let Some((cache, key)) = entry.filter(|_| blob.is_cacheable) {
            cache
                .add(key, blob.descriptor.clone(), blob.file.clone(), blob.data_size())
                .await?;
        }
        self.push(input.layer(), blob, begun, &bar).await
    }

    /// Finishes the upload of a layer's blob, and verifies it.
    async fn push(
        &self,
        layer: &Descriptor,
        blob: BuiltBlob,
        begun: Option<EarlyUpload>,
        bar: &LayerBar,
    ) -> anyhow::Result<Option<CheckedBlob>> {
        bar.set_status("pushing");
        let sent = self
            .destination
            .finish_data_upload(&blob.descriptor, &blob.file.file, begun)
            .await?;

        // With `--oci-ref` the data stays in the original layer, so the target needs that too.
        if blob.refers {
            bar.set_status("copying the original layer");
            self.copy_original(layer).await?;
        }

        let mut checked = None;
        if let Some(info) = blob.info
            && self.request.verify
        {
            bar.set_status("reading back");
            checked = Some(
                readback::blob(&self.destination.blobs(), &info, blob.chunks)
                    .await
                    .context(VERIFY_FAILED)?,
            );
        }
        bar.end(if sent { "pushed" } else { "was there" });
        Ok(checked)
    }

    async fn copy_original(&self, layer: &Descriptor) -> anyhow::Result<bool> {
        self.destination
            .copy_data(&Blobs::Beside(self.request.origin.clone()), layer, &self.build.work_dir)
            .await
    }

    /// Waits for all layers, then builds and pushes the bootstrap layer and the configuration. `below` are the base's
    /// data layers.
    async fn assemble(
        &self,
        (base, below): (Option<Base>, Vec<Descriptor>),
        profile: Option<(String, Vec<u8>)>,
        receivers: Vec<oneshot::Receiver<ConvertedLayer>>,
        config: &mut serde_json::Value,
        docker: bool,
    ) -> anyhow::Result<Assembled> {
        let mut converted = Vec::new();
        for layer in receivers {
            converted.push(layer.await.context("a layer was not converted")?);
        }

        let mut layers: Vec<Descriptor> = below.into_iter().chain(converted.iter().map(blob_descriptor)).collect();
        let top = layers.last().map(|layer| layer.digest.clone());
        // A registry deletes the blobs that no manifest lists. They come last, because the digest of an uncompressed
        // layer is its diff ID: as the lowest layer it would have the chain ID of the original's snapshot.
        for original in converted.iter().filter_map(|converted| converted.original.as_ref()) {
            if layers.iter().all(|layer| layer.digest != original.digest) {
                layers.push(Descriptor::blob(&original.digest, original.size));
            }
        }

        let out = self.build.spool()?;
        // An early upload follows the spool file while the merge writes it.
        let tail = self.upload_early.then(|| out.tail());
        let merge = tokio::task::spawn_blocking({
            let recipe = self.build.recipe;
            // The user's prefetch list takes precedence, then the base's. Without either, it is predicted from the
            // command.
            let mut prefetch = self.request.prefetch.clone();
            if let Some(base) = base.as_ref().filter(|_| prefetch.is_empty()) {
                prefetch.clone_from(&base.prefetch);
            }
            let command = predict::Command::of(config).filter(|_| prefetch.is_empty());
            let dictionary = Arc::clone(&self.build.dictionary);
            let work_dir = Arc::clone(&self.build.work_dir);
            let verify = self.request.verify;
            move || {
                let prefetch = command.as_ref().map_or(Prefetch::Paths(&prefetch), Prefetch::Startup);
                let parts = Parts {
                    base,
                    built: converted,
                    profile,
                };
                assembly::merge(parts, &dictionary, recipe, prefetch, &work_dir, out, verify)
            }
        });
        let sending = async { self.destination.begin(tail?).await };
        let (merge, begun) = tokio::join!(merge, sending);
        let assembly::Merge { bundle, known, source } = merge.context("the task that merges the layers failed")??;

        // The target also needs the blobs of the chunk dictionary that the image uses.
        for info in &known {
            let digest = format!("sha256:{}", info.id);
            if let Some(known) = self.request.dictionary.as_ref()
                && layers.iter().all(|layer| layer.digest != digest)
            {
                layers.push(known.copy_blob(info, self.destination, &self.request.work_dir).await?);
            }
        }

        let version = self.build.recipe.version;
        // Blobs in an object store are not listed in the manifest, so their size is reported separately.
        let stored = self
            .destination
            .store
            .as_ref()
            .map_or(0, |_| layers.iter().map(|layer| layer.size).sum());
        let draft = Draft::complete(self.destination, layers, (&bundle, begun), version, docker, config).await?;
        Ok(Assembled {
            draft,
            source,
            top,
            stored,
        })
    }
}

/// Adds the tar of a container's changes as the top layer, with an entry in the image's history.
fn append_changes(file: Arc<File>, inputs: &mut Vec<Input>, config: &mut serde_json::Value) -> anyhow::Result<()> {
    let layer = Box::new(Descriptor::new("", "changes", file.metadata()?.len()));
    inputs.push(Input::Changes { layer, file });
    if let Some(history) = config.get_mut("history").and_then(serde_json::Value::as_array_mut) {
        history.push(serde_json::json!({ "created_by": "nydusify commit" }));
    }
    Ok(())
}

/// Lists the blobs of all commits on the bootstrap layer: those that the source's `nydus` layers name, then `own`.
fn annotate_commits(draft: &mut Draft, nydus: &[Descriptor], own: Option<String>) {
    let earlier = nydus
        .last()
        .and_then(|layer| layer.annotations.get(names::ANNOTATION_COMMIT_BLOBS))
        .cloned();
    let commits: Vec<_> = earlier.into_iter().chain(own).collect();
    if let Some(bootstrap) = draft.layers.last_mut()
        && !commits.is_empty()
    {
        bootstrap.annotate(names::ANNOTATION_COMMIT_BLOBS, commits.join(","));
    }
}

/// The blob of a converted layer.
struct BuiltBlob {
    descriptor: Descriptor,
    file: BlobFile,
    /// The blob table entry; `None` if the layer has no data.
    info: Option<BlobInfo>,
    chunks: Arc<ChunkTable>,
    /// Whether the data is in the original layer.
    refers: bool,
    is_cacheable: bool,
}

impl BuiltBlob {
    fn of(converted: &ConvertedLayer) -> Self {
        Self {
            descriptor: blob_descriptor(converted),
            file: converted.file.clone(),
            is_cacheable: converted.layer.fits_bootstrap(),
            info: converted
                .info
                .clone()
                .map(|info| assembly::with_final_digest(info, converted.digest)),
            chunks: Arc::clone(&converted.chunks),
            refers: converted.original.is_some(),
        }
    }

    /// Returns where the chunks end in the blob, or 0 if they are in the original layer.
    fn data_size(&self) -> u64 {
        if self.refers {
            return 0;
        }
        let ends = self.chunks.all().iter().map(|chunk| chunk.stored.end);
        ends.max().unwrap_or(0)
    }
}

/// A pushed image that still lacks its manifest.
struct Assembled {
    draft: Draft,
    /// The source's file list, if the image is to be verified.
    source: Option<Inventory>,
    /// The digest of the top layer's blob.
    top: Option<String>,
    /// The bytes in an object store, which the draft does not list.
    stored: u64,
}

fn blob_descriptor(converted: &ConvertedLayer) -> Descriptor {
    let mut descriptor = Descriptor::blob(&format!("sha256:{}", converted.digest), converted.file.size);
    if let Some(original) = &converted.original {
        descriptor.annotate(names::ANNOTATION_REF, &original.digest);
    }
    descriptor
}
