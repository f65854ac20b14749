//! The location of an image: a registry repository, or an OCI layout on disk.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use nydus_registry::registry::{BlobRequest, BlobStream, Client, Manifest, RegistryError};

use super::layout::{Layout, LayoutError, Span};

/// Bytes of blobs that this process has read from registries, and that the indexer has not reported yet.
pub(crate) static BYTES_READ: AtomicU64 = AtomicU64::new(0);

/// A repository or layout that holds images.
#[derive(Debug, Clone, derive_more::Display)]
pub enum Location {
    /// A repository.
    #[display("{}/{name}", client.host())]
    Repository {
        /// The registry client.
        client: Client,
        /// The repository's name.
        name: String,
    },
    /// An OCI layout, in a directory or an archive.
    #[display("{}", _0.path().display())]
    Layout(Arc<Layout>),
}

/// An error in reading from or writing to a location.
#[derive(Debug, thiserror::Error)]
pub enum LocationError {
    /// An error of the registry.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// An error of the layout.
    #[error(transparent)]
    Layout(#[from] LayoutError),
}

impl LocationError {
    pub(crate) fn registry(&self) -> Option<&RegistryError> {
        match self {
            Self::Registry(error) => Some(error),
            Self::Layout(_) => None,
        }
    }

    pub(crate) fn is_transient(&self) -> bool {
        self.registry().is_some_and(RegistryError::is_transient)
    }

    /// Returns the registry's `Retry-After`, if any.
    pub(crate) fn retry_after(&self) -> Option<std::time::Duration> {
        self.registry().and_then(RegistryError::retry_after)
    }
}

impl Location {
    /// Reads the manifest or index that a tag or digest names.
    pub(crate) async fn manifest(&self, target: &str) -> Result<Manifest, LocationError> {
        match self {
            Self::Repository { client, name } => Ok(client.manifest(name, target).await?),
            Self::Layout(layout) => {
                let layout = Arc::clone(layout);
                let target = target.to_owned();
                Ok(layout_io(move || layout.manifest(&target)).await?)
            }
        }
    }

    /// Returns the size of a blob.
    pub(crate) async fn size(&self, digest: &str) -> Result<u64, LocationError> {
        match self {
            Self::Repository { client, name } => Ok(client.blob_size(name, digest).await?),
            Self::Layout(layout) => {
                let layout = Arc::clone(layout);
                let digest = digest.to_owned();
                Ok(layout_io(move || layout.blob(&digest)).await?.len())
            }
        }
    }

    /// Opens a blob, or a range of it.
    pub(crate) async fn blob(&self, digest: &str, range: Option<Range<u64>>) -> Result<BlobBody, LocationError> {
        match self {
            Self::Repository { client, name } => {
                let request = BlobRequest {
                    range,
                    ..BlobRequest::default()
                };
                Ok(BlobBody::Stream(Box::new(client.blob(name, digest, &request).await?)))
            }
            Self::Layout(layout) => {
                let layout = Arc::clone(layout);
                let digest = digest.to_owned();
                let span = layout_io(move || layout.blob(&digest)).await?;
                let (span, at) = match range {
                    Some(Range { start, end }) => (span.up_to(end), start),
                    None => (span, 0),
                };
                Ok(BlobBody::Span { span, at })
            }
        }
    }
}

/// A streaming reader of a blob.
#[derive(Debug)]
pub(crate) enum BlobBody {
    Stream(Box<BlobStream>),
    Span { span: Span, at: u64 },
}

impl BlobBody {
    /// Returns the next bytes, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, LocationError> {
        match self {
            Self::Stream(stream) => Ok(stream.next().await?.inspect(count_read)),
            Self::Span { span, at } => {
                let span = span.clone();
                let from = *at;
                let bytes = layout_io(move || span.read_some(from)).await?;
                *at += bytes.len() as u64;
                Ok(Some(bytes).filter(|bytes| !bytes.is_empty()))
            }
        }
    }

    /// Returns all bytes, or fails if there are more than `limit`.
    pub(crate) async fn read(self, limit: u64) -> Result<Bytes, LocationError> {
        match self {
            Self::Stream(stream) => Ok(stream.read(limit).await.inspect(count_read)?),
            Self::Span { span, at } => Ok(layout_io(move || span.read(at, limit)).await?),
        }
    }
}

pub(super) fn count_read(bytes: &Bytes) {
    BYTES_READ.fetch_add(bytes.len() as u64, Ordering::Relaxed);
}

/// Returns what a registry has answered, if that is the cause of an error.
pub(crate) fn registry_error(error: &anyhow::Error) -> Option<&RegistryError> {
    let of_location = || error.downcast_ref().and_then(LocationError::registry);
    error.downcast_ref().or_else(of_location)
}

/// Returns the status of that answer.
pub(crate) fn status_of(error: &anyhow::Error) -> Option<u16> {
    Some(registry_error(error)?.status()?.as_u16())
}

/// Runs disk I/O on a blocking thread.
pub(crate) async fn layout_io<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, LayoutError> + Send + 'static,
) -> Result<T, LayoutError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|_| Err(LayoutError::Stopped))
}
