//! The errors of snapshot calls, and their gRPC codes.
//!
//! containerd branches on the code alone: `NotFound`, `AlreadyExists`, `FailedPrecondition` and `Unimplemented` change
//! what it does next, and any other is a plain failure. The variants therefore follow the codes, and only this file
//! maps them.

use std::path::{Path, PathBuf};

use nydus_host::private::is_full;
use tonic::{Code, Status};

/// A snapshot call failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    /// The key, name or parent is unknown.
    #[error("snapshot {0:?} does not exist")]
    NotFound(String),
    /// The key or name is taken, or the layer needs no download.
    #[error("snapshot {0:?} already exists")]
    AlreadyExists(String),
    /// The snapshot's state does not allow the operation.
    #[error("{0}")]
    FailedPrecondition(String),
    /// The request is invalid in any state.
    #[error("{0}")]
    InvalidArgument(String),
    /// A retry may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// The operation is not supported.
    #[error("{0}")]
    Unimplemented(String),
    /// The image cannot be served.
    #[error("{0}")]
    Image(String),
    /// A file system operation failed.
    #[error("{doing} {}", path.display())]
    Io {
        /// The operation, such as "creating".
        doing: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The database cannot be accessed.
    #[error("accessing the snapshot database (metadata.redb in the root directory)")]
    Records(#[source] Box<redb::Error>),
    /// A record cannot be encoded or decoded.
    #[error("reading the record of {what}")]
    BadRecord {
        /// The record's key or kind.
        what: String,
        /// The cause.
        #[source]
        source: serde_json::Error,
    },
    /// An internal task panicked or was cancelled.
    #[error("internal task failed: {0}")]
    Task(String),
}

impl SnapshotError {
    /// Returns a function that wraps an I/O error with its operation and path.
    pub(crate) fn io(doing: &'static str, path: impl AsRef<Path>) -> impl FnOnce(std::io::Error) -> Self {
        let path = path.as_ref().to_path_buf();
        move |source| Self::Io { doing, path, source }
    }

    /// Returns the gRPC code.
    pub(crate) fn code(&self) -> Code {
        match self {
            Self::NotFound(_) => Code::NotFound,
            Self::AlreadyExists(_) => Code::AlreadyExists,
            Self::FailedPrecondition(_) => Code::FailedPrecondition,
            Self::InvalidArgument(_) => Code::InvalidArgument,
            Self::Unavailable(_) => Code::Unavailable,
            Self::Unimplemented(_) => Code::Unimplemented,
            Self::Image(_) | Self::Io { .. } | Self::Records(_) | Self::BadRecord { .. } | Self::Task(_) => {
                Code::Unknown
            }
        }
    }

    /// Whether the cause is a full disk.
    pub(crate) fn is_full(&self) -> bool {
        match self {
            Self::Io { source, .. } => is_full(source),
            Self::Records(error) => matches!(&**error, redb::Error::Io(source) if is_full(source)),
            _ => false,
        }
    }

    /// Returns the message with all causes, on one line.
    pub(crate) fn full_text(&self) -> String {
        full_text(self)
    }
}

/// Returns an error's message with all causes, on one line.
pub(crate) fn full_text(error: &dyn std::error::Error) -> String {
    nydus_host::text::report(error)
}

impl From<SnapshotError> for Status {
    fn from(error: SnapshotError) -> Self {
        Status::new(error.code(), error.full_text())
    }
}

impl<E: Into<redb::Error>> From<E> for SnapshotError {
    fn from(error: E) -> Self {
        Self::Records(Box::new(error.into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_map_to_grpc_codes() {
        let table = [
            (SnapshotError::NotFound("a".into()), Code::NotFound),
            (SnapshotError::AlreadyExists("a".into()), Code::AlreadyExists),
            (SnapshotError::FailedPrecondition("a".into()), Code::FailedPrecondition),
            (SnapshotError::InvalidArgument("a".into()), Code::InvalidArgument),
            (SnapshotError::Unavailable("a".into()), Code::Unavailable),
            (SnapshotError::Unimplemented("a".into()), Code::Unimplemented),
            (SnapshotError::Image("a".into()), Code::Unknown),
        ];
        for (error, code) in table {
            assert_eq!(Status::from(error).code(), code);
        }
    }

    #[test]
    fn message_names_path_and_cause() {
        let error = SnapshotError::io("creating", "/x/y")(std::io::Error::from_raw_os_error(28));
        assert_eq!(
            Status::from(error).message(),
            "creating /x/y: No space left on device (os error 28)"
        );
    }
}
