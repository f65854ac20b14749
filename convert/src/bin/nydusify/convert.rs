//! The flags of `nydusify convert`.

use std::fs::Permissions;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use nydus_convert::chunk_size::{BatchSize, ChunkSize};
use nydus_convert::nydusify::convert::{self, BuildCache, Metrics, Options, Request};
use nydus_convert::nydusify::dictionary::{ChunkDict, ChunkDictRef};
use nydus_convert::nydusify::progress::Progress;
use nydus_convert::nydusify::reverse::reverse;
use nydus_convert::nydusify::store::Store;
use nydus_convert::pack::Recipe;
use nydus_convert::prefetch::patterns;
use nydus_rafs::codec::Search;
use nydus_rafs::{Algorithm, Compressor, Version};
use nydus_registry::registry::Reference;
use tempfile::NamedTempFile;

use crate::endpoint::{Endpoint, WorkDir, with_auth_hint};
use crate::flags::{Backend, Compression, Insecure, Platforms, SourceBackend};

#[derive(Debug, Args)]
pub(crate) struct Convert {
    /// Source image
    #[arg(short, long, env = "SOURCE")]
    source: String,
    /// Target image
    #[arg(
        short,
        long,
        env = "TARGET",
        conflicts_with = "target_suffix",
        required_unless_present = "target_suffix"
    )]
    target: Option<String>,
    /// Name the target like the source, with this added to the tag
    #[arg(long, env = "TARGET_SUFFIX", allow_hyphen_values = true)]
    target_suffix: Option<String>,
    /// Read the source image from this archive or OCI layout directory; --source says which, and what to call it
    #[arg(long, env = "SOURCE_ARCHIVE")]
    source_archive: Option<PathBuf>,
    /// Write the target image to this archive, or to this OCI layout directory (one that exists, or ends in `/`)
    #[arg(long, env = "TARGET_ARCHIVE")]
    target_archive: Option<PathBuf>,
    #[command(flatten)]
    insecure: Insecure,
    /// Use plain HTTP for both registries
    #[arg(long, env = "PLAIN_HTTP")]
    plain_http: bool,
    /// Use plain HTTP for the source's registry
    #[arg(long)]
    source_plain_http: bool,
    /// Use plain HTTP for the target's registry
    #[arg(long)]
    target_plain_http: bool,
    #[command(flatten)]
    platforms: Platforms,
    /// Directory for temporary files; made and removed again if it does not exist
    #[arg(long, env = "WORK_DIR", default_value = "./tmp")]
    work_dir: PathBuf,
    /// RAFS version
    #[arg(long, env = "FS_VERSION", default_value = "6", value_parser = ["5", "6"])]
    fs_version: String,
    /// Compression algorithm of chunks
    #[arg(long, env = "COMPRESSOR", default_value = "zstd")]
    compressor: Compression,
    /// Size of chunks, a power of two from 0x1000 to 0x1000000
    #[arg(long, env = "FS_CHUNK_SIZE", alias = "chunk-size", default_value = "0x100000")]
    fs_chunk_size: ChunkSize,
    /// Prefetch this directory when the image is mounted
    #[arg(long, env = "PREFETCH_DIR", conflicts_with = "prefetch_patterns")]
    prefetch_dir: Option<PathBuf>,
    /// Read paths to prefetch from standard input, one a line [default: what the image's command reads when it starts]
    #[arg(long, env = "PREFETCH_PATTERNS")]
    prefetch_patterns: bool,
    /// Convert docker media types to OCI ones
    #[arg(long, env = "OCI")]
    oci: bool,
    /// Write conversion statistics to this file, as JSON
    #[arg(long, env = "OUTPUT_JSON")]
    output_json: Option<PathBuf>,
    /// Do not read the pushed image back to compare it with the source
    #[arg(long, env = "NO_VERIFY")]
    no_verify: bool,
    #[command(flatten)]
    ignored: IgnoredFlags,
    /// Align chunks of RAFS version 5 to 4 KiB; those of version 6 always are
    #[arg(long, env = "FS_ALIGN_CHUNK", alias = "backend-aligned-chunk")]
    fs_align_chunk: bool,
    /// Do not store chunks that this nydus image holds: bootstrap:registry:IMAGE or bootstrap:local:PATH
    #[arg(long, env = "CHUNK_DICT", conflicts_with = "oci_ref")]
    chunk_dict: Option<ChunkDictRef>,
    /// Do not check the certificate of the chunk dictionary's registry; plain HTTP is tried as well
    #[arg(long, env = "CHUNK_DICT_INSECURE")]
    chunk_dict_insecure: bool,
    /// Make an image index of the original images and the converted ones
    #[arg(long, env = "MERGE_PLATFORM", alias = "multi-platform")]
    merge_platform: bool,
    /// Name the source manifest as the subject of the converted one, so that it can be found from there
    #[arg(long, env = "WITH_REFERRER")]
    with_referrer: bool,
    /// Compress files below this size together: 0, or a power of two from 0x1000 to 0x1000000
    #[arg(long, env = "BATCH_SIZE", default_value = "0")]
    batch_size: BatchSize,
    /// Index the original gzip layers instead of repacking them; they are copied to the target unchanged
    #[arg(long, env = "OCI_REF")]
    oci_ref: bool,
    /// Convert a RAFS image to a plain one
    #[arg(
        long,
        env = "REVERSE",
        conflicts_with_all = [
            "oci_ref", "merge_platform", "with_referrer", "chunk_dict", "build_cache", "build_cache_tag"
        ]
    )]
    reverse: bool,
    #[command(flatten)]
    cache: CacheFlags,
    #[command(flatten)]
    backend: Backend,
    /// Upload blobs that the object store has already, too
    #[arg(long, env = "BACKEND_FORCE_PUSH")]
    backend_force_push: bool,
    #[command(flatten)]
    source_backend: SourceBackend,
}

#[derive(Debug, Args)]
struct CacheFlags {
    /// Image that records converted layers, so that later conversions skip them
    #[arg(long, env = "BUILD_CACHE", conflicts_with = "build_cache_tag")]
    build_cache: Option<Reference>,
    /// Like --build-cache, with this tag in the target's repository
    #[arg(long, env = "BUILD_CACHE_TAG")]
    build_cache_tag: Option<String>,
    /// Use only the records of this version; another one starts afresh
    #[arg(long, env = "BUILD_CACHE_VERSION", default_value = "v1")]
    build_cache_version: String,
    /// Do not check the certificate of the build cache's registry; plain HTTP is tried as well
    #[arg(long, env = "BUILD_CACHE_INSECURE")]
    build_cache_insecure: bool,
    /// Number of layers that the build cache keeps
    #[arg(
        long,
        env = "BUILD_CACHE_MAX_RECORDS",
        default_value_t = 200,
        value_parser = clap::value_parser!(u8).range(1..=200)
    )]
    build_cache_max_records: u8,
}

impl CacheFlags {
    /// Returns the build cache of a conversion to `target`, if the flags name one.
    async fn cache(&self, target: &Endpoint) -> anyhow::Result<Option<BuildCache>> {
        let repository = target.name.name();
        let name: Reference = match (&self.build_cache, &self.build_cache_tag) {
            (Some(name), _) => name.clone(),
            (None, Some(_)) if target.archive.is_some() => bail!("an archive has no repository; use --build-cache"),
            (None, Some(tag)) => format!("{repository}:{tag}").parse()?,
            (None, None) => return Ok(None),
        };

        // Saving the cache moves its tag, which must therefore not be the target's.
        let is_beside = name.registry() == target.name.registry();
        if name.digest().is_some()
            || is_beside && name.repository() == target.name.repository() && name.target() == target.name.target()
        {
            bail!("{name} cannot be the build cache: name a tag other than the target's");
        }

        // A cache in the target's registry is reached with the target's TLS setting.
        let insecure = self.build_cache_insecure || is_beside && target.insecure;
        let location = Endpoint {
            name: name.clone(),
            archive: None,
            insecure,
            plain_http: target.plain_http,
        }
        .target()
        .await?;
        let version = self.build_cache_version.clone();
        let max_records = self.build_cache_max_records.into();
        Ok(Some(BuildCache {
            name,
            location,
            version,
            max_records,
        }))
    }
}

/// Upstream flags that have no effect here. They are accepted with a warning.
#[derive(Debug, Args)]
struct IgnoredFlags {
    #[arg(long, env = "DOCKER_V2_FORMAT", hide = true)]
    docker_v2_format: bool,
    #[arg(long, env = "NYDUS_IMAGE", alias = "builder", hide = true)]
    nydus_image: Option<PathBuf>,
    #[arg(long, env = "PUSH_RETRY_COUNT", hide = true)]
    push_retry_count: Option<u32>,
    #[arg(long, env = "PUSH_RETRY_DELAY", hide = true)]
    push_retry_delay: Option<String>,
}

impl IgnoredFlags {
    /// Warns of each flag that was given but is accepted only for compatibility.
    fn warn(&self) {
        let given = [
            (
                self.docker_v2_format,
                "--docker-v2-format",
                "Docker media types are kept unless --oci is given",
            ),
            (
                self.nydus_image.is_some(),
                "--nydus-image or --builder",
                "nydusify calls no builder",
            ),
            (
                self.push_retry_count.is_some(),
                "--push-retry-count",
                "every transfer is tried five times",
            ),
            (
                self.push_retry_delay.is_some(),
                "--push-retry-delay",
                "retries use backoff, or the registry's Retry-After",
            ),
        ];
        for (_, flag, why) in given.into_iter().filter(|(given, ..)| *given) {
            tracing::warn!("{flag} has no effect: {why}");
        }
    }
}

/// Runs `nydusify convert` in either direction, and saves its metrics if a report is wanted.
pub(crate) async fn run(flags: &Convert, progress: &Progress) -> anyhow::Result<()> {
    let store = flags.backend.bucket()?.map(|bucket| Store {
        bucket,
        force: flags.backend_force_push,
    });
    let source_store = flags.source_backend.bucket()?;
    if flags.reverse && store.is_some() && source_store.is_none() {
        bail!("a plain image has no blobs for --backend-type; name the source's store with --source-backend-type");
    }

    let source: Reference = flags.source.parse().context("--source")?;
    let target = target(flags, &source)?;
    let prefetch = match (&flags.prefetch_dir, flags.prefetch_patterns) {
        (Some(dir), _) => patterns::directory(dir).context("--prefetch-dir")?,
        (None, true) => patterns::read(io::stdin().lock()).context("reading prefetch patterns from standard input")?,
        (None, false) => Vec::new(),
    };
    flags.ignored.warn();

    let report = flags
        .output_json
        .as_deref()
        .map(Report::begin)
        .transpose()
        .context("--output-json")?;
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;

    let from = Endpoint {
        name: source.clone(),
        archive: flags.source_archive.clone(),
        insecure: flags.insecure.source,
        plain_http: flags.plain_http || flags.source_plain_http,
    };
    let to = Endpoint {
        name: target.clone(),
        archive: flags.target_archive.clone(),
        insecure: flags.insecure.target,
        plain_http: flags.plain_http || flags.target_plain_http,
    };
    let request = Request {
        origin: from.source(&work_dir.path).await.context(from.flag("--source"))?,
        destination: to.target().await.context(to.flag("--target"))?,
        source,
        target,
        wanted: flags.platforms.wanted(),
        recipe: flags.recipe()?,
        dictionary: chunk_dict(flags, &work_dir).await?,
        refer: flags.oci_ref,
        work_dir: work_dir.path.clone(),
        merge_platform: flags.merge_platform,
        referrer: flags.with_referrer,
        oci: flags.oci_ref || flags.with_referrer || flags.oci && !flags.ignored.docker_v2_format,
        prefetch,
        verify: !flags.no_verify,
    };

    let mut metrics = Metrics::default();
    let options = Options {
        cache: flags.cache.cache(&to).await.context("--build-cache")?,
        source_store,
        store,
    };
    let outcome = match flags.reverse {
        true => reverse(&request, options.source_store.as_ref(), progress, &mut metrics).await,
        false => convert::convert(&request, &options, progress, &mut metrics).await,
    };

    // The error of the conversion takes precedence over one in saving its report.
    let saved = report
        .map(|report| report.save(outcome.is_ok().then_some(&metrics)))
        .transpose();
    let outcome = outcome.map_err(|error| with_auth_hint(error, &[&from, &to]));
    let digest = outcome.with_context(|| format!("converting {} to {}", request.source, request.target))?;
    saved.context("--output-json")?;
    log_result(&request, &digest, &metrics);
    Ok(())
}

/// Returns the dictionary of `--chunk-dict`, with its location if it is an image.
async fn chunk_dict(flags: &Convert, work_dir: &WorkDir) -> anyhow::Result<Option<ChunkDict>> {
    let Some(named) = &flags.chunk_dict else {
        return Ok(None);
    };
    let place = match named {
        ChunkDictRef::File(_) => None,
        ChunkDictRef::Image(name) => {
            let endpoint = Endpoint {
                name: name.clone(),
                archive: None,
                insecure: flags.chunk_dict_insecure,
                plain_http: flags.plain_http,
            };
            Some(endpoint.source(&work_dir.path).await.context("--chunk-dict")?)
        }
    };
    Ok(Some(ChunkDict {
        named: named.clone(),
        place,
    }))
}

fn log_result(request: &Request, digest: &str, metrics: &Metrics) {
    tracing::info!(
        target_image = %request.target,
        digest,
        source_mb = metrics.source_image_size / 1_000_000,
        target_mb = metrics.target_image_size / 1_000_000,
        verify_s = %format_args!("{:.3}", Duration::from_nanos(metrics.verify_elapsed).as_secs_f32()),
        verify_cpu_s = %format_args!("{:.3}", Duration::from_nanos(metrics.verify_cpu).as_secs_f32()),
        "converted"
    );
}

impl Convert {
    /// Validates the combination of flags and returns the chunk settings.
    fn recipe(&self) -> anyhow::Result<Recipe> {
        let version = if self.fs_version == "5" {
            Version::V5
        } else {
            Version::V6
        };
        let chunk_size = self.fs_chunk_size.bytes();
        let batch_size = self.batch_size.bytes();

        let conflicts = [
            (self.oci_ref && version == Version::V5, "--oci-ref needs --fs-version 6"),
            (
                self.oci_ref && batch_size.is_some(),
                "--batch-size cannot be used with --oci-ref",
            ),
            (
                batch_size.is_some() && version == Version::V5,
                "--batch-size needs --fs-version 6",
            ),
            (
                batch_size.is_some_and(|size| size > chunk_size),
                "--batch-size is larger than --fs-chunk-size",
            ),
            (
                (batch_size.is_some() || self.oci_ref) && chunk_size > 8 << 20,
                "--fs-chunk-size is limited to 0x800000 with --batch-size or --oci-ref",
            ),
        ];
        if let Some((_, why)) = conflicts.into_iter().find(|(is_set, _)| *is_set) {
            bail!("{why}");
        }

        let (compressor, algorithm) = match self.oci_ref {
            // The original layers determine these.
            true => (Compressor::Gzip, Algorithm::Sha256),
            false => (self.compressor.into(), Algorithm::Blake3),
        };
        let aligned = self.fs_align_chunk;

        // zstd uses match tables that fit in the CPU cache, which is faster and makes the layers only slightly larger.
        let search = Search::Cached;
        Ok(Recipe {
            version,
            compressor,
            algorithm,
            chunk_size,
            aligned,
            batch_size,
            search,
            ..Recipe::default()
        })
    }
}

fn target(flags: &Convert, source: &Reference) -> anyhow::Result<Reference> {
    match (&flags.target, &flags.target_suffix) {
        (Some(target), _) => target.parse().context("--target"),
        (None, Some(suffix)) => {
            if source.digest().is_some() {
                bail!("--target-suffix is added to a tag, and {source} names a digest; use --target");
            }
            let tag = source.tag().unwrap_or("latest");
            let name = format!("{}/{}:{tag}{suffix}", source.registry(), source.repository());
            name.parse().context("--target-suffix")
        }
        (None, None) => bail!("--target or --target-suffix is needed"),
    }
}

/// The `--output-json` file, which is renamed into place when complete.
struct Report {
    file: NamedTempFile,
    path: PathBuf,
}

impl Report {
    /// Creates the temporary file, so that an unwritable path fails before the conversion.
    fn begin(path: &Path) -> anyhow::Result<Self> {
        let dir = path
            .parent()
            .filter(|dir| !dir.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        let file = NamedTempFile::new_in(dir).with_context(|| format!("creating a file in {}", dir.display()))?;
        Ok(Self {
            file,
            path: path.to_owned(),
        })
    }

    /// Writes the metrics, or `null` if the conversion failed.
    fn save(mut self, metrics: Option<&Metrics>) -> anyhow::Result<()> {
        let json = serde_json::to_vec(&metrics).context("writing the statistics")?;
        self.file
            .write_all(&json)
            .with_context(|| format!("writing {}", self.path.display()))?;
        self.file.as_file().set_permissions(Permissions::from_mode(0o644))?;
        self.file
            .persist(&self.path)
            .with_context(|| format!("writing {}", self.path.display()))?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(arguments: &[&str]) -> Convert {
        let given = ["convert", "--source", "registry/group/name:1"];
        #[derive(clap::Parser)]
        struct TestCli {
            #[command(flatten)]
            flags: Convert,
        }
        <TestCli as clap::Parser>::try_parse_from(given.iter().chain(arguments))
            .unwrap()
            .flags
    }

    #[test]
    fn target_suffix_may_start_with_hyphen() {
        let flags = flags(&["--target-suffix", "-nydus"]);
        let target = target(&flags, &flags.source.parse().unwrap()).unwrap();
        assert_eq!(target.tag(), Some("1-nydus"));
        let named = "registry/name@sha256:0000000000000000000000000000000000000000000000000000000000000000";
        assert!(super::target(&flags, &named.parse().unwrap()).is_err());
    }

    #[test]
    fn documented_command_line_parses() {
        let flags = flags(&[
            "--target",
            "registry/name:nydus",
            "--nydus-image",
            "/usr/bin/nydus-image",
        ]);
        assert_eq!(
            (flags.compressor, flags.fs_chunk_size),
            (Compression::Zstd, ChunkSize::DEFAULT)
        );
        assert!(
            !flags.prefetch_patterns && flags.prefetch_dir.is_none(),
            "nothing is prefetched unless asked"
        );
    }
}
