//! Unix socket addresses for paths that exceed the length limit. This is the stable face of nydus-control's, which may
//! change.

use std::io;
use std::path::Path;

use nydus_control::address;

/// Maximum length of a unix socket address, without the terminating NUL.
pub const LIMIT: usize = address::LIMIT;

/// A socket's path or, if that is too long, a path through `/proc/self/fd` and its open directory.
#[derive(Debug)]
pub struct Address(address::Address);

impl Address {
    /// Returns the address of the socket at `path`. Fails if the path is too long and its directory cannot be opened.
    pub fn of(path: &Path) -> io::Result<Self> {
        address::Address::of(path).map(Self)
    }

    /// Returns the path for `bind` or `connect`.
    pub fn path(&self) -> &Path {
        self.0.path()
    }
}
