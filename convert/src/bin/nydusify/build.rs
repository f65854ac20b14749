//! The flags of `nydusify build`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;
use nydus_convert::chunk_size::ChunkSize;
use nydus_convert::image::compact::Limits;
use nydus_convert::nydusify::build::{self, Request};
use nydus_convert::nydusify::progress::Progress;
use nydus_convert::pack::Recipe;
use nydus_host::{input, text};
use nydus_rafs::Version;
use nydus_registry::store::Bucket;
use serde_json::{Map, Value};

use crate::flags::{Backend, Compression};

#[derive(Debug, Args)]
pub(crate) struct Build {
    /// Directory with the files of the image
    #[arg(long, env = "SOURCE_DIR", alias = "target-dir")]
    source_dir: PathBuf,
    /// Directory for NAME.meta, the blob and output.json
    #[arg(short = 'o', long, env = "OUTPUT_DIR", default_value = "./.nydus-build-output")]
    output_dir: PathBuf,
    /// Name of the bootstrap [env: BOOTSTRAP, IMAGE_NAME]
    #[arg(long, aliases = ["meta", "bootstrap"])]
    name: Option<String>,
    /// Push bootstrap and blobs to the storage backend, below its meta_prefix and blob_prefix; its default type is oss
    #[arg(long, env = "BACKEND_PUSH")]
    backend_push: bool,
    #[command(flatten)]
    backend: Backend,
    /// Do not store chunks that this image holds: bootstrap=PATH
    #[arg(long, env = "CHUNK_DICT")]
    chunk_dict: Option<String>,
    /// Bootstrap of the image to build on
    #[arg(long, env = "PARENT_BOOTSTRAP")]
    parent_bootstrap: Option<PathBuf>,
    /// Compact the parent's blobs first
    #[arg(long, env = "COMPACT")]
    compact: bool,
    /// JSON file with min_used_ratio, compact_blob_size, max_compact_size and layers_to_compact
    #[arg(long, env = "COMPACT_CONFIG_FILE")]
    compact_config_file: Option<PathBuf>,
    /// RAFS version
    #[arg(long, env = "FS_VERSION", default_value = "6", value_parser = ["5", "6"])]
    fs_version: String,
    /// Compression algorithm of chunks
    #[arg(long, env = "COMPRESSOR", default_value = "zstd")]
    compressor: Compression,
    /// Size of chunks, a power of two from 0x1000 to 0x1000000
    #[arg(long, env = "CHUNK_SIZE", default_value = "0x100000")]
    chunk_size: ChunkSize,
    #[arg(long, env = "NYDUS_IMAGE", hide = true)]
    nydus_image: Option<PathBuf>,
}

/// Runs `nydusify build`, which makes an image of a directory and optionally uploads it.
pub(crate) async fn run(flags: &Build, progress: &Progress) -> anyhow::Result<()> {
    let from_environment = || {
        ["BOOTSTRAP", "IMAGE_NAME"]
            .into_iter()
            .flat_map(std::env::var)
            .find(|name| !name.is_empty())
    };
    let dictionary = flags
        .chunk_dict
        .as_deref()
        .map(|flag| flag.strip_prefix("bootstrap=").map(PathBuf::from));
    let request = Request {
        source_dir: flags.source_dir.clone(),
        output_dir: flags.output_dir.clone(),
        name: flags
            .name
            .clone()
            .or_else(from_environment)
            .context("--name is needed")?,
        recipe: Recipe {
            version: if flags.fs_version == "5" {
                Version::V5
            } else {
                Version::V6
            },
            compressor: flags.compressor.into(),
            chunk_size: flags.chunk_size.bytes(),
            ..Recipe::default()
        },
        parent: flags.parent_bootstrap.clone(),
        dictionary: dictionary
            .map(|path| path.context("--chunk-dict: expected bootstrap=PATH"))
            .transpose()?,
        compact: flags
            .compact
            .then(|| limits(flags.compact_config_file.as_deref()))
            .transpose()
            .context("--compact-config-file")?,
        push: flags.backend_push.then(|| buckets(&flags.backend)).transpose()?,
    };
    if !flags.backend_push && flags.backend.settings()?.is_some() {
        tracing::warn!("nothing is uploaded without --backend-push");
    }

    let built = build::build(&request, progress).await;
    let bootstrap = built.with_context(|| format!("building an image of {}", flags.source_dir.display()))?;
    tracing::info!(bootstrap, "built");
    Ok(())
}

/// Returns the stores for the bootstrap and for blobs.
fn buckets(flags: &Backend) -> anyhow::Result<(Bucket, Bucket)> {
    let settings = flags
        .settings()?
        .context("--backend-push needs --backend-config or --backend-config-file")?;
    let settings: Map<String, Value> = text::from_json(&settings).context("--backend-config")?;
    let below = |prefix: &str| {
        let mut settings = settings.clone();
        if let Some(prefix) = settings.remove(prefix) {
            settings.insert("object_prefix".into(), prefix);
        }
        settings.retain(|key, _| key != "meta_prefix" && key != "blob_prefix");
        Bucket::parse(
            flags.kind.as_deref().unwrap_or("oss"),
            &Value::Object(settings).to_string(),
        )
    };
    Ok((below("meta_prefix")?, below("blob_prefix")?))
}

/// Reads the thresholds of compaction. Upstream's files have keys in either case style, and numbers in strings.
fn limits(file: Option<&Path>) -> anyhow::Result<Limits> {
    let mut limits = Limits {
        min_used_ratio: 5,
        layers_to_compact: 32,
        ..Limits::default()
    };
    let Some(path) = file else { return Ok(limits) };
    let json = input::read_text(path, input::MAX_CONFIG).with_context(|| format!("reading {}", path.display()))?;
    for (key, value) in text::from_json::<Map<String, Value>>(&json)? {
        let number = || {
            value
                .as_u64()
                .or_else(|| value.as_str()?.parse().ok())
                .with_context(|| format!("{key} is not a number"))
        };
        match key.to_ascii_lowercase().replace('_', "").as_str() {
            "minusedratio" if number()? > 99 => bail!("{key} is a percentage from 0 to 99"),
            "minusedratio" => limits.min_used_ratio = number()?,
            "compactblobsize" => limits.compact_blob_size = number()?,
            "maxcompactsize" => limits.max_compact_size = number()?,
            "layerstocompact" => limits.layers_to_compact = number()?.try_into()?,
            _ => tracing::warn!("{key} of {} has no effect", path.display()),
        }
    }
    Ok(limits)
}
