//! The flags of `nydusify optimize`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydus_convert::nydusify::optimize::{self, Request};
use nydus_convert::nydusify::progress::Progress;
use nydus_host::input;
use nydus_registry::registry::Reference;

use crate::endpoint::{self, Endpoint, WorkDir, with_auth_hint};
use crate::flags::{Insecure, OnePlatform, SourceBackend};

#[derive(Debug, Args)]
pub(crate) struct Optimize {
    /// RAFS image
    #[arg(long, env = "SOURCE")]
    source: Reference,
    /// Optimized image
    #[arg(long, env = "TARGET")]
    target: Reference,
    #[command(flatten)]
    insecure: Insecure,
    /// Optimization policy
    #[arg(
        long,
        env = "OPTIMIZE_POLICY",
        default_value = "separated-blob-with-prefetch-files",
        value_parser = ["separated-blob-with-prefetch-files"]
    )]
    policy: String,
    /// Files or byte ranges that are read at startup: JSON, or one path per line
    #[arg(long, env = "PREFETCH_FILES")]
    prefetch_files: PathBuf,
    #[command(flatten)]
    platform: OnePlatform,
    /// Directory for temporary files; made and removed again if it does not exist
    #[arg(long, env = "WORK_DIR", default_value = "./tmp")]
    work_dir: PathBuf,
    #[arg(long, env = "NYDUS_IMAGE", hide = true)]
    nydus_image: Option<PathBuf>,
    #[arg(long, hide = true)]
    push_chunk_size: Option<String>,
    #[command(flatten)]
    source_backend: SourceBackend,
}

pub(crate) async fn run(flags: &Optimize, progress: &Progress) -> anyhow::Result<()> {
    let store = flags.source_backend.bucket()?;
    let source = Endpoint::registry(&flags.source, flags.insecure.source);
    let target = Endpoint::registry(&flags.target, flags.insecure.target);
    let list = input::read_named(&flags.prefetch_files, input::MAX_LIST);
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;
    let request = Request {
        source: source.name.clone(),
        origin: source.target().await.context("--source")?,
        insecure: flags.insecure.source,
        credential: endpoint::account(&flags.source).await,
        target: target.name.clone(),
        destination: target.target().await.context("--target")?,
        wanted: flags.platform.wanted(),
        list: list.with_context(|| format!("reading the prefetch files {}", flags.prefetch_files.display()))?,
        work_dir: work_dir.path.clone(),
    };
    let optimized = optimize::optimize(&request, store.as_ref(), progress).await;
    let digest = optimized
        .map_err(|error| with_auth_hint(error, &[&source, &target]))
        .with_context(|| format!("optimizing {} to {}", flags.source, flags.target))?;
    tracing::info!(target_image = %flags.target, digest, "optimized");
    Ok(())
}
