//! Mount errors and their gRPC codes.

use std::path::{Path, PathBuf};

use nydus_node::template::ConfigureError;
use nydusd_api::client::ClientError;

use crate::daemons::bootstrap::BootstrapError;
use crate::status::SnapshotError;

/// An image cannot be mounted.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ServeError {
    /// The snapshot has no mountable bootstrap.
    #[error(transparent)]
    Bootstrap(#[from] BootstrapError),
    /// The image's configuration cannot be built.
    #[error(transparent)]
    Configure(#[from] ConfigureError),
    /// The daemon did not start.
    #[error("could not start {}: {why}", program.display())]
    Start {
        /// The program.
        program: PathBuf,
        /// The cause.
        why: String,
    },
    /// The mount request failed.
    #[error("nydusd could not mount the image: {0}")]
    Mount(#[from] ClientError),
    /// The mount exists but does not respond.
    #[error("the mount at {} is not responding: {why}", path.display())]
    Dead {
        /// The mountpoint.
        path: PathBuf,
        /// The cause.
        why: String,
    },
    /// A file system operation failed.
    #[error("{doing} {}: {source}", path.display())]
    Io {
        /// The operation, such as "creating".
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A database operation failed.
    #[error("{0}")]
    Records(String),
}

impl ServeError {
    pub(super) fn io(doing: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::Io { doing, path, source }
    }

    pub(crate) fn status(&self, image: u64) -> SnapshotError {
        let text = format!("image of snapshot {image}: {self}");
        match self {
            Self::Start { .. } | Self::Dead { .. } => SnapshotError::Unavailable(text),
            Self::Mount(error) if error.refusal().is_none() => SnapshotError::Unavailable(text),
            _ => SnapshotError::Image(text),
        }
    }
}

impl From<SnapshotError> for ServeError {
    fn from(error: SnapshotError) -> Self {
        Self::Records(error.full_text())
    }
}
