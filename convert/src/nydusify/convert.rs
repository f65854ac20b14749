//! `nydusify convert`: converts an image, or an artifact of files, to RAFS. Source and target are in a registry or an OCI layout.
//!
//! The layers of a platform are fetched and converted concurrently, largest first, as many as memory allows. If the target repository is
//! empty, each blob is uploaded while it is built; otherwise only if its digest is missing there. It is read back and verified while other
//! layers are converted.
//!
//! [`crate::overlay`] then merges the trees into the bootstrap, which is also pushed, read back and compared with the source
//! ([`crate::verify`]). The manifest is tagged last, so clients never see a partial image.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use bytes::Bytes;
use nydus_rafs::{Algorithm, BlobInfo, ChunkTable, Digest};
use nydus_registry::registry::Reference;
use serde::Serialize;
use tokio::sync::{Semaphore, oneshot};

use super::artifact;
use super::assembly::{self, Prefetch};
use super::copy;
use super::dictionary::ChunkDict;
use super::draft::{Draft, join};
pub use super::fetch::PlatformFilter;
use super::fetch::{self, FetchedManifest};
use super::layer::{self, BuildContext, ConvertedLayer, CpuPriority, Input};
use super::location::Location;
use super::marker::UploadMarker;
use super::progress::{LayerBar, Progress};
use super::push::{Destination, EarlyUpload};
use super::readback::{self, CheckedBlob};
pub use crate::compat::fetch::*;
use crate::layer::Rules;
use crate::oci::{Descriptor, Platform, names};
use crate::pack::{Pool, chunks_in_memory};
use crate::prefetch::predict;
use crate::recipe::Recipe;
use crate::verify::{CompareMode, Inventory};

/// The memory budget for chunks in flight, in bytes. Trees and the program itself come on top.
const CHUNK_MEMORY: u64 = 40 << 20;

/// The limit of concurrent conversions, and of concurrent uploads. More would only slow each one down.
const MAX_LAYERS: u64 = 4;

/// The arguments of [`convert`].
#[derive(Debug, Clone)]
pub struct Request {
    /// The source image.
    pub source: Reference,
    /// The location of the source.
    pub origin: Location,
    /// The target image; must be a tag.
    pub target: Reference,
    /// The location of the target.
    pub destination: Location,
    /// The platforms to select from an index.
    pub wanted: PlatformFilter,
    /// The chunk settings.
    pub recipe: Recipe,
    /// An existing directory for spool files.
    pub work_dir: PathBuf,
    /// The chunk dictionary.
    pub dictionary: Option<ChunkDict>,
    /// References the original layers instead of repacking them.
    pub refer: bool,
    /// Converts Docker media types to OCI ones.
    pub oci: bool,
    /// Lists the original images beside the converted ones in the target's index.
    pub merge_platform: bool,
    /// Sets the source manifest as the subject of the converted one.
    pub referrer: bool,
    /// The prefetch patterns. If empty, the startup files are predicted from the image's command.
    pub prefetch: Vec<PathBuf>,
    /// Checks the layers' diff IDs, and reads the pushed image back to compare it with the source.
    pub verify: bool,
}

/// Sizes and timings of a conversion.
#[derive(Debug, Clone, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct Metrics {
    /// Bytes of the source's layers, as stored.
    pub source_image_size: u64,
    /// Bytes of the target's layers, as stored.
    pub target_image_size: u64,
    /// Nanoseconds until the source's manifests were read; layers are read while they are converted.
    pub source_pull_elapsed: u64,
    /// Nanoseconds from then until all layers were converted and their blobs pushed.
    pub conversion_elapsed: u64,
    /// Nanoseconds for everything that was pushed after that.
    pub target_push_elapsed: u64,
    /// Nanoseconds spent only on verification, at the end; 0 without verification.
    pub verify_elapsed: u64,
    /// CPU nanoseconds of verification, most of them overlapped with conversion.
    pub verify_cpu: u64,
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts and pushes an image, and returns its digest.
///
/// # Errors
///
/// If the source cannot be read, a push fails, or the pushed image differs from the source.
pub async fn convert(request: &Request, progress: &Progress, metrics: &mut Metrics) -> anyhow::Result<String> {
    let start = Instant::now();
    if request.target.digest().is_some() {
        bail!("the target {} names a digest; name a tag", request.target);
    }
    let (found, index) = fetch::manifests(&request.origin, request.source.target(), &request.wanted, false)
        .await
        .with_context(|| format!("reading {}", request.source))?;
    metrics.source_pull_elapsed = nanos(start.elapsed());
    if found.iter().any(|found| artifact::is_artifact(&found.manifest)) {
        if request.refer {
            bail!("--oci-ref needs the gzip layers of an image, and the source is an artifact: remove the flag");
        }
        if request.merge_platform {
            bail!("--merge-platform would make containerd pull the artifact instead of the image: remove the flag");
        }
    }
    let found = found.into_iter().map(|found| artifact::per_platform(found, &request.wanted));
    let found = found.collect::<anyhow::Result<Vec<_>>>()?;
    let mut kept: Vec<_> = found.iter().flatten().map(|found| found.descriptor.clone()).collect();
    let pool = Pool::for_this_machine().context("starting worker threads")?;
    let build = BuildContext {
        pool: Arc::new(pool),
        recipe: request.recipe,
        refer: request.refer,
        dictionary: match &request.dictionary {
            Some(known) => Arc::new(known.load(request.recipe).await?),
            None => Arc::default(),
        },
        work_dir: Arc::from(request.work_dir.as_path()),
    };
    let destination = Destination::new(request.destination.clone(), request.target.clone(), &request.origin);
    // Uploads start before the digest is known only if the target cannot have the blob yet, and the marker for the next run was written.
    let marker = UploadMarker::new(&request.work_dir, &request.destination);
    let upload_early = !request.refer && !marker.exists() && destination.is_new().await && marker.create().is_ok();
    let mut manifests = Vec::new();
    let mut originals = Vec::new();
    for mut found in found.into_iter().flatten() {
        if request.merge_platform {
            copy::image(&request.origin, &destination, &found, &request.work_dir, progress).await?;
            destination.put(&found.descriptor.digest, &found.descriptor.media_type, &found.bytes).await?;
            if found.descriptor.platform.is_none() {
                let config = fetch::config(&request.origin, &found.manifest.config).await?;
                found.descriptor.platform = serde_json::from_value(config).ok();
            }
            originals.push(found.descriptor.clone());
        }
        let platform = found.descriptor.platform.as_ref().map_or_else(String::new, Platform::to_string);
        let image = Image { request, build: &build, destination: &destination, upload_early, progress };
        let converted = image.convert(found, metrics).await;
        manifests.push(converted.with_context(|| {
            if platform.is_empty() { "converting".to_owned() } else { format!("converting {platform}") }
        })?);
    }
    let pushing = Instant::now();
    // An attestation describes the original, so it stays only where that does.
    let attestations =
        copy::attestations(&request.origin, &destination, index.as_ref(), &originals, &request.work_dir, progress)
            .await?;
    kept.extend_from_slice(&attestations);
    copy::name_omissions(index.as_ref(), &kept);
    let (media_type, bytes) = match (manifests.as_slice(), originals.is_empty()) {
        ([one], true) => (one.descriptor.media_type.clone(), one.bytes.clone()),
        (several, _) => {
            for one in several {
                destination.put(&one.descriptor.digest, &one.descriptor.media_type, &one.bytes).await?;
            }
            // The originals come first: clients without Nydus support take the first match for their platform.
            let converted = several.iter().map(|one| match request.merge_platform {
                true => Descriptor { artifact_type: Some(names::NYDUS_MANIFEST.to_owned()), ..one.descriptor.clone() },
                false => one.descriptor.clone(),
            });
            let entries = originals.into_iter().chain(converted).chain(attestations).collect();
            join(entries, index, request.oci || request.merge_platform)?
        }
    };
    destination.tag(&media_type, &bytes).await?;
    marker.remove();
    if request.referrer {
        for one in manifests {
            destination.refer(one.descriptor, &one.bytes).await?;
        }
    }
    metrics.target_push_elapsed += nanos(pushing.elapsed());
    Ok(format!("sha256:{}", Algorithm::Sha256.digest(&bytes)))
}

/// A manifest of the target, not pushed yet.
struct Converted {
    descriptor: Descriptor,
    bytes: Bytes,
}

/// The conversion of one platform.
struct Image<'r> {
    request: &'r Request,
    build: &'r BuildContext,
    destination: &'r Destination,
    /// Whether blobs are uploaded while they are built.
    upload_early: bool,
    progress: &'r Progress,
}

impl Image<'_> {
    async fn convert(&self, source: FetchedManifest, metrics: &mut Metrics) -> anyhow::Result<Converted> {
        if source.manifest.layers.last().is_some_and(Descriptor::is_nydus) {
            tracing::info!(source_image = %self.request.source, "already a Nydus image; copying it unchanged");
            let Request { origin, work_dir, .. } = self.request;
            copy::image(origin, self.destination, &source, work_dir, self.progress).await?;
            return Ok(Converted { descriptor: source.descriptor, bytes: source.bytes });
        }
        if let Some(layer) = source.manifest.layers.iter().find(|layer| layer.is_nydus()) {
            bail!(
                "layer {} is a Nydus layer with plain layers on top: build on the original image and convert that",
                layer.digest
            );
        }
        let start = Instant::now();
        let (mut config, inputs) = Input::all(&self.request.origin, &source).await?;
        let FetchedManifest { descriptor, manifest, .. } = source;
        metrics.source_pull_elapsed += nanos(start.elapsed());
        let start = Instant::now();
        metrics.source_image_size += manifest.layers.iter().map(|layer| layer.size).sum::<u64>();
        let docker = !self.request.oci && manifest.media_type == names::DOCKER_MANIFEST;
        let (converted, receivers) = inputs.iter().map(|_| oneshot::channel()).unzip();
        let ((checked, pushed), assembled) = tokio::try_join!(
            async { Ok((self.layers(&inputs, converted).await?, start.elapsed())) },
            self.assemble(receivers, &mut config, docker)
        )?;
        let Assembled { draft, source } = assembled;
        metrics.conversion_elapsed += nanos(pushed);
        metrics.target_push_elapsed += nanos(start.elapsed().saturating_sub(pushed));
        metrics.target_image_size += draft.layers.iter().map(|layer| layer.size).sum::<u64>();

        if let Some(source) = source {
            let start = Instant::now();
            let location = &self.destination.location;
            let bootstrap = draft.layers.last().context("an image without a bootstrap layer")?;
            let verify = async {
                let image = readback::bootstrap(location, bootstrap).await?;
                let concurrency = self.build.pool.threads();
                let options = (self.build.recipe.algorithm, CompareMode::Everything);
                let checked = checked.into_iter().map(|checked| (checked.id().clone(), checked)).collect();
                readback::compare(location, image, source, options, concurrency, checked).await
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
        } else {
            tracing::warn!("pushed image not verified (--no-verify)");
        }

        let media_type = if docker { names::DOCKER_MANIFEST } else { names::OCI_MANIFEST };
        let config_type = match (self.request.merge_platform, docker) {
            (true, _) => names::NYDUS_CONFIG,
            (false, true) => names::DOCKER_CONFIG,
            (false, false) => names::OCI_CONFIG,
        };
        let subject = Descriptor { platform: None, ..descriptor.clone() };
        let mut annotations = manifest.annotations;
        annotations.insert(names::ANNOTATION_SOURCE_DIGEST.into(), descriptor.digest.clone());
        annotations.insert(names::ANNOTATION_SOURCE_REFERENCE.into(), self.request.source.to_string());
        annotations.insert(names::ANNOTATION_FS_VERSION.into(), self.build.recipe.version.number().to_string());
        annotations.insert(names::ANNOTATION_BUILDER.into(), format!("v{}", env!("CARGO_PKG_VERSION")));
        let subject = self.request.referrer.then_some(subject);
        let (mut out, bytes) = draft.manifest((media_type, config_type), subject, annotations)?;
        out.platform = descriptor.platform;
        // Keeps the annotations from the source's index.
        out.annotations.extend(descriptor.annotations);
        Ok(Converted { descriptor: out, bytes })
    }

    /// Fetches, converts, pushes and verifies all layers concurrently. The largest goes first, so that its upload and verification overlap
    /// with the other conversions. Each converted layer is sent to `converted` at once.
    async fn layers(
        &self,
        inputs: &[Input],
        converted: Vec<oneshot::Sender<ConvertedLayer>>,
    ) -> anyhow::Result<Vec<CheckedBlob>> {
        let per_layer = chunks_in_memory(self.build.pool.threads(), self.build.recipe.chunk_size);
        let concurrency = (CHUNK_MEMORY / per_layer).clamp(1, MAX_LAYERS);
        let permits = |count: u64| Semaphore::new(usize::try_from(count).expect("a small number"));
        let (converting, pushing) = (permits(concurrency), permits(MAX_LAYERS));
        let mut work: Vec<_> = inputs.iter().zip(converted).enumerate().collect();
        work.sort_by_key(|(_, (input, _))| std::cmp::Reverse(input.size()));
        let priorities = std::iter::once(CpuPriority::Normal).chain(std::iter::repeat(CpuPriority::Low));
        let work = work.into_iter().zip(priorities).map(|((number, (input, sender)), slot)| {
            let rules = if number == 0 { Rules::Lowest } else { Rules::Upper };
            let work = self.layer(input, (rules, slot), sender, (&converting, &pushing));
            async { work.await.map_err(|error| input.blame(error)) }
        });
        let checked = futures::future::try_join_all(work).await?;
        Ok(checked.into_iter().flatten().collect())
    }

    /// Converts one layer, sends it to `sender`, and uploads its blob during or after the conversion.
    async fn layer(
        &self,
        input: &Input,
        (rules, slot): (Rules, CpuPriority),
        sender: oneshot::Sender<ConvertedLayer>,
        (converting, pushing): (&Semaphore, &Semaphore),
    ) -> anyhow::Result<Option<CheckedBlob>> {
        let permit = converting.acquire().await.context("stopped")?;
        let bar = self.progress.layer(&input.layer().digest, input.size());
        bar.set_status("converting");
        let out = self.build.spool()?;
        let tail = self.upload_early.then(|| out.tail());
        // Keeps the sender alive, so that this layer's error is reported before that of the closed channel.
        let mut sender = Some(sender);
        let converting = async {
            let Request { origin, verify, .. } = self.request;
            let converted =
                layer::convert_layer(self.build, origin, input, (*verify, rules), slot, out, bar.clone()).await?;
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
        let (_slot, begun) = match sending {
            Some(begun) => begun,
            None => (pushing.acquire().await.context("stopped")?, None),
        };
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
        let location = &self.destination.location;
        let digest = format!("sha256:{}", blob.digest);
        let sent = self.destination.end(&digest, blob.size, &blob.file, begun).await?;
        if blob.refers {
            bar.set_status("copying the original layer");
            self.destination.copy_blob(&self.request.origin, layer, &self.build.work_dir).await?;
        }
        let mut checked = None;
        if let (Some(info), true) = (blob.info, self.request.verify) {
            bar.set_status("reading back");
            checked = Some(readback::blob(location, &info, blob.chunks).await.context(VERIFY_FAILED)?);
        }
        bar.end(if sent { "pushed" } else { "was there" });
        Ok(checked)
    }

    /// Waits for all layers, then builds and pushes the bootstrap layer and the configuration.
    async fn assemble(
        &self,
        receivers: Vec<oneshot::Receiver<ConvertedLayer>>,
        config: &mut serde_json::Value,
        docker: bool,
    ) -> anyhow::Result<Assembled> {
        let mut converted = Vec::new();
        for layer in receivers {
            converted.push(layer.await.context("a layer was not converted")?);
        }
        let mut layers: Vec<Descriptor> = converted.iter().map(blob_descriptor).collect();
        // A registry deletes the blobs that no manifest lists. They come last, because the digest of an uncompressed layer is its diff ID:
        // as the lowest layer it would have the chain ID of the original's snapshot.
        for original in converted.iter().filter_map(|converted| converted.original.as_ref()) {
            if layers.iter().all(|layer| layer.digest != original.digest) {
                layers.push(Descriptor::blob(&original.digest, original.size));
            }
        }
        let out = self.build.spool()?;
        let tail = self.upload_early.then(|| out.tail());
        let merge = tokio::task::spawn_blocking({
            let recipe = self.build.recipe;
            let prefetch = self.request.prefetch.clone();
            let command = predict::Command::of(config).filter(|_| prefetch.is_empty());
            let dictionary = Arc::clone(&self.build.dictionary);
            let work_dir = Arc::clone(&self.build.work_dir);
            let verify = self.request.verify;
            move || {
                let prefetch = command.as_ref().map_or(Prefetch::Paths(&prefetch), Prefetch::Startup);
                assembly::merge(converted, &dictionary, recipe, prefetch, &work_dir, out, verify)
            }
        });
        let sending = async { self.destination.begin(tail?).await };
        let (merge, begun) = tokio::join!(merge, sending);
        let assembly::Merge { bundle, known, source } = merge.context("the task that merges the layers failed")??;
        for info in &known {
            let digest = format!("sha256:{}", info.id);
            if let Some(known) = self.request.dictionary.as_ref()
                && layers.iter().all(|layer| layer.digest != digest)
            {
                layers.push(known.copy_blob(info, self.destination, &self.request.work_dir).await?);
            }
        }
        let version = self.build.recipe.version;
        let draft = Draft::complete(self.destination, layers, (&bundle, begun), version, docker, config).await?;
        Ok(Assembled { draft, source })
    }
}

const VERIFY_FAILED: &str = "verification failed: the pushed image differs from the source; nothing was tagged";

/// The blob of a converted layer.
struct BuiltBlob {
    digest: Digest,
    size: u64,
    file: Arc<File>,
    /// The blob table entry; `None` if the layer has no data.
    info: Option<BlobInfo>,
    chunks: Arc<ChunkTable>,
    /// Whether the data is in the original layer.
    refers: bool,
}

impl BuiltBlob {
    fn of(converted: &ConvertedLayer) -> Self {
        Self {
            digest: converted.digest,
            size: converted.size,
            file: Arc::clone(&converted.file),
            info: converted.info.clone().map(|info| assembly::with_final_digest(info, converted.digest)),
            chunks: Arc::clone(&converted.chunks),
            refers: converted.original.is_some(),
        }
    }
}

/// A pushed image that still lacks its manifest.
struct Assembled {
    draft: Draft,
    /// The source's file list, if the image is to be verified.
    source: Option<Inventory>,
}

fn blob_descriptor(converted: &ConvertedLayer) -> Descriptor {
    let mut descriptor = Descriptor::blob(&format!("sha256:{}", converted.digest), converted.size);
    if let Some(original) = &converted.original {
        descriptor.annotations.insert(names::ANNOTATION_REF.into(), original.digest.clone());
    }
    descriptor
}
