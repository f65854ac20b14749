//! `nydusify convert`: converts an image to RAFS. Source and target are in a registry or an OCI layout.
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

use super::assembly::{self, Prefetch};
use super::copy;
use super::draft::{Draft, join};
pub use super::fetch::Wanted;
use super::fetch::{self, Found, diff_ids};
use super::known::Known;
use super::layer::{self, Made, Turn, Workshop};
use super::place::Place;
use super::progress::{LayerBar, Progress};
use super::push::{Begun, Destination};
use super::readback::{self, Checked};
use super::unfinished::Unfinished;
use crate::layer::Rules;
use crate::oci::{Descriptor, Platform, names};
use crate::pack::{Pool, chunks_in_memory};
use crate::prefetch::predict;
use crate::recipe::Recipe;
use crate::verify::{Inventory, Rigour};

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
    pub origin: Place,
    /// The target image; must be a tag.
    pub target: Reference,
    /// The location of the target.
    pub destination: Place,
    /// The platforms to select from an index.
    pub wanted: Wanted,
    /// The chunk settings.
    pub recipe: Recipe,
    /// An existing directory for spool files.
    pub work_dir: PathBuf,
    /// The chunk dictionary.
    pub dictionary: Option<Known>,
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
    let begun = Instant::now();
    if request.target.digest().is_some() {
        bail!("the target {} names a digest; name a tag", request.target);
    }
    let (found, index) = fetch::manifests(&request.origin, request.source.target(), &request.wanted, false)
        .await
        .with_context(|| format!("reading {}", request.source))?;
    metrics.source_pull_elapsed = nanos(begun.elapsed());
    let pool = Pool::for_this_machine().context("starting worker threads")?;
    let workshop = Workshop {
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
    let unfinished = Unfinished::new(&request.work_dir, &request.destination);
    let early = !request.refer && !unfinished.is_noted() && destination.is_new().await && unfinished.note().is_ok();
    let mut manifests = Vec::new();
    let mut originals = Vec::new();
    for mut found in found {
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
        let image = Image { request, workshop: &workshop, destination: &destination, early, progress };
        let made = image.convert(found, metrics).await;
        manifests.push(made.with_context(|| {
            if platform.is_empty() { "converting".to_owned() } else { format!("converting {platform}") }
        })?);
    }
    let pushing = Instant::now();
    let (media_type, bytes) = match (manifests.as_slice(), originals.is_empty()) {
        ([one], true) => (one.descriptor.media_type.clone(), one.bytes.clone()),
        (several, _) => {
            for one in several {
                destination.put(&one.descriptor.digest, &one.descriptor.media_type, &one.bytes).await?;
            }
            // The originals come first: clients without Nydus support take the first match for their platform.
            let made = several.iter().map(|one| match request.merge_platform {
                true => Descriptor { artifact_type: Some(names::NYDUS_MANIFEST.to_owned()), ..one.descriptor.clone() },
                false => one.descriptor.clone(),
            });
            let entries = originals.into_iter().chain(made).collect();
            join(entries, index, request.oci || request.merge_platform)?
        }
    };
    destination.tag(&media_type, &bytes).await?;
    unfinished.forget();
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
    workshop: &'r Workshop,
    destination: &'r Destination,
    /// Whether blobs are uploaded while they are built.
    early: bool,
    progress: &'r Progress,
}

impl Image<'_> {
    async fn convert(&self, source: Found, metrics: &mut Metrics) -> anyhow::Result<Converted> {
        if source.manifest.layers.last().is_some_and(Descriptor::is_nydus) {
            tracing::info!(source_image = %self.request.source, "already a Nydus image; copying it unchanged");
            let Request { origin, work_dir, .. } = self.request;
            copy::image(origin, self.destination, &source, work_dir, self.progress).await?;
            return Ok(Converted { descriptor: source.descriptor, bytes: source.bytes });
        }
        let Found { descriptor, manifest, .. } = source;
        if let Some(layer) = manifest.layers.iter().find(|layer| layer.is_nydus()) {
            bail!(
                "layer {} is a Nydus layer with plain layers on top: build on the original image and convert that",
                layer.digest
            );
        }
        fetch::refuse_artifact(&manifest)?;
        let begun = Instant::now();
        let mut config = fetch::config(&self.request.origin, &manifest.config).await?;
        let diff_ids = diff_ids(&config, manifest.layers.len())?;
        metrics.source_pull_elapsed += nanos(begun.elapsed());
        let begun = Instant::now();
        metrics.source_image_size += manifest.layers.iter().map(|layer| layer.size).sum::<u64>();
        let docker = !self.request.oci && manifest.media_type == names::DOCKER_MANIFEST;
        let (made, arriving) = manifest.layers.iter().map(|_| oneshot::channel()).unzip();
        let ((checked, pushed), assembled) = tokio::try_join!(
            async { Ok((self.layers(&manifest.layers, &diff_ids, made).await?, begun.elapsed())) },
            self.assemble(arriving, &mut config, docker)
        )?;
        let Assembled { draft, source } = assembled;
        metrics.conversion_elapsed += nanos(pushed);
        metrics.target_push_elapsed += nanos(begun.elapsed().saturating_sub(pushed));
        metrics.target_image_size += draft.layers.iter().map(|layer| layer.size).sum::<u64>();

        if let Some(source) = source {
            let begun = Instant::now();
            let place = &self.destination.place;
            let bootstrap = draft.layers.last().context("an image without a bootstrap layer")?;
            let verify = async {
                let image = readback::bootstrap(place, bootstrap).await?;
                let at_once = self.workshop.pool.threads();
                let how = (self.workshop.recipe.algorithm, Rigour::Everything);
                let checked = checked.into_iter().map(|checked| (checked.id().clone(), checked)).collect();
                readback::compare(place, image, source, how, at_once, checked).await
            };
            let (entries, cpu) = verify.await.context(NOT_THE_SOURCE)?;
            metrics.verify_elapsed += nanos(begun.elapsed());
            metrics.verify_cpu += nanos(cpu);
            tracing::info!(
                entries,
                seconds = %format_args!("{:.3}", begun.elapsed().as_secs_f32()),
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
        annotations.insert(names::ANNOTATION_FS_VERSION.into(), self.workshop.recipe.version.number().to_string());
        annotations.insert(names::ANNOTATION_BUILDER.into(), format!("v{}", env!("CARGO_PKG_VERSION")));
        let subject = self.request.referrer.then_some(subject);
        let (mut out, bytes) = draft.manifest((media_type, config_type), subject, annotations)?;
        out.platform = descriptor.platform;
        // Keeps the annotations from the source's index.
        out.annotations.extend(descriptor.annotations);
        Ok(Converted { descriptor: out, bytes })
    }

    /// Fetches, converts, pushes and verifies all layers concurrently. The largest goes first, so that its upload and verification overlap
    /// with the other conversions. Each converted layer is sent to `made` at once.
    async fn layers(
        &self,
        layers: &[Descriptor],
        diff_ids: &[String],
        made: Vec<oneshot::Sender<Made>>,
    ) -> anyhow::Result<Vec<Checked>> {
        let per_layer = chunks_in_memory(self.workshop.pool.threads(), self.workshop.recipe.chunk_size);
        let together = (CHUNK_MEMORY / per_layer).clamp(1, MAX_LAYERS);
        let permits = |count: u64| Semaphore::new(usize::try_from(count).expect("a small number"));
        let (making, pushing) = (permits(together), permits(MAX_LAYERS));
        let mut work: Vec<_> = layers.iter().zip(diff_ids).zip(made).enumerate().collect();
        work.sort_by_key(|(_, ((layer, _), _))| std::cmp::Reverse(layer.size));
        let turns = std::iter::once(Turn::First).chain(std::iter::repeat(Turn::Later));
        let work = work.into_iter().zip(turns).map(|((number, ((layer, diff_id), arrived)), turn)| {
            let rules = if number == 0 { Rules::Lowest } else { Rules::Upper };
            let how = (self.request.verify.then_some(diff_id.as_str()), rules, turn);
            let work = self.layer(layer, how, arrived, (&making, &pushing));
            async { work.await.with_context(|| layer.to_string()) }
        });
        let checked = futures::future::try_join_all(work).await?;
        Ok(checked.into_iter().flatten().collect())
    }

    /// Converts one layer, sends it to `arrived`, and uploads its blob during or after the conversion.
    async fn layer(
        &self,
        layer: &Descriptor,
        (diff_id, rules, turn): (Option<&str>, Rules, Turn),
        arrived: oneshot::Sender<Made>,
        (making, pushing): (&Semaphore, &Semaphore),
    ) -> anyhow::Result<Option<Checked>> {
        let permit = making.acquire().await.context("stopped")?;
        let bar = self.progress.layer(&layer.digest, layer.size);
        bar.say("converting");
        let out = self.workshop.spool()?;
        let tail = self.early.then(|| out.tail());
        // Keeps the sender alive, so that this layer's error is reported before that of the closed channel.
        let mut arrived = Some(arrived);
        let making = async {
            let origin = &self.request.origin;
            let made = layer::make(self.workshop, origin, layer, (diff_id, rules), turn, out, bar.clone()).await?;
            drop(permit);
            let blob = Pushed::of(&made);
            if let Some(arrived) = arrived.take() {
                // If the receiver is gone, it reports its own error.
                drop(arrived.send(made));
            }
            anyhow::Ok(blob)
        };
        let sending = async {
            let tail = tail?;
            let turn = pushing.acquire().await.ok()?;
            Some((turn, self.destination.begin(tail).await))
        };
        let (blob, sending) = tokio::join!(making, sending);
        let blob = blob?;
        let (_turn, begun) = match sending {
            Some(begun) => begun,
            None => (pushing.acquire().await.context("stopped")?, None),
        };
        self.push(layer, blob, begun, &bar).await
    }

    /// Finishes the upload of a layer's blob, and verifies it.
    async fn push(
        &self,
        layer: &Descriptor,
        blob: Pushed,
        begun: Option<Begun>,
        bar: &LayerBar,
    ) -> anyhow::Result<Option<Checked>> {
        bar.say("pushing");
        let place = &self.destination.place;
        let digest = format!("sha256:{}", blob.digest);
        let sent = self.destination.end(&digest, blob.size, &blob.file, begun).await?;
        if blob.refers {
            bar.say("copying the original layer");
            self.destination.bring(&self.request.origin, layer, &self.workshop.work_dir).await?;
        }
        let mut checked = None;
        if let (Some(info), true) = (blob.info, self.request.verify) {
            bar.say("reading back");
            checked = Some(readback::blob(place, &info, blob.chunks).await.context(NOT_THE_SOURCE)?);
        }
        bar.end(if sent { "pushed" } else { "was there" });
        Ok(checked)
    }

    /// Waits for all layers, then builds and pushes the bootstrap layer and the configuration.
    async fn assemble(
        &self,
        arriving: Vec<oneshot::Receiver<Made>>,
        config: &mut serde_json::Value,
        docker: bool,
    ) -> anyhow::Result<Assembled> {
        let mut made = Vec::new();
        for layer in arriving {
            made.push(layer.await.context("a layer was not converted")?);
        }
        let mut layers: Vec<Descriptor> = made.iter().map(blob_descriptor).collect();
        let out = self.workshop.spool()?;
        let tail = self.early.then(|| out.tail());
        let merge = tokio::task::spawn_blocking({
            let recipe = self.workshop.recipe;
            let prefetch = self.request.prefetch.clone();
            let command = predict::Command::of(config).filter(|_| prefetch.is_empty());
            let dictionary = Arc::clone(&self.workshop.dictionary);
            let work_dir = Arc::clone(&self.workshop.work_dir);
            let verify = self.request.verify;
            move || {
                let prefetch = command.as_ref().map_or(Prefetch::Paths(&prefetch), Prefetch::Startup);
                assembly::merge(made, &dictionary, recipe, prefetch, &work_dir, out, verify)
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
                layers.push(known.bring(info, self.destination, &self.request.work_dir).await?);
            }
        }
        let version = self.workshop.recipe.version;
        let draft = Draft::complete(self.destination, layers, (&bundle, begun), version, docker, config).await?;
        Ok(Assembled { draft, source })
    }
}

const NOT_THE_SOURCE: &str = "verification failed: the pushed image differs from the source; nothing was tagged";

/// The blob of a converted layer.
struct Pushed {
    digest: Digest,
    size: u64,
    file: Arc<File>,
    /// The blob table entry; `None` if the layer has no data.
    info: Option<BlobInfo>,
    chunks: Arc<ChunkTable>,
    /// Whether the data is in the original layer.
    refers: bool,
}

impl Pushed {
    fn of(made: &Made) -> Self {
        Self {
            digest: made.digest,
            size: made.size,
            file: Arc::clone(&made.file),
            info: made.info.clone().map(|info| assembly::named(info, made.digest)),
            chunks: Arc::clone(&made.chunks),
            refers: made.original.is_some(),
        }
    }
}

/// A pushed image that still lacks its manifest.
struct Assembled {
    draft: Draft,
    /// The source's file list, if the image is to be verified.
    source: Option<Inventory>,
}

fn blob_descriptor(made: &Made) -> Descriptor {
    let mut descriptor = Descriptor::new(names::NYDUS_BLOB, &format!("sha256:{}", made.digest), made.size);
    descriptor.annotations.insert(names::ANNOTATION_BLOB.into(), "true".into());
    if let Some(original) = &made.original {
        descriptor.annotations.insert(names::ANNOTATION_REF.into(), original.clone());
    }
    descriptor
}
