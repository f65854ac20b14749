//! The flags of `nydusify chunkdict`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Subcommand};
use nydus_convert::nydusify::chunkdict::{self, Request};
use nydus_convert::nydusify::progress::Progress;
use nydus_registry::registry::Reference;

use crate::endpoint::{Endpoint, WorkDir, with_auth_hint};
use crate::flags::{Backend, Insecure, Platforms};

#[derive(Debug, Args)]
pub(crate) struct Chunkdict {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Create a dictionary of the chunks that RAFS images share
    Generate(Generate),
}

#[derive(Debug, Args)]
struct Generate {
    /// RAFS images, separated by commas
    #[arg(long, env = "SOURCES", value_delimiter = ',', required = true)]
    sources: Vec<Reference>,
    /// Image reference for the dictionary
    #[arg(long, env = "TARGET")]
    target: Reference,
    #[command(flatten)]
    insecure: Insecure,
    #[command(flatten)]
    platforms: Platforms,
    /// Directory for temporary files; made and removed again if it does not exist
    #[arg(long, env = "WORK_DIR", default_value = "./output")]
    work_dir: PathBuf,
    #[arg(long, env = "NYDUS_IMAGE", hide = true)]
    nydus_image: Option<PathBuf>,
    #[command(flatten)]
    backend: Backend,
}

/// Runs `nydusify chunkdict generate`, which pushes an image of the blobs that the sources share.
pub(crate) async fn run(flags: &Chunkdict, progress: &Progress) -> anyhow::Result<()> {
    let Command::Generate(flags) = &flags.command;
    let store = flags.backend.bucket()?;
    let target = Endpoint::registry(&flags.target, flags.insecure.target);
    let endpoints: Vec<Endpoint> = flags
        .sources
        .iter()
        .map(|name| Endpoint::registry(name, flags.insecure.source))
        .collect();
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;
    let mut sources = Vec::new();
    for endpoint in &endpoints {
        sources.push((
            endpoint.source(&work_dir.path).await.context("--sources")?,
            endpoint.name.clone(),
        ));
    }
    let request = Request {
        sources,
        target: target.name.clone(),
        destination: target.target().await.context("--target")?,
        wanted: flags.platforms.wanted(),
        work_dir: work_dir.path.clone(),
    };

    let created = chunkdict::generate(&request, store.as_ref(), progress).await;
    let endpoints: Vec<&Endpoint> = endpoints.iter().chain([&target]).collect();
    let digest = created
        .map_err(|error| with_auth_hint(error, &endpoints))
        .with_context(|| format!("creating the chunk dictionary {}", flags.target))?;
    tracing::info!(target_image = %flags.target, digest, "chunk dictionary created");
    Ok(())
}
