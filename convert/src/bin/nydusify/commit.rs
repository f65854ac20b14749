//! The flags of `nydusify commit`.

use std::path::PathBuf;

use anyhow::Context as _;
use clap::Args;
use nydus_convert::nydusify::commit::{self, Container, PathRule, Request};
use nydus_convert::nydusify::progress::Progress;
use nydus_convert::nydusify::store::Store;
use nydus_registry::registry::Reference;

use crate::endpoint::{Endpoint, WorkDir, with_auth_hint};
use crate::flags::{Backend, Insecure};

#[derive(Debug, Args)]
pub(crate) struct Commit {
    /// ID of the container, or the start of it
    #[arg(long, env = "CONTAINER")]
    container: String,
    /// Target image
    #[arg(long, env = "TARGET")]
    target: Reference,
    /// Socket of containerd
    #[arg(long, env = "CONTAINERD_ADDR", default_value = "/run/containerd/containerd.sock")]
    containerd_address: PathBuf,
    /// Namespace of containerd; Kubernetes uses k8s.io
    #[arg(short = 'n', long, env = "NAMESPACE", default_value = "default")]
    namespace: String,
    /// Also commit this path as the container sees it, such as a volume; `!PATH` leaves out the changes of a path
    #[arg(long, env = "WITH_PATH", alias = "with-mount-path", value_delimiter = ',')]
    with_path: Vec<PathRule>,
    /// Refuse an image that has this many commits
    #[arg(long, env = "MAXIMUM_TIMES", default_value_t = 400)]
    maximum_times: usize,
    #[command(flatten)]
    insecure: Insecure,
    #[command(flatten)]
    backend: Backend,
    /// Directory for temporary files; made and removed again if it does not exist
    #[arg(long, env = "WORK_DIR", default_value = "./tmp")]
    work_dir: PathBuf,
    #[arg(long, env = "NYDUS_IMAGE", hide = true)]
    nydus_image: Option<PathBuf>,
}

pub(crate) async fn run(flags: &Commit, progress: &Progress) -> anyhow::Result<()> {
    let container = Container::find(&flags.containerd_address, &flags.namespace, &flags.container).await?;
    let source = Endpoint::registry(container.image(), flags.insecure.source);
    let target = Endpoint::registry(&flags.target, flags.insecure.target);
    let work_dir = WorkDir::create(&flags.work_dir).context("--work-dir")?;
    let request = Request {
        container,
        origin: source.source(&work_dir.path).await?,
        target: target.name.clone(),
        destination: target.target().await.context("--target")?,
        store: flags.backend.bucket()?.map(|bucket| Store { bucket, force: false }),
        paths: flags.with_path.clone(),
        maximum_times: flags.maximum_times,
        work_dir: work_dir.path.clone(),
    };
    let digest = commit::commit(&request, progress, crate::shutdown()?)
        .await
        .map_err(|error| with_auth_hint(error, &[&source, &target]))
        .with_context(|| format!("committing container {} to {}", flags.container, flags.target))?;
    tracing::info!(target_image = %flags.target, digest, "committed");
    Ok(())
}
