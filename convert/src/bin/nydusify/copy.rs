//! The flags of `nydusify copy`.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::Args;
use nydus_convert::nydusify::copy::{self, Request};
use nydus_convert::nydusify::progress::Progress;
use nydus_registry::registry::Reference;

use crate::endpoint::{Endpoint, WorkDir, with_auth_hint};
use crate::flags::{Insecure, Platforms, SourceBackend};

#[derive(Debug, Args)]
pub(crate) struct Copy {
    /// Source image, or an archive or OCI layout directory as `file:///PATH`
    #[arg(long, env = "SOURCE")]
    source: String,
    /// Target image, or an archive or OCI layout directory as `file:///PATH`
    #[arg(long, env = "TARGET")]
    target: String,
    #[command(flatten)]
    insecure: Insecure,
    #[command(flatten)]
    platforms: Platforms,
    /// Also copy the signatures, layer indexes and other referrers of each manifest that keeps its digest
    #[arg(long)]
    referrers: bool,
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

/// Parses `file:///PATH` or an image reference. An image in a file takes its name from the `other` endpoint.
fn parse_endpoint(text: &str, other: &str, insecure: bool) -> anyhow::Result<Endpoint> {
    let (name, archive) = match text.strip_prefix("file://") {
        Some(path) => (
            other.strip_prefix("file://").map_or(other, |_| "image"),
            Some(PathBuf::from(path)),
        ),
        None => (text, None),
    };
    let name: Reference = match name.parse() {
        Err(_) if Path::new(name).exists() => anyhow::bail!("`{name}` is a file, not an image: write `file://{name}`"),
        parsed => parsed?,
    };
    Ok(Endpoint {
        name,
        archive,
        insecure,
        plain_http: false,
    })
}

/// Runs `nydusify copy`, which copies an image between registries or archives without converting it.
pub(crate) async fn run(flags: &Copy, progress: &Progress) -> anyhow::Result<()> {
    for (flag, given) in [
        ("--nydus-image", flags.nydus_image.is_some()),
        ("--push-chunk-size", flags.push_chunk_size.is_some()),
    ] {
        if given {
            tracing::warn!(
                "{flag} has no effect: copy builds nothing, and uses chunked uploads when the registry needs them"
            );
        }
    }

    // An image in a file takes its name from the other endpoint.
    let source = parse_endpoint(&flags.source, &flags.target, flags.insecure.source).context("--source")?;
    let target = parse_endpoint(&flags.target, &flags.source, flags.insecure.target).context("--target")?;
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;
    let request = Request {
        origin: source.source(&work_dir.path).await.context("--source")?,
        destination: target.target().await.context("--target")?,
        source: source.name.clone(),
        target: target.name.clone(),
        wanted: flags.platforms.wanted(),
        work_dir: work_dir.path.clone(),
    };

    let store = flags.source_backend.bucket()?;
    let copied = if flags.referrers {
        copy::copy_with_referrers(&request, store.as_ref(), progress).await
    } else {
        copy::copy(&request, store.as_ref(), progress).await
    };
    let digest = copied
        .map_err(|error| with_auth_hint(error, &[&source, &target]))
        .with_context(|| format!("copying {} to {}", flags.source, flags.target))?;
    tracing::info!(target_image = %flags.target, digest, "copied");
    Ok(())
}
