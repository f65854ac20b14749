//! Flags that several commands share.

use std::path::PathBuf;

use anyhow::{Context as _, bail};
use clap::{Args, ValueEnum};
use nydus_convert::nydusify::fetch::PlatformFilter;
use nydus_convert::oci::Platform;
use nydus_host::input;
use nydus_rafs::Compressor;
use nydus_registry::store::Bucket;

/// TLS verification of the source and target registries.
#[derive(Debug, Args)]
pub(crate) struct Insecure {
    /// Do not check the certificate of the source's registry; plain HTTP is tried as well
    #[arg(id = "source_insecure", long = "source-insecure", env = "SOURCE_INSECURE")]
    pub(crate) source: bool,
    /// Do not check the certificate of the target's registry; plain HTTP is tried as well
    #[arg(id = "target_insecure", long = "target-insecure", env = "TARGET_INSECURE")]
    pub(crate) target: bool,
}

/// Platform selection for commands that handle several platforms.
#[derive(Debug, Args)]
pub(crate) struct Platforms {
    /// Select these platforms of an image index, for example linux/amd64,linux/arm64 [default: this machine's]
    #[arg(long, value_delimiter = ',', conflicts_with = "all_platforms")]
    platform: Vec<Platform>,
    /// Select all platforms of an image index
    #[arg(long)]
    all_platforms: bool,
}

impl Platforms {
    pub(crate) fn wanted(&self) -> PlatformFilter {
        PlatformFilter::of(self.all_platforms, &self.platform)
    }
}

/// Platform selection for commands that handle one platform.
#[derive(Debug, Args)]
pub(crate) struct OnePlatform {
    /// Select this platform of an image index [default: this machine's]
    #[arg(long)]
    platform: Vec<Platform>,
}

impl OnePlatform {
    pub(crate) fn wanted(&self) -> PlatformFilter {
        PlatformFilter::of(false, &self.platform)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Compression {
    None,
    #[value(alias = "lz4")]
    Lz4Block,
    Zstd,
}

impl From<Compression> for Compressor {
    fn from(compression: Compression) -> Self {
        match compression {
            Compression::None => Self::None,
            Compression::Lz4Block => Self::Lz4Block,
            Compression::Zstd => Self::Zstd,
        }
    }
}

/// Defines the flags `--PREFIX-type`, `--PREFIX-config` and `--PREFIX-config-file`. As in upstream, all prefixes share
/// their variables.
macro_rules! backend_flags {
    ($name:ident, $prefix:literal, $blobs:literal) => {
        #[derive(Debug, Args)]
        pub(crate) struct $name {
            #[arg(id = concat!($prefix, "-type"), long = concat!($prefix, "-type"))]
            #[arg(env = "BACKEND_TYPE", value_name = "TYPE")]
            #[arg(value_parser = ["s3", "oss", "localfs"], help = concat!("Type of the object store for ", $blobs))]
            pub(crate) kind: Option<String>,
            /// Settings of that store, as JSON
            #[arg(id = concat!($prefix, "-config"), long = concat!($prefix, "-config"), value_name = "JSON")]
            #[arg(env = "BACKEND_CONFIG", hide_env_values = true)]
            config: Option<String>,
            /// File with these settings
            #[arg(id = concat!($prefix, "-config-file"), long = concat!($prefix, "-config-file"), value_name = "FILE")]
            #[arg(env = "BACKEND_CONFIG_FILE", conflicts_with = concat!($prefix, "-config"))]
            file: Option<PathBuf>,
        }

        impl $name {
            /// Returns the JSON, if there is any.
            pub(crate) fn settings(&self) -> anyhow::Result<Option<String>> {
                let Some(path) = &self.file else {
                    return Ok(self.config.clone());
                };
                let text = input::read_text(path, input::MAX_CONFIG);
                Ok(Some(text.with_context(|| {
                    format!("--{}-config-file {}", $prefix, path.display())
                })?))
            }

            /// Returns the store, if the flags name one.
            pub(crate) fn bucket(&self) -> anyhow::Result<Option<Bucket>> {
                bucket($prefix, self.kind.as_deref(), self.settings()?)
            }
        }
    };
}

backend_flags!(Backend, "backend", "blobs");
backend_flags!(SourceBackend, "source-backend", "the source's blobs");
backend_flags!(TargetBackend, "target-backend", "the target's blobs");

fn bucket(prefix: &str, kind: Option<&str>, settings: Option<String>) -> anyhow::Result<Option<Bucket>> {
    match (kind, settings) {
        (Some(kind), Some(json)) => Ok(Some(
            Bucket::parse(kind, &json).with_context(|| format!("--{prefix}-config"))?,
        )),
        (Some(_), None) => bail!("--{prefix}-type needs --{prefix}-config or --{prefix}-config-file"),
        (None, Some(_)) => {
            tracing::warn!("--{prefix}-config has no effect without --{prefix}-type");
            Ok(None)
        }
        (None, None) => Ok(None),
    }
}
