//! The flags of `nydus-image compact`.

use std::path::PathBuf;

use clap::Args;
use nydus_convert::image;
use nydus_convert::image::compact::{self, Limits};
use nydus_registry::Backend;
use serde_json::json;

use crate::backend::BackendFlags;
use crate::{dictionary, log_report};

#[derive(Debug, Args)]
pub(crate) struct Compact {
    /// Bootstrap of the image
    #[arg(short = 'B', long)]
    bootstrap: PathBuf,
    /// Directory for new blobs, and of the old ones unless a storage backend is named
    #[arg(short = 'D', long)]
    blob_dir: PathBuf,
    #[command(flatten)]
    backend: BackendFlags,
    /// Rewrite blobs with less than this percentage in use; 0 disables it
    #[arg(long, default_value = "0", value_parser = clap::value_parser!(u64).range(0..=99))]
    min_used_ratio: u64,
    /// Merge blobs below this size in bytes
    #[arg(long, default_value = "10485760")]
    compact_blob_size: u64,
    /// Maximum size of a merged blob in bytes
    #[arg(long, default_value = "104857600")]
    max_compact_size: u64,
    /// Skip images with fewer blobs than this
    #[arg(long, default_value = "0")]
    layers_to_compact: usize,
    /// Bootstrap of an image whose blobs stay as they are (`PATH` or `bootstrap=PATH`)
    #[arg(long)]
    chunk_dict: Option<String>,
    /// File for the new bootstrap [default: that of the old one, with the extension .bootstrap.compact]
    #[arg(short = 'O', long)]
    output_bootstrap: Option<PathBuf>,
    /// File for the result, as JSON; written if something was done
    #[arg(short = 'J', long)]
    output_json: Option<PathBuf>,
}

/// Runs `nydus-image compact`, which reads the blobs from `--blob-dir` unless a backend is named.
pub(crate) fn run(flags: Compact) -> anyhow::Result<()> {
    let backend = match flags.backend.config()? {
        Some(backend) => backend,
        None => Backend::from_parts("localfs", json!({ "dir": flags.blob_dir }))?,
    };
    let default = || flags.bootstrap.with_extension("bootstrap.compact");
    let output = flags.output_bootstrap.clone().unwrap_or_else(default);
    let report = compact::compact(
        image::open(&flags.bootstrap)?,
        &compact::Request {
            backend: &backend,
            blob_dir: &flags.blob_dir,
            output: &output,
            dictionary: dictionary(flags.chunk_dict)?.as_deref(),
            limits: Limits {
                min_used_ratio: flags.min_used_ratio,
                compact_blob_size: flags.compact_blob_size,
                max_compact_size: flags.max_compact_size,
                layers_to_compact: flags.layers_to_compact,
            },
        },
    )?;
    match report {
        Some(report) => {
            report.save(flags.output_json.as_ref())?;
            log_report(&report);
        }
        None => tracing::info!("nothing to compact: no bootstrap was written"),
    }
    Ok(())
}
