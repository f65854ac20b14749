//! The flags of `nydus-image optimize`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydus_convert::image::{self, optimize};
use nydus_convert::prefetch::file_list::PrefetchFile;
use nydus_host::input;

use crate::backend::BlobSource;
use crate::log_report;

#[derive(Debug, Args)]
pub(crate) struct Optimize {
    /// Bootstrap of the image
    #[arg(short = 'B', long)]
    bootstrap: PathBuf,
    /// Files or byte ranges that are read at startup: JSON, or one path per line
    #[arg(short = 'p', long)]
    prefetch_files: PathBuf,
    #[command(flatten)]
    backend: BlobSource,
    /// Directory for the new blob
    #[arg(long)]
    output_blob_dir: PathBuf,
    /// File for the new bootstrap
    #[arg(short = 'O', long, default_value = "optimized_bootstrap")]
    output_bootstrap: PathBuf,
    /// File for the result, as JSON
    #[arg(short = 'J', long)]
    output_json: Option<PathBuf>,
}

pub(crate) fn run(flags: Optimize) -> anyhow::Result<()> {
    let context = || format!("reading the prefetch files {}", flags.prefetch_files.display());
    let files = PrefetchFile::list(&input::read_named(&flags.prefetch_files, input::MAX_LIST).with_context(context)?)
        .with_context(context)?;
    let report = optimize::optimize(
        image::open(&flags.bootstrap)?,
        &optimize::Request {
            backend: &flags.backend.config(&flags.bootstrap)?,
            hot: &files,
            blob_dir: &flags.output_blob_dir,
            output: &flags.output_bootstrap,
        },
    )?;
    report.save(flags.output_json.as_ref())?;
    log_report(&report);
    Ok(())
}
