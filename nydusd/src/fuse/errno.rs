//! Maps errors to the error numbers of FUSE replies. No other module chooses one.

use std::io;

use nix::errno::Errno;
use nydus_rafs::FormatError;
use nydus_registry::SourceError;

use crate::fetch::ReadError;
use crate::instance::InstanceError;

/// A failed FUSE request.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FsError {
    /// The file's data cannot be read.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// The bootstrap is damaged.
    #[error("could not read the bootstrap: {0}")]
    Format(#[from] FormatError),
    /// The image has no chunk for a part of a file.
    #[error("could not find bytes {from} and following of inode {ino:#x} in any chunk")]
    Gap {
        /// The inode.
        ino: u64,
        /// The first missing byte.
        from: u64,
    },
    /// No such name.
    #[error("no such name")]
    NoEntry,
    /// No file can have such a long name.
    #[error("the name is too long")]
    NameTooLong,
    /// The image that the inode belongs to was unmounted.
    #[error("the image was unmounted")]
    Unmounted,
    /// No such extended attribute.
    #[error("no such attribute")]
    NoAttribute,
    /// The caller's buffer is too small.
    #[error("the buffer is too small")]
    Range,
    /// The filesystem is read-only.
    #[error("read-only")]
    ReadOnly,
    /// The operation is not supported, and the kernel need not send it again.
    #[error("not supported")]
    NotSupported,
    /// The reply could not be filled.
    #[error("could not fill the reply: {0}")]
    Reply(io::Error),
}

impl FsError {
    /// The error for an image that could not be reopened after failover.
    pub(crate) fn lost() -> Self {
        Self::Reply(io::Error::other("the image could not be reopened after failover"))
    }

    /// The error for an idle image that could not be loaded again.
    pub(crate) fn unloaded(error: InstanceError) -> Self {
        Self::Reply(io::Error::other(error))
    }

    /// Returns whether the error was already logged at its origin, with more detail.
    pub(crate) fn is_logged(&self) -> bool {
        match self {
            Self::Read(ReadError::Corrupt { .. } | ReadError::Unavailable { .. } | ReadError::TableSource { .. }) => {
                true
            }
            Self::Reply(error) => error.get_ref().is_some_and(|cause| cause.is::<InstanceError>()),
            _ => false,
        }
    }

    /// Classifies the error of a read for an operator.
    pub(crate) fn cause(&self) -> &'static str {
        match self {
            Self::Read(ReadError::Unavailable { last: error, .. } | ReadError::TableSource { source: error, .. }) => {
                match **error {
                    SourceError::Denied { .. } => "denied",
                    SourceError::Missing { .. } => "missing",
                    SourceError::Outside { .. } => "corrupt",
                    _ => "unavailable",
                }
            }
            Self::Read(ReadError::Deadline { .. }) => "unavailable",
            Self::Read(ReadError::Corrupt { .. } | ReadError::TableFormat { .. })
            | Self::Format(_)
            | Self::Gap { .. } => "corrupt",
            _ => "other",
        }
    }

    /// Returns the error number.
    pub(crate) fn errno(&self) -> Errno {
        match self {
            Self::Read(_) | Self::Format(_) | Self::Gap { .. } | Self::Reply(_) => Errno::EIO,
            Self::NoEntry => Errno::ENOENT,
            Self::NameTooLong => Errno::ENAMETOOLONG,
            Self::Unmounted => Errno::ESTALE,
            Self::NoAttribute => Errno::ENODATA,
            Self::Range => Errno::ERANGE,
            Self::ReadOnly => Errno::EROFS,
            Self::NotSupported => Errno::ENOSYS,
        }
    }
}

impl From<FsError> for io::Error {
    fn from(error: FsError) -> Self {
        Self::from_raw_os_error(error.errno() as i32)
    }
}

/// Reports a missing extended attribute of an unknown namespace as unsupported, as local filesystems do.
pub(crate) fn unsupported_if_unknown_namespace(name: &[u8], error: io::Error) -> io::Error {
    let known = || {
        ["user.", "trusted.", "security.", "system.posix_acl_"]
            .iter()
            .any(|space| name.starts_with(space.as_bytes()))
    };
    if error.raw_os_error() == Some(Errno::ENODATA as i32) && !known() {
        Errno::EOPNOTSUPP.into()
    } else {
        error
    }
}

/// For a request that failed.
pub(crate) const FAILED: Errno = Errno::EIO;

/// For a request whose reader is dying, or must try again.
pub(crate) const INTERRUPTED: Errno = Errno::EINTR;

/// For writes.
pub(crate) const READ_ONLY: Errno = Errno::EROFS;

/// For an interrupt whose request has not been seen yet: the kernel sends it again.
pub(crate) const AGAIN: Errno = Errno::EAGAIN;

pub(crate) const UNKNOWN_IOCTL: Errno = Errno::ENOTTY;
