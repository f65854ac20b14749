//! From errors to the numbers that the kernel understands. Nothing else in this crate names an errno.

use std::io;

use nix::errno::Errno;
use nydus_rafs::FormatError;

use crate::fetch::ReadError;

/// Why a request of the kernel cannot be served.
#[derive(Debug, thiserror::Error)]
pub enum FsError {
    /// The bytes of the file could not be had.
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
        /// The first byte that is missing.
        from: u64,
    },
    /// The caller was interrupted (or killed) while it waited.
    #[error("interrupted")]
    Interrupted,
    /// No such name.
    #[error("no such name")]
    NoEntry,
    /// What is asked for is not a directory.
    #[error("not a directory")]
    NotDirectory,
    /// The image that the inode belongs to was unmounted.
    #[error("the image was unmounted")]
    Unmounted,
    /// No such extended attribute.
    #[error("no such attribute")]
    NoAttribute,
    /// The caller's buffer is too small.
    #[error("the buffer is too small")]
    Range,
    /// Nothing can be changed here.
    #[error("read-only")]
    ReadOnly,
    /// The request is not supported, and the kernel need not ask again.
    #[error("not supported")]
    NotSupported,
    /// The reply could not be filled.
    #[error("could not fill the reply: {0}")]
    Reply(io::Error),
}

impl FsError {
    /// The image was mounted by a nydusd that died, and the one that took over cannot open it.
    pub(crate) fn lost() -> Self {
        Self::Reply(io::Error::other("the image could not be reopened after failover"))
    }

    /// Returns whether whoever found it has said so in the log already, better than can be done here.
    pub(crate) fn is_logged(&self) -> bool {
        let Self::Read(error) = self else { return false };
        matches!(error, ReadError::Corrupt { .. } | ReadError::Unavailable { .. } | ReadError::TableSource { .. })
    }

    /// Returns the number.
    pub fn errno(&self) -> Errno {
        match self {
            Self::Read(_) | Self::Format(_) | Self::Gap { .. } | Self::Reply(_) => Errno::EIO,
            Self::Interrupted => Errno::EINTR,
            Self::NoEntry => Errno::ENOENT,
            Self::NotDirectory => Errno::ENOTDIR,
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

/// Returns the error for an extended attribute: as on a local disk, one of an unknown namespace is not absent but unsupported.
pub(crate) fn of_attribute(name: &[u8], error: io::Error) -> io::Error {
    let known = || {
        ["user.", "trusted.", "security.", "system.posix_acl_"].iter().any(|space| name.starts_with(space.as_bytes()))
    };
    if error.raw_os_error() == Some(Errno::ENODATA as i32) && !known() { Errno::EOPNOTSUPP.into() } else { error }
}

/// The answer to a request that could not be served to its end.
pub(crate) const FAILED: Errno = Errno::EIO;

/// The answer to a request whose reader is dying.
pub(crate) const INTERRUPTED: Errno = Errno::EINTR;

/// The answer to whoever wants to write.
pub(crate) const READ_ONLY: Errno = Errno::EROFS;

/// The answer to an interruption of a request that this thread has not seen yet: ask again.
pub(crate) const AGAIN: Errno = Errno::EAGAIN;

/// The answer to an `ioctl` that images do not have.
pub(crate) const UNKNOWN_IOCTL: Errno = Errno::ENOTTY;
