//! The flags of `nydusify check`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydus_convert::nydusify::check::{self, Request, Stores, Verdict};
use nydus_convert::nydusify::progress::Progress;
use nydus_registry::registry::Reference;

use crate::endpoint::{Endpoint, WorkDir, with_auth_hint};
use crate::flags::{Insecure, OnePlatform, SourceBackend, TargetBackend};

#[derive(Debug, Args)]
pub(crate) struct Check {
    /// Image to check
    #[arg(long, env = "TARGET")]
    target: Reference,
    /// Image to compare it with, plain or Nydus
    #[arg(long, env = "SOURCE")]
    source: Option<Reference>,
    #[command(flatten)]
    insecure: Insecure,
    #[command(flatten)]
    platform: OnePlatform,
    #[arg(long, hide = true)]
    multi_platform: bool,
    /// Directory for manifests, configurations and bootstraps, which stay there, and for temporary files
    #[arg(long, env = "WORK_DIR", default_value = "./output")]
    work_dir: PathBuf,
    #[arg(long, env = "NYDUS_IMAGE", hide = true)]
    nydus_image: Option<PathBuf>,
    #[arg(long, env = "NYDUSD", hide = true)]
    nydusd: Option<PathBuf>,
    #[command(flatten)]
    source_backend: SourceBackend,
    #[command(flatten)]
    target_backend: TargetBackend,
}

/// Runs `nydusify check`, which verifies an image and compares it with its source if one is given.
pub(crate) async fn run(flags: &Check, progress: &Progress) -> anyhow::Result<()> {
    let stores = Stores {
        source: flags.source_backend.bucket()?,
        target: flags.target_backend.bucket()?,
    };
    let target = Endpoint::registry(&flags.target, flags.insecure.target);
    let source = flags
        .source
        .as_ref()
        .map(|name| Endpoint::registry(name, flags.insecure.source));
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;
    let request = Request {
        place: target.target().await.context("--target")?,
        target: target.name.clone(),
        source: match &source {
            Some(source) => Some((source.target().await.context("--source")?, source.name.clone())),
            None => None,
        },
        wanted: flags.platform.wanted(),
        work_dir: work_dir.path.clone(),
    };

    let checked = check::check(&request, &stores, progress).await;
    let endpoints: Vec<&Endpoint> = [Some(&target), source.as_ref()].into_iter().flatten().collect();
    match checked
        .map_err(|error| with_auth_hint(error, &endpoints))
        .with_context(|| format!("checking {}", flags.target))?
    {
        Verdict::Unconverted => {
            tracing::info!(
                image = %flags.target,
                "not a Nydus image; its layers are intact, and --source would compare them"
            );
        }
        Verdict::Sound => {
            tracing::info!(image = %flags.target, "verified image: manifest and bootstrap");
        }
        Verdict::Same(entries) => {
            tracing::info!(image = %flags.target, entries, "verified image: it equals the source");
        }
    }
    Ok(())
}
